//! Decides from its first operation whether a COMPOUND belongs to this node or to another.
//!
//! Invariant: no node reports a session as unknown while its home node may have it. Linux would create a new session,
//! and with connections to several nodes it would never stop doing so.

use std::net::SocketAddr;

use forebay_meta::{
    State,
    state::{Home, NodeId, NodeRecord, NodeState},
};
use forebay_proto::nfs4::{ClientId, OpNumber, SessionId};
use xxhash_rust::xxh3::xxh3_64;

use crate::server::Server;

/// Where a call is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// At this node, which also reports the error if the call belongs nowhere.
    Local,
    /// At another node, which serves at this address.
    Remote(NodeId, SocketAddr),
    /// The client's home node is gone, and this node may adopt it.
    Orphaned(ClientId),
}

/// The routing key in a COMPOUND's first operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutingKey<'a> {
    Session(SessionId),
    /// A client ID.
    Client(ClientId),
    /// A client owner.
    Owner(&'a [u8]),
}

impl<'a> RoutingKey<'a> {
    /// Parses what follows a COMPOUND's header. Returns `None` if any node may run the call.
    pub fn parse(operations: &'a [u8]) -> Option<Self> {
        let (number, arguments) = operations.split_first_chunk::<4>()?;
        match OpNumber::from_number(u32::from_be_bytes(*number))? {
            OpNumber::Sequence | OpNumber::BindConnToSession | OpNumber::DestroySession => {
                Some(Self::Session(SessionId(*arguments.first_chunk()?)))
            }
            OpNumber::CreateSession | OpNumber::DestroyClientid => {
                Some(Self::Client(ClientId(u64::from_be_bytes(*arguments.first_chunk()?))))
            }
            OpNumber::ExchangeId => {
                // After the verifier.
                let (length, owner) = arguments.get(8..)?.split_first_chunk::<4>()?;
                Some(Self::Owner(owner.get(..u32::from_be_bytes(*length) as usize)?))
            }
            _ => None,
        }
    }
}

/// Routes a call using this node's replica of the metadata store. `failures` counts the attempts to relay it so far.
pub fn locate(server: &Server, key: RoutingKey<'_>, failures: u64) -> Route {
    if let RoutingKey::Session(session) = key {
        let epoch = epoch_of(session);
        return if epoch == server.home().epoch { Route::Local } else { by_epoch(server, epoch) };
    }
    if let RoutingKey::Client(client) = key
        && server.clients.lock().shared(client).is_some()
    {
        return Route::Local;
    }
    server.plane.read(|state| {
        let record = match key {
            RoutingKey::Client(client) => state.clients.client(client.0),
            RoutingKey::Owner(owner) => state.clients.of_owner(owner),
            RoutingKey::Session(_) => None,
        };
        match (key, record) {
            (RoutingKey::Client(client), Some(record))
                if state.is_vacant(record.home) || server.is_assigned_here(record) =>
            {
                successor(server, state, client.0.wrapping_add(failures)).unwrap_or(Route::Orphaned(client))
            }
            (_, Some(record)) if state.is_alive(record.home) => by_home(server, state, record.home),
            // An unconfirmed client belongs to the node whose boot epoch is in its client ID.
            (RoutingKey::Client(client), None) => by_epoch_in(server, state, (client.0 >> 32) as u32),
            (RoutingKey::Owner(owner), _) => {
                successor(server, state, xxh3_64(owner).wrapping_add(failures)).unwrap_or(Route::Local)
            }
            _ => Route::Local,
        }
    })
}

/// The boot epoch of the process that created a session.
fn epoch_of(session: SessionId) -> u32 {
    u32::from_be_bytes(*session.0.first_chunk().expect("four of sixteen bytes"))
}

fn by_epoch(server: &Server, epoch: u32) -> Route {
    server.plane.read(|state| by_epoch_in(server, state, epoch))
}

fn by_epoch_in(server: &Server, state: &State, epoch: u32) -> Route {
    home_of_epoch(state, epoch).map_or(Route::Local, |home| by_home(server, state, home))
}

/// The process with this boot epoch, if it may have sessions. One that drains stops listening some time before it exits.
fn home_of_epoch(state: &State, epoch: u32) -> Option<Home> {
    let (node, record) = state.nodes.iter().find(|(_, node)| node.epoch == epoch && node.state != NodeState::Lost)?;
    let home = Home { node, epoch };
    (record.state != NodeState::Draining || state.clients.iter().any(|client| client.home == home)).then_some(home)
}

fn by_home(server: &Server, state: &State, home: Home) -> Route {
    if home == server.home() {
        return Route::Local;
    }
    let address = state.nodes.node(home.node).and_then(address);
    address.map_or(Route::Local, |address| Route::Remote(home.node, address))
}

fn address(node: &NodeRecord) -> Option<SocketAddr> {
    node.description.nfs.parse().ok()
}

/// If this node is draining, picks another serving node. Returns `None` if this node is not draining or is alone.
fn successor(server: &Server, state: &State, choice: u64) -> Option<Route> {
    server.is_draining().then(|| other_node(state, server.home().node, choice))?
}

/// Whether a client has no home node, and therefore no session.
pub(super) fn awaits_adoption(server: &Server, client: ClientId) -> bool {
    server.plane.read(|state| state.clients.client(client.0).is_some_and(|record| state.is_vacant(record.home)))
}

