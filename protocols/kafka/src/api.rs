//! The table of served APIs, which version negotiation, the size gate, dispatch and the metrics
//! share.

use kafka_protocol::{messages as m, messages::ApiKey};
use mainstem_broker_kafka::security::Operation::{
    Alter, AlterConfigs, Create, Delete, Describe, DescribeConfigs, IdempotentWrite, Read, Write,
};

use crate::{
    access::Access::{self, Login, Needs, Open},
    bounded::schema::{self, Struct},
    gateway::{
        Route::{self, Local, Pipeline, Relay},
        relay, share,
    },
};

/// No version of the API is flexible (KIP-482).
const NEVER: i16 = i16::MAX;

/// An API that we serve.
#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) key: ApiKey,
    /// Kafka's name of the API, which is the value of the metric label `api`.
    pub(crate) name: &'static str,
    /// The lowest version that is served.
    pub(crate) min: i16,
    /// The highest version that is advertised and served.
    pub(crate) max: i16,
    /// The first version with compact lengths and tagged fields, in header and body.
    pub(crate) flexible_from: i16,
    /// The shape of the request.
    pub(crate) schema: &'static Struct,
    pub(crate) access: Access,
    /// The way in which a gateway serves the API.
    pub(crate) route: Route,
}

/// Declares [`APIS`]. A row does not compile without its [`Access`] and its [`Route`].
macro_rules! apis {
    ($($key:ident $min:literal..=$max:literal, $flexible_from:expr, $schema:ident, $access:expr,
       $route:expr;)*) => {
        /// All served APIs. Only APIs and versions that work are advertised.
        pub(crate) static APIS: &[Api] = &[$(Api {
            key: ApiKey::$key,
            name: stringify!($key),
            min: $min,
            max: $max,
            flexible_from: $flexible_from,
            schema: &schema::$schema,
            access: $access,
            route: $route,
        }),*];
    };
}

