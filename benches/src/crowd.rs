//! Many connections on one thread: each calls again as soon as it is answered, or operations fall due by a schedule whatever the server does.
//!
//! All connections on which something has arrived have their turn before any has a second one, so what is uneven in their shares is the
//! server's doing. Never does: choose what is called (the works).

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

/// Clients that connect at the same time.
const AT_ONCE: u32 = 8;
/// Falling asleep and waking takes about so long: when something is due sooner than that the thread looks at its sockets again and again. Else it
/// sleeps, for the servers need this machine's processors too.
const TOO_SHORT_TO_SLEEP: Duration = Duration::from_micros(10);
/// How long a thread without anything due waits for an answer before it looks at the time again.
pub const GLANCE: Duration = Duration::from_millis(20);

/// Connections that are ready to work.
pub struct Crowd {
    members: Vec<Member>,
}

struct Member {
    client: Client,
    work: Box<dyn Work>,
    engine: Engine,
    units: u64,
    /// Something is to be sent.
    has_begun: bool,
}

#[derive(Debug)]
pub struct Outcome {
    /// All of them. Latencies are counted from the moment at which an operation was due, where there was a schedule.
    pub tally: Tally,
    pub shares: Vec<u64>,
    /// The generator's own delay: nanoseconds between the moments at which operations were due and those at which they were called, of those
    /// that found a slot free.
    pub late: Histogram<u64>,
    /// Operations that had to wait since the server had not answered those before them.
    pub held_up: u64,
}

impl Crowd {
    /// Lets in as many clients as the plan has connections.
    ///
    /// # Errors
    /// When the server refuses one.
    pub fn gather(plan: &Plan) -> Result<Self> {
        let lane =
            |first: u32| (first..plan.connections).step_by(AT_ONCE as usize).map(move |index| Member::new(plan, index));
        let lanes: Vec<Result<Vec<Member>>> = std::thread::scope(|scope| {
            let threads: Vec<_> =
                (0..AT_ONCE.min(plan.connections)).map(|first| scope.spawn(move || lane(first).collect())).collect();
            let joined = threads.into_iter().map(|thread| thread.join());
            joined.map(|result| result.unwrap_or_else(|_| Err(anyhow!("a connecting thread panicked")))).collect()
        });
        // In the order of their numbers, so that the first few are spread over all nodes too.
        let mut lanes = lanes.into_iter().map(|lane| Ok(lane?.into_iter())).collect::<Result<Vec<_>>>()?;
        let mut members = Vec::new();
        while let Some(member) = lanes.get_mut(members.len() % AT_ONCE as usize).and_then(Iterator::next) {
            members.push(member);
        }
        ensure!(members.len() == plan.connections as usize, "{} clients of {}", members.len(), plan.connections);
        Ok(Self { members })
    }

    /// As so many crowds at most, for a thread each.
    pub fn split(mut self, count: usize) -> Vec<Self> {
        let each = self.members.len().div_ceil(count);
        let next = || Self { members: self.members.split_off(self.members.len().saturating_sub(each)) };
        std::iter::repeat_with(next).take_while(|crowd| !crowd.members.is_empty()).collect()
    }

    /// The first `active` of them work for some time: as fast as they are answered, or as the schedule says. Of what was begun without a
    /// schedule that counts which was answered in that time; with one, all that was due in it, however long it takes.
    ///
    /// # Errors
    /// When the server fails an operation or answers nobody for long.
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

    /// Everybody closes what is open and goes.
    ///
    /// # Errors
    /// When the server fails that.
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
    /// When all slots were last found to wait for the server.
    full: Instant,
    schedule: Option<Schedule>,
    start: Instant,
    time: Duration,
    /// Whose turn it is to take what is due.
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

    /// Everybody who was answered has one turn.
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

    /// Sends what is due, as far as there are slots. How long until there is more; `None` if there is nothing more.
    fn send_what_is_due(&mut self, now: Instant, sockets: &mut [libc::pollfd]) -> Result<Option<Duration>> {
        let pause = self.begin_what_is_due(now)?;
        // What fell due together goes together: with a call of the system for each, a generator that is late once would never catch up.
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
            // All slots wait for the server: it is due all the same, and counted from then.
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

/// Sends what it can; what is left goes when the socket takes more.
fn send(member: &mut Member, socket: &mut libc::pollfd) -> Result<()> {
    let all_went = member.engine.send()?;
    socket.events = if all_went { libc::POLLIN } else { libc::POLLIN | libc::POLLOUT };
    Ok(())
}

/// Waits until a socket has something, for `pause` at most; whether one has.
pub fn wait(sockets: &mut [libc::pollfd], pause: Duration) -> Result<bool> {
    let pause = if pause <= TOO_SHORT_TO_SLEEP { Duration::ZERO } else { pause };
    let limit = libc::timespec { tv_sec: pause.as_secs() as i64, tv_nsec: i64::from(pause.subsec_nanos()) };
    // SAFETY: descriptors, their number and the limit live until ppoll returns; no signal mask is given.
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

/// Linux lets a thread sleep up to 50 µs longer than it asked for, unless it is told not to. Processes that are started by a thread would inherit that.
pub fn wake_in_time(is_wanted: bool) {
    // 0 is what it was at first.
    let slack_ns: libc::c_ulong = is_wanted.into();
    // SAFETY: the call changes a number of this thread.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, slack_ns) };
}
