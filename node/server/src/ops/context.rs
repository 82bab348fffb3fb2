//! The state that the operations of one COMPOUND share: filehandles, stateids and the caller (RFC 8881 §16.2.3).

use std::time::Duration;
use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Instant,
};

use bytes::Bytes;
use forebay_pages::Piped;
use forebay_proto::{
    nfs4::{Stateid, Status},
    rpc::{self, AuthFlavor},
};
use forebay_vfs::{
    Credentials,
    volume::{AccessAndAttributes, Call, Use},
};
use xxhash_rust::xxh3::xxh3_64;

use super::{Peer, directory_of};
use crate::traffic::{ClientTraffic, Usage};
use crate::{
    calls::subject::Observation,
    connection_load::Admission,
    files::{Caller, Export, ExportObject, Node, Squash},
    server::Server,
    slowest::Origin,
    state::{
        callbacks::Callbacks,
        clients::{ClientPrincipal, ClientShared},
        mutations::InFlight,
        sessions::Session,
    },
};

/// Maximum size of a result without its payload.
pub(crate) const RESULT_OVERHEAD: usize = 64;

/// Data that is carried outside the result, to avoid a copy.
#[derive(Debug)]
pub(crate) enum OutOfLine {
    Pieces(Vec<Bytes>),
    Piped(Piped),
    /// The encoded entries of a READDIR.
    Entries(Bytes),
}

/// The state of a COMPOUND between two operations.
#[derive(Debug)]
pub struct Context<'a> {
    pub server: &'a Arc<Server>,
    pub caller: &'a Caller,
    pub peer: Peer,
    /// This operation is the last.
    pub last: bool,
    /// Anything requested from a source since this time is fresh enough for this call.
    pub(crate) began: Instant,
    /// Bytes the reply may still grow by.
    pub room: usize,
    /// The callback channel of the call's connection, if it reaches the client.
    pub callbacks: Option<&'a Arc<Callbacks>>,
    /// The current filehandle's export does not accept the call's security flavour.
    pub is_too_weak: bool,
    /// This operation's result ends a reply that is neither cached nor wrapped, so its data may be piped.
    pub(crate) may_pipe: bool,
    /// The out-of-line data of the latest result.
    pub(crate) out_of_line: Option<OutOfLine>,
    /// The caller encodes the results, so it can take [`OutOfLine::Entries`].
    pub(crate) is_encoding: bool,
    /// The current object's rights and attributes, reused while only ACCESS, GETATTR and GETFH follow.
    pub(crate) cached_access: Option<Box<AccessAndAttributes>>,
    /// A GETATTR of the current object is no open, since it follows an ACCESS or describes data that is read next.
    pub(crate) opens_nothing: bool,
    /// Another operation uses the current object, so its attributes and permissions are not the subject of the call.
    pub(crate) is_accompanying: bool,
    /// The objects of the later GETATTRs of another Forebay have been checked.
    pub(crate) has_checked_ahead: bool,
    /// The file whose delegation this COMPOUND has returned, and the change attribute of the grant.
    pub(crate) returned_delegation: std::sync::OnceLock<(crate::state::StateKey, u64)>,
    /// The term of the node's lease in which the call arrived.
    pub(crate) term: u64,
    /// `None` for a call that did not come from a connection.
    pub(crate) admission: Option<Admission<'a>>,
    /// The registrations of a mutation: of its current attempt, and over NFSv3 of the whole call.
    pub(crate) mutation: Option<InFlight<'a>>,
    pub(super) nfs3_call: Option<InFlight<'a>>,
    /// Some trace may want the call.
    pub(crate) is_traced: bool,
    pub(super) observation: Option<Box<Observation>>,
    current: Option<Node>,
    current_stateid: Option<Stateid>,
    saved: Option<(Node, Option<Stateid>)>,
}

impl<'a> Context<'a> {
    /// Before the first operation.
    pub fn new(server: &'a Arc<Server>, caller: &'a Caller, peer: Peer) -> Self {
        let (current, current_stateid, saved) = (None, None, None);
        Self {
            server,
            caller,
            peer,
            last: false,
            began: Instant::now(),
            room: 0,
            callbacks: None,
            is_too_weak: false,
            may_pipe: false,
            out_of_line: None,
            is_encoding: false,
            cached_access: None,
            opens_nothing: false,
            is_accompanying: false,
            has_checked_ahead: false,
            returned_delegation: std::sync::OnceLock::new(),
            term: server.mutations.lease.term(),
            admission: None,
            mutation: None,
            nfs3_call: None,
            is_traced: server.calls.is_traced(caller),
            observation: None,
            current,
            current_stateid,
            saved,
        }
    }