// The columns are the API with its versions, the first flexible version, the schema, the required
// access, and the route at a gateway. A gateway serves Fetch locally, from its tails, replicas and
// the store.
apis! {
    Produce 3..=13, 9, PRODUCE, Needs(Write), Pipeline;
    Fetch 4..=18, 12, FETCH, Needs(Read), Local;
    ListOffsets 1..=10, 6, LIST_OFFSETS, Needs(Describe), relay::<m::ListOffsetsRequest>();
    Metadata 0..=13, 9, METADATA, Needs(Describe), Local;
    OffsetCommit 2..=9, 8, OFFSET_COMMIT, Needs(Read), relay::<m::OffsetCommitRequest>();
    OffsetFetch 1..=9, 6, OFFSET_FETCH, Needs(Describe), relay::<m::OffsetFetchRequest>();
    FindCoordinator 0..=6, 3, FIND_COORDINATOR, Needs(Describe), Local;
    JoinGroup 0..=9, 6, JOIN_GROUP, Needs(Read), relay::<m::JoinGroupRequest>();
    Heartbeat 0..=4, 4, HEARTBEAT, Needs(Read), relay::<m::HeartbeatRequest>();
    LeaveGroup 0..=5, 4, LEAVE_GROUP, Needs(Read), relay::<m::LeaveGroupRequest>();
    SyncGroup 0..=5, 4, SYNC_GROUP, Needs(Read), relay::<m::SyncGroupRequest>();
    DescribeGroups 0..=6, 5, DESCRIBE_GROUPS, Needs(Describe), relay::<m::DescribeGroupsRequest>();
    ListGroups 0..=5, 3, LIST_GROUPS, Needs(Describe), relay::<m::ListGroupsRequest>();
    SaslHandshake 0..=1, NEVER, SASL_HANDSHAKE, Open, Local;
    ApiVersions 0..=4, 3, API_VERSIONS, Open, Local;
    CreateTopics 2..=7, 5, CREATE_TOPICS, Needs(Create), Local;
    DeleteTopics 1..=6, 4, DELETE_TOPICS, Needs(Delete), Local;
    DeleteRecords 0..=2, 2, DELETE_RECORDS, Needs(Delete), relay::<m::DeleteRecordsRequest>();
    InitProducerId 0..=5, 2, INIT_PRODUCER_ID, Needs(IdempotentWrite),
        relay::<m::InitProducerIdRequest>();
    OffsetForLeaderEpoch 2..=4, 4, OFFSET_FOR_LEADER_EPOCH, Needs(Describe),
        relay::<m::OffsetForLeaderEpochRequest>();
    // Later versions are for brokers, which do not use the Kafka protocol among themselves.
    AddPartitionsToTxn 0..=5, 3, ADD_PARTITIONS_TO_TXN, Needs(Write),
        relay::<m::AddPartitionsToTxnRequest>();
    AddOffsetsToTxn 0..=4, 3, ADD_OFFSETS_TO_TXN, Needs(Write),
        relay::<m::AddOffsetsToTxnRequest>();
    EndTxn 0..=5, 3, END_TXN, Needs(Write), relay::<m::EndTxnRequest>();
    WriteTxnMarkers 1..=1, 1, WRITE_TXN_MARKERS, Needs(Alter), relay::<m::WriteTxnMarkersRequest>();
    TxnOffsetCommit 0..=5, 3, TXN_OFFSET_COMMIT, Needs(Read), relay::<m::TxnOffsetCommitRequest>();
    DescribeAcls 1..=3, 2, DESCRIBE_ACLS, Needs(Describe), Local;
    CreateAcls 1..=3, 2, CREATE_ACLS, Needs(Alter), Local;
    DeleteAcls 1..=3, 2, DELETE_ACLS, Needs(Alter), Local;
    DescribeConfigs 1..=4, 4, DESCRIBE_CONFIGS, Needs(DescribeConfigs), Local;
    AlterConfigs 0..=2, 2, ALTER_CONFIGS, Needs(AlterConfigs), Local;
    DescribeLogDirs 1..=4, 2, DESCRIBE_LOG_DIRS, Needs(Describe), Local;
    SaslAuthenticate 0..=2, 2, SASL_AUTHENTICATE, Open, Local;
    CreatePartitions 0..=3, 2, CREATE_PARTITIONS, Needs(Alter), Local;
    DeleteGroups 0..=2, 2, DELETE_GROUPS, Needs(Delete), relay::<m::DeleteGroupsRequest>();
    ElectLeaders 0..=2, 2, ELECT_LEADERS, Needs(Alter), Local;
    IncrementalAlterConfigs 0..=1, 1, INCREMENTAL_ALTER_CONFIGS, Needs(AlterConfigs), Local;
    AlterPartitionReassignments 0..=1, 0, ALTER_PARTITION_REASSIGNMENTS, Needs(Alter), Local;
    ListPartitionReassignments 0..=0, 0, LIST_PARTITION_REASSIGNMENTS, Needs(Describe), Local;
    OffsetDelete 0..=0, NEVER, OFFSET_DELETE, Needs(Delete), relay::<m::OffsetDeleteRequest>();
    DescribeClientQuotas 0..=1, 1, DESCRIBE_CLIENT_QUOTAS, Needs(DescribeConfigs), Local;
    AlterClientQuotas 0..=1, 1, ALTER_CLIENT_QUOTAS, Needs(AlterConfigs), Local;
    DescribeUserScramCredentials 0..=0, 0, DESCRIBE_USER_SCRAM_CREDENTIALS, Needs(Describe), Local;
    AlterUserScramCredentials 0..=0, 0, ALTER_USER_SCRAM_CREDENTIALS, Needs(Alter), Local;
    DescribeQuorum 0..=2, 0, DESCRIBE_QUORUM, Needs(Describe), Local;
    UpdateFeatures 0..=2, 0, UPDATE_FEATURES, Needs(Alter), Local;
    DescribeCluster 0..=2, 0, DESCRIBE_CLUSTER, Login, Local;
    DescribeProducers 0..=0, 0, DESCRIBE_PRODUCERS, Needs(Read),
        relay::<m::DescribeProducersRequest>();
    UnregisterBroker 0..=0, 0, UNREGISTER_BROKER, Needs(Alter), Local;
    DescribeTransactions 0..=0, 0, DESCRIBE_TRANSACTIONS, Needs(Describe),
        relay::<m::DescribeTransactionsRequest>();
    ListTransactions 0..=2, 0, LIST_TRANSACTIONS, Needs(Describe),
        relay::<m::ListTransactionsRequest>();
    ConsumerGroupHeartbeat 0..=1, 0, CONSUMER_GROUP_HEARTBEAT, Needs(Read),
        relay::<m::ConsumerGroupHeartbeatRequest>();
    ConsumerGroupDescribe 0..=1, 0, CONSUMER_GROUP_DESCRIBE, Needs(Describe),
        relay::<m::ConsumerGroupDescribeRequest>();
    ShareGroupHeartbeat 1..=1, 0, SHARE_GROUP_HEARTBEAT, Needs(Read),
        relay::<m::ShareGroupHeartbeatRequest>();
    ShareGroupDescribe 1..=1, 0, SHARE_GROUP_DESCRIBE, Needs(Describe),
        relay::<m::ShareGroupDescribeRequest>();
    DescribeShareGroupOffsets 0..=1, 0, DESCRIBE_SHARE_GROUP_OFFSETS, Needs(Describe),
        crate::gateway::SHARE_OFFSETS;
    AlterShareGroupOffsets 0..=0, 0, ALTER_SHARE_GROUP_OFFSETS, Needs(Read),
        relay::<m::AlterShareGroupOffsetsRequest>();
    DeleteShareGroupOffsets 0..=0, 0, DELETE_SHARE_GROUP_OFFSETS, Needs(Delete),
        relay::<m::DeleteShareGroupOffsetsRequest>();
    ListConfigResources 0..=1, 0, LIST_CONFIG_RESOURCES, Needs(DescribeConfigs), Local;
    DescribeTopicPartitions 0..=0, 0, DESCRIBE_TOPIC_PARTITIONS, Needs(Describe), Local;
    ShareFetch 1..=2, 0, SHARE_FETCH, Needs(Read), Relay(share::serve);
    ShareAcknowledge 1..=2, 0, SHARE_ACKNOWLEDGE, Needs(Read), Relay(share::serve);
}

