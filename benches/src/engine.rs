//! Drives one connection from one thread, with one call in flight per slot. Calls and replies are batched, and the
//! clock is read once per batch.
//!
//! A connection either has its own thread ([`Engine::run`]) or shares one (`multiplexer`). A [`Workload`]
//! supplies the calls and interprets the replies. A slot is always either free or waiting for exactly one reply.

use std::{
    io::{ErrorKind, Read},
    os::fd::AsRawFd,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use hdrhistogram::Histogram;
use socket2::Socket;

use crate::{
    client::REPLY_TIMEOUT,
    process::thread_cpu,
    wire::{Calls, Event, Input, Reply, decode, xid},
    workloads::{Completion, Issue, Workload},
};

/// The largest latency that the histogram records, with three significant digits.
const LATENCY_MAX_NS: u64 = 60_000_000_000;

/// When to stop beginning operations.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    /// After this many units.
    Units(u64),
    Time(Instant),
}

/// The totals of one run.
#[derive(Debug)]
pub struct Totals {
    /// Operations or directory entries.
    pub units: u64,
    /// Payload bytes.
    pub bytes: u64,
    /// How long it took.
    pub elapsed: Duration,
    /// This thread's CPU time.
    pub cpu: Duration,
    /// Nanoseconds from an operation's first call to its last reply.
    pub latency: Histogram<u64>,
}

/// A connection with its slots.
#[derive(Debug)]
pub struct Engine {
    socket: Socket,
    /// The call encoder, which tracks each slot's sequence ID.
    pub calls: Calls,
    input: Input,
    depth: usize,
    free: Vec<u32>,
    started: Vec<Instant>,
    long_reply: Option<LongReply>,
}

/// A large reply that is being received in pieces.
#[derive(Debug)]
struct LongReply {
    slot: u32,
    done: Completion,
    position: u64,
}

impl Engine {
    /// Drives `depth` slots over `socket`.
    pub fn new(socket: Socket, calls: Calls, input: Input, depth: u32) -> Self {
        let free = (0..depth).rev().collect();
        let started = vec![Instant::now(); depth as usize];
        Self { socket, calls, input, depth: depth as usize, free, started, long_reply: None }
    }

    /// Runs `workload` until the limit, then drains the calls in flight without counting them. `verify` checks every
    /// reply in full.
    ///
    /// # Errors
    /// Fails if an operation fails, or a reply is wrong or missing.
    pub fn run(&mut self, workload: &mut dyn Workload, until: Until, verify: bool) -> Result<Totals> {
        let (start, cpu) = (Instant::now(), thread_cpu());
        let mut totals = Totals::new()?;
        let mut uncounted = totals.clone_empty();
        let mut now = start;
        let mut ending = false;
        loop {
            let reached = match until {
                Until::Units(units) => totals.units >= units,
                Until::Time(end) => now >= end,
            };
            if reached && !ending {
                ending = true;
                totals.elapsed = now - start;
                totals.cpu = thread_cpu() - cpu;
            }
            self.issue(workload, now, !ending);
            if self.free.len() == self.depth {
                if ending {
                    return Ok(totals);
                }
                bail!("the workload has no call for any slot");
            }
            self.exchange()?;
            now = Instant::now();
            self.process_replies(workload, now, if ending { &mut uncounted } else { &mut totals }, verify)?;
        }
    }

    /// Starts one operation that was due at `due`. Returns `false` if no slot can take it.
    pub fn start(&mut self, workload: &mut dyn Workload, due: Instant) -> bool {
        let Some(slot) = self.free.pop() else { return false };
        if workload.next(slot, true, &mut self.calls) == Issue::Started {
            self.started[slot as usize] = due;
            return true;
        }
        self.free.push(slot);
        false
    }

    /// Whether no call is in flight.
    pub fn is_idle(&self) -> bool {
        self.free.len() == self.depth
    }

    /// The descriptor to wait for.
    pub fn descriptor(&self) -> i32 {
        self.socket.as_raw_fd()
    }

    /// Sets the socket's non-blocking mode.
    ///
    /// # Errors
    /// Fails if the system call fails.
    pub fn set_nonblocking(&self, enable: bool) -> Result<()> {
        self.socket.set_nonblocking(enable).context("setting the socket's blocking mode")
    }

    /// Sends queued calls without blocking. Returns `false` if some data remains.
    ///
    /// # Errors
    /// Fails if the connection is lost.
    pub fn send(&mut self) -> Result<bool> {
        const FLAGS: i32 = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
        let socket = &self.socket;
        let sent = self.calls.output.flush(|slices| socket.send_vectored_with_flags(slices, FLAGS));
        sent.context("sending calls")
    }

