//! Drives many connections from one thread, either closed-loop or open-loop by a [`Schedule`].
//!
//! Every readable connection is served once before any is served again, so unfairness between connections comes from
//! the server. The workload chooses the calls.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use hdrhistogram::Histogram;

use crate::{
    client::{Client, REPLY_TIMEOUT},
    engine::{Engine, Totals},
    load::{self, Plan},
    process::thread_cpu,
    schedule::Schedule,
    workloads::Workload,
};

/// Number of clients that connect or disconnect concurrently.
const CONNECT_THREADS: u32 = 8;
/// The approximate cost of sleeping and waking. The thread busy-polls for shorter waits, and otherwise sleeps to leave
/// the CPUs to the servers.
const MIN_SLEEP: Duration = Duration::from_micros(10);
/// Poll timeout when no operation is due.
pub const IDLE_POLL_TIMEOUT: Duration = Duration::from_millis(20);

/// A set of prepared connections.
pub struct Multiplexer {
    members: Vec<Member>,
}

struct Member {
    client: Client,
    workload: Box<dyn Workload>,
    engine: Engine,
    units: u64,
    /// The connection has queued calls to flush.
    needs_flush: bool,
}

#[derive(Debug)]
pub struct Outcome {
    /// Totals of all connections. With a schedule, latency is counted from when an operation was due.
    pub totals: Totals,
    pub shares: Vec<u64>,
    /// The generator's own lag in nanoseconds, from due time to issue, for operations that found a free slot.
    pub lag: Histogram<u64>,
    /// Operations that were delayed because all slots were waiting for the server.
    pub blocked: u64,
}

impl Multiplexer {
    /// Connects one client for each of the plan's connections.
    ///
    /// # Errors
    /// Fails if a client cannot be set up.
    pub fn connect(plan: &Plan) -> Result<Self> {
        let lane = |first: u32| {
            (first..plan.connections).step_by(CONNECT_THREADS as usize).map(move |index| Member::new(plan, index))
        };
        let lanes: Vec<Result<Vec<Member>>> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..CONNECT_THREADS.min(plan.connections))
                .map(|first| scope.spawn(move || lane(first).collect()))
                .collect();
            let joined = threads.into_iter().map(|thread| thread.join());
            joined.map(|result| result.unwrap_or_else(|_| Err(anyhow!("a connecting thread panicked")))).collect()
        });
        // Restore index order, so that any prefix of the clients is spread across all nodes.
        let mut lanes = lanes.into_iter().map(|lane| Ok(lane?.into_iter())).collect::<Result<Vec<_>>>()?;
        let mut members = Vec::new();
        while let Some(member) = lanes.get_mut(members.len() % CONNECT_THREADS as usize).and_then(Iterator::next) {
            members.push(member);
        }
        ensure!(members.len() == plan.connections as usize, "{} clients of {}", members.len(), plan.connections);
        Ok(Self { members })
    }

    /// Splits into at most `count` multiplexers, one for each thread.
    pub fn split(mut self, count: usize) -> Vec<Self> {
        let per_thread = self.members.len().div_ceil(count);
        let next = || Self { members: self.members.split_off(self.members.len().saturating_sub(per_thread)) };
        std::iter::repeat_with(next).take_while(|multiplexer| !multiplexer.members.is_empty()).collect()
    }

    /// Runs the first `active` clients for `time`. Without a schedule, the load is closed-loop and only replies within
    /// `time` count. With one, every operation due within `time` counts, however long it takes.
    ///
    /// # Errors
    /// Fails if an operation fails or the server stops replying.
    pub fn run(&mut self, active: usize, time: Duration, schedule: Option<Schedule>) -> Result<Outcome> {
        let active = active.clamp(1, self.members.len());
        let members = &mut self.members[..active];
        members.iter_mut().for_each(|member| member.units = 0);
        let start = Instant::now();
        let totals = Totals::new()?;
        let lag = Histogram::new_from(&totals.latency);
        let mut round = Round { members, totals, lag, blocked: 0, last_full: start, schedule, start, time, next: 0 };
        let cpu = thread_cpu();
        set_precise_timers(round.schedule.is_some());
        let result = round.run();
        set_precise_timers(false);
        result?;
        let Round { members, mut totals, lag, blocked, .. } = round;
        totals.cpu = thread_cpu() - cpu;
        Ok(Outcome { totals, shares: members.iter().map(|member| member.units).collect(), lag, blocked })
    }

    /// Closes every client's files and session.
    ///
    /// # Errors
    /// Fails if an operation fails.
    pub fn close(self) -> Result<()> {
        std::thread::scope(|scope| {
            let close = |group: Self| scope.spawn(move || group.members.into_iter().try_for_each(Member::close));
            let threads: Vec<_> = self.split(CONNECT_THREADS as usize).into_iter().map(close).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a disconnecting thread panicked"))?)
        })
    }
}

impl Member {
    fn new(plan: &Plan, index: u32) -> Result<Self> {
        let (client, workload, engine) = load::open(plan, index, None).with_context(|| format!("client {index}"))?;
        engine.set_nonblocking(true)?;
        Ok(Self { client, workload, engine, units: 0, needs_flush: false })
    }

    fn close(self) -> Result<()> {
        self.engine.set_nonblocking(false)?;
        load::finish(self.client, self.workload, &self.engine)
    }
}

struct Round<'members> {
    members: &'members mut [Member],
    totals: Totals,
    lag: Histogram<u64>,
    blocked: u64,
    /// When all slots were last found busy.
    last_full: Instant,
    schedule: Option<Schedule>,
    start: Instant,
    time: Duration,
    /// Index of the member that takes the next due operation.
    next: usize,
}

