//! Drives many connections from one thread, either closed-loop or open-loop by a [`Schedule`].
//!
//! Every readable connection is served once before any is served again, so unfairness between connections comes from
//! the server. The workload chooses the calls.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use hdrhistogram::Histogram;

use crate::{
    client::{Client, PATIENCE},
    engine::{Engine, Tally},
    load::{self, Plan},
    pace::Schedule,
    process::thread_cpu,
    works::Work,
};

/// Number of clients that connect or disconnect concurrently.
const AT_ONCE: u32 = 8;
/// The approximate cost of sleeping and waking. The thread busy-polls for shorter waits, and otherwise sleeps to leave
/// the CPUs to the servers.
const TOO_SHORT_TO_SLEEP: Duration = Duration::from_micros(10);
/// Poll timeout when no operation is due.
pub const GLANCE: Duration = Duration::from_millis(20);

/// A set of prepared connections.
pub struct Crowd {
    members: Vec<Member>,
}

struct Member {
    client: Client,
    work: Box<dyn Work>,
    engine: Engine,
    units: u64,
    /// The connection has queued calls to flush.
    has_begun: bool,
}

#[derive(Debug)]
pub struct Outcome {
    /// Totals of all connections. With a schedule, latency is counted from when an operation was due.
    pub tally: Tally,
    pub shares: Vec<u64>,
    /// The generator's own lag in nanoseconds, from due time to issue, for operations that found a free slot.
    pub late: Histogram<u64>,
    /// Operations that were delayed because all slots were waiting for the server.
    pub held_up: u64,
}

impl Crowd {
    /// Connects one client for each of the plan's connections.
    ///
    /// # Errors
    /// Fails if a client cannot be set up.
    pub fn gather(plan: &Plan) -> Result<Self> {
        let lane =
            |first: u32| (first..plan.connections).step_by(AT_ONCE as usize).map(move |index| Member::new(plan, index));
        let lanes: Vec<Result<Vec<Member>>> = std::thread::scope(|scope| {
            let threads: Vec<_> =
                (0..AT_ONCE.min(plan.connections)).map(|first| scope.spawn(move || lane(first).collect())).collect();
            let joined = threads.into_iter().map(|thread| thread.join());
            joined.map(|result| result.unwrap_or_else(|_| Err(anyhow!("a connecting thread panicked")))).collect()
        });
        // Restore index order, so that any prefix of the clients is spread across all nodes.
        let mut lanes = lanes.into_iter().map(|lane| Ok(lane?.into_iter())).collect::<Result<Vec<_>>>()?;
        let mut members = Vec::new();
        while let Some(member) = lanes.get_mut(members.len() % AT_ONCE as usize).and_then(Iterator::next) {
            members.push(member);
        }
        ensure!(members.len() == plan.connections as usize, "{} clients of {}", members.len(), plan.connections);
        Ok(Self { members })
    }

    /// Splits into at most `count` crowds, one for each thread.
    pub fn split(mut self, count: usize) -> Vec<Self> {
        let each = self.members.len().div_ceil(count);
        let next = || Self { members: self.members.split_off(self.members.len().saturating_sub(each)) };
        std::iter::repeat_with(next).take_while(|crowd| !crowd.members.is_empty()).collect()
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
        let tally = Tally::new()?;
        let late = Histogram::new_from(&tally.latency);
        let mut round = Round { members, tally, late, held_up: 0, full: start, schedule, start, time, next: 0 };
        let cpu = thread_cpu();
        wake_in_time(round.schedule.is_some());
        let done = round.all();
        wake_in_time(false);
        done?;
        let Round { members, mut tally, late, held_up, .. } = round;
        tally.cpu = thread_cpu() - cpu;
        Ok(Outcome { tally, shares: members.iter().map(|member| member.units).collect(), late, held_up })
    }

    /// Closes every client's files and session.
    ///
    /// # Errors
    /// Fails if an operation fails.
    pub fn disperse(self) -> Result<()> {
        std::thread::scope(|scope| {
            let leave = |some: Self| scope.spawn(move || some.members.into_iter().try_for_each(Member::leave));
            let threads: Vec<_> = self.split(AT_ONCE as usize).into_iter().map(leave).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a leaving thread panicked"))?)
        })
    }
}

impl Member {
    fn new(plan: &Plan, index: u32) -> Result<Self> {
        let (client, work, engine) = load::open(plan, index, None).with_context(|| format!("client {index}"))?;
        engine.set_nonblocking(true)?;
        Ok(Self { client, work, engine, units: 0, has_begun: false })
    }

    fn leave(self) -> Result<()> {
        self.engine.set_nonblocking(false)?;
        load::finish(self.client, self.work, &self.engine)
    }
}

