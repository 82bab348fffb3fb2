//! A cache of which clients have the [`Name`]s in export rules, from the machine's name service.
//!
//! Invariants: a question is first asked when its client connects, or a call depends on it. Its answer is then refreshed in
//! the background, and is replaced only by another answer.

mod system;
#[cfg(test)]
mod tests;

use std::{
    fmt, io,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use ahash::HashMap;
use async_trait::async_trait;
use forebay_percore::ReadMostly;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::files::clients::Name;

pub const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Refreshes after its last use until an answer is outdated. That for a host name serves all clients, so it is kept longer.
const CLIENT_IDLE_ROUNDS: u32 = 60;
const HOST_IDLE_ROUNDS: u32 = 7 * 24 * 60;
/// How long a call waits for the name service before it uses an outdated answer, or is told to retry.
const WAIT: Duration = Duration::from_secs(2);
/// A question whose lookup has failed is not asked again for this long.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Beyond this, outdated and negative answers are dropped. It also limits the waiting questions.
const ANSWERS_MAX: usize = 1 << 17;

/// A name, and the client unless it is a host name.
pub type Question = (Name, Option<IpAddr>);

/// A name service.
#[async_trait]
pub trait Resolver: Send + Sync {
    /// The addresses of a host name. For a wildcard or a netgroup: the client, if it belongs. A refresh must
    /// delay no other lookup.
    ///
    /// # Errors
    /// The name service has not answered. That a name does not exist is an answer.
    async fn find(&self, question: Question, is_refresh: bool) -> io::Result<Vec<IpAddr>>;
}

#[derive(Debug)]
struct Answer {
    addresses: Vec<IpAddr>,
    /// It has not been refreshed, so a call waits once for a new one.
    is_outdated: bool,
    is_used: AtomicBool,
    idle_rounds: u32,
}

type Table = HashMap<Name, HashMap<Option<IpAddr>, Answer>>;

pub struct Hosts {
    resolver: Box<dyn Resolver>,
    table: ReadMostly<Table>,
    /// Each token is cancelled when its lookup ends.
    pending: Mutex<HashMap<Question, CancellationToken>>,
    silence: Mutex<Option<(Name, Instant)>>,
    /// Is notified of new and changed answers.
    pub changed: Notify,
}

impl fmt::Debug for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hosts").finish_non_exhaustive()
    }
}

impl Default for Hosts {
    /// Uses this machine's name service.
    fn default() -> Self {
        Self::of(system::System::default())
    }
}

fn subject(name: &Name, client: IpAddr) -> Option<IpAddr> {
    (!matches!(name, Name::Host(_))).then(|| client.to_canonical())
}

impl Answer {
    fn mark_used(&self) {
        // Without a write, the cores share the cache line.
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
    }
}