    /// The call, as a volume is told of it.
    #[inline]
    pub(crate) fn call(&self, purpose: Use) -> Call {
        Call { began: self.began, purpose, opened: None }
    }

    pub fn current(&self) -> Result<&Node, Status> {
        self.current.as_ref().ok_or(Status::NoFileHandle)
    }

    /// The current filehandle, if it is an object of an export.
    pub fn file(&self) -> Result<&ExportObject, Status> {
        match self.current()? {
            Node::File(node) => Ok(node),
            Node::Pseudo(_) => Err(Status::IsDir),
        }
    }

    /// The result of an operation that cannot succeed yet: DELAY, or IO once the export's `fail_after` has passed.
    pub(crate) fn delay_status(&self) -> Status {
        self.file().ok().and_then(|node| node.export.outage_status()).unwrap_or(Status::Delay)
    }

    /// Whether the call's connection has closed or its address has moved. The client then retransmits, perhaps elsewhere.
    pub(crate) fn has_client_left(&self) -> bool {
        self.admission.as_ref().is_some_and(|admission| admission.is_closed() || admission.has_address_moved())
    }

    /// The current filehandle, if it is a directory.
    pub fn directory(&self) -> Result<&Node, Status> {
        directory_of(self.current()?)
    }

    /// The current filehandle, if it is a directory that may be changed.
    pub(crate) fn directory_to_change(&self) -> Result<&ExportObject, Status> {
        match self.directory()? {
            Node::File(node) => node.export.writable().map(|()| node),
            Node::Pseudo(_) => Err(Status::Rofs),
        }
    }

    /// Sets the current filehandle and clears the current stateid.
    pub fn set_current(&mut self, node: Node) {
        self.is_too_weak = self.is_wrong_flavor(&node);
        self.current = Some(node);
        (self.opens_nothing, self.is_accompanying) = (false, false);
        self.current_stateid = None;
    }

    fn is_wrong_flavor(&self, node: &Node) -> bool {
        matches!(node, Node::File(node) if !node.export.options.security.accepts(&self.caller.credential))
    }

    /// Fails with PERM if the export does not accept the caller's port.
    pub(crate) fn check_port(&self, export: &Export) -> Result<(), Status> {
        export.check_port(self.caller, self.admission.as_ref().is_some_and(Admission::has_reserved_port))
    }

    /// Clears the current filehandle and stateid.
    pub(crate) fn clear_current(&mut self) {
        self.is_too_weak = false;
        self.current = None;
        self.current_stateid = None;
    }

    pub fn saved(&self) -> Result<&Node, Status> {
        self.saved.as_ref().map(|(node, _)| node).ok_or(Status::NoFileHandle)
    }

    /// SAVEFH (RFC 8881 §18.28).
    pub fn save(&mut self) -> Result<(), Status> {
        self.saved = Some((self.current()?.clone(), self.current_stateid));
        Ok(())
    }

    /// RESTOREFH (RFC 8881 §18.27).
    pub fn restore(&mut self) -> Result<(), Status> {
        let (node, stateid) = self.saved.clone().ok_or(Status::NoFileHandle)?;
        self.set_current(node);
        self.current_stateid = stateid;
        Ok(())
    }

    /// Sets the current stateid.
    pub(crate) fn set_stateid(&mut self, stateid: Stateid) {
        self.current_stateid = Some(stateid);
    }

    /// Substitutes the current stateid for its special value, and rejects the invalid one.
    pub fn stateid(&self, stateid: &Stateid) -> Result<Stateid, Status> {
        match *stateid {
            Stateid::CURRENT => self.current_stateid.filter(|s| *s != Stateid::INVALID).ok_or(Status::BadStateid),
            Stateid::INVALID => Err(Status::BadStateid),
            other => Ok(other),
        }
    }

    /// Like [`Context::stateid`], but also rejects the anonymous and READ bypass stateids.
    pub(crate) fn real_stateid(&self, stateid: &Stateid) -> Result<Stateid, Status> {
        match self.stateid(stateid)? {
            Stateid::ANONYMOUS | Stateid::READ_BYPASS => Err(Status::BadStateid),
            real => Ok(real),
        }
    }

    /// Imports a stateid that an adopted client has from its former home node. Does nothing for other clients.
    pub(crate) fn adopt_stateid(&self, node: &ExportObject, stateid: &Stateid) -> Result<(), Status> {
        let client = self.client()?;
        if client.taken_over {
            let key = node.key();
            let owners = || self.server.locks().owners(key, client.id);
            let is_new = self.server.files.of(key).adopt_stateid((key, node.fsid), client.id, stateid, owners);
            if is_new {
                super::open_pin::on_open(self.server, node, self.credentials(node));
            }
        }
        Ok(())
    }

