//! A client with a hard mount. It makes the calls that the NFS server would make for it, one at a time.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use bytes::Bytes;
use fastrand::Rng;
use forebay_fixtures::{File, linearizability::At, superuser};
use forebay_meta::{
    Command, Reply,
    state::{ByteRangeLock, Bytes as Stored, ClientRecord, FileKey, Locking, Range, StateOwner},
};
use forebay_vfs::{DirectoryEntry, SetAttributes, SourceError};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{
    history::{History, Observation, Register},
    liveness::{Call, Liveness},
    network::MACHINES,
    node::Node,
    process::Serving,
    source::{DIRECTORIES, FILES, is_replaced, offset, value_of},
};

type Result<T> = std::result::Result<T, SourceError>;

const PAUSE_MAX_MS: u64 = 1_000;
const RETRY_DELAY: Duration = Duration::from_millis(200);
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// All clients compete for one name during each such period.
const NAME_PERIOD_S: u64 = 4;

#[derive(Clone, Copy, Debug)]
enum Action {
    Write(usize),
    Read(usize),
    /// Creates a file in a directory, and renames it to the name that readers use.
    Publish(usize),
    Resolve(usize),
    List(usize),
    OpenPublished(usize),
    ReadPublished(usize),
    CreateExclusively,
    Lock,
    Unlock,
}

impl Action {
    /// Whether the file can be replaced between the lookup and its use.
    fn may_lose_its_file(self) -> bool {
        matches!(self, Self::Resolve(_)) || matches!(self, Self::OpenPublished(file) if is_replaced(file))
    }
}

pub(crate) struct Client {
    number: usize,
    serving: watch::Receiver<Serving>,
    history: Arc<History>,
    liveness: Arc<Liveness>,
    random: Rng,
    /// When the byte-range lock was granted.
    locked_at: Option<At>,
}

async fn find(node: &Node, directory: &str) -> Result<File> {
    node.volume.lookup(&superuser(), &node.volume.root(&superuser()).await?, directory.as_bytes()).await
}

async fn find_file(node: &Node, directory: &str, name: impl ToString) -> Result<File> {
    let name = name.to_string();
    node.volume.lookup(&superuser(), &find(node, directory).await?, name.as_bytes()).await
}

async fn read(node: &Node, file: &File, offset: u64) -> Result<u64> {
    Ok(value_of(&node.volume.read(&superuser(), file, offset, 8).await?.0))
}

async fn propose(node: &Node, command: Command) -> Result<Reply> {
    match node.cluster.plane.propose(command).await {
        Ok(Reply::Absent) | Err(_) => Err(SourceError::Unavailable),
        Ok(reply) => Ok(reply),
    }
}

impl Client {
    pub(crate) fn new(
        number: usize,
        serving: watch::Receiver<Serving>,
        history: Arc<History>,
        liveness: Arc<Liveness>,
        random: Rng,
    ) -> Self {
        Self { number, serving, history, liveness, random, locked_at: None }
    }

    pub(crate) async fn run(mut self) {
        loop {
            sleep(Duration::from_millis(self.random.u64(..PAUSE_MAX_MS))).await;
            let (file, directory) = (self.random.usize(..FILES), self.random.usize(..DIRECTORIES));
            // Each machine has a client that only mutates, and that slow reads therefore cannot hold up.
            let kinds = if self.number < MACHINES { 3..20 } else { 0..6 };
            let action = match self.random.u8(kinds) {
                0..3 => Action::Write(file),
                3 => Action::Publish(directory),
                4 => Action::CreateExclusively,
                5 => Action::Lock,
                6..12 => Action::Read(file),
                12..14 => Action::Resolve(directory),
                14 => Action::List(directory),
                _ if is_replaced(file) || (file % 3 == 1 && self.random.bool()) => Action::OpenPublished(file),
                _ => Action::ReadPublished(file),
            };
            self.complete(action).await;
            if matches!(action, Action::Lock) {
                sleep(Duration::from_millis(self.random.u64(..PAUSE_MAX_MS))).await;
                self.locked_at.take().into_iter().for_each(|since| self.history.held(since..self.history.now()));
                // Also after a refusal, because an earlier attempt may have been granted.
                self.complete(Action::Unlock).await;
            }
        }
    }

    /// Whether the client is behind a load balancer. The others stay with a sick node, and test what it serves.
    fn is_balanced(&self) -> bool {
        self.number >= MACHINES
    }

    /// The client's usual node, or the next one that accepts clients.
    fn node(&self) -> Option<Arc<Node>> {
        let nodes = || (0..MACHINES).filter_map(|step| self.serving.borrow()[(self.number + step) % MACHINES].clone());
        nodes().find(|node| self.is_balanced() && node.is_healthy()).or_else(|| nodes().next())
    }

