//! A light client's connection, which reconnects as Linux does (net/sunrpc/xprtsock.c).
//!
//! Each connection has a new source port, so a balancer may assign it to another node. Calls in flight are resent byte
//! for byte. A call never fails: it is retried until it gets a reply.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_node::client::Connection;
use forebay_proto::{
    rpc::{AuthSys, Credential},
    xdr::{Encoded, List, Opaque},
};
use rustls::ClientConfig;
use tokio::{
    net::TcpSocket,
    sync::Mutex,
    time::{Instant, sleep_until, timeout},
};

use super::{encryption::name, recalls::Recalls};
use crate::record::{Line, Recorder};

/// Initial reconnect delay (`XS_TCP_INIT_REEST_TO`), counted from the start of an attempt that received no reply.
const FIRST_PAUSE: Duration = Duration::from_secs(3);

/// A client's connection settings.
#[derive(Clone, Debug)]
pub struct Way {
    pub server: SocketAddr,
    /// The client's own address.
    pub own: Ipv4Addr,
    /// Reply timeout after which the connection is dropped, like `timeo`.
    pub patience: Duration,
    /// Maximum reconnect delay, normally half the lease.
    pub longest_pause: Duration,
    /// The TLS configuration, if the client uses TLS.
    pub encrypts: Option<Arc<ClientConfig>>,
}

impl Way {
    /// A connection from the client's own address.
    pub(crate) async fn connect(&self, to: SocketAddr, credential: Credential) -> io::Result<Connection> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::from((self.own, 0)))?;
        let stream = socket.connect(to).await?;
        match &self.encrypts {
            Some(config) => Connection::encrypted_over(stream, credential, config.clone(), name()).await,
            None => Connection::over(stream, credential),
        }
    }
}

#[derive(Debug, Default)]
struct Wire {
    connection: Option<Arc<Connection>>,
    number: u64,
    last_try: Option<Instant>,
    pause: Duration,
}

#[derive(Debug)]
pub(crate) struct Transport {
    way: Way,
    client: u16,
    recorder: Arc<Recorder>,
    credential: Credential,
    line: Mutex<Wire>,
    has_heard: AtomicBool,
    xid: AtomicU32,
    /// The callback state, shared by successive connections.
    pub recalls: Arc<Recalls>,
}

impl Transport {
    pub fn new(way: Way, client: u16, recorder: Arc<Recorder>, recalls: Arc<Recalls>) -> Self {
        let machine_name = Opaque::new("light").expect("five bytes");
        let user = AuthSys { stamp: 0, machine_name, uid: 0, gid: 0, groups: List::default() };
        let credential = Credential::Sys(user);
        let (has_heard, xid) = (AtomicBool::new(false), AtomicU32::new(1));
        Self { way, client, recorder, credential, line: Mutex::default(), has_heard, xid, recalls }
    }

    pub fn credential(&self) -> &Credential {
        &self.credential
    }

    pub fn next_xid(&self) -> u32 {
        self.xid.fetch_add(1, Ordering::Relaxed)
    }

    /// Sends an RPC record. Returns the reply and whether the record was resent.
    pub async fn send(&self, record: &Encoded) -> (Bytes, bool) {
        let mut was_repeated = false;
        loop {
            let (number, connection) = self.connected().await;
            if let Ok(Ok(reply)) = timeout(self.way.patience, connection.raw(record.clone())).await {
                // A reply resets the reconnect backoff.
                self.has_heard.store(true, Ordering::Relaxed);
                return (reply, was_repeated);
            }
            was_repeated = true;
            let mut line = self.line.lock().await;
            if line.number == number {
                line.connection = None;
                self.note(Line::Lost);
            }
        }
    }

    async fn connected(&self) -> (u64, Arc<Connection>) {
        let mut line = self.line.lock().await;
        loop {
            if let Some(connection) = &line.connection {
                return (line.number, connection.clone());
            }
            if self.has_heard.swap(false, Ordering::Relaxed) {
                line.pause = Duration::ZERO;
            }
            if let Some(last) = line.last_try {
                sleep_until(last + line.pause).await;
            }
            line.last_try = Some(Instant::now());
            line.pause = (line.pause * 2).clamp(FIRST_PAUSE, self.way.longest_pause.max(FIRST_PAUSE));
            let connecting = self.way.connect(self.way.server, self.credential.clone());
            if let Ok(Ok(connection)) = timeout(self.way.patience, connecting).await {
                line.number += 1;
                let connection = Arc::new(connection);
                tokio::spawn(self.recalls.clone().listen(connection.calls(), Arc::downgrade(&connection)));
                line.connection = Some(connection);
                self.note(Line::Connected);
            } else {
                self.note(Line::Refused);
            }
        }
    }

    pub fn note(&self, line: Line) {
        self.recorder.line(self.client, line);
    }
}
