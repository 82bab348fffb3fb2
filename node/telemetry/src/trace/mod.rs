//! Propagates the context of a client call across tasks and nodes: a call ID for the log and, if the call is sampled, a
//! trace span.
//!
//! An unsampled call costs a few nanoseconds here. A context received from another node is validated, and is used only
//! for logs and traces.

pub mod export;
pub mod log;
pub mod notes;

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
use notes::Notes;
use opentelemetry::{
    KeyValue,
    trace::{SpanContext, SpanId, SpanKind, TraceFlags, TraceId, TraceState},
};
use pin_project_lite::pin_project;

/// Size of the trace context sent to other nodes: a 16-byte trace ID and an 8-byte parent span ID.
const CONTEXT_BYTES: usize = 24;

thread_local! {
    static CURRENT: Cell<Option<Call>> = const { Cell::new(None) };
    static ID_STATE: Cell<u64> = Cell::new(uuid::Uuid::new_v4().as_u64_pair().0);
}

/// The context of a client call in progress.
#[derive(Clone, Debug)]
pub struct Call {
    /// The call ID. If the call is traced, this is also the low half of the trace ID.
    id: u64,
    /// The current span, if the call is traced.
    span: Option<Arc<SpanContext>>,
    /// Each task of the call has its own.
    notes: Notes,
}

/// Runs `work` on the notes of the current call, if there is one.
pub(crate) fn with_notes<T>(work: impl FnOnce(&mut Notes) -> T) -> Option<T> {
    let mut call = CURRENT.take()?;
    let result = work(&mut call.notes);
    CURRENT.set(Some(call));
    Some(result)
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
    pub fn to_wire(&self) -> (u64, Bytes) {
        let span =
            self.span.as_ref().map(|span| [&span.trace_id().to_bytes()[..], &span.span_id().to_bytes()].concat());
        (self.id, span.unwrap_or_default().into())
    }

    /// Decodes a context received from another node. ID 0 means no call, and an invalid trace context is ignored.
    fn from_wire(id: u64, context: &[u8]) -> Option<Self> {
        let span = <&[u8; CONTEXT_BYTES]>::try_from(context).ok().map(|bytes| {
            let (trace, span) = bytes.split_at(16);
            let trace = TraceId::from_bytes(trace.try_into().expect("a trace ID has 16 bytes"));
            let span = SpanId::from_bytes(span.try_into().expect("a span ID has 8 bytes"));
            SpanContext::new(trace, span, TraceFlags::SAMPLED, true, TraceState::default())
        });
        let span = span.filter(SpanContext::is_valid).map(Arc::new);
        (id != 0).then_some(Self { id, span, notes: Notes::default() })
    }
}

pin_project! {
    /// A future that runs in a call's context, and ends its span when it completes.
    pub struct InContext<F> {
        #[pin]
        work: F,
        call: Option<Call>,
        span: Option<Span>,
    }
}

