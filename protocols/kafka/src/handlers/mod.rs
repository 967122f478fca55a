//! The request handlers, in one file per API family. Handlers only translate requests and
//! responses, and the broker makes the decisions.

pub(crate) mod api_versions;
mod cluster;
mod configs;
mod elections;
mod features;
mod fetch;
mod groups;
pub(crate) mod hints;
mod log_dirs;
mod metadata;
mod offsets;
pub(crate) mod produce;
mod quorum;
mod reassignments;
mod security;
pub(crate) mod share;
mod topic_partitions;
mod topics;
mod transactions;

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::{
    messages as m,
    messages::ApiKey,
    protocol::{Decodable, Encodable, HeaderVersion, StrBytes},
};
use mainstem_broker_kafka::{ErrorCode, TopicError};

use crate::{
    api,
    chain::Chain,
    connection::{End, Outcome, Served},
    context::Call,
    header::{Header, Prefix},
    wire::DecodeError,
};

pub(crate) use self::groups::share_offsets;

/// The longest message in a response.
const MESSAGE_BYTES_MAX: usize = 1024;

/// The one place that names every request with its handler.
macro_rules! for_each_api {
    ($with:ident) => {
        $with! {
            ListOffsets ListOffsetsRequest offsets::list,
            Metadata MetadataRequest metadata::handle,
            OffsetCommit OffsetCommitRequest groups::commit,
            OffsetFetch OffsetFetchRequest groups::fetch_offsets,
            FindCoordinator FindCoordinatorRequest cluster::find_coordinator,
            JoinGroup JoinGroupRequest groups::join,
            Heartbeat HeartbeatRequest groups::heartbeat,
            LeaveGroup LeaveGroupRequest groups::leave,
            SyncGroup SyncGroupRequest groups::sync,
            DescribeGroups DescribeGroupsRequest groups::describe,
            ListGroups ListGroupsRequest groups::list,
            ConsumerGroupHeartbeat ConsumerGroupHeartbeatRequest groups::consumers::heartbeat,
            ConsumerGroupDescribe ConsumerGroupDescribeRequest groups::consumers::describe,
            ShareGroupHeartbeat ShareGroupHeartbeatRequest groups::shares::heartbeat,
            ShareGroupDescribe ShareGroupDescribeRequest groups::shares::describe,
            AlterShareGroupOffsets AlterShareGroupOffsetsRequest groups::shares::alter_offsets,
            DeleteShareGroupOffsets DeleteShareGroupOffsetsRequest groups::shares::delete_offsets,
            ApiVersions ApiVersionsRequest api_versions::handle,
            CreateTopics CreateTopicsRequest topics::create,
            DeleteTopics DeleteTopicsRequest topics::delete,
            DeleteRecords DeleteRecordsRequest offsets::delete_records,
            InitProducerId InitProducerIdRequest transactions::init_producer_id,
            AddPartitionsToTxn AddPartitionsToTxnRequest transactions::add_partitions,
            AddOffsetsToTxn AddOffsetsToTxnRequest transactions::add_offsets,
            EndTxn EndTxnRequest transactions::end,
            TxnOffsetCommit TxnOffsetCommitRequest transactions::commit_offsets,
            DescribeProducers DescribeProducersRequest transactions::admin::describe_producers,
            DescribeTransactions DescribeTransactionsRequest transactions::admin::describe,
            ListTransactions ListTransactionsRequest transactions::admin::list,
            OffsetForLeaderEpoch OffsetForLeaderEpochRequest offsets::for_leader_epoch,
            DescribeConfigs DescribeConfigsRequest configs::describe,
            AlterConfigs AlterConfigsRequest configs::alter,
            CreatePartitions CreatePartitionsRequest topics::create_partitions,
            DeleteGroups DeleteGroupsRequest groups::delete,
            IncrementalAlterConfigs IncrementalAlterConfigsRequest configs::alter_incrementally,
            OffsetDelete OffsetDeleteRequest groups::delete_offsets,
            DescribeCluster DescribeClusterRequest cluster::describe,
            UnregisterBroker UnregisterBrokerRequest cluster::unregister,
            DescribeLogDirs DescribeLogDirsRequest log_dirs::describe,
            ElectLeaders ElectLeadersRequest elections::elect,
            AlterPartitionReassignments AlterPartitionReassignmentsRequest reassignments::alter,
            ListPartitionReassignments ListPartitionReassignmentsRequest reassignments::list,
            UpdateFeatures UpdateFeaturesRequest features::update,
            ListConfigResources ListConfigResourcesRequest configs::list_resources,
            DescribeTopicPartitions DescribeTopicPartitionsRequest topic_partitions::describe,
            DescribeAcls DescribeAclsRequest security::acls::describe,
            CreateAcls CreateAclsRequest security::acls::create,
            DeleteAcls DeleteAclsRequest security::acls::delete,
            DescribeClientQuotas DescribeClientQuotasRequest security::quotas::describe,
            AlterClientQuotas AlterClientQuotasRequest security::quotas::alter,
            DescribeUserScramCredentials DescribeUserScramCredentialsRequest security::scram::describe,
            AlterUserScramCredentials AlterUserScramCredentialsRequest security::scram::alter,
        }
    };
}

