//! An emulated link: a TCP proxy that delays replies and limits bandwidth. With several servers, it also acts as a
//! round-robin load balancer that skips servers that refuse the connection.
//!
//! Each direction of a connection has a reader thread and, if it is shaped, a writer thread. Bytes are forwarded
//! unchanged, in order and never early, with as many in flight as on a long link. A client's connection closes when the
//! server's does.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    time::{Duration, Instant},
};

use anyhow::Result;

use crate::traffic::{Records, Traffic};

/// Maximum number of queued buffers per direction. At up to 64 KiB each, this is 64 MiB.
const MAX_QUEUED_BUFFERS: usize = 1024;

/// An emulated link to one or more servers.
#[derive(Debug)]
pub struct Proxy {
    /// The address that clients connect to.
    pub address: SocketAddr,
    servers: Arc<Mutex<Vec<SocketAddr>>>,
    delay_us: Arc<AtomicU64>,
    bytes_per_s: Arc<AtomicU64>,
    call_bytes_per_s: Arc<AtomicU64>,
    reply_bytes: Arc<AtomicU64>,
    traffic: Option<Arc<Mutex<Traffic>>>,
}

impl Proxy {
    /// Starts forwarding to `servers`, initially without delay.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn start(servers: &[SocketAddr]) -> Result<Self> {
        Self::start_with(servers, None)
    }

    /// Like [`Proxy::start`], but also counts the NFS calls.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn counting(servers: &[SocketAddr]) -> Result<Self> {
        Self::start_with(servers, Some(Arc::default()))
    }

    fn start_with(servers: &[SocketAddr], traffic: Option<Arc<Mutex<Traffic>>>) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let servers = Arc::new(Mutex::new(servers.to_vec()));
        let (delay_us, bytes_per_s) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let link = (delay_us.clone(), bytes_per_s.clone(), Arc::new(Mutex::new(Instant::now())));
        let call_bytes_per_s = Arc::new(AtomicU64::new(0));
        let calls: Link = (Arc::default(), call_bytes_per_s.clone(), Arc::new(Mutex::new(Instant::now())));
        let (targets, reply_bytes) = (servers.clone(), Arc::new(AtomicU64::new(0)));
        let (counter, counts) = (reply_bytes.clone(), traffic.clone());
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // If no server accepts, close the client's connection.
                let Some(server) = connect_to_next(&targets) else { continue };
                let _ = (client.set_nodelay(true), server.set_nodelay(true));
                let (Ok(client_in), Ok(server_in)) = (client.try_clone(), server.try_clone()) else { continue };
                let calls = (calls.1.load(Ordering::Relaxed) > 0 || counts.is_some()).then(|| calls.clone());
                let (call_traffic, reply_traffic) = (counts.clone(), counts.clone());
                std::thread::spawn(move || forward(client_in, server, calls, Arc::default(), call_traffic));
                let (link, counter) = (link.clone(), counter.clone());
                std::thread::spawn(move || forward(server_in, client, Some(link), counter, reply_traffic));
            }
        });
        Ok(Self { address, servers, delay_us, bytes_per_s, call_bytes_per_s, reply_bytes, traffic })
    }

    /// Returns the traffic so far. Only a [counting](Proxy::counting) proxy counts more than bytes.
    pub fn traffic(&self) -> Traffic {
        let counts = self.traffic.as_ref().map(|traffic| *traffic.lock().unwrap_or_else(PoisonError::into_inner));
        Traffic { bytes: self.reply_bytes(), ..counts.unwrap_or_default() }
    }

    /// Returns the reply bytes forwarded so far.
    pub fn reply_bytes(&self) -> u64 {
        self.reply_bytes.load(Ordering::Relaxed)
    }

    /// Sets the servers for new connections.
    pub fn set_servers(&self, servers: &[SocketAddr]) {
        *self.servers.lock().unwrap_or_else(PoisonError::into_inner) = servers.to_vec();
    }

    /// Limits the total bandwidth of calls on connections made from now on. 0 means unlimited.
    pub fn limit_calls(&self, bytes_per_s: u64) {
        self.call_bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }

    /// Sets the delay of replies and their total bandwidth across all connections. A bandwidth of 0 means unlimited.
    pub fn configure(&self, delay: Duration, bytes_per_s: u64) {
        self.delay_us.store(delay.as_micros() as u64, Ordering::Relaxed);
        self.bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }
}

