//! A link between a source and its client that counts calls, and fails at a chosen one.

use std::{
    net::SocketAddr,
    ops::Deref,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_fixtures::link::{Control, Link, Tap, by_record};
use forebay_proto::{
    nfs4::{CompoundHeader, Op, OpNumber},
    rpc::Call,
    xdr::{Reader, Xdr},
};
use parking_lot::Mutex;

/// Calls are numbered from 1.
#[derive(Default)]
struct Plan {
    calls: u64,
    cut_before: u64,
    cut_after: u64,
    cut_after_next: Option<OpNumber>,
    hold_after_next: Option<(OpNumber, Duration)>,
    held_until: Option<Instant>,
}

/// The operations of a COMPOUND call. Empty for other records.
fn operations(record: Bytes) -> Vec<Op> {
    let Ok(Call { mut arguments, .. }) = Call::decode(Reader::new(record)) else { return Vec::new() };
    let Ok(header) = CompoundHeader::decode(&mut arguments) else { return Vec::new() };
    (0..header.operations).map_while(|_| Op::decode(&mut arguments).ok()).collect()
}

fn taps(link: &Control, plan: &Arc<Mutex<Plan>>) -> [Tap; 2] {
    // The XID of the call after which this connection forwards no reply.
    let fatal = Arc::new(Mutex::new(None));
    let shared = || (link.share(), plan.clone(), fatal.clone());
    let (link, plan, fatal) = shared();
    let calls = by_record(move |record| {
        let (ops, mut plan) = (operations(record.clone()), plan.lock());
        let has = |operation| ops.iter().any(|op| op.number() == operation);
        plan.calls += 1;
        if plan.calls == plan.cut_before {
            link.cut();
        }
        if let Some((_, time)) = plan.hold_after_next.take_if(|(at, _)| has(*at)) {
            plan.held_until = Some(Instant::now() + time);
        }
        if plan.cut_after_next.take_if(|at| has(*at)).is_some() || plan.calls == plan.cut_after {
            *fatal.lock() = Some(record.slice(..4));
        }
        Some(record)
    });
    let (link, _, fatal) = shared();
    let mut watch = by_record(move |record| {
        if *fatal.lock() == Some(record.slice(..4)) {
            link.cut();
        }
        Some(Bytes::new())
    });
    let (_, plan, fatal) = shared();
    let replies = Box::new(move |bytes: Bytes| {
        let held_until = plan.lock().held_until;
        std::thread::sleep(held_until.map_or(Duration::ZERO, |until| until - Instant::now()));
        watch(bytes.clone()).map(|nothing| if fatal.lock().is_some() { nothing } else { bytes })
    });
    [calls, replies]
}

pub struct Proxy {
    link: Link,
    plan: Arc<Mutex<Plan>>,
    target: Mutex<SocketAddr>,
}

impl Deref for Proxy {
    type Target = Control;

    fn deref(&self) -> &Control {
        &self.link
    }
}

impl Proxy {
    pub fn start(target: SocketAddr) -> Self {
        let plan = Arc::<Mutex<Plan>>::default();
        let shared = plan.clone();
        let link = Link::start(([127, 0, 0, 1], 0).into(), &[target], move |link, _| taps(link, &shared));
        Self { link: link.unwrap(), plan, target: target.into() }
    }

    pub fn delay(&self, delay: Duration) {
        self.shape(|calls, replies| (calls.delay, replies.delay) = (delay, delay));
    }

    pub fn bandwidth(&self, rate: u64) {
        self.shape(|calls, replies| (calls.connection_bytes_per_s, replies.connection_bytes_per_s) = (rate, rate));
    }

    pub fn stall(&self, is_stalled: bool) {
        self.shape(|calls, replies| (calls.is_blocked, replies.is_blocked) = (is_stalled, is_stalled));
    }

    pub fn set_target(&self, target: SocketAddr) {
        *self.target.lock() = target;
        self.refuse(false);
    }

    /// Sets whether new connections are closed at once.
    pub fn refuse(&self, refuse: bool) {
        self.set_servers(Some(*self.target.lock()).filter(|_| !refuse).as_slice());
    }

    /// Forwards the `nth` call from now (1 is the next), and cuts all connections in place of its reply.
    pub fn cut_after(&self, nth: u64) {
        let mut plan = self.plan.lock();
        plan.cut_after = plan.calls + nth;
    }

    /// Like [`Proxy::cut_after`], for the next call with this operation, regardless of background calls before it.
    pub fn cut_after_next(&self, operation: OpNumber) {
        self.plan.lock().cut_after_next = Some(operation);
    }

    /// Forwards the next call with this operation, and then no replies for `time`.
    pub fn hold_replies_after_next(&self, operation: OpNumber, time: Duration) {
        self.plan.lock().hold_after_next = Some((operation, time));
    }

    /// Cuts all connections in place of the `nth` call from now.
    pub fn cut_before(&self, nth: u64) {
        let mut plan = self.plan.lock();
        plan.cut_before = plan.calls + nth;
    }

    /// The number of calls seen.
    pub fn records(&self) -> u64 {
        self.plan.lock().calls
    }
}
