//! pNFS flexfiles reads as Linux performs them: over NFSv3, from the first data server in the layout that responds.
//!
//! This module holds a client's layouts and data server connections. If no data server responds, the read goes to the
//! mounted node. A recalled layout is no longer used, unless the client ignores recalls.

use std::{
    collections::{HashMap, HashSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use forebay_node::client::{
    Connection,
    layouts::{self, Stretch},
};
use forebay_proto::{
    nfs3,
    nfs4::{
        OpReply,
        flex_files::{DataServer, DeviceId},
    },
};
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

use super::{
    client::{Client, Open},
    transport::Way,
    words,
};
use crate::record::{Kind, Outcome};

/// Connect and read timeout for data servers. It matches `dataserver_timeo=30`, the advised setting for such clients.
const PATIENCE: Duration = Duration::from_secs(3);
/// Retry delay after NFS3ERR_JUKEBOX.
const LATER: Duration = Duration::from_secs(5);

pub(crate) struct Straight {
    client: Arc<Client>,
    way: Way,
    recalls: watch::Receiver<u64>,
    layout: Option<Stretch>,
    addresses: HashMap<DeviceId, SocketAddr>,
    /// Data servers that failed. They are skipped until the next layout recall.
    given_up: HashSet<DeviceId>,
    connections: Mutex<HashMap<SocketAddr, Arc<Connection>>>,
}

impl Straight {
    pub fn new(client: Arc<Client>, way: Way) -> Self {
        let recalls = client.transport.recalls.watch();
        let (addresses, given_up, connections) = (HashMap::new(), HashSet::new(), Mutex::default());
        Self { client, way, recalls, layout: None, addresses, given_up, connections }
    }

    /// Discards the layout. Call it before reading another file.
    pub fn turn(&mut self) {
        self.layout = None;
    }

    /// Performs one application read, from a data server or else from the mounted node.
    pub async fn read(&mut self, open: &Open, offset: u64, count: u32) -> Option<Bytes> {
        let client = self.client.clone();
        let running = client.recorder.begin(client.number, Kind::Read);
        if let Some(data) = self.by_layout(open, offset, count).await {
            running.end(Outcome::Acked, data.len());
            client.recorder.note(|record| record.straight_reads.0 += 1);
            return Some(data);
        }
        client.recorder.note(|record| record.straight_reads.1 += 1);
        let read = || vec![words::putfh(&open.handle), words::read(open.stateid(), offset, count)];
        let answer = client.persist(Some(open), read).await;
        match answer.replies.last() {
            Some(OpReply::Read(Ok(read))) => {
                running.end(Outcome::Acked, read.data.len());
                Some(read.data.as_bytes().clone())
            }
            _ => {
                running.end(Outcome::Failed, 0);
                client.refused("READ", answer.status());
                None
            }
        }
    }

    async fn by_layout(&mut self, open: &Open, offset: u64, count: u32) -> Option<Bytes> {
        if self.recalls.has_changed().unwrap_or(false) {
            self.recalls.mark_unchanged();
            self.layout = None;
            self.given_up.clear();
        }
        let covers = |told: &Stretch| (told.offset..told.offset.saturating_add(told.length)).contains(&offset);
        if !self.layout.as_ref().is_some_and(covers) {
            self.layout = self.ask(open, offset).await;
        }
        for server in self.layout.clone()?.servers {
            if self.given_up.contains(&server.device) {
                continue;
            }
            let mut recalls = self.recalls.clone();
            let read = tokio::select! {
                read = self.ask_node(&server, offset, count) => read,
                // A layout recall cancels the pending read.
                _ = recalls.changed() => return None,
            };
            if read.is_some() {
                return read;
            }
            self.given_up.insert(server.device);
            let gone = self.addresses.get(&server.device);
            self.connections.lock().retain(|address, _| Some(address) != gone);
        }
        None
    }

    /// Gets a layout and resolves the addresses of its data servers.
    async fn ask(&mut self, open: &Open, offset: u64) -> Option<Stretch> {
        let get = || vec![words::putfh(&open.handle), layouts::get(open.stateid(), offset)];
        let answer = self.client.persist(Some(open), get).await;
        let Some(OpReply::LayoutGet(told)) = answer.replies.last() else { return None };
        let told = layouts::told(told)?;
        if !self.client.transport.recalls.is_deaf {
            let now = self.client.recorder.now_us();
            self.client.recorder.note(|record| record.layouts.push((now, self.client.number)));
        }
        for server in &told.servers {
            if !self.addresses.contains_key(&server.device) {
                let answer = self.client.persist(None, || vec![layouts::device(server.device)]).await;
                if let Some(OpReply::GetDeviceInfo(device)) = answer.replies.last()
                    && let Some(address) = layouts::address(device)
                {
                    self.addresses.insert(server.device, address);
                }
            }
        }
        Some(told)
    }

    async fn ask_node(&self, server: &DataServer, offset: u64, count: u32) -> Option<Bytes> {
        let address = *self.addresses.get(&server.device)?;
        let known = self.connections.lock().get(&address).cloned();
        let connection = match known {
            Some(connection) => connection,
            None => {
                let connecting = self.way.connect(address, layouts::credential(server)?);
                let connection = Arc::new(timeout(PATIENCE, connecting).await.ok()?.ok()?);
                self.connections.lock().insert(address, connection.clone());
                connection
            }
        };
        loop {
            let reading = layouts::read(&connection, server.handles.first()?, offset, count);
            match timeout(PATIENCE, reading).await.ok()?.ok()? {
                Ok(read) => return Some(read.data.as_bytes().clone()),
                Err(nfs3::Status::Jukebox) => tokio::time::sleep(LATER).await,
                Err(_) => return None,
            }
        }
    }
}
