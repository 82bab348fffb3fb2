//! The gRPC transport for Raft: framing, size limits, deadlines and one channel per node and address.
//!
//! The caller creates the channels and runs the server, and so handles TLS, name resolution and listening. Invariants:
//!
//! - A frame for another node is rejected, because an address may have been reassigned.
//! - Invalid input from a peer causes at most an error.
//! - [`TransportError::NotSent`] is returned only if the message was certainly not delivered.

use std::{
    error::Error,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use tokio::{sync::mpsc, time};
use tonic::{Code, Request, Response, Status, Streaming, transport::Channel};

use super::{
    channel_cache::ChannelCache,
    group::MAX_COMMAND_BYTES,
    network::{Endpoint, Peer, Rpc, RpcReply, Transport, TransportError},
    records::Record,
    snapshot::MAX_CHUNK_BYTES,
    snapshot_files::BUFFERED_CHUNKS,
    types::{NodeId, Vote},
};

#[allow(clippy::all, reason = "generated from the schema, which has the comments")]
mod schema {
    tonic::include_proto!("forebay.raft.v1");
}

use schema::{
    Frame, SnapshotPart, raft_client::RaftClient, raft_server::Raft, raft_server::RaftServer, snapshot_part::Part,
};

/// Version of the payload format, which `messages.rs` defines.
const VERSION: u32 = 1;
/// Maximum frame size: one page of log entries, one further command, and the encoding overhead.
const MAX_FRAME_BYTES: usize = (MAX_COMMAND_BYTES + (2 << 20)) * 5 / 4;
/// Maximum size of one message of a snapshot stream.
const MAX_PART_BYTES: usize = MAX_CHUNK_BYTES + 64;

/// Creates the channel to a peer, including its TLS configuration. The channel may connect lazily.
pub type Connect = Arc<dyn Fn(&Peer) -> Result<Channel, String> + Send + Sync>;

/// A node's gRPC service, to be added to a server.
pub type Service = RaftServer<Server>;

/// Checks whether the authenticated peer of a connection may act as a given node. The server adds this to each
/// request's extensions. Without it, as without TLS, the claimed node ID is trusted.
#[derive(Clone)]
pub struct SpeaksFor(pub Arc<dyn Fn(NodeId) -> bool + Send + Sync>);

pub struct Grpc {
    connect: Connect,
    /// Keyed by node and address, because a channel is for a specific node and an address may be reassigned.
    channels: ChannelCache<(NodeId, String)>,
}

impl Grpc {
    /// Creates a transport that obtains its channels from `connect`.
    pub fn new(connect: Connect) -> Arc<Self> {
        Arc::new(Self { connect, channels: ChannelCache::default() })
    }

    /// The service of node `id`.
    pub fn service(id: NodeId, endpoint: Arc<dyn Endpoint>) -> Service {
        RaftServer::new(Server { id, endpoint })
            .max_decoding_message_size(MAX_FRAME_BYTES.max(MAX_PART_BYTES))
            .max_encoding_message_size(MAX_FRAME_BYTES)
    }

    fn client(&self, peer: &Peer) -> Result<RaftClient<Channel>, TransportError> {
        let create = || (self.connect)(peer).map_err(TransportError::NotSent);
        let channel = self.channels.get((peer.id, peer.address.clone()), Instant::now(), create)?;
        let client = RaftClient::new(channel).max_decoding_message_size(MAX_FRAME_BYTES);
        Ok(client.max_encoding_message_size(MAX_FRAME_BYTES.max(MAX_PART_BYTES)))
    }
}

fn frame(node: NodeId, value: &impl Record) -> Result<Frame, String> {
    let payload = postcard::to_stdvec(&value.to_repr()).map_err(|error| error.to_string())?;
    Ok(Frame { version: VERSION, node, payload: payload.into() })
}

fn read<R: Record>(frame: &Frame) -> Result<R, String> {
    if frame.version != VERSION {
        return Err(format!("the message has version {}; this release supports version {VERSION}", frame.version));
    }
    match postcard::take_from_bytes(&frame.payload) {
        Ok((repr, [])) => R::from_repr(repr).map_err(|error| error.to_string()),
        Ok(_) => Err("the message has trailing bytes".into()),
        Err(error) => Err(format!("cannot decode the message: {error}")),
    }
}

/// Whether a call failed to connect, in which case it was certainly not delivered.
pub fn is_unconnected(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Classifies a failed call by whether it may have been delivered.
fn transport_error(status: &Status) -> TransportError {
    let why = format!("{:?}: {}", status.code(), status.message());
    if is_unconnected(status) {
        return TransportError::NotSent(why);
    }
    match status.code() {
        // The server rejected the message without executing it.
        Code::FailedPrecondition => TransportError::NotSent(why),
        _ => TransportError::Lost(why),
    }
}

fn timed_out(_: time::error::Elapsed) -> TransportError {
    TransportError::Lost("timed out".into())
}

#[async_trait]
impl Transport for Grpc {
    async fn call(&self, to: &Peer, message: Rpc, timeout: Duration) -> Result<RpcReply, TransportError> {
        let mut client = self.client(to)?;
        let mut request = Request::new(frame(to.id, &message).map_err(TransportError::NotSent)?);
        request.set_timeout(timeout);
        let reply = time::timeout(timeout, client.call(request)).await.map_err(timed_out)?;
        let reply = reply.map_err(|status| transport_error(&status))?.into_inner();
        read(&reply).map_err(TransportError::Lost)
    }

    async fn snapshot(
        &self,
        to: &Peer,
        vote: Vote,
        chunks: mpsc::Receiver<io::Result<Bytes>>,
        timeout: Duration,
    ) -> Result<Vote, TransportError> {
        let mut client = self.client(to)?;
        let begin = SnapshotPart { part: Some(Part::Begin(frame(to.id, &vote).map_err(TransportError::NotSent)?)) };
        let mut request = Request::new(parts(begin, chunks));
        request.set_timeout(timeout);
        let reply = time::timeout(timeout, client.snapshot(request)).await.map_err(timed_out)?;
        let reply = reply.map_err(|status| transport_error(&status))?.into_inner();
        read(&reply).map_err(TransportError::Lost)
    }
}

/// Streams the parts of a snapshot. An error ends the stream early, and the receiver rejects the truncated snapshot.
fn parts(
    begin: SnapshotPart,
    chunks: mpsc::Receiver<io::Result<Bytes>>,
) -> impl Stream<Item = SnapshotPart> + Send + 'static {
    let rest = futures_util::stream::unfold(chunks, async |mut chunks| match chunks.recv().await {
        Some(Ok(chunk)) => Some((SnapshotPart { part: Some(Part::Chunk(chunk)) }, chunks)),
        Some(Err(error)) => {
            tracing::error!(%error, "cannot read the Raft snapshot");
            None
        }
        None => None,
    });
    futures_util::stream::iter([begin]).chain(rest)
}

/// Returns the node ID that a message claims as its sender.
fn claimed_sender(message: &Rpc) -> Option<NodeId> {
    match message {
        Rpc::Append(rpc) => Some(rpc.vote.leader_id.node_id),
        Rpc::Vote(rpc) | Rpc::PreVote(rpc) => Some(rpc.vote.leader_id.node_id),
        Rpc::Transfer { from, .. } => Some(from.leader_id.node_id),
        Rpc::Forward(_) => None,
    }
}

/// Handles incoming gRPC calls.
pub struct Server {
    id: NodeId,
    endpoint: Arc<dyn Endpoint>,
}

impl Server {
    fn check_recipient(&self, frame: &Frame) -> Result<(), Status> {
        match frame.node == self.id {
            true => Ok(()),
            false => Err(Status::failed_precondition(format!(
                "the message is for node {}, but this is node {}",
                frame.node, self.id
            ))),
        }
    }

    /// Rejects a sender that impersonates another node. A node may send only its own vote and entries of its own term.
    fn check_sender(authenticated: Option<SpeaksFor>, claimed: Option<NodeId>) -> Result<(), Status> {
        match (authenticated, claimed) {
            (Some(SpeaksFor(speaks_for)), Some(claimed)) if !speaks_for(claimed) => {
                tracing::warn!(claimed, "Raft message rejected: the sender claims another node's ID");
                Err(Status::permission_denied(format!("the sender is not node {claimed}")))
            }
            _ => Ok(()),
        }
    }

    fn respond(&self, value: &impl Record) -> Result<Response<Frame>, Status> {
        frame(self.id, value).map(Response::new).map_err(Status::internal)
    }
}

#[async_trait]
impl Raft for Server {
    async fn call(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let authenticated = request.extensions().get::<SpeaksFor>().cloned();
        let frame = request.into_inner();
        self.check_recipient(&frame)?;
        let message: Rpc = read(&frame).map_err(Status::failed_precondition)?;
        Self::check_sender(authenticated, claimed_sender(&message))?;
        let reply = self.endpoint.answer(message).await.map_err(Status::unavailable)?;
        self.respond(&reply)
    }

    async fn snapshot(&self, request: Request<Streaming<SnapshotPart>>) -> Result<Response<Frame>, Status> {
        let authenticated = request.extensions().get::<SpeaksFor>().cloned();
        let mut parts = request.into_inner();
        let Some(SnapshotPart { part: Some(Part::Begin(begin)) }) = parts.message().await? else {
            return Err(Status::invalid_argument("a snapshot must begin with a vote"));
        };
        self.check_recipient(&begin)?;
        let vote: Vote = read(&begin).map_err(Status::failed_precondition)?;
        Self::check_sender(authenticated, Some(vote.leader_id.node_id))?;
        let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS);
        let receiving = async move {
            // Any failure truncates the chunk stream, which the decoder detects.
            while let Ok(Some(SnapshotPart { part: Some(Part::Chunk(chunk)) })) = parts.message().await {
                if sender.send(chunk).await.is_err() {
                    break;
                }
            }
        };
        let ((), result) = tokio::join!(receiving, self.endpoint.take_snapshot(vote, chunks));
        self.respond(&result.map_err(Status::aborted)?)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_frames_do_not_panic_the_decoder(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let frame = Frame { version: VERSION, node: 1, payload: bytes.into() };
            // Either result is acceptable: the test is that decoding does not panic.
            let _ = read::<Rpc>(&frame);
            let _ = read::<RpcReply>(&frame);
            let newer = Frame { version: VERSION + 1, ..frame };
            prop_assert!(read::<Rpc>(&newer).is_err());
        }
    }

    #[test]
    fn peer_cannot_vote_or_lead_as_another_node() {
        use openraft::raft::VoteRequest;
        let vote = || Vote::new(7, 2);
        let accepts = |message: &Rpc| {
            let authenticated = SpeaksFor(Arc::new(|node| node == 3));
            Server::check_sender(Some(authenticated), claimed_sender(message)).is_ok()
        };
        assert!(!accepts(&Rpc::Vote(VoteRequest::new(vote(), None))));
        assert!(!accepts(&Rpc::PreVote(VoteRequest::new(vote(), None))));
        assert!(!accepts(&Rpc::Transfer { from: vote(), to: 3, last: None }));
        assert!(accepts(&Rpc::Vote(VoteRequest::new(Vote::new(7, 3), None))));
        assert!(
            accepts(&Rpc::Forward(super::super::network::Request::ReadIndex)),
            "any peer may send requests to the leader"
        );
        assert!(Server::check_sender(None, Some(2)).is_ok(), "an unauthenticated transport is not checked");
    }

    #[test]
    fn message_with_trailing_bytes_is_rejected() {
        let message = Rpc::Forward(super::super::network::Request::ReadIndex);
        let mut valid = frame(1, &message).expect("the message encodes");
        assert!(read::<Rpc>(&valid).is_ok());
        valid.payload = [&valid.payload[..], b"x"].concat().into();
        assert!(read::<Rpc>(&valid).is_err());
    }
}