impl Round<'_> {
    fn run(&mut self) -> Result<()> {
        let events = libc::POLLIN;
        let pollfd = |member: &Member| libc::pollfd { fd: member.engine.descriptor(), events, revents: 0 };
        let mut sockets: Vec<libc::pollfd> = self.members.iter().map(pollfd).collect();
        if self.schedule.is_none() {
            for (member, socket) in self.members.iter_mut().zip(&mut sockets) {
                member.engine.issue(&mut *member.workload, self.start, true);
                send(member, socket)?;
            }
        }
        let mut last_reply = self.start;
        loop {
            let now = Instant::now();
            let is_finished = now >= self.start + self.time;
            if is_finished && self.totals.elapsed.is_zero() {
                self.totals.elapsed = if self.schedule.is_some() { self.time } else { now - self.start };
            }
            let next_due = if self.schedule.is_some() { self.send_due(now, &mut sockets)? } else { None };
            if is_finished && next_due.is_none() && self.members.iter().all(|member| member.engine.is_idle()) {
                return Ok(());
            }
            if poll(&mut sockets, next_due.unwrap_or(IDLE_POLL_TIMEOUT))? {
                last_reply = now;
                self.receive_all(&mut sockets, is_finished)?;
            }
            ensure!(now - last_reply < REPLY_TIMEOUT + self.time, "no client got a reply within {REPLY_TIMEOUT:?}");
        }
    }

    /// Serves each ready connection once.
    fn receive_all(&mut self, sockets: &mut [libc::pollfd], is_finished: bool) -> Result<()> {
        let is_paced = self.schedule.is_some();
        let mut uncounted = None;
        if is_finished && !is_paced {
            uncounted = Some(Totals::new()?);
        }
        for (member, socket) in self.members.iter_mut().zip(sockets) {
            if socket.revents == 0 {
                continue;
            }
            let totals = uncounted.as_mut().unwrap_or(&mut self.totals);
            let before = totals.units;
            member.engine.receive(&mut *member.workload, totals)?;
            if !is_finished || is_paced {
                member.units += totals.units - before;
            }
            if !is_finished && !is_paced {
                member.engine.issue(&mut *member.workload, Instant::now(), true);
            }
            send(member, socket)?;
        }
        Ok(())
    }

    /// Sends the due operations that find a slot. Returns the time until the next, or `None` when the schedule is over.
    fn send_due(&mut self, now: Instant, sockets: &mut [libc::pollfd]) -> Result<Option<Duration>> {
        let next_due = self.start_due(now)?;
        // Batch the sends. With one system call per operation, a generator that fell behind would never catch up.
        for (member, socket) in self.members.iter_mut().zip(sockets).filter(|(member, _)| member.needs_flush) {
            member.needs_flush = false;
            send(member, socket)?;
        }
        Ok(next_due)
    }

    fn start_due(&mut self, now: Instant) -> Result<Option<Duration>> {
        let Some(schedule) = &mut self.schedule else { return Ok(None) };
        loop {
            if schedule.due() >= self.time {
                return Ok(None);
            }
            let due = self.start + schedule.due();
            if due > now {
                return Ok(Some(due - now));
            }
            let count = self.members.len();
            let order = (0..count).map(|step| (self.next + step) % count);
            let mut taken = None;
            for index in order {
                let member = &mut self.members[index];
                if member.engine.start(&mut *member.workload, due) {
                    taken = Some(index);
                    break;
                }
            }
            // All slots are busy. The operation stays due, and its latency counts from its due time.
            let Some(index) = taken else {
                self.last_full = now;
                return Ok(Some(IDLE_POLL_TIMEOUT));
            };
            self.next = index + 1;
            schedule.advance();
            if due <= self.last_full && self.last_full > self.start {
                self.blocked += 1;
            } else {
                self.lag.record((now - due).as_nanos() as u64).context("a call was sent over a minute late")?;
            }
            self.members[index].needs_flush = true;
        }
    }
}

/// Sends what the socket accepts, and polls for writability if data remains.
fn send(member: &mut Member, socket: &mut libc::pollfd) -> Result<()> {
    let is_flushed = member.engine.send()?;
    socket.events = if is_flushed { libc::POLLIN } else { libc::POLLIN | libc::POLLOUT };
    Ok(())
}

/// Waits up to `timeout` for a socket to become ready, and returns whether one did.
pub fn poll(sockets: &mut [libc::pollfd], timeout: Duration) -> Result<bool> {
    let timeout = if timeout <= MIN_SLEEP { Duration::ZERO } else { timeout };
    let limit = libc::timespec { tv_sec: timeout.as_secs() as i64, tv_nsec: i64::from(timeout.subsec_nanos()) };
    // SAFETY: `sockets` and `limit` outlive the call, the length matches, and the signal mask is null.
    let ready = unsafe { libc::ppoll(sockets.as_mut_ptr(), sockets.len() as libc::nfds_t, &limit, std::ptr::null()) };
    match ready {
        0.. => Ok(ready > 0),
        _ => {
            let error = std::io::Error::last_os_error();
            ensure!(error.kind() == std::io::ErrorKind::Interrupted, "waiting for replies: {error}");
            Ok(false)
        }
    }
}

/// Minimizes or restores this thread's timer slack, which is 50 µs by default. Child processes inherit the setting.
pub fn set_precise_timers(enable: bool) {
    // 0 restores the default.
    let slack_ns: libc::c_ulong = enable.into();
    // SAFETY: the call takes only integers and affects only this thread.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, slack_ns) };
}
