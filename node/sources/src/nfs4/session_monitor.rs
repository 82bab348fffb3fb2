//! Background tasks of a session: they reconnect, renew the lease, handle status flags, add sessions, and replace a
//! lost one.
//!
//! The tasks of a session end before the next is created, but are not awaited when the source is closed.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use backon::BackoffBuilder as _;
use forebay_proto::nfs4::{PROGRAM, VERSION, sequence_status};
use forebay_telemetry::panics::permanent;
use tokio::time::{sleep, timeout};

use super::{
    Nfs4Options,
    connect::{Client, RECONNECT_DELAY_MAX, add_session, dial, establish, is_same_server, reclaim_complete},
    engine::{Engine, Request, bind},
    heads::Heads,
    link::Link,
    session::Session,
};
use crate::{
    counters::Kind,
    rpc::{
        backoff,
        hung_head::Watched,
        supervision::{self, Supervised as _},
    },
};

/// Minimum interval between reactions to SEQUENCE status flags.
const FLAG_INTERVAL: Duration = Duration::from_secs(5);
/// Each session takes memory for its reply cache at the server.
const SESSIONS_MAX: usize = 16;
/// The longest pause after a failure to add one.
const ADD_DELAY_MAX: Duration = Duration::from_secs(3_600);

/// Makes sessions until the source is closed.
pub(super) async fn run(engine: Arc<Engine>, mut heads: Heads) {
    let mut client = Client::new(engine.options.verifier);
    let (mut delays, mut last_error) = (backoff::reconnects(), String::new());
    while !engine.closed.is_cancelled() {
        let result = tokio::select! {
            result = establish(&engine, &mut client) => result,
            () = engine.closed.cancelled() => return,
        };
        match result {
            Ok(session) => {
                (delays, last_error) = (backoff::reconnects(), String::new());
                *engine.state.head.lock() = Some(session.head());
                engine.state.is_settling.store(true, Ordering::Relaxed);
                engine.set_down(false);
                engine.session.send_replace(Some(session.clone()));
                monitor(&engine, (&mut client, &mut heads), &session).await;
                engine.mark_lost(&session);
                heads.leave(&session);
            }
            Err(error) => {
                let error = error.to_string();
                engine.state.set_error(&error);
                // Log each distinct error once, not on every attempt.
                if error != last_error {
                    tracing::warn!(
                        source = %engine.options.host,
                        %error,
                        "cannot establish a session with the source; retrying"
                    );
                    last_error = error;
                }
                engine.set_down(true);
                engine.closed.run_until_cancelled(backoff::wait(&mut delays)).await;
            }
        }
    }
}

/// Moves the connections to another head while theirs is hung. Returns when the source is closed.
pub(super) async fn leave_hung_heads(engine: Arc<Engine>) {
    let (Nfs4Options { host, port, call_timeout, dialer, .. }, resolver) = (&engine.options, &engine.state.resolver);
    let watched = Watched {
        dialer,
        resolver,
        outage: &engine.outage,
        host,
        program: (PROGRAM, VERSION),
        call_timeout: *call_timeout,
    };
    let disconnect = || engine.links().iter().for_each(|link| link.closed.cancel());
    engine.closed.run_until_cancelled(watched.leave_hung_heads(|| *port, disconnect)).await;
}

/// Runs a session's maintenance tasks until it is lost.
async fn monitor(engine: &Arc<Engine>, (client, heads): (&mut Client, &mut Heads), session: &Arc<Session>) {
    let tasks: Vec<_> = (0..session.scheduler.pool.max())
        .map(|index| {
            tokio::spawn(permanent("a connection to a source", maintain_link(engine.clone(), session.clone(), index)))
        })
        .collect();
    tokio::select! {
        () = heads.settle(engine, session) => {}
        () = renew(engine, session) => {}
        () = handle_flags(engine, session) => {}
        () = add_sessions(engine, client, session) => {}
        () = engine.opens.close_idle(engine) => {}
        () = session.dead.cancelled() => {}
        () = engine.closed.cancelled() => {}
    }
    if !engine.closed.is_cancelled() {
        session.kill();
        for task in tasks {
            let _ = task.await;
        }
    }
}

/// Maintains the session's connection at index `index`. The first is the one over which the session was made.
async fn maintain_link(engine: Arc<Engine>, session: Arc<Session>, index: usize) {
    let (engine, session) = (&engine, &session);
    let mut first = session.links().into_iter().next().filter(|_| index == 0);
    let dial = || {
        let first = first.take();
        async move { if first.is_some() { first } else { dial_into(engine, session, index).await } }
    };
    let on_failure = || {
        if !session.links().iter().any(|link| link.has_received()) {
            engine.set_down(true);
        }
    };
    supervision::maintain_link((&session.scheduler.pool, index), (&engine.state, &session.dead), dial, on_failure)
        .await;
}

