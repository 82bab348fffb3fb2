//! Propagates the context of a client call across tasks and nodes: a call ID for the log and, if the call is sampled, a
//! trace span.
//!
//! An unsampled call costs a few nanoseconds here. A context received from another node is validated, and is used only
//! for logs and traces.

pub mod export;
pub mod log;

use std::{
    cell::Cell,
    future::Future,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use export::Span;
use opentelemetry::{
    KeyValue,
    trace::{SpanContext, SpanId, SpanKind, TraceFlags, TraceId, TraceState},
};
use pin_project_lite::pin_project;

/// Size of the trace context sent to other nodes: a 16-byte trace ID and an 8-byte parent span ID.
const CARRIED_BYTES: usize = 24;

thread_local! {
    static CURRENT: Cell<Option<Call>> = const { Cell::new(None) };
    static NUMBERS: Cell<u64> = Cell::new(uuid::Uuid::new_v4().as_u64_pair().0);
}

/// The context of a client call in progress.
#[derive(Clone, Debug)]
pub struct Call {
    /// The call ID. If the call is traced, this is also the low half of the trace ID.
    id: u64,
    /// The current span, if the call is traced.
    step: Option<Arc<SpanContext>>,
}

impl Call {
    /// The call that this thread is working on.
    pub fn current() -> Option<Self> {
        CURRENT.with(|current| {
            let call = current.take();
            current.set(call.clone());
            call
        })
    }

    /// The call ID and the encoded trace context, to send with a request to another node.
    pub fn carried(&self) -> (u64, Bytes) {
        let step =
            self.step.as_ref().map(|step| [&step.trace_id().to_bytes()[..], &step.span_id().to_bytes()].concat());
        (self.id, step.unwrap_or_default().into())
    }

    /// Decodes a context received from another node. ID 0 means no call, and an invalid trace context is ignored.
    fn of_other(id: u64, carried: &[u8]) -> Option<Self> {
        let step = <&[u8; CARRIED_BYTES]>::try_from(carried).ok().map(|bytes| {
            let (trace, step) = bytes.split_at(16);
            let trace = TraceId::from_bytes(trace.try_into().expect("a trace ID has 16 bytes"));
            let step = SpanId::from_bytes(step.try_into().expect("a span ID has 8 bytes"));
            SpanContext::new(trace, step, TraceFlags::SAMPLED, true, TraceState::default())
        });
        let step = step.filter(SpanContext::is_valid).map(Arc::new);
        (id != 0).then_some(Self { id, step })
    }
}

pin_project! {
    /// A future that runs in a call's context, and ends its span when it completes.
    pub struct Within<F> {
        #[pin]
        work: F,
        call: Option<Call>,
        span: Option<Span>,
    }
}

impl<F: Future> Future for Within<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let polled = {
            let _entered = Entered { before: CURRENT.replace(this.call.take()), call: this.call };
            this.work.poll(context)
        };
        if polled.is_ready() {
            this.span.take();
        }
        polled
    }
}

/// A guard that restores the thread's previous call context on drop.
struct Entered<'a> {
    before: Option<Call>,
    call: &'a mut Option<Call>,
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        *self.call = CURRENT.replace(self.before.take());
    }
}

/// Runs `work` as a new client call, with a fresh ID and, if it is sampled, a root span.
pub fn call<F: Future>(client: IpAddr, work: F) -> Within<F> {
    let id = number();
    let span = export::sampled(id, || vec![KeyValue::new("client.address", client.to_string())]);
    Within { work, call: Some(Call { id, step: span.as_ref().map(Span::context) }), span }
}

/// Attaches the current call's context to `work`, so that it can run in another task.
pub fn carry<F: Future>(work: F) -> Within<F> {
    Within { work, call: Call::current(), span: None }
}

/// Runs `work`, a request to `node`, in a client span.
pub fn asking<F: Future>(what: &'static str, node: u64, work: F) -> Within<F> {
    step(Call::current(), SpanKind::Client, what, node, work)
}

/// Runs `work`, the handling of a request from `node`, in a server span under the context that `node` sent.
pub fn answering<F: Future>(what: &'static str, node: u64, (id, carried): (u64, &[u8]), work: F) -> Within<F> {
    step(Call::of_other(id, carried), SpanKind::Server, what, node, work)
}

fn step<F>(call: Option<Call>, kind: SpanKind, what: &'static str, node: u64, work: F) -> Within<F> {
    let tell = || vec![KeyValue::new("forebay.node", i64::try_from(node).unwrap_or(i64::MAX))];
    let above = call.as_ref().and_then(|call| call.step.as_ref());
    let span = above.and_then(|above| export::below(above, kind, what.into(), tell));
    let step = span.as_ref().map(Span::context);
    Within { work, call: call.map(|call| Call { step: step.or(call.step), ..call }), span }
}

/// Records a span that has just ended. `what` supplies its name and attributes, and runs only if the call is traced.
pub fn ended(took: Duration, failed: bool, what: impl FnOnce() -> (String, Vec<KeyValue>)) {
    if !export::is_on() {
        return;
    }
    let Some(above) = Call::current().and_then(|call| call.step) else { return };
    let (name, tell) = what();
    export::past(&above, name, took, failed, tell);
}

/// Generates a non-zero call ID with splitmix64. Each thread has a random seed, so collisions between threads and nodes
/// are improbable.
fn number() -> u64 {
    let next = NUMBERS.get().wrapping_add(0x9E37_79B9_7F4A_7C15);
    NUMBERS.set(next);
    let mixed = (next ^ (next >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    (mixed ^ (mixed >> 31)).max(1)
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, future::poll_fn};

    use super::*;

    fn now() -> Option<u64> {
        Call::current().map(|call| call.id)
    }

    #[tokio::test]
    async fn each_task_sees_its_own_call_context() {
        let one = |yields: u32| {
            call(IpAddr::from([127, 0, 0, 1]), async move {
                let mine = now().expect("a call is in progress");
                for _ in 0..yields {
                    tokio::task::yield_now().await;
                    assert_eq!(now(), Some(mine));
                }
                let elsewhere = tokio::spawn(carry(async { now() }));
                assert_eq!(elsewhere.await.expect("it does not panic"), Some(mine));
                mine
            })
        };
        let (first, second, third) = tokio::join!(one(3), one(1), one(7));
        assert_eq!(HashSet::from([first, second, third]).len(), 3);
        assert_eq!(now(), None, "nothing is left behind");
    }

    #[tokio::test]
    async fn panic_clears_the_call_context() {
        let mut work = Box::pin(call(IpAddr::from([127, 0, 0, 1]), async { panic!("on purpose") }));
        let polled = poll_fn(|context| {
            let polled = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work.as_mut().poll(context)));
            Poll::Ready(polled.is_err())
        });
        assert!(polled.await);
        assert_eq!(now(), None);
    }

    #[test]
    fn malformed_trace_context_from_a_peer_is_ignored() {
        let bytes: Vec<u8> = (1..=24).collect();
        let call = Call::of_other(7, &bytes).expect("the context is valid");
        assert_eq!(call.carried(), (7, bytes.clone().into()));
        assert!(Call::of_other(0, &bytes).is_none());
        for none in [&bytes[..23], &[0; 24], &[], &[1; 25]] {
            assert_eq!(Call::of_other(7, none).expect("the call ID is valid").carried(), (7, Bytes::new()));
        }
    }
}