/// Answers one request other than Produce. `body` has passed the gate.
pub(crate) async fn serve(call: &Call<'_>, correlation: i32, body: Bytes) -> Result<Served, End> {
    let env = &call.context.env;
    macro_rules! dispatch {
        ($($key:ident $request:ident $($handler:ident)::+,)*) => {
            match call.api().key {
                $(ApiKey::$key => {
                    let request = decode::<m::$request>(call.version, body)?;
                    let mut handler = Box::pin($($handler)::+(call, request));
                    let mut response = call.throttle.timed(env, handler.as_mut()).await;
                    response.throttle_time_ms = call.throttle.time_ms();
                    encode(call.version, correlation, &response).map(Served::send)
                })*
                ApiKey::DescribeShareGroupOffsets => {
                    let groups = share_offsets::decode(body)?;
                    let mut handler = Box::pin(share_offsets::describe(call, &groups));
                    let described = call.throttle.timed(env, handler.as_mut()).await;
                    Ok(Served::send(described.into_frame(correlation, call.throttle.time_ms())))
                }
                ApiKey::Fetch => {
                    let request = decode::<m::FetchRequest>(call.version, body)?;
                    let mut handler = Box::pin(fetch::handle(call, request));
                    let (mut response, lease) = call.throttle.timed(env, handler.as_mut()).await;
                    response.throttle_time_ms = call.throttle.time_ms();
                    let chain = response.encode(call.version, correlation);
                    Ok(Served { lease, ..Served::send(chain) })
                }
                ApiKey::ShareFetch | ApiKey::ShareAcknowledge => {
                    Box::pin(share::handle(call, call.drain, correlation, body)).await
                }
                // These responses have no throttle time.
                ApiKey::DescribeQuorum => {
                    let request = decode::<m::DescribeQuorumRequest>(call.version, body)?;
                    let response = Box::pin(quorum::describe(call, request)).await;
                    encode(call.version, correlation, &response).map(Served::send)
                }
                ApiKey::WriteTxnMarkers => {
                    let request = decode::<m::WriteTxnMarkersRequest>(call.version, body)?;
                    let response = transactions::admin::write_markers(call, request).await;
                    encode(call.version, correlation, &response).map(Served::send)
                }
                ApiKey::SaslHandshake => {
                    let response = security::unexpected_handshake(call);
                    encode(call.version, correlation, &response).map(Served::send)
                }
                ApiKey::SaslAuthenticate => {
                    let response = security::unexpected_authenticate(call);
                    encode(call.version, correlation, &response).map(Served::send)
                }
                key => Err(DecodeError::Unsupported {
                    key: key as i16,
                    version: call.version,
                }
                .into()),
            }
        };
    }
    for_each_api!(dispatch)
}