/// Makes one attempt to connect and to install the connection at index `index`.
async fn dial_into(engine: &Arc<Engine>, session: &Arc<Session>, index: usize) -> Option<Arc<Link>> {
    // A connection that was being made during a move still leads to the hung head, and must not hold the others there.
    let is_head = |peer: std::net::SocketAddr| engine.state.resolver.head() == Some(peer.ip());
    let peer = session.links().iter().map(|link| link.peer).find(|peer| is_head(*peer));
    let dialled = tokio::select! {
        dialled = dial(engine, peer) => dialled,
        () = session.dead.cancelled() => return None,
    };
    let trunked = match dialled {
        Err(error) => Err(error),
        Ok(link) => match is_same_server(engine, session, &link).await {
            Ok(true) => Ok(link),
            same => {
                link.closed.cancel();
                if let Err(error) = same {
                    tracing::debug!(%error, index, "cannot verify an additional source connection");
                } else if session.links().is_empty() || is_head(link.peer) {
                    // The host name now resolves to a different server, or the node has moved to one.
                    engine.mark_lost(session);
                } else {
                    tracing::debug!(peer = %link.peer, "source name resolves to another server; connection dropped");
                }
                return None;
            }
        },
    };
    match trunked {
        // The first one carries the back channel too; the others are bound by use (RFC 8881 §2.10.3.1).
        Ok(link) if index > 0 || bind(engine, (session, session.id), &link, true).await => {
            session.install(index, &link);
            return Some(link);
        }
        Ok(link) => link.closed.cancel(),
        Err(error) => tracing::debug!(%error, index, "cannot connect to the source"),
    }
    None
}

/// Adds sessions while the scheduler lacks slots. Never returns.
async fn add_sessions(engine: &Engine, client: &mut Client, session: &Session) {
    let delays = backoff::ENDLESS.with_factor(4.0).with_min_delay(RECONNECT_DELAY_MAX).with_max_delay(ADD_DELAY_MAX);
    let mut delays = delays.build();
    while session.ids().len() < SESSIONS_MAX {
        let slots = session.scheduler.until_short_of_slots().await;
        // A server that lowers its target asks for fewer calls, not for another session.
        if !session.is_throttled()
            && let Err(error) = add_session(engine, client, session, slots).await
        {
            tracing::info!(source = %engine.options.host, %error, "cannot add a session at the source");
            backoff::wait(&mut delays).await;
        }
    }
    std::future::pending().await
}

/// Renews the lease when nothing else does (RFC 8881 §8.3).
pub(super) async fn renew(engine: &Arc<Engine>, session: &Arc<Session>) {
    let third = Duration::from_secs(u64::from(session.info.lock().lease)) / 3;
    let period = third.max(Duration::from_millis(300));
    loop {
        // Probe a source that is down more often, to detect its recovery.
        tokio::select! {
            () = sleep(period.saturating_sub(engine.idle_for()).max(Duration::from_millis(50))) => {}
            () = engine.until_down() => sleep(Duration::from_millis(500)).await,
        }
        if engine.idle_for() < period && !engine.is_down() {
            continue;
        }
        let request = Request::machine(engine, Kind::Session, Vec::new());
        if timeout(engine.options.call_timeout, engine.call_in(session, request)).await.is_ok_and(|done| done.is_err())
        {
            return;
        }
    }
}

/// Handles the status flags of SEQUENCE replies.
async fn handle_flags(engine: &Arc<Engine>, session: &Arc<Session>) {
    use sequence_status as flag;
    loop {
        engine.flagged.notified().await;
        let flags = engine.flags.swap(0, Ordering::Relaxed) as u32;
        if flags & flag::RESTART_RECLAIM_NEEDED != 0 {
            engine.opens.reclaim(engine, session).await;
            if let Err(error) = reclaim_complete(engine, session).await {
                tracing::warn!(%error, "RECLAIM_COMPLETE failed after the source restarted");
            }
        }
        let revoked = flag::EXPIRED_ALL_STATE_REVOKED
            | flag::EXPIRED_SOME_STATE_REVOKED
            | flag::ADMIN_STATE_REVOKED
            | flag::RECALLABLE_STATE_REVOKED;
        if flags & revoked != 0 {
            engine.opens.free_revoked(engine, session).await;
        }
        let path = flag::CB_PATH_DOWN | flag::CB_PATH_DOWN_SESSION | flag::BACKCHANNEL_FAULT;
        if flags & path != 0
            && let Some(link) = session.links().first()
        {
            bind(engine, (session, session.id), link, true).await;
        }
        sleep(FLAG_INTERVAL).await;
    }
}