impl<F: Future> Future for InContext<F> {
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
pub fn call<F: Future>(client: IpAddr, work: F) -> InContext<F> {
    let id = next_id();
    let span = export::sampled(id, || vec![KeyValue::new("client.address", client.to_string())]);
    InContext { work, call: Some(Call { id, span: span.as_ref().map(Span::context), notes: Notes::default() }), span }
}

/// Attaches the current call's context to `work`, so that it can run in another task.
pub fn propagate<F: Future>(work: F) -> InContext<F> {
    InContext { work, call: Call::current(), span: None }
}

/// Runs `work`, a request to `node`, in a client span.
pub fn client_span<F: Future>(name: &'static str, node: u64, work: F) -> InContext<F> {
    in_span(Call::current(), SpanKind::Client, name, node, work)
}

/// Runs `work`, the handling of a request from `node`, in a server span under the context that `node` sent.
pub fn server_span<F: Future>(name: &'static str, node: u64, (id, context): (u64, &[u8]), work: F) -> InContext<F> {
    in_span(Call::from_wire(id, context), SpanKind::Server, name, node, work)
}

fn in_span<F>(call: Option<Call>, kind: SpanKind, name: &'static str, node: u64, work: F) -> InContext<F> {
    let attributes = || vec![KeyValue::new("forebay.node", i64::try_from(node).unwrap_or(i64::MAX))];
    let parent = call.as_ref().and_then(|call| call.span.as_ref());
    let span = parent.and_then(|parent| export::child_span(parent, kind, name.into(), attributes));
    let context = span.as_ref().map(Span::context);
    InContext { work, call: call.map(|call| Call { span: context.or(call.span), ..call }), span }
}

/// Records a span that has just ended. `describe` supplies its name and attributes, if the call is traced.
pub fn record_span(elapsed: Duration, failed: bool, describe: impl FnOnce() -> (String, Vec<KeyValue>)) {
    if !export::is_on() {
        return;
    }
    let Some(parent) = Call::current().and_then(|call| call.span) else { return };
    let (name, attributes) = describe();
    export::record_child_span(&parent, name, elapsed, failed, attributes);
}

/// Generates a non-zero call ID with splitmix64. Each thread has a random seed, so collisions between threads and nodes
/// are improbable.
fn next_id() -> u64 {
    let next = ID_STATE.get().wrapping_add(0x9E37_79B9_7F4A_7C15);
    ID_STATE.set(next);
    let mixed = (next ^ (next >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    (mixed ^ (mixed >> 31)).max(1)
}

/// Notes that the current call has waited.
pub fn note_wait(cause: &'static str, time: Duration) {
    with_notes(|notes| notes.add_wait(cause, time));
}

/// Notes the tier that the current call's data comes from.
pub fn note_tier(tier: &'static str) {
    with_notes(|notes| notes.tier = Some(tier));
}

/// What has been noted since the current call began, or since this was last called in it.
pub fn take_notes() -> Notes {
    with_notes(std::mem::take).unwrap_or_default()
}

/// The time of the waits that [`take_notes`] would return.
pub fn noted_time() -> Duration {
    with_notes(|notes| notes.waited()).unwrap_or_default()
}

/// The ID that the current call has in the log.
pub fn call_id() -> Option<u64> {
    Call::current().map(|call| call.to_wire().0)
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, future::poll_fn};

    use super::*;

    fn current_id() -> Option<u64> {
        Call::current().map(|call| call.id)
    }

    #[tokio::test]
    async fn each_task_sees_its_own_call_context() {
        let one = |yields: u32| {
            call(IpAddr::from([127, 0, 0, 1]), async move {
                let id = current_id().expect("a call is in progress");
                for _ in 0..yields {
                    tokio::task::yield_now().await;
                    assert_eq!(current_id(), Some(id));
                }
                let spawned = tokio::spawn(propagate(async { current_id() }));
                assert_eq!(spawned.await.expect("it does not panic"), Some(id));
                id
            })
        };
        let (first, second, third) = tokio::join!(one(3), one(1), one(7));
        assert_eq!(HashSet::from([first, second, third]).len(), 3);
        assert_eq!(current_id(), None, "nothing is left behind");
    }

    #[tokio::test]
    async fn panic_clears_the_call_context() {
        let mut work = Box::pin(call(IpAddr::from([127, 0, 0, 1]), async { panic!("on purpose") }));
        let polled = poll_fn(|context| {
            let polled = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work.as_mut().poll(context)));
            Poll::Ready(polled.is_err())
        });
        assert!(polled.await);
        assert_eq!(current_id(), None);
    }

    #[test]
    fn malformed_trace_context_from_a_peer_is_ignored() {
        let bytes: Vec<u8> = (1..=24).collect();
        let call = Call::from_wire(7, &bytes).expect("the context is valid");
        assert_eq!(call.to_wire(), (7, bytes.clone().into()));
        assert!(Call::from_wire(0, &bytes).is_none());
        for invalid in [&bytes[..23], &[0; 24], &[], &[1; 25]] {
            assert_eq!(Call::from_wire(7, invalid).expect("the call ID is valid").to_wire(), (7, Bytes::new()));
        }
    }
}
