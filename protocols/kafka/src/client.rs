//! The client side of the Kafka protocol, for links. This module encodes request frames, and
//! decodes responses behind the same gate as served requests. It does no I/O.

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::{
    messages::{self as m, RequestHeader},
    protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes},
};

use crate::{
    bounded::{check_message, responses, schema::Struct},
    wire::{DecodeError, Reader},
};

const NEVER: i16 = i16::MAX;

/// A request that a link sends.
pub trait Call: Request {
    /// The request's versions and the schema of the response.
    const SHAPE: Shape;
}

/// The versions of an API that a link supports. Kafka 1.0 has the lowest version of each API except
/// CreateTopics, which needs Kafka 2.4 to use the broker's defaults.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    /// The API's name.
    pub name: &'static str,
    /// The lowest version.
    pub min: i16,
    /// The highest version.
    pub max: i16,
    pub(crate) flexible_from: i16,
    pub(crate) response: &'static Struct,
}

/// The reason why a request was not encoded, or a response not decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The codec rejects a field of the request.
    #[error("failed to encode a {0} request: {1}")]
    Request(&'static str, String),
    /// The response violates the protocol, or belongs to another request.
    #[error("malformed {0} response")]
    Response(&'static str),
}

macro_rules! calls {
    ($($name:literal $request:ident $min:literal..=$max:literal, $flexible_from:expr, $response:ident;)*) => {
        $(impl Call for m::$request {
            const SHAPE: Shape = Shape {
                name: $name,
                min: $min,
                max: $max,
                flexible_from: $flexible_from,
                response: &responses::$response,
            };
        })*
    };
}

calls! {
    "ApiVersions" ApiVersionsRequest 0..=0, NEVER, API_VERSIONS;
    "SaslHandshake" SaslHandshakeRequest 1..=1, NEVER, SASL_HANDSHAKE;
    "SaslAuthenticate" SaslAuthenticateRequest 0..=1, NEVER, SASL_AUTHENTICATE;
    "Metadata" MetadataRequest 4..=10, 9, METADATA;
    "CreateTopics" CreateTopicsRequest 4..=4, NEVER, CREATE_TOPICS;
    "DescribeConfigs" DescribeConfigsRequest 1..=2, NEVER, DESCRIBE_CONFIGS;
    "InitProducerId" InitProducerIdRequest 0..=1, NEVER, INIT_PRODUCER_ID;
    "Produce" ProduceRequest 3..=8, NEVER, PRODUCE;
    "ListOffsets" ListOffsetsRequest 2..=5, NEVER, LIST_OFFSETS;
    "Fetch" FetchRequest 4..=13, 12, FETCH;
    // Only the consumer group of `mainstem demo` sends these.
    "FindCoordinator" FindCoordinatorRequest 1..=1, NEVER, FIND_COORDINATOR;
    "JoinGroup" JoinGroupRequest 3..=3, NEVER, JOIN_GROUP;
    "SyncGroup" SyncGroupRequest 1..=1, NEVER, SYNC_GROUP;
    "Heartbeat" HeartbeatRequest 1..=1, NEVER, HEARTBEAT;
    "OffsetCommit" OffsetCommitRequest 3..=3, NEVER, OFFSET_COMMIT;
}

/// Encodes a request as a frame, including the length prefix.
///
/// # Errors
/// `version` lacks a field that is set, or a field is too long.
pub fn encode<R: Call>(
    request: &R,
    version: i16,
    correlation_id: i32,
    client_id: &StrBytes,
) -> Result<Bytes, CallError> {
    let failed = |text: String| CallError::Request(R::SHAPE.name, text);
    let header = RequestHeader::default()
        .with_request_api_key(R::KEY)
        .with_request_api_version(version)
        .with_correlation_id(correlation_id)
        .with_client_id(Some(client_id.clone()));
    let body_bytes = request.compute_size(version).unwrap_or(0);
    let mut frame = BytesMut::with_capacity(16 + client_id.len() + body_bytes);
    frame.put_i32(0);
    header
        .encode(&mut frame, <R as HeaderVersion>::header_version(version))
        .and_then(|()| request.encode(&mut frame, version))
        .map_err(|error| failed(error.to_string()))?;
    let length = i32::try_from(frame.len() - 4).map_err(|error| failed(error.to_string()))?;
    frame[..4].copy_from_slice(&length.to_be_bytes());
    Ok(frame.freeze())
}

/// Decodes the response to the request with `correlation_id`. `frame` excludes the length prefix.
///
/// # Errors
/// [`CallError::Response`]. No memory is allocated for a count that exceeds the actual bytes.
pub fn decode<R: Call>(
    version: i16,
    correlation_id: i32,
    frame: Bytes,
) -> Result<R::Response, CallError> {
    let shape = R::SHAPE;
    let flexible = version >= shape.flexible_from;
    let checked = || -> Result<Option<usize>, DecodeError> {
        let mut reader = Reader::new(&frame);
        let is_ours = reader.i32()? == correlation_id;
        if flexible {
            reader.skip_tags()?;
        }
        let start = reader.position();
        check_message(shape.response, version, flexible, &frame[start..])?;
        Ok(is_ours.then_some(start))
    };
    let start = checked().ok().flatten();
    start
        .and_then(|start| R::Response::decode(&mut frame.slice(start..), version).ok())
        .ok_or(CallError::Response(shape.name))
}
