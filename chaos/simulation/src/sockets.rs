//! TCP on the simulated network: ordered, delayed, held up by partitions, and closed by the end of a process.

use std::{
    io,
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::{Bytes, BytesMut};
use forebay_client::socket::{self, Dialer, Pipe, Socket};
use forebay_proto::{
    limits::RECORD_MAX,
    rpc::{RecordReader, marker},
};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::network::{Network, host_of, ip};

pub(crate) const NFS_PORT: u16 = 2049;

/// One process's access to the network.
#[derive(Clone)]
pub(crate) struct Host {
    network: Arc<Network>,
    pub(crate) number: usize,
    /// The local port of all its connections, by which a server can tell processes apart.
    port: u16,
    /// The process has ended.
    pub(crate) closed: CancellationToken,
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "host {}", self.number)
    }
}

impl Host {
    pub(crate) fn new(network: &Arc<Network>, number: usize, closed: CancellationToken) -> Self {
        Self { network: network.clone(), number, port: network.next_port(), closed }
    }

    pub(crate) fn listen(&self, port: u16) -> mpsc::UnboundedReceiver<Socket> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.network.listeners.lock().insert((ip(self.number), port).into(), (self.closed.clone(), sender));
        receiver
    }

    pub(crate) fn dialer(&self) -> Dialer {
        Dialer(Some(Arc::new(self.clone())))
    }

    /// Runs a task of the process.
    pub(crate) fn spawn(&self, task: impl Future<Output: Send> + Send + 'static) {
        tokio::spawn(self.closed.clone().run_until_cancelled_owned(task));
    }

    pub(crate) async fn connect(&self, to: SocketAddr) -> io::Result<Arc<dyn Pipe>> {
        let (network, other) = (&self.network, host_of(to.ip()));
        network.until_open(self.number, other).await;
        network.until_open(other, self.number).await;
        sleep(network.latency(other, self.number)).await;
        let listener = network.listeners.lock().get(&to).cloned();
        let is_up = !self.closed.is_cancelled() && !network.is_severed(self.number, other);
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let (closed, queue) = listener.filter(|(closed, _)| is_up && !closed.is_cancelled()).ok_or_else(refused)?;
        let (from, inboxes) = (SocketAddr::from((ip(self.number), self.port)), [Arc::default(), Arc::default()]);
        let far = End::open(network, (to, from), &closed, [&inboxes[1], &inboxes[0]]);
        queue.send(Socket::Pipe(far)).map_err(|_| refused())?;
        Ok(End::open(network, (from, to), &self.closed, [&inboxes[0], &inboxes[1]]))
    }
}

impl socket::Network for Host {
    fn connect(&self, to: SocketAddr) -> forebay_client::socket::Connecting<'_> {
        Box::pin(Host::connect(self, to))
    }
}

#[derive(Debug, Default)]
struct Inbox {
    data: BytesMut,
    has_ended: bool,
    reader: Option<Waker>,
}

/// Data in flight, and when it arrives at the earliest.
type Segment = (Instant, Bytes);

struct End {
    network: Arc<Network>,
    addresses: (SocketAddr, SocketAddr),
    inbox: Arc<Mutex<Inbox>>,
    outbox: Mutex<Option<mpsc::UnboundedSender<Segment>>>,
    /// The socket is closed, or its process has ended.
    is_gone: CancellationToken,
    _closes: DropGuard,
}

impl std::fmt::Debug for End {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.addresses.fmt(f)
    }
}

impl End {
    fn open(
        network: &Arc<Network>,
        addresses: (SocketAddr, SocketAddr),
        process: &CancellationToken,
        [own, other]: [&Arc<Mutex<Inbox>>; 2],
    ) -> Arc<dyn Pipe> {
        let ((outbox, segments), is_gone) = (mpsc::unbounded_channel(), process.child_token());
        let hosts = (host_of(addresses.0.ip()), host_of(addresses.1.ip()));
        tokio::spawn(carry(network.clone(), hosts, (segments, is_gone.clone()), other.clone()));
        let (network, inbox, _closes) = (network.clone(), own.clone(), is_gone.clone().drop_guard());
        Arc::new(Self { network, addresses, inbox, outbox: Mutex::new(Some(outbox)), is_gone, _closes })
    }
}

/// Delivers one direction of a connection. What has left the sender arrives even after its end, but what a partition holds
/// up does not.
async fn carry(
    network: Arc<Network>,
    (from, to): (usize, usize),
    (mut segments, is_gone): (mpsc::UnboundedReceiver<Segment>, CancellationToken),
    inbox: Arc<Mutex<Inbox>>,
) {
    let deliver = |change: &dyn Fn(&mut Inbox)| {
        let mut inbox = inbox.lock();
        change(&mut inbox);
        inbox.reader.take().into_iter().for_each(Waker::wake);
    };
    let flow = async {
        loop {
            let (due, data) = tokio::select! {
                biased;
                segment = segments.recv() => segment?,
                () = is_gone.cancelled() => return None::<()>,
            };
            sleep_until(due).await;
            if network.is_blocked(from, to) {
                is_gone.run_until_cancelled(network.until_open(from, to)).await?;
            }
            network.trace.count((from, to));
            deliver(&|inbox| inbox.data.extend_from_slice(&data));
        }
    };
    tokio::select! {
        biased;
        () = network.until_severed(from, to) => {}
        _ = flow => network.until_open(from, to).await,
    }
    deliver(&|inbox| inbox.has_ended = true);
}

impl Pipe for End {
    fn addresses(&self) -> (SocketAddr, SocketAddr) {
        self.addresses
    }

    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut inbox = self.inbox.lock();
        if inbox.data.is_empty() && !inbox.has_ended {
            inbox.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    fn try_read(&self, limit: usize) -> io::Result<Bytes> {
        let mut inbox = self.inbox.lock();
        let length = inbox.data.len().min(limit);
        match length {
            _ if self.is_gone.is_cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
            0 if !inbox.has_ended => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(inbox.data.split_to(length).freeze()),
        }
    }

    fn write(&self, data: &[u8]) -> io::Result<()> {
        let (from, to) = self.addresses;
        let segment =
            (Instant::now() + self.network.latency(host_of(from.ip()), host_of(to.ip())), data.to_vec().into());
        let outbox = self.outbox.lock();
        let outbox = outbox.as_ref().filter(|_| !self.is_gone.is_cancelled());
        outbox.and_then(|outbox| outbox.send(segment).ok()).ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }

    fn shutdown(&self) {
        self.outbox.lock().take();
    }
}

/// Passes each RPC record of a connection to `handle`, until the connection ends.
pub(crate) async fn for_each_record(socket: &Socket, mut handle: impl FnMut(Bytes)) {
    let (mut records, mut input) = (RecordReader::new(RECORD_MAX), BytesMut::new());
    while socket.readable().await.is_ok() && socket.try_read_buf(&mut input).is_ok_and(|length| length > 0) {
        while let Some(record) = records.next_record(&mut input).expect("the peer sends records") {
            handle(record);
        }
    }
}

/// The record is lost if the connection has ended.
pub(crate) fn send_record(socket: &Socket, record: &[u8]) {
    let _ = socket.try_write(&[&marker(record.len()), record].concat());
}