/// Runs every step that precedes a handler: the header, the gate and decoding.
pub(crate) fn decode_only(frame: Bytes) -> Result<(), DecodeError> {
    let Prefix { key, version, .. } = Prefix::parse(&frame)?;
    let unsupported = DecodeError::Unsupported { key, version };
    let Some((_, api)) = api::find(key).filter(|(_, api)| api.serves(version)) else {
        return Err(unsupported);
    };

    let header = Header::parse(api, version, &frame)?;
    let body = frame.slice(header.body);
    crate::bounded::check(api, version, &body)?;

    macro_rules! dispatch {
        ($($key:ident $request:ident $($handler:ident)::+,)*) => {
            match api.key {
                $(ApiKey::$key => decode::<m::$request>(version, body).map(drop),)*
                ApiKey::DescribeShareGroupOffsets => share_offsets::decode(body).map(drop),
                ApiKey::Fetch => decode::<m::FetchRequest>(version, body).map(drop),
                ApiKey::WriteTxnMarkers => {
                    decode::<m::WriteTxnMarkersRequest>(version, body).map(drop)
                }
                ApiKey::DescribeQuorum => decode::<m::DescribeQuorumRequest>(version, body).map(drop),
                ApiKey::SaslHandshake => decode::<m::SaslHandshakeRequest>(version, body).map(drop),
                ApiKey::SaslAuthenticate => {
                    decode::<m::SaslAuthenticateRequest>(version, body).map(drop)
                }
                ApiKey::ShareFetch | ApiKey::ShareAcknowledge => {
                    crate::share::decode_request(api.key, version, &body).map(drop)
                }
                ApiKey::Produce => {
                    crate::produce::ProduceRequest::decode(version, &body).map(drop)
                }
                _ => Err(unsupported),
            }
        };
    }
    for_each_api!(dispatch)
}

/// Decodes a body that has passed the gate.
pub(crate) fn decode<T: Decodable>(version: i16, mut body: Bytes) -> Result<T, DecodeError> {
    T::decode(&mut body, version).map_err(|error| DecodeError::Codec(format!("{error:#}")))
}

/// Encodes a whole response frame: length, header and body.
pub(crate) fn encode<T: Encodable + HeaderVersion>(
    version: i16,
    correlation: i32,
    response: &T,
) -> Result<Chain, End> {
    let fail = |error| End::Encode(format!("{error:#}"));
    let flexible = T::header_version(version) >= 1;
    let size = response.compute_size(version).map_err(fail)?;
    let mut out = BytesMut::with_capacity(4 + 5 + size);
    out.put_i32(0);
    out.put_i32(correlation);
    if flexible {
        out.put_u8(0);
    }
    response.encode(&mut out, version).map_err(fail)?;
    let length = i32::try_from(out.len() - 4).map_err(|error| End::Encode(error.to_string()))?;
    out[..4].copy_from_slice(&length.to_be_bytes());
    Ok(Chain::from(out.freeze()))
}

// === impl Served ===

impl Served {
    fn send(chain: Chain) -> Self {
        Self::ready(Outcome::Send(chain))
    }
}

/// A string for a response.
fn text(text: impl Into<String>) -> StrBytes {
    StrBytes::from_string(text.into())
}

/// Converts an error message for a response, truncated to [`MESSAGE_BYTES_MAX`]. The message may
/// quote client input, and old versions allow at most 32,767 bytes.
fn message(text: impl Into<String>) -> StrBytes {
    let mut text = text.into();
    text.truncate(text.floor_char_boundary(MESSAGE_BYTES_MAX));
    StrBytes::from_string(text)
}

/// Copies a string of a request, so that the broker does not keep the frame alive.
fn owned(text: &StrBytes) -> String {
    text.as_str().to_owned()
}

/// An INVALID_REQUEST error with a specific message.
fn invalid(message: impl Into<String>) -> TopicError {
    TopicError {
        code: ErrorCode::InvalidRequest,
        message: message.into(),
    }
}

/// The `error_code` and `error_message` of a result.
fn error_fields(call: &Call<'_>, error: Option<&TopicError>) -> (i16, Option<StrBytes>) {
    match error {
        None => (0, None),
        Some(error) => (call.code_of(error), Some(message(&error.message))),
    }
}

/// Returns the keys that occur more than once.
fn repeated<K: Ord + Clone>(keys: impl Iterator<Item = K>) -> BTreeSet<K> {
    let mut seen = BTreeSet::new();
    keys.filter(|key| !seen.insert(key.clone())).collect()
}

/// Returns the keys that occur more than once, and the items with the other keys. Kafka rejects a
/// repeated topic with a single answer.
fn split_repeated<T, K: Ord + Clone>(
    mut items: Vec<T>,
    key: impl Fn(&T) -> K,
) -> (BTreeSet<K>, Vec<T>) {
    let twice = repeated(items.iter().map(&key));
    items.retain(|item| !twice.contains(&key(item)));
    (twice, items)
}
