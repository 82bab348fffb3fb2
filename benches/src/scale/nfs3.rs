//! A closed-loop load of many NFSv3 clients, from one thread.

use std::{
    io::{BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use forebay_proto::{
    nfs3::{self, FileHandle, Procedure},
    rpc::{AuthSys, Credential, Reply, marker},
    xdr::{List, Opaque, Reader, Xdr},
};

use crate::{
    client::REPLY_TIMEOUT,
    pattern::PAGE,
    servers::EXPORT,
    tree::{Sizes, path_of},
    workloads::Kind,
};

/// An accepted reply with an empty verifier: the XID, REPLY, and then zeros up to and including NFS3_OK.
const SUCCESS: [u8; 24] = [0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Clients that each send `depth` calls, and the next ones once all are answered.
pub(super) struct Nfs3Clients {
    connections: Vec<Connection>,
    /// Encoded calls, which are sent in turn.
    calls: Vec<Vec<u8>>,
    depth: usize,
}

impl Nfs3Clients {
    /// Connects `count` clients that do `workload`: random reads, or else GETATTR.
    pub(super) fn connect(server: SocketAddr, workload: Kind, sizes: Sizes, count: u32, depth: u32) -> Result<Self> {
        let mut first = Connection::open(server)?;
        let root = first.call::<nfs3::mount::Mnt, _, _>(&Opaque::new(EXPORT).context("the export's name")?)?.root;
        let object = first.lookup(root, path_of(workload).rsplit('/').next().unwrap_or_default())?;
        let calls = if workload == Kind::RandomRead {
            let pages = sizes.random_bytes / PAGE as u64;
            // An odd stride visits every page, and is too long to look sequential.
            let offsets = (0..pages).map(|step| step * 2_654_435_761 % pages * PAGE as u64);
            let read = |offset| nfs3::ReadArgs { file: object.clone(), offset, count: PAGE as u32 };
            offsets.map(|offset| record::<nfs3::Read>(&read(offset))).collect()
        } else {
            let getattr =
                |number| Ok(record::<nfs3::GetAttr>(&first.lookup(object.clone(), &crate::tree::name(number))?));
            (0..sizes.names).map(getattr).collect::<Result<_>>()?
        };
        let connections = (0..count).map(|_| Connection::open(server)).collect::<Result<_>>()?;
        Ok(Self { connections, calls, depth: depth as usize })
    }

    /// Runs for about `time`. Returns the number of calls and the time that they took.
    pub(super) fn run(&mut self, time: Duration) -> Result<(u64, Duration)> {
        let (started, mut calls, mut batch, mut done) = (Instant::now(), self.calls.iter().cycle(), Vec::new(), 0);
        let mut send = |connection: &mut Connection| {
            batch.clear();
            calls.by_ref().take(self.depth).for_each(|call| batch.extend_from_slice(call));
            connection.stream.get_mut().write_all(&batch)
        };
        self.connections.iter_mut().try_for_each(&mut send)?;
        loop {
            let is_last = started.elapsed() >= time;
            for connection in &mut self.connections {
                for _ in 0..self.depth {
                    let reply = connection.receive()?;
                    ensure!(reply.get(4..28) == Some(&SUCCESS), "an NFSv3 call failed: {:?}", reply.get(..28));
                    done += 1;
                }
                if !is_last {
                    send(connection)?;
                }
            }
            if is_last {
                return Ok((done, started.elapsed()));
            }
        }
    }
}

/// A call with its record mark. All calls are idempotent, so they can share an XID.
fn record<P: Procedure>(arguments: &P::Arguments) -> Vec<u8> {
    let sys = AuthSys { stamp: 0, machine_name: Opaque::default(), uid: 0, gid: 0, groups: List::default() };
    let call = nfs3::call_record::<P>(1, &Credential::Sys(sys), arguments).to_bytes();
    [&marker(call.len())[..], &call].concat()
}

struct Connection {
    stream: BufReader<TcpStream>,
    reply: Vec<u8>,
}

impl Connection {
    fn open(server: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(server).with_context(|| format!("connecting to {server}"))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self { stream: BufReader::with_capacity(64 << 10, stream), reply: Vec::new() })
    }

    fn receive(&mut self) -> Result<&[u8]> {
        let mut mark = [0; 4];
        self.stream.read_exact(&mut mark)?;
        let length = u32::from_be_bytes(mark).checked_sub(1 << 31).context("a reply has several fragments")?;
        self.reply.resize(length as usize, 0);
        self.stream.read_exact(&mut self.reply)?;
        Ok(&self.reply)
    }

    fn call<P, T, F>(&mut self, arguments: &P::Arguments) -> Result<T>
    where
        P: Procedure<Reply = nfs3::Outcome<T, F>>,
        P::Reply: Xdr,
    {
        self.stream.get_mut().write_all(&record::<P>(arguments))?;
        let mut reply = Reply::decode(Reader::new(Bytes::copy_from_slice(self.receive()?)))?;
        P::Reply::decode(&mut reply.results)?.map_err(|failed| anyhow!("an NFSv3 call failed with {:?}", failed.status))
    }

    fn lookup(&mut self, directory: FileHandle, name: &str) -> Result<FileHandle> {
        let name = Opaque::new(name.to_owned()).context("the name is too long")?;
        Ok(self.call::<nfs3::Lookup, _, _>(&nfs3::DirOpArgs { directory, name })?.file)
    }
}