    /// Makes one attempt. `None`: the node has stopped, or the load balancer has reset the connection.
    async fn call(&mut self, node: &Node, action: Action) -> Option<Result<()>> {
        let (is_balanced, serving) = (self.is_balanced(), self.serving.clone());
        let is_reset = || !node.is_healthy() && serving.borrow().iter().flatten().any(|other| other.is_healthy());
        let reset = async {
            sleep(HEALTH_CHECK_INTERVAL).await;
            while !(is_balanced && is_reset()) {
                sleep(HEALTH_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            result = node.wire.port.closed.run_until_cancelled(self.attempt(node, action)) => result,
            () = reset => None,
        }
    }

    async fn complete(&mut self, action: Action) {
        let began = Instant::now();
        loop {
            let node = self.node();
            let machine = node.as_ref().map(|node| node.wire.port.machine);
            let description =
                format!("{action:?} at {}", machine.map_or("no node".into(), |it| format!("machine {it}")));
            let bound_to = machine.filter(|_| !self.is_balanced());
            self.liveness.set_call(self.number, Some(Call { began, bound_to, description: description.clone() }));
            let result = match &node {
                Some(node) => self.call(node, action).await,
                None => None,
            };
            self.history.trace.log(format!("client {}: {description}: {result:?}", self.number));
            match result {
                Some(Ok(())) => break,
                None | Some(Err(SourceError::Unavailable)) => sleep(RETRY_DELAY).await,
                Some(Err(SourceError::Stale)) if action.may_lose_its_file() => sleep(RETRY_DELAY).await,
                Some(Err(error)) => break self.history.notice("no error", format!("{description}: {error}")),
            }
        }
        self.liveness.set_call(self.number, None);
    }

    async fn attempt(&mut self, node: &Node, action: Action) -> Result<()> {
        let (history, volume, user) = (self.history.clone(), &node.volume, &superuser());
        let (began, instant, plain) = (history.now(), Instant::now(), &SetAttributes::default());
        match action {
            Action::Write(number) => {
                let (file, value) = (find_file(node, "data", number).await?, history.unique_value());
                let write = history.begin_write(Register::Data(number), value);
                volume.write(user, &file, offset(number), Bytes::copy_from_slice(&value.to_be_bytes()), true).await?;
                history.acknowledge(write);
            }
            Action::Read(number) => {
                let value = read(node, &find_file(node, "data", number).await?, offset(number)).await?;
                history.read(Register::Data(number), began, value);
            }
            Action::Publish(number) => {
                let directory = &find(node, &format!("names-{number}")).await?;
                let name = &Bytes::from(history.unique_value().to_string());
                let file = volume.create(user, directory, name, true, plain).await?.file;
                let rename = history.begin_write(Register::Name(number), volume.attributes(user, &file).await?.fileid);
                forebay_fixtures::rename_in(&**volume, user, directory, (name, &"current".into())).await?;
                history.acknowledge(rename);
            }
            Action::Resolve(number) => {
                let file = find_file(node, &format!("names-{number}"), "current").await?;
                history.read(Register::Name(number), began, volume.attributes(user, &file).await?.fileid);
            }
            Action::List(number) => self.list(node, &format!("names-{number}")).await?,
            Action::OpenPublished(number) | Action::ReadPublished(number) => {
                let is_open = matches!(action, Action::OpenPublished(_));
                let file = match is_open {
                    true => {
                        volume
                            .lookup_to_open(user, &find(node, "published").await?, number.to_string().as_bytes())
                            .await?
                            .0
                    }
                    false => find_file(node, "published", number).await?,
                };
                let value = read(node, &file, 0).await?;
                // Versions of a replaced file are different files.
                let is_announced = self.liveness.is_calm_since(instant) && !is_replaced(number);
                history.observe(Observation {
                    file: number,
                    value,
                    during: began..history.now(),
                    is_open,
                    is_announced,
                });
            }
            Action::CreateExclusively => {
                let name = history.trace.now().as_secs() / NAME_PERIOD_S;
                match volume.create(user, &find(node, "locks").await?, name.to_string().as_bytes(), true, plain).await {
                    Err(SourceError::Errno(libc::EEXIST)) => {}
                    created => created.map(|_| history.created(name))?,
                }
            }
            Action::Lock | Action::Unlock => self.change_lock(node, matches!(action, Action::Lock)).await?,
        }
        Ok(())
    }

    async fn list(&self, node: &Node, path: &str) -> Result<()> {
        let (directory, user) = (find(node, path).await?, superuser());
        let (mut cookie, mut is_complete, mut has_name) = (0, false, false);
        while !is_complete {
            let from = cookie;
            let mut sink = |entry: DirectoryEntry<File>| {
                (cookie, has_name) = (entry.cookie, has_name || entry.name == "current");
                ControlFlow::Continue(())
            };
            is_complete =
                node.volume.read_directory(&user, &directory, from, (8, 1 << 16).into(), false, &mut sink).await?;
        }
        self.history.listed();
        if !has_name {
            self.history.notice("complete listings", format!("{path} lacks a name that always exists"));
        }
        Ok(())
    }

    /// Makes the node the client's home, and then takes or releases the lock for which all clients compete.
    async fn change_lock(&mut self, node: &Node, is_lock: bool) -> Result<()> {
        let (clientid, home) = (self.number as u64 + 1, node.home());
        let name = Stored(clientid.to_string().into_bytes());
        match node.cluster.plane.read(|state| state.clients.client(clientid).cloned()) {
            Some(record) if record.home == home && record.reclaim_until_ms.is_none() => {}
            Some(record) => drop(propose(node, Command::MoveClient { clientid, from: record.home, to: home }).await?),
            None => {
                let (owner, principal) = (name.clone(), name.clone());
                let record = ClientRecord {
                    owner,
                    clientid,
                    verifier: [0; 8],
                    principal,
                    home,
                    sequence: 1,
                    reclaim_until_ms: None,
                };
                propose(node, Command::RecordClientAfter { record, known: None }).await?;
            }
        }
        // The NFS server's grace period.
        if is_lock && node.cluster.plane.read(|state| state.awaits_restored_clients()) {
            return Err(SourceError::Unavailable);
        }
        let file = FileKey::from_u128(1).expect("it is not zero");
        let (range, owner) = (Range { first: 0, last: 0 }, StateOwner { clientid, name });
        let locking = match is_lock {
            true => Locking::Lock(file, ByteRangeLock { range, exclusive: true, owner }, false),
            false => Locking::Unlock(file, owner, range),
        };
        if propose(node, Command::AtHome { home, locking }).await? == Reply::Done && is_lock {
            self.locked_at = Some(self.history.now());
        }
        Ok(())
    }
}
