//! A minimal server that answers fixed-size requests with fixed-size replies. It gives the baseline for latency
//! variation on this machine.
//!
//! Its load matches that of `crowd`: many connections on one thread, closed-loop or by a schedule.

use std::{
    collections::VecDeque,
    io::{ErrorKind, Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    os::fd::AsRawFd,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use crate::{
    client::PATIENCE,
    crowd::{GLANCE, wait, wake_in_time},
    engine::Tally,
    pace::Schedule,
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
    begun: usize,
    /// Requests to be sent.
    unsent: usize,
}

impl Echo {
    /// Starts the echo thread with the caller's CPU affinity. Each connection may have `depth` requests in flight.
    ///
    /// # Errors
    /// Fails if the sockets cannot be created.
    pub fn start(connections: u32, depth: u32, request: usize, reply: usize) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let (mut asking, mut answering) = (Vec::new(), Vec::new());
        for _ in 0..connections {
            let stream = TcpStream::connect(listener.local_addr()?)?;
            let (other, _) = listener.accept()?;
            for end in [&stream, &other] {
                end.set_nodelay(true)?;
            }
            stream.set_nonblocking(true)?;
            answering.push(other);
            asking.push(Connection { stream, due: VecDeque::new(), begun: 0, unsent: 0 });
        }
        std::thread::spawn(move || answer(answering, request, reply));
        Ok(Self { connections: asking, request: vec![7; request], reply, depth: depth as usize })
    }

    /// Sends requests for `time`. Latency counts from a request's due time, or from its issue if there is no schedule.
    ///
    /// # Errors
    /// Fails if a connection fails.
    pub fn run(&mut self, time: Duration, schedule: Option<Schedule>) -> Result<Tally> {
        wake_in_time(schedule.is_some());
        let done = self.ask(time, schedule);
        wake_in_time(false);
        done
    }

    fn ask(&mut self, time: Duration, mut schedule: Option<Schedule>) -> Result<Tally> {
        let mut tally = Tally::new()?;
        let polled = |one: &Connection| libc::pollfd { fd: one.stream.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        let mut sockets: Vec<libc::pollfd> = self.connections.iter().map(polled).collect();
        let (start, mut turn) = (Instant::now(), 0);
        loop {
            let now = Instant::now();
            let is_over = now >= start + time;
            ensure!(now < start + time + PATIENCE, "the echo does not answer");
            let mut pause = GLANCE;
            while let Some((due, place)) = self.next(schedule.as_ref(), now - start, time, turn) {
                let due = start + due;
                if due > now {
                    pause = due - now;
                    break;
                }
                self.connections[place].due.push_back(due);
                self.connections[place].unsent += 1;
                turn = place + 1;
                schedule.iter_mut().for_each(Schedule::advance);
            }
            for connection in &mut self.connections {
                connection.send(&self.request)?;
            }
            if is_over && self.connections.iter().all(|connection| connection.due.is_empty()) {
                tally.elapsed = time;
                return Ok(tally);
            }
            if wait(&mut sockets, pause)? {
                let heard = self.connections.iter_mut().zip(&sockets).filter(|(_, socket)| socket.revents != 0);
                for (connection, _) in heard {
                    connection.receive(self.reply, &mut tally)?;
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
        turn: usize,
    ) -> Option<(Duration, usize)> {
        let due = schedule.map_or(now, Schedule::due);
        let count = self.connections.len();
        let mut places = (turn..turn + count).map(|place| place % count);
        let free = places.find(|place| self.connections[*place].due.len() < self.depth);
        free.filter(|_| due < time).map(|place| (due, place))
    }
}

impl Connection {
    /// Sends all queued requests in one write. They are small enough to always fit in the socket buffer.
    fn send(&mut self, request: &[u8]) -> Result<()> {
        if self.unsent > 0 {
            self.stream.write_all(&request.repeat(self.unsent)).context("asking the echo")?;
            self.unsent = 0;
        }
        Ok(())
    }

    fn receive(&mut self, reply: usize, tally: &mut Tally) -> Result<()> {
        let mut chunk = [0; CHUNK];
        match self.stream.read(&mut chunk) {
            Ok(0) => ensure!(false, "the echo hung up"),
            Ok(count) => self.begun += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
        let now = Instant::now();
        while self.begun >= reply {
            self.begun -= reply;
            let due = self.due.pop_front().context("an answer to nothing")?;
            tally.units += 1;
            tally.latency.record((now - due).as_nanos() as u64)?;
        }
        Ok(())
    }
}

/// Replies to requests until a connection closes.
fn answer(mut streams: Vec<TcpStream>, request: usize, reply: usize) {
    let said = vec![7; reply];
    let mut chunk = vec![0; CHUNK];
    let mut begun = vec![0; streams.len()];
    let polled = |one: &TcpStream| libc::pollfd { fd: one.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let mut sockets: Vec<libc::pollfd> = streams.iter().map(polled).collect();
    while wait(&mut sockets, PATIENCE).is_ok() {
        for ((stream, socket), begun) in streams.iter_mut().zip(&sockets).zip(&mut begun) {
            if socket.revents == 0 {
                continue;
            }
            match stream.read(&mut chunk) {
                Ok(count @ 1..) => *begun += count,
                Ok(0) | Err(_) => return,
            }
            let said = said.repeat(*begun / request);
            *begun %= request;
            if stream.write_all(&said).is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pace::Rhythm;

    #[test]
    fn echo_server_replies_to_paced_and_unpaced_requests() {
        let mut echo = Echo::start(3, 4, 200, 4096).unwrap();
        let time = Duration::from_millis(50);
        let paced = echo.run(time, Some(Schedule::new(Rhythm::Even, 2000.0, 1))).unwrap();
        assert_eq!((paced.units, paced.latency.len()), (100, 100));
        // One stall of either thread can take up a whole run.
        assert!((0..200).any(|_| echo.run(time, None).unwrap().units > 100));
    }
}