/// Whether another node is serving and has announced no drain.
pub(super) fn has_adopter(server: &Server) -> bool {
    let me = server.home().node;
    server.plane.read(|state| state.nodes.iter().any(|(node, _)| node != me && state.nodes.takes_clients(node)))
}

/// Picks a serving node other than `me`, if possible one that takes clients.
///
/// A node whose drain is not announced yet refuses the call, so `choice` must differ in the next attempt.
fn other_node(state: &State, me: NodeId, choice: u64) -> Option<Route> {
    let others = state.nodes.iter().filter(|(id, node)| *id != me && node.state == NodeState::Serving);
    let mut others: Vec<_> = others.filter_map(|(id, node)| Some((id, address(node)?))).collect();
    if others.iter().any(|(id, _)| state.nodes.takes_clients(*id)) {
        others.retain(|(id, _)| state.nodes.takes_clients(*id));
    }
    let chosen = others.get((choice % others.len().max(1) as u64) as usize)?;
    Some(Route::Remote(chosen.0, chosen.1))
}

#[cfg(test)]
pub(crate) mod tests {
    use forebay_meta::{
        Command,
        state::{Bytes, Changes, ClientRecord, NodeDescription},
    };

    use super::*;

    pub(crate) fn apply(state: &mut State, command: Command) {
        let _ = state.apply(&command, &mut Changes::default());
    }

    pub(crate) fn serving(count: u32) -> (State, Vec<Home>) {
        let mut state = State::default();
        let homes: Vec<_> = (1..=count).map(|epoch| Home { node: NodeId(epoch.into()), epoch }).collect();
        for &Home { node, epoch } in &homes {
            let ([peer, control, zone], nfs) = (Default::default(), format!("10.0.0.{epoch}:2049"));
            let description = NodeDescription { nfs, peer, control, zone, weight: 64, may_vote: true };
            apply(&mut state, Command::Join { node, description });
            apply(&mut state, Command::StartEpoch { node });
            apply(&mut state, Command::SetNodeState { node, epoch, state: NodeState::Serving });
        }
        (state, homes)
    }

    pub(crate) fn record_client(state: &mut State, clientid: u64, home: Home) {
        let ([owner, principal], verifier) = ([(); 2].map(|()| Bytes(clientid.to_be_bytes().to_vec())), [1; 8]);
        let record = ClientRecord { owner, clientid, verifier, principal, home, sequence: 1, reclaim_until_ms: None };
        apply(state, Command::RecordClientAfter { record, known: None });
    }

    #[test]
    fn draining_node_is_no_home_once_its_last_client_has_left() {
        let (mut state, homes) = serving(1);
        let (home @ Home { node, epoch }, clientid) = (homes[0], 1 << 32);
        assert_eq!(home_of_epoch(&state, epoch), Some(home));
        record_client(&mut state, clientid, home);
        apply(&mut state, Command::SetNodeState { node, epoch, state: NodeState::Draining });
        assert_eq!(home_of_epoch(&state, epoch), Some(home));
        apply(&mut state, Command::MoveClient { clientid, from: home, to: Home::NONE });
        assert_eq!(home_of_epoch(&state, epoch), None);
    }

    #[test]
    fn successive_attempts_try_all_nodes_but_those_that_are_known_to_drain() {
        let (mut state, homes) = serving(4);
        let tried = |state: &State| {
            [0, 1, 2].map(|choice| match other_node(state, homes[0].node, choice) {
                Some(Route::Remote(node, _)) => node.0,
                other => panic!("{other:?}"),
            })
        };
        assert_eq!(tried(&state), [2, 3, 4]);
        for (draining, expected) in [(1, [3, 4, 3]), (3, [3, 3, 3]), (2, [2, 3, 4])] {
            apply(&mut state, Command::AnnounceDrain(homes[draining]));
            assert_eq!(tried(&state), expected);
        }
    }

    fn operation(number: OpNumber, arguments: &[u8]) -> Vec<u8> {
        [&(number as u32).to_be_bytes()[..], arguments].concat()
    }

    #[test]
    fn first_operation_determines_the_route() {
        let session = [7; 16];
        for number in [OpNumber::Sequence, OpNumber::BindConnToSession, OpNumber::DestroySession] {
            let read = operation(number, &session);
            assert_eq!(RoutingKey::parse(&read), Some(RoutingKey::Session(SessionId(session))));
            assert_eq!(RoutingKey::parse(&read[..19]), None, "a truncated call is left to the decoder to reject");
        }
        let client = operation(OpNumber::CreateSession, &[0, 0, 0, 2, 0, 0, 0, 1, 9]);
        assert_eq!(RoutingKey::parse(&client), Some(RoutingKey::Client(ClientId(0x2_0000_0001))));
        let owner = [&[1; 8][..], &[0, 0, 0, 3], b"abc\0"].concat();
        let owner = operation(OpNumber::ExchangeId, &owner);
        assert_eq!(RoutingKey::parse(&owner), Some(RoutingKey::Owner(b"abc")));
        let overlong = operation(OpNumber::ExchangeId, &[&[1; 8][..], &[0xff; 4], b"abc\0"].concat());
        assert_eq!((RoutingKey::parse(&overlong), RoutingKey::parse(&[])), (None, None));
        assert_eq!(RoutingKey::parse(&operation(OpNumber::PutRootFh, &[])), None);
    }
}