/// Connects to the next server in round-robin order that accepts.
fn connect_to_next(servers: &Mutex<Vec<SocketAddr>>) -> Option<TcpStream> {
    let all = {
        let mut servers = servers.lock().unwrap_or_else(PoisonError::into_inner);
        let all = servers.clone();
        if !all.is_empty() {
            servers.rotate_left(1);
        }
        all
    };
    all.iter().find_map(|server| TcpStream::connect(server).ok())
}

/// The delay in microseconds, the bytes per second, and when the shared link is next idle.
type Link = (Arc<AtomicU64>, Arc<AtomicU64>, Arc<Mutex<Instant>>);

fn forward(
    mut from: TcpStream,
    mut to: TcpStream,
    link: Option<Link>,
    forwarded: Arc<AtomicU64>,
    traffic: Option<Arc<Mutex<Traffic>>>,
) {
    let Some((delay_us, bytes_per_s, free_at)) = link else {
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(std::net::Shutdown::Write);
        return;
    };
    let (sender, receiver) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_QUEUED_BUFFERS);
    std::thread::spawn(move || {
        for (due, bytes) in receiver {
            let rate = bytes_per_s.load(Ordering::Relaxed);
            let mut start = due;
            if rate > 0 {
                // A reservation in the future would block the link for other connections' bytes that are due earlier.
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                let mut free = free_at.lock().unwrap_or_else(PoisonError::into_inner);
                start = due.max(*free);
                *free = start + Duration::from_secs_f64(bytes.len() as f64 / rate as f64);
            }
            std::thread::sleep(start.saturating_duration_since(Instant::now()));
            forwarded.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            if to.write_all(&bytes).is_err() {
                return;
            }
        }
        let _ = to.shutdown(std::net::Shutdown::Write);
    });
    let (mut buffer, mut records) = (vec![0; 64 << 10], Records::default());
    while let Ok(count) = from.read(&mut buffer) {
        traffic.iter().for_each(|traffic| records.feed(&buffer[..count], traffic));
        let due = Instant::now() + Duration::from_micros(delay_us.load(Ordering::Relaxed));
        if count == 0 || sender.send((due, buffer[..count].to_vec())).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_bytes_of_one_connection_do_not_hold_up_another() {
        const DELAY: Duration = Duration::from_secs(3);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let proxy = Proxy::start(&[listener.local_addr().unwrap()]).unwrap();
        let connect = || (TcpStream::connect(proxy.address).unwrap(), listener.accept().unwrap().0);
        let ((_slow_client, mut slow), (mut client, mut server)) = (connect(), connect());
        proxy.configure(DELAY, 1 << 30);
        slow.write_all(b"late").unwrap();
        std::thread::sleep(Duration::from_millis(100));
        proxy.configure(Duration::ZERO, 1 << 30);
        let began = Instant::now();
        server.write_all(b"soon").unwrap();
        client.read_exact(&mut [0; 4]).unwrap();
        assert!(began.elapsed() < DELAY * 3 / 4, "{:?}", began.elapsed());
    }

    #[test]
    fn proxy_balances_round_robin_skips_dead_servers_and_forwards_close() {
        let listeners: Vec<TcpListener> =
            (0..3).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()).collect();
        let addresses: Vec<SocketAddr> = listeners.iter().map(|listener| listener.local_addr().unwrap()).collect();
        let proxy = Proxy::start(&addresses).unwrap();
        let mut listeners = listeners.into_iter();
        let (first, _closed, third) = (listeners.next().unwrap(), drop(listeners.next()), listeners.next().unwrap());
        let mut replies = Vec::new();
        for listener in [&first, &third, &third, &first] {
            let mut client = TcpStream::connect(proxy.address).unwrap();
            let (mut server, _) = listener.accept().unwrap();
            server.write_all(b"hello").unwrap();
            drop(server);
            let mut reply = String::new();
            client.read_to_string(&mut reply).unwrap();
            replies.push(reply);
        }
        assert_eq!(replies, ["hello"; 4]);
        proxy.set_servers(&[]);
        let mut client = TcpStream::connect(proxy.address).unwrap();
        assert!(matches!(client.read(&mut [0; 8]), Ok(0) | Err(_)), "no server is available");
    }
}