    /// The session; operations that need one come only after SEQUENCE.
    pub fn session(&self) -> Result<&Arc<Session>, Status> {
        self.peer.slot().map(|(session, _)| session).ok_or(Status::OpNotInSession)
    }

    /// The client of the session.
    pub fn client(&self) -> Result<&Arc<ClientShared>, Status> {
        self.session().map(|session| &session.client)
    }

    /// The IDs under which the caller may have locks.
    pub(crate) fn holder_ids(&self, state: &forebay_meta::State) -> Vec<u64> {
        self.peer.holder_ids(self.caller.machine(), state.hosts())
    }

    /// The caller's principal, as stored in client records.
    pub fn principal(&self) -> ClientPrincipal {
        match &self.caller.credential {
            rpc::Credential::Sys(sys) => ClientPrincipal { flavor: AuthFlavor::SYS.0, uid: sys.uid },
            // Use the principal's name, not its user, because machine principals map to no user.
            rpc::Credential::Vouched(vouched) => {
                let name = xxh3_64(&vouched.principal) as u32;
                ClientPrincipal { flavor: AuthFlavor::RPCSEC_GSS.0, uid: name }
            }
            other => ClientPrincipal { flavor: other.flavor().0, uid: 0 },
        }
    }

    /// The caller and the export, for the list of slow operations.
    pub fn origin(&self) -> Origin {
        let host = match &self.caller.credential {
            rpc::Credential::Sys(sys) => String::from_utf8_lossy(&sys.machine_name).into_owned(),
            rpc::Credential::Vouched(vouched) => String::from_utf8_lossy(&vouched.principal).into_owned(),
            _ => String::new(),
        };
        let export = self.file().map(|node| node.export.name.clone()).unwrap_or_default();
        Origin { address: self.caller.address.to_canonical(), host, export }
    }

    /// Adds a call to its client's traffic and to its export's metrics.
    pub(crate) fn record_usage(&self, usage: Usage<u64>, (duration, status): (Duration, Status)) {
        let unconnected = AtomicU64::new(0);
        self.server
            .nlm
            .callers
            .record(self.caller, self.admission.as_ref().map_or(&unconnected, Admission::last_caller));
        let limits = self.server.traffic.limits();
        self.with_traffic(|traffic| {
            traffic.add(self.caller, self.peer.protocol(), usage);
            // A READ at a data server has no current filehandle.
            if self.peer.is_nfs3() && self.current.is_some() {
                traffic.mark_nfs3_mount();
            }
            if let Some(limits) = limits {
                traffic.charge(limits.cost(&usage), self.server.now());
            }
        });
        if let Ok(node) = self.file() {
            node.export.metrics.record(duration, status != Status::Ok, usage.written_bytes);
            if let Some(weight) = self.server.activity.sample(&usage) {
                self.server.activity.record(self.caller, node, usage, weight);
            }
        }
    }

    /// How long the call must wait because its client exceeds the limits. The client's lease is not put at risk.
    pub(crate) fn throttle_delay(&self) -> Option<Duration> {
        self.server.traffic.limits()?;
        let delay = self.with_traffic(|traffic| traffic.debt(self.server.now()))?;
        Some(delay.min(Duration::from_millis(self.server.lease_ms() / 4)))
    }

    pub(super) fn with_traffic<T>(&self, work: impl FnOnce(&ClientTraffic) -> T) -> T {
        let look_up = || self.server.traffic.client(self.caller.address, self.server.now());
        match self.admission.as_ref().map(|admission| admission.traffic().get_or_init(look_up)) {
            Some(traffic) if traffic.address == self.caller.address => work(traffic),
            _ => work(&look_up()),
        }
    }

    /// The credentials with which operations on `node` run.
    pub fn credentials(&self, node: &ExportObject) -> Credentials {
        node.export.credentials(self.caller)
    }

    /// The uid alone, which costs no allocation.
    pub fn uid(&self, node: &ExportObject) -> u32 {
        let options = &node.export.options;
        match self.caller.credential.user() {
            Some((uid, ..)) if options.squash == Squash::None => uid,
            Some((uid, ..)) if options.squash == Squash::Root && uid != 0 => uid,
            _ => options.anonymous_uid,
        }
    }

    /// The number of payload bytes that still fit into the reply.
    pub(crate) fn payload_room(&self) -> u32 {
        u32::try_from(self.room.saturating_sub(RESULT_OVERHEAD)).unwrap_or(u32::MAX)
    }
}