/// Returns the API with this key, and the API's index in [`APIS`].
pub(crate) fn find(key: i16) -> Option<(usize, &'static Api)> {
    APIS.iter()
        .enumerate()
        .find(|(_, api)| api.key as i16 == key)
}

// === impl Api ===

impl Api {
    /// The lowest version that ApiVersions reports.
    pub(crate) fn advertised_min(&self) -> i16 {
        match self.key {
            // librdkafka before 2.11.1 compresses only if the minimum is at most 0 (KAFKA-18659).
            // Versions 0 to 2 are advertised and, as in Kafka 4, not served.
            ApiKey::Produce => 0,
            _ => self.min,
        }
    }

    /// Whether requests of this version are served.
    pub(crate) fn serves(&self, version: i16) -> bool {
        (self.min..=self.max).contains(&version)
    }
}

/// Names the request of an unsupported version, and the cure. Such a client has not asked for the
/// versions, so it has a setting for them.
pub(crate) fn version_hint(key: i16, version: i16) -> String {
    let Some((_, Api { name, min, max, .. })) = find(key) else {
        return String::new();
    };
    let cure = if version < *min {
        "upgrade the client, or set its Kafka version to 2.1.0 or later (Telegraf: kafka_version in \
         the input and version in the output; sarama: Config.Version; kafka-python: api_version)"
    } else {
        "set a lower Kafka version in the client, or let it ask for the versions"
    };
    format!(": {name} is served in versions {min} to {max}; {cure}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_as_flexible_as_the_codec_says() {
        for api in APIS {
            for version in api.min..=api.max {
                let flexible = version >= api.flexible_from;
                assert_eq!(
                    api.key.request_header_version(version),
                    if flexible { 2 } else { 1 },
                    "{} {version}",
                    api.name
                );
            }
        }
    }

    #[test]
    fn keys_are_unique_and_ranges_lie_within_the_codec() {
        for (index, api) in APIS.iter().enumerate() {
            assert_eq!(find(api.key as i16).map(|(at, _)| at), Some(index));
            let codec = api.key.valid_versions();
            let is_by_hand = matches!(
                api.key,
                ApiKey::ShareFetch | ApiKey::ShareAcknowledge | ApiKey::DescribeShareGroupOffsets
            );
            assert!(codec.min <= api.min, "{}", api.name);
            assert!(api.max <= codec.max || is_by_hand, "{}", api.name);
        }
    }
}
