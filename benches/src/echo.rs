//! A minimal server that answers fixed-size requests with fixed-size replies. It gives the baseline for latency
//! variation on this machine.
//!
//! Its load matches that of `multiplexer`: many connections on one thread, closed-loop or by a schedule.

use std::{
    collections::VecDeque,
    io::{ErrorKind, Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    os::fd::AsRawFd,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use crate::{
    client::REPLY_TIMEOUT,
    engine::Totals,
    multiplexer::{IDLE_POLL_TIMEOUT, poll, set_precise_timers},
    schedule::Schedule,
};

/// Maximum bytes per read.
const CHUNK: usize = 64 << 10;

/// Connections to an echo thread, which exits when they close.
#[derive(Debug)]
pub struct Echo {
    connections: Vec<Connection>,
    request: Vec<u8>,
    reply: usize,
    depth: usize,
}

#[derive(Debug)]
struct Connection {
    stream: TcpStream,
    /// Due times of the requests in flight.
    due: VecDeque<Instant>,
    /// Bytes received of the current reply.
    received: usize,
    /// Requests to be sent.
    queued: usize,
}

impl Echo {
    /// Starts the echo thread with the caller's CPU affinity. Each connection may have `depth` requests in flight.
    ///
    /// # Errors
    /// Fails if the sockets cannot be created.
    pub fn start(connections: u32, depth: u32, request: usize, reply: usize) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let (mut clients, mut servers) = (Vec::new(), Vec::new());
        for _ in 0..connections {
            let stream = TcpStream::connect(listener.local_addr()?)?;
            let (other, _) = listener.accept()?;
            for end in [&stream, &other] {
                end.set_nodelay(true)?;
            }
            stream.set_nonblocking(true)?;
            servers.push(other);
            clients.push(Connection { stream, due: VecDeque::new(), received: 0, queued: 0 });
        }
        std::thread::spawn(move || serve(servers, request, reply));
        Ok(Self { connections: clients, request: vec![7; request], reply, depth: depth as usize })
    }

    /// Sends requests for `time`. Latency counts from a request's due time, or from its issue if there is no schedule.
    ///
    /// # Errors
    /// Fails if a connection fails.
    pub fn run(&mut self, time: Duration, schedule: Option<Schedule>) -> Result<Totals> {
        set_precise_timers(schedule.is_some());
        let result = self.drive(time, schedule);
        set_precise_timers(false);
        result
    }

    fn drive(&mut self, time: Duration, mut schedule: Option<Schedule>) -> Result<Totals> {
        let mut totals = Totals::new()?;
        let pollfd = |connection: &Connection| libc::pollfd {
            fd: connection.stream.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        };
        let mut sockets: Vec<libc::pollfd> = self.connections.iter().map(pollfd).collect();
        let (start, mut next) = (Instant::now(), 0);
        loop {
            let now = Instant::now();
            let is_finished = now >= start + time;
            ensure!(now < start + time + REPLY_TIMEOUT, "the echo server does not respond");
            let mut timeout = IDLE_POLL_TIMEOUT;
            while let Some((due, index)) = self.next(schedule.as_ref(), now - start, time, next) {
                let due = start + due;
                if due > now {
                    timeout = due - now;
                    break;
                }
                self.connections[index].due.push_back(due);
                self.connections[index].queued += 1;
                next = index + 1;
                schedule.iter_mut().for_each(Schedule::advance);
            }
            for connection in &mut self.connections {
                connection.send(&self.request)?;
            }
            if is_finished && self.connections.iter().all(|connection| connection.due.is_empty()) {
                totals.elapsed = time;
                return Ok(totals);
            }
            if poll(&mut sockets, timeout)? {
                let ready = self.connections.iter_mut().zip(&sockets).filter(|(_, socket)| socket.revents != 0);
                for (connection, _) in ready {
                    connection.receive(self.reply, &mut totals)?;
                }
            }
        }
    }

    /// Returns the next request's due time and connection, or `None` if all slots are busy or the time is over.
    fn next(
        &self,
        schedule: Option<&Schedule>,
        now: Duration,
        time: Duration,
        next: usize,
    ) -> Option<(Duration, usize)> {
        let due = schedule.map_or(now, Schedule::due);
        let count = self.connections.len();
        let mut indices = (next..next + count).map(|index| index % count);
        let free = indices.find(|index| self.connections[*index].due.len() < self.depth);
        free.filter(|_| due < time).map(|index| (due, index))
    }
}

impl Connection {
    /// Sends all queued requests in one write. They are small enough to always fit in the socket buffer.
    fn send(&mut self, request: &[u8]) -> Result<()> {
        if self.queued > 0 {
            self.stream.write_all(&request.repeat(self.queued)).context("sending to the echo server")?;
            self.queued = 0;
        }
        Ok(())
    }

    fn receive(&mut self, reply: usize, totals: &mut Totals) -> Result<()> {
        let mut chunk = [0; CHUNK];
        match self.stream.read(&mut chunk) {
            Ok(0) => ensure!(false, "the echo server closed the connection"),
            Ok(count) => self.received += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
        let now = Instant::now();
        while self.received >= reply {
            self.received -= reply;
            let due = self.due.pop_front().context("the echo server sent a reply without a request")?;
            totals.units += 1;
            totals.latency.record((now - due).as_nanos() as u64)?;
        }
        Ok(())
    }
}

/// Replies to requests until a connection closes.
fn serve(mut streams: Vec<TcpStream>, request: usize, reply: usize) {
    let response = vec![7; reply];
    let mut chunk = vec![0; CHUNK];
    let mut received = vec![0; streams.len()];
    let pollfd = |stream: &TcpStream| libc::pollfd { fd: stream.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let mut sockets: Vec<libc::pollfd> = streams.iter().map(pollfd).collect();
    while poll(&mut sockets, REPLY_TIMEOUT).is_ok() {
        for ((stream, socket), received) in streams.iter_mut().zip(&sockets).zip(&mut received) {
            if socket.revents == 0 {
                continue;
            }
            match stream.read(&mut chunk) {
                Ok(count @ 1..) => *received += count,
                Ok(0) | Err(_) => return,
            }
            let response = response.repeat(*received / request);
            *received %= request;
            if stream.write_all(&response).is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::Arrivals;

    #[test]
    fn echo_server_replies_to_paced_and_unpaced_requests() {
        let mut echo = Echo::start(3, 4, 200, 4096).unwrap();
        let time = Duration::from_millis(50);
        let paced = echo.run(time, Some(Schedule::new(Arrivals::Constant, 2000.0, 1))).unwrap();
        assert_eq!((paced.units, paced.latency.len()), (100, 100));
        // One stall of either thread can take up a whole run.
        assert!((0..200).any(|_| echo.run(time, None).unwrap().units > 100));
    }
}
