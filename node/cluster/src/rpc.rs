//! Typed RPCs between nodes, on top of the opaque messages of [`crate::control`].
//!
//! A request type implements [`Rpc`], which fixes its topic, response, timeout and encodings for both ends. A node
//! sends it with [`call`] and serves it with a [`Service`]. Nodes of different releases exchange these messages, so the
//! encodings of a topic never change.

use std::{marker::PhantomData, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::state::NodeId;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    codec,
    control::{CallError, Control, Handler, MESSAGE_MAX, ThisNode, Topic},
};

/// The request type of a topic. A topic has only one, because it has only one handler.
pub trait Rpc: Sized + Send + Sync + 'static {
    const TOPIC: Topic;
    /// How long a caller waits for the response, unless it uses [`call_with_timeout`].
    const TIMEOUT: Duration;
    type Response: Send;
    type RequestEncoding: Encoding<Self>;
    type ResponseEncoding: Encoding<Self::Response>;
}

/// A wire format for values of `T`. A type with a format of its own is its own encoding.
pub trait Encoding<T> {
    fn encode(value: &T) -> Bytes;

    /// Returns `None` if `bytes` is malformed.
    fn decode(bytes: &Bytes) -> Option<T>;
}

/// The format of [`crate::codec`]: a version byte, then postcard. New topics use it.
#[derive(Debug)]
pub struct Postcard;

impl<T: Serialize + DeserializeOwned> Encoding<T> for Postcard {
    fn encode(value: &T) -> Bytes {
        codec::encode(value)
    }

    fn decode(bytes: &Bytes) -> Option<T> {
        codec::decode(bytes, MESSAGE_MAX)
    }
}

/// No bytes, for a message without content. The receiver ignores any that arrive.
#[derive(Debug)]
pub struct Empty;

impl<T: Default> Encoding<T> for Empty {
    fn encode(_value: &T) -> Bytes {
        Bytes::new()
    }

    fn decode(_bytes: &Bytes) -> Option<T> {
        Some(T::default())
    }
}

/// Exactly eight bytes, the most significant first.
#[derive(Debug)]
pub struct BigEndian;

impl Encoding<u64> for BigEndian {
    fn encode(value: &u64) -> Bytes {
        Bytes::copy_from_slice(&value.to_be_bytes())
    }

    fn decode(bytes: &Bytes) -> Option<u64> {
        bytes[..].try_into().ok().map(u64::from_be_bytes)
    }
}

/// The bytes as they are, for a response whose type depends on the request.
#[derive(Debug)]
pub struct Raw;

impl Encoding<Bytes> for Raw {
    fn encode(value: &Bytes) -> Bytes {
        value.clone()
    }

    fn decode(bytes: &Bytes) -> Option<Bytes> {
        Some(bytes.clone())
    }
}

/// Sends a request to node `to` and returns its response.
///
/// # Errors
/// The call fails or times out. A malformed response is [`CallError::Unknown`], since the request was delivered.
pub async fn call<R: Rpc>(control: &dyn Control, to: NodeId, request: &R) -> Result<R::Response, CallError> {
    call_with_timeout(control, to, request, R::TIMEOUT).await
}

/// As [`call`], with another timeout than [`Rpc::TIMEOUT`].
///
/// # Errors
/// As [`call`].
pub async fn call_with_timeout<R: Rpc>(
    control: &dyn Control,
    to: NodeId,
    request: &R,
    timeout: Duration,
) -> Result<R::Response, CallError> {
    let response = control.call(to, R::TOPIC, R::RequestEncoding::encode(request), timeout).await?;
    R::ResponseEncoding::decode(&response).ok_or_else(|| CallError::Unknown("cannot decode the response".into()))
}

/// Sends a request to node `to` and waits until it is processed. The response is not decoded.
///
/// # Errors
/// The call fails or times out.
pub async fn deliver<R: Rpc>(control: &dyn Control, to: NodeId, request: &R) -> Result<(), CallError> {
    control.call(to, R::TOPIC, R::RequestEncoding::encode(request), R::TIMEOUT).await.map(drop)
}

