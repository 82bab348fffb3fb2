//! A slow wire: forwards TCP connections, replies delayed and at a bounded rate. With several servers at its other end it is also the simplest of
//! balancers: each connection goes to the next one that takes it.
//!
//! Owns: threads, one for each direction of a connection and one that waits. Never does: look at what it forwards.
//! Invariant: bytes come out in order, none before its time; as much may be on its way as a long wire would hold. A connection ends with its server.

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

/// Bytes on their way in chunks of at most 64 KiB: 64 MiB.
const ON_THE_WAY: usize = 1024;

/// A wire to a server, or to one of several.
#[derive(Debug)]
pub struct Proxy {
    /// Where to connect instead.
    pub address: SocketAddr,
    servers: Arc<Mutex<Vec<SocketAddr>>>,
    delay_us: Arc<AtomicU64>,
    bytes_per_s: Arc<AtomicU64>,
    call_bytes_per_s: Arc<AtomicU64>,
}

impl Proxy {
    /// Forwards to these servers, at first without delay.
    ///
    /// # Errors
    /// When no port is free.
    pub fn start(servers: &[SocketAddr]) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let servers = Arc::new(Mutex::new(servers.to_vec()));
        let (delay_us, bytes_per_s) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let wire = (delay_us.clone(), bytes_per_s.clone(), Arc::new(Mutex::new(Instant::now())));
        let call_bytes_per_s = Arc::new(AtomicU64::new(0));
        let calls: Wire = (Arc::default(), call_bytes_per_s.clone(), Arc::new(Mutex::new(Instant::now())));
        let targets = servers.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // With nobody there the client's connection ends at once.
                let Some(far) = connect_to_next(&targets) else { continue };
                let _ = (client.set_nodelay(true), far.set_nodelay(true));
                let (Ok(client_in), Ok(far_in)) = (client.try_clone(), far.try_clone()) else { continue };
                let calls = (calls.1.load(Ordering::Relaxed) > 0).then(|| calls.clone());
                std::thread::spawn(move || forward(client_in, far, calls));
                let wire = wire.clone();
                std::thread::spawn(move || forward(far_in, client, Some(wire)));
            }
        });
        Ok(Self { address, servers, delay_us, bytes_per_s, call_bytes_per_s })
    }

    /// From now on new connections go to these.
    pub fn lead_to(&self, servers: &[SocketAddr]) {
        *self.servers.lock().unwrap_or_else(PoisonError::into_inner) = servers.to_vec();
    }

    /// Calls on connections that are made from now on share this many bytes a second (0: no bound).
    pub fn bound_calls(&self, bytes_per_s: u64) {
        self.call_bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }

    /// From now on replies take this much longer, and all connections share this many bytes a second (0: no bound).
    pub fn set(&self, delay: Duration, bytes_per_s: u64) {
        self.delay_us.store(delay.as_micros() as u64, Ordering::Relaxed);
        self.bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }
}

/// A connection to the server whose turn it is, or to the first after it that takes one.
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

/// Delay, rate, and when the shared wire is free.
type Wire = (Arc<AtomicU64>, Arc<AtomicU64>, Arc<Mutex<Instant>>);

fn forward(mut from: TcpStream, mut to: TcpStream, wire: Option<Wire>) {
    let Some((delay_us, bytes_per_s, free_at)) = wire else {
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(std::net::Shutdown::Write);
        return;
    };
    let (sender, receiver) = mpsc::sync_channel::<(Instant, Vec<u8>)>(ON_THE_WAY);
    std::thread::spawn(move || {
        for (due, bytes) in receiver {
            let rate = bytes_per_s.load(Ordering::Relaxed);
            let mut begins = due;
            if rate > 0 {
                let mut free = free_at.lock().unwrap_or_else(PoisonError::into_inner);
                begins = due.max(*free);
                *free = begins + Duration::from_secs_f64(bytes.len() as f64 / rate as f64);
            }
            std::thread::sleep(begins.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                return;
            }
        }
        let _ = to.shutdown(std::net::Shutdown::Write);
    });
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count) = from.read(&mut buffer) {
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
    fn connections_go_to_servers_in_turn_past_those_that_are_gone_and_end_with_them() {
        let listeners: Vec<TcpListener> =
            (0..3).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()).collect();
        let addresses: Vec<SocketAddr> = listeners.iter().map(|listener| listener.local_addr().unwrap()).collect();
        let proxy = Proxy::start(&addresses).unwrap();
        let mut listeners = listeners.into_iter();
        let (first, _gone, third) = (listeners.next().unwrap(), drop(listeners.next()), listeners.next().unwrap());
        let mut seen = Vec::new();
        for listener in [&first, &third, &third, &first] {
            let mut client = TcpStream::connect(proxy.address).unwrap();
            let (mut server, _) = listener.accept().unwrap();
            server.write_all(b"hello").unwrap();
            drop(server);
            let mut heard = String::new();
            client.read_to_string(&mut heard).unwrap();
            seen.push(heard);
        }
        assert_eq!(seen, ["hello"; 4]);
        proxy.lead_to(&[]);
        let mut client = TcpStream::connect(proxy.address).unwrap();
        assert!(matches!(client.read(&mut [0; 8]), Ok(0) | Err(_)), "nobody is there");
    }
}