struct Round<'members> {
    members: &'members mut [Member],
    tally: Tally,
    late: Histogram<u64>,
    held_up: u64,
    /// When all slots were last found busy.
    full: Instant,
    schedule: Option<Schedule>,
    start: Instant,
    time: Duration,
    /// Index of the member that takes the next due operation.
    next: usize,
}

impl Round<'_> {
    fn all(&mut self) -> Result<()> {
        let events = libc::POLLIN;
        let polled = |member: &Member| libc::pollfd { fd: member.engine.descriptor(), events, revents: 0 };
        let mut sockets: Vec<libc::pollfd> = self.members.iter().map(polled).collect();
        if self.schedule.is_none() {
            for (member, socket) in self.members.iter_mut().zip(&mut sockets) {
                member.engine.issue(&mut *member.work, self.start, true);
                send(member, socket)?;
            }
        }
        let mut heard = self.start;
        loop {
            let now = Instant::now();
            let is_over = now >= self.start + self.time;
            if is_over && self.tally.elapsed.is_zero() {
                self.tally.elapsed = if self.schedule.is_some() { self.time } else { now - self.start };
            }
            let pause = if self.schedule.is_some() { self.send_what_is_due(now, &mut sockets)? } else { None };
            if is_over && pause.is_none() && self.members.iter().all(|member| member.engine.is_idle()) {
                return Ok(());
            }
            if wait(&mut sockets, pause.unwrap_or(GLANCE))? {
                heard = now;
                self.take_all(&mut sockets, is_over)?;
            }
            ensure!(now - heard < PATIENCE + self.time, "nobody was answered for {PATIENCE:?}");
        }
    }

    /// Serves each ready connection once.
    fn take_all(&mut self, sockets: &mut [libc::pollfd], is_over: bool) -> Result<()> {
        let is_paced = self.schedule.is_some();
        let mut uncounted = None;
        if is_over && !is_paced {
            uncounted = Some(Tally::new()?);
        }
        for (member, socket) in self.members.iter_mut().zip(sockets) {
            if socket.revents == 0 {
                continue;
            }
            let tally = uncounted.as_mut().unwrap_or(&mut self.tally);
            let before = tally.units;
            member.engine.receive(&mut *member.work, tally)?;
            if !is_over || is_paced {
                member.units += tally.units - before;
            }
            if !is_over && !is_paced {
                member.engine.issue(&mut *member.work, Instant::now(), true);
            }
            send(member, socket)?;
        }
        Ok(())
    }

    /// Sends the due operations that find a slot. Returns the time until the next, or `None` when the schedule is over.
    fn send_what_is_due(&mut self, now: Instant, sockets: &mut [libc::pollfd]) -> Result<Option<Duration>> {
        let pause = self.begin_what_is_due(now)?;
        // Batch the sends. With one system call per operation, a generator that fell behind would never catch up.
        for (member, socket) in self.members.iter_mut().zip(sockets).filter(|(member, _)| member.has_begun) {
            member.has_begun = false;
            send(member, socket)?;
        }
        Ok(pause)
    }

    fn begin_what_is_due(&mut self, now: Instant) -> Result<Option<Duration>> {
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
            let turns = (0..count).map(|step| (self.next + step) % count);
            let mut taken = None;
            for place in turns {
                let member = &mut self.members[place];
                if member.engine.begin(&mut *member.work, due) {
                    taken = Some(place);
                    break;
                }
            }
            // All slots are busy. The operation stays due, and its latency counts from its due time.
            let Some(place) = taken else {
                self.full = now;
                return Ok(Some(GLANCE));
            };
            self.next = place + 1;
            schedule.advance();
            if due <= self.full && self.full > self.start {
                self.held_up += 1;
            } else {
                self.late.record((now - due).as_nanos() as u64).context("called a minute late")?;
            }
            self.members[place].has_begun = true;
        }
    }
}

/// Sends what the socket accepts, and polls for writability if data remains.
fn send(member: &mut Member, socket: &mut libc::pollfd) -> Result<()> {
    let all_went = member.engine.send()?;
    socket.events = if all_went { libc::POLLIN } else { libc::POLLIN | libc::POLLOUT };
    Ok(())
}

/// Waits up to `pause` for a socket to become ready, and returns whether one did.
pub fn wait(sockets: &mut [libc::pollfd], pause: Duration) -> Result<bool> {
    let pause = if pause <= TOO_SHORT_TO_SLEEP { Duration::ZERO } else { pause };
    let limit = libc::timespec { tv_sec: pause.as_secs() as i64, tv_nsec: i64::from(pause.subsec_nanos()) };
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
pub fn wake_in_time(is_wanted: bool) {
    // 0 restores the default.
    let slack_ns: libc::c_ulong = is_wanted.into();
    // SAFETY: the call takes only integers and affects only this thread.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, slack_ns) };
}