/// Serves the requests of one topic.
#[async_trait]
pub trait Service<R: Rpc>: Send + Sync + 'static {
    /// Handles a request from the authenticated node `from`. `None` refuses it, which is counted and reported to the
    /// sender like a malformed request.
    async fn handle(&self, from: NodeId, request: R) -> Option<R::Response>;
}

/// Decodes a request, passes it to `service` and encodes the response, as [`Handler::answer`] requires.
pub async fn dispatch<R: Rpc, S: Service<R>>(service: &S, from: NodeId, message: Bytes) -> Option<Bytes> {
    let request: R = R::RequestEncoding::decode(&message)?;
    let response = service.handle(from, request).await?;
    Some(R::ResponseEncoding::encode(&response))
}

/// A [`Service`] as the [`Handler`] of its topic.
struct ServiceHandler<R, S> {
    service: Arc<S>,
    request: PhantomData<R>,
}

#[async_trait]
impl<R: Rpc, S: Service<R>> Handler for ServiceHandler<R, S> {
    async fn answer(&self, from: NodeId, message: Bytes) -> Option<Bytes> {
        dispatch::<R, S>(&*self.service, from, message).await
    }
}

/// Returns the handler to register for [`Rpc::TOPIC`].
pub fn handler<R: Rpc, S: Service<R>>(service: Arc<S>) -> Arc<dyn Handler> {
    Arc::new(ServiceHandler::<R, S> { service, request: PhantomData })
}

impl ThisNode {
    /// Lets `service` handle other nodes' requests on its topic, replacing any previous handler.
    pub fn register_service<R: Rpc, S: Service<R>>(&self, service: Arc<S>) {
        self.register(R::TOPIC, handler::<R, S>(service));
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    const NODE: NodeId = NodeId(7);

    #[derive(Serialize, Deserialize)]
    struct Halve(u64);

    impl Rpc for Halve {
        const TOPIC: Topic = Topic::State;
        const TIMEOUT: Duration = Duration::from_secs(5);
        type Response = u64;
        type RequestEncoding = Postcard;
        type ResponseEncoding = BigEndian;
    }

    /// Refuses odd numbers.
    struct Halver;

    #[async_trait]
    impl Service<Halve> for Halver {
        async fn handle(&self, _from: NodeId, request: Halve) -> Option<u64> {
            request.0.is_multiple_of(2).then_some(request.0 / 2)
        }
    }

    /// Responds to `Halve(6)` with fixed bytes.
    struct Fixed(&'static [u8]);

    #[async_trait]
    impl Control for Fixed {
        async fn call(&self, to: NodeId, topic: Topic, message: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
            assert_eq!((to, topic, timeout), (NODE, Topic::State, Duration::from_secs(5)));
            assert_eq!(message.to_vec(), [1_u8, 6]);
            Ok(Bytes::from_static(self.0))
        }
    }

    #[tokio::test]
    async fn call_uses_the_topic_timeout_and_encodings_of_the_request() {
        assert_eq!(call(&Fixed(&[0, 0, 0, 0, 0, 0, 1, 3]), NODE, &Halve(6)).await, Ok(259));
    }

    #[tokio::test]
    async fn malformed_response_fails_a_call_but_confirms_delivery() {
        let control = Fixed(&[3]);
        assert!(matches!(call(&control, NODE, &Halve(6)).await, Err(CallError::Unknown(_))));
        assert_eq!(deliver(&control, NODE, &Halve(6)).await, Ok(()));
    }

    #[tokio::test]
    async fn handler_responds_only_to_valid_requests_that_the_service_accepts() {
        let halver = handler(Arc::new(Halver));
        let response = halver.answer(NODE, Bytes::from_static(&[1, 6])).await;
        assert_eq!(response, Some(Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 3])));
        let refused: [&'static [u8]; 4] = [&[], &[2, 6], &[1, 6, 0], &[1, 7]];
        for message in refused {
            assert!(halver.answer(NODE, Bytes::from_static(message)).await.is_none(), "{message:?}");
        }
    }

    #[test]
    fn empty_encoding_sends_nothing_and_accepts_anything() {
        assert!(<Empty as Encoding<()>>::encode(&()).is_empty());
        assert!(<Empty as Encoding<()>>::decode(&Bytes::from_static(b"later release")).is_some());
    }
}