    /// Reads once from a non-blocking socket, processes the replies, and continues multi-call operations.
    ///
    /// # Errors
    /// Fails if an operation fails, a reply is wrong, or the connection is lost.
    pub fn receive(&mut self, workload: &mut dyn Workload, totals: &mut Totals) -> Result<()> {
        match (&self.socket).read(self.input.space()) {
            Ok(0) => bail!("the server closed the connection"),
            Ok(count) => self.input.received(count),
            Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) => return Ok(()),
            Err(error) => return Err(error).context("receiving replies"),
        }
        let now = Instant::now();
        self.process_replies(workload, now, totals, false)?;
        self.issue(workload, now, false);
        Ok(())
    }

    /// Queues the workload's next call on every free slot. New operations start only if `may_start`.
    pub fn issue(&mut self, workload: &mut dyn Workload, now: Instant, may_start: bool) {
        let mut at = self.free.len();
        while at > 0 {
            at -= 1;
            let slot = self.free[at];
            match workload.next(slot, may_start, &mut self.calls) {
                Issue::Started => self.started[slot as usize] = now,
                Issue::Continued => {}
                Issue::Nothing => continue,
            }
            self.free.swap_remove(at);
        }
    }

    /// Sends queued calls and reads once, waiting until either is possible.
    fn exchange(&mut self) -> Result<()> {
        if !self.send()? && !readable(&self.socket)? {
            return Ok(());
        }
        match (&self.socket).read(self.input.space()) {
            Ok(0) => bail!("the server closed the connection"),
            Ok(count) => self.input.received(count),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => bail!("no reply within {REPLY_TIMEOUT:?}"),
            Err(error) => return Err(error).context("receiving replies"),
        }
        Ok(())
    }

    /// Passes the received replies to the workload.
    fn process_replies(
        &mut self,
        workload: &mut dyn Workload,
        now: Instant,
        totals: &mut Totals,
        verify: bool,
    ) -> Result<()> {
        while let Some(event) = self.input.next_event()? {
            match event {
                Event::Reply(record) => {
                    let (slot, done) = handle_reply(&self.calls, workload, record)?;
                    if verify {
                        workload.check(slot, &decode(record)?.1[1..])?;
                    }
                    totals.add(done, now - self.started[slot as usize])?;
                    self.free.push(slot);
                }
                Event::Start(record) => {
                    let (slot, done) = handle_reply(&self.calls, workload, record)?;
                    self.long_reply = Some(LongReply { slot, done, position: 0 });
                }
                Event::Data(bytes) => {
                    let Some(long_reply) = &mut self.long_reply else { bail!("data outside a reply") };
                    if verify {
                        workload.check_data(long_reply.slot, long_reply.position, bytes)?;
                    }
                    long_reply.position += bytes.len() as u64;
                }
                Event::End => {
                    let Some(long_reply) = self.long_reply.take() else { bail!("end of a reply that never began") };
                    totals.add(long_reply.done, now - self.started[long_reply.slot as usize])?;
                    self.free.push(long_reply.slot);
                }
            }
        }
        Ok(())
    }
}

impl Totals {
    /// Creates empty totals.
    ///
    /// # Errors
    /// Never fails, since the histogram parameters are valid constants.
    pub fn new() -> Result<Self> {
        let latency = Histogram::new_with_bounds(1, LATENCY_MAX_NS, 3).context("creating the latency histogram")?;
        Ok(Self { units: 0, bytes: 0, elapsed: Duration::ZERO, cpu: Duration::ZERO, latency })
    }

    fn clone_empty(&self) -> Self {
        let (elapsed, cpu) = (Duration::ZERO, Duration::ZERO);
        Self { units: 0, bytes: 0, elapsed, cpu, latency: Histogram::new_from(&self.latency) }
    }

    fn add(&mut self, done: Completion, latency: Duration) -> Result<()> {
        self.units += done.units;
        self.bytes += done.bytes;
        if done.finished {
            self.latency.record(latency.as_nanos() as u64).context("latency exceeds one minute")?;
        }
        Ok(())
    }
}

fn handle_reply(calls: &Calls, workload: &mut dyn Workload, record: &[u8]) -> Result<(u32, Completion)> {
    let Some(slot) = xid(record).and_then(|xid| calls.slot_of(xid)) else {
        bail!("the reply matches no outstanding call")
    };
    let reply = Reply::parse(record, calls.operations(slot))?;
    Ok((slot, workload.reply(slot, &reply)?))
}

/// Waits until the socket is readable or writable, and returns whether it is readable.
fn readable(socket: &Socket) -> Result<bool> {
    let mut poll = libc::pollfd { fd: socket.as_raw_fd(), events: libc::POLLIN | libc::POLLOUT, revents: 0 };
    // SAFETY: one pollfd, which lives until poll returns.
    let ready = unsafe { libc::poll(&mut poll, 1, REPLY_TIMEOUT.as_millis() as i32) };
    if ready == 0 {
        bail!("the server has neither accepted calls nor replied for {REPLY_TIMEOUT:?}");
    }
    Ok(poll.revents & !libc::POLLOUT != 0)
}