impl Hosts {
    pub fn of(resolver: impl Resolver + 'static) -> Self {
        Self {
            resolver: Box::new(resolver),
            table: ReadMostly::default(),
            pending: Mutex::default(),
            silence: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Whether a client has a name. `None` if a call must [`settle`](Self::settle) that first.
    pub fn has(&self, client: IpAddr, name: &Name) -> Option<bool> {
        let table = self.table.read();
        let answer = table.get(name)?.get(&subject(name, client)).filter(|answer| !answer.is_outdated)?;
        answer.mark_used();
        Some(answer.addresses.contains(&client.to_canonical()))
    }

    /// Looks up those of `names` that have no answer for a client. Waits until `is_decided`, for at most [`WAIT`].
    pub async fn settle(self: &Arc<Self>, client: IpAddr, names: &[&Name], is_decided: impl Fn() -> bool) {
        let open = names.iter().filter(|name| self.has(client, name).is_none());
        let open: Vec<Question> = open.map(|name| ((*name).clone(), subject(name, client))).collect();
        let lookups: FuturesUnordered<_> =
            open.iter().filter_map(|it| self.start(it, false)).map(CancellationToken::cancelled_owned).collect();
        // A decision looks at every name.
        let mut lookups = lookups.ready_chunks(open.len() + 1);
        let decision = async { while !is_decided() && lookups.next().await.is_some() {} };
        if tokio::time::timeout(WAIT, decision).await.is_err() {
            let unanswered = open.iter().filter(|(name, _)| self.has(client, name).is_none());
            unanswered.for_each(|question| self.record(question, Err(io::ErrorKind::TimedOut.into())));
        }
    }

    /// Has current answers to `names` for a connected client, even if it makes no call.
    pub(crate) fn keep(self: &Arc<Self>, client: IpAddr, names: &[Name]) {
        let subject_of_all = Some(client.to_canonical());
        self.table.read().values().filter_map(|answers| answers.get(&subject_of_all)).for_each(Answer::mark_used);
        for name in names.iter().filter(|name| self.has(client, name).is_none()) {
            self.start(&(name.clone(), subject(name, client)), false);
        }
    }

    /// Refreshes the answers that are in use, and marks the others as outdated. Call it every [`REFRESH_INTERVAL`].
    pub fn refresh(self: &Arc<Self>) {
        let mut due = Vec::new();
        for (name, answers) in self.table.write().iter_mut() {
            for (client, answer) in answers.iter_mut().filter(|(_, answer)| !answer.is_outdated) {
                answer.idle_rounds = if std::mem::take(answer.is_used.get_mut()) { 0 } else { answer.idle_rounds + 1 };
                let limit = if client.is_some() { CLIENT_IDLE_ROUNDS } else { HOST_IDLE_ROUNDS };
                answer.is_outdated = answer.idle_rounds > limit;
                due.extend((!answer.is_outdated).then(|| (name.clone(), *client)));
            }
        }
        due.iter().for_each(|question| drop(self.start(question, true)));
    }

    /// A name for which the name service has given no answer since the last refresh but one.
    pub fn silence(&self) -> Option<Name> {
        self.silence.lock().clone().filter(|(_, at)| at.elapsed() < 2 * REFRESH_INTERVAL).map(|(name, _)| name)
    }

    /// All answers, for [`Hosts::restore`] in the next process.
    pub fn answers(&self) -> Vec<(Question, Vec<IpAddr>)> {
        let table = self.table.read();
        let all = table.iter().flat_map(|(name, answers)| answers.iter().map(move |answer| (name, answer)));
        all.map(|(name, (client, answer))| ((name.clone(), *client), answer.addresses.clone())).collect()
    }

    /// Adds answers as outdated ones.
    pub fn restore(&self, answers: impl Iterator<Item = (Question, Vec<IpAddr>)>) {
        let mut table = self.table.write();
        for ((name, client), addresses) in answers {
            let answer = Answer { addresses, is_outdated: true, is_used: false.into(), idle_rounds: 0 };
            table.entry(name).or_default().entry(client).or_insert(answer);
        }
    }

    /// Starts a lookup unless one is running. `None` if there are too many.
    fn start(self: &Arc<Self>, question: &Question, is_refresh: bool) -> Option<CancellationToken> {
        let mut pending = self.pending.lock();
        if pending.contains_key(question) || pending.len() >= ANSWERS_MAX {
            return pending.get(question).cloned();
        }
        let (hosts, done) = (self.clone(), CancellationToken::new());
        pending.insert(question.clone(), done.clone());
        let (question, ended) = (question.clone(), done.clone());
        tokio::spawn(async move {
            let result = hosts.resolver.find(question.clone(), is_refresh).await;
            let has_failed = result.is_err();
            hosts.record(&question, result);
            ended.cancel();
            if has_failed {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            hosts.pending.lock().remove(&question);
        });
        Some(done)
    }

    /// After a failure, the last answer applies until there is another.
    fn record(&self, (name, client): &Question, result: io::Result<Vec<IpAddr>>) {
        let found = result.inspect_err(|error| {
            if self.silence().is_none() {
                tracing::warn!(%name, %error, "no answer from the name service; known clients keep theirs, others wait");
            }
            *self.silence.lock() = Some((name.clone(), Instant::now()));
        });
        let (known, is_outdated) = {
            let table = self.table.read();
            table.get(name).and_then(|it| it.get(client)).map(|it| (it.addresses.clone(), it.is_outdated)).unzip()
        };
        let found = found.ok().filter(|found| Some(found) != known.as_ref());
        if found.is_none() && is_outdated != Some(true) {
            return;
        }
        let mut table = self.table.write();
        match found {
            Some(addresses) => {
                if table.values().map(HashMap::len).sum::<usize>() >= ANSWERS_MAX {
                    table.values_mut().for_each(|all| all.retain(|_, it| !it.is_outdated && !it.addresses.is_empty()));
                }
                let answer = Answer { addresses, is_outdated: false, is_used: true.into(), idle_rounds: 0 };
                table.entry(name.clone()).or_default().insert(*client, answer);
                self.changed.notify_one();
            }
            None => {
                if let Some(answer) = table.get_mut(name).and_then(|answers| answers.get_mut(client)) {
                    (answer.is_outdated, answer.idle_rounds) = (false, 0);
                }
            }
        }
    }
}
