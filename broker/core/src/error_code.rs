//! Kafka's error codes, which the broker uses for all rejections in both protocols.
//!
//! The numbers, the names and the retriable flags follow the error table of the Kafka protocol
//! (4.x).

macro_rules! error_codes {
    ($($code:literal $name:ident $retriable:literal $text:literal;)*) => {
        /// An error code of the Kafka protocol; [`ErrorCode::None`] is success.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(i16)]
        pub enum ErrorCode {
            $(#[doc = $text] $name = $code,)*
        }

        impl ErrorCode {
            /// The number on the wire.
            pub const fn code(self) -> i16 {
                self as i16
            }

            /// The code with this number, if there is one.
            pub const fn from_code(code: i16) -> Option<Self> {
                match code {
                    $($code => Some(Self::$name),)*
                    _ => Option::None,
                }
            }

            /// Whether a client may send the same request again.
            pub const fn is_retriable(self) -> bool {
                match self {
                    $(Self::$name => $retriable,)*
                }
            }

            /// A human-readable description in one English sentence.
            pub const fn text(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }

            /// The name, for metrics and logs.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }
        }
    };
}

error_codes! {
    -1 UnknownServerError false "The server experienced an unexpected error when processing the request.";
    0 None false "No error.";
    1 OffsetOutOfRange false "The requested offset is not within the range of offsets maintained by the server.";
    2 CorruptMessage true "The record batch failed its CRC checksum, has an invalid size, or is otherwise corrupt.";
    3 UnknownTopicOrPartition true "This server does not host this topic-partition.";
    4 InvalidFetchSize false "The requested fetch size is invalid.";
    5 LeaderNotAvailable true "There is currently no leader for this topic-partition.";
    6 NotLeaderOrFollower true "This server is not the leader for this topic-partition.";
    7 RequestTimedOut true "The request timed out.";
    8 BrokerNotAvailable false "The broker is not available.";
    9 ReplicaNotAvailable true "The replica is not available for the requested topic-partition.";
    10 MessageTooLarge false "The record batch is larger than the topic's max.message.bytes.";
    11 StaleControllerEpoch false "The controller moved to another broker.";
    12 OffsetMetadataTooLarge false "The metadata of the committed offset is larger than offset.metadata.max.bytes.";
    13 NetworkException true "The server disconnected before a response was received.";
    14 CoordinatorLoadInProgress true "The coordinator is loading and cannot process requests yet.";
    15 CoordinatorNotAvailable true "The coordinator is not available.";
    16 NotCoordinator true "This is not the correct coordinator.";
    17 InvalidTopicException false "The topic name is invalid, or the operation is not allowed on this topic.";
    18 RecordListTooLarge false "The record batch is larger than the configured segment size.";
    19 NotEnoughReplicas true "Messages are rejected since there are fewer in-sync replicas than required (min.insync.replicas).";
    20 NotEnoughReplicasAfterAppend true "Messages are written to the log, but to fewer in-sync replicas than required (min.insync.replicas).";
    21 InvalidRequiredAcks false "Invalid value for required acks: must be -1, 0 or 1.";
    22 IllegalGeneration false "The specified group generation id is not valid.";
    23 InconsistentGroupProtocol false "The group member's supported protocols are incompatible with those of existing members.";
    24 InvalidGroupId false "The group id is invalid.";
    25 UnknownMemberId false "The coordinator is not aware of this member.";
    26 InvalidSessionTimeout false "The session timeout is not within the range allowed by the broker.";
    27 RebalanceInProgress false "The group is rebalancing, so a rejoin is needed.";
    28 InvalidCommitOffsetSize false "The offset commit is too large.";
    29 TopicAuthorizationFailed false "Topic authorization failed.";
    30 GroupAuthorizationFailed false "Group authorization failed.";
    31 ClusterAuthorizationFailed false "Cluster authorization failed.";
    32 InvalidTimestamp false "The timestamp of the message is out of acceptable range.";
    33 UnsupportedSaslMechanism false "The broker does not support the requested SASL mechanism.";
    34 IllegalSaslState false "The request is not valid given the current SASL state.";
    35 UnsupportedVersion false "The version of the API is not supported.";
    36 TopicAlreadyExists false "Topic with this name already exists.";
    37 InvalidPartitions false "The number of partitions is invalid.";
    38 InvalidReplicationFactor false "The replication factor is below 1 or larger than the number of available brokers.";
    39 InvalidReplicaAssignment false "The replica assignment is invalid.";
    40 InvalidConfig false "The configuration is invalid.";
    41 NotController true "This is not the correct controller for this cluster.";
    42 InvalidRequest false "The request is invalid.";
    43 UnsupportedForMessageFormat false "The message format does not support the request.";
    44 PolicyViolation false "Request parameters do not satisfy the configured policy.";
    45 OutOfOrderSequenceNumber false "The broker received an out of order sequence number.";
    46 DuplicateSequenceNumber false "The broker received a duplicate sequence number.";
    47 InvalidProducerEpoch false "The producer attempted to produce with an old epoch.";
    48 InvalidTxnState false "The producer attempted a transactional operation in an invalid state.";
    49 InvalidProducerIdMapping false "The producer id is not currently assigned to its transactional id.";
    50 InvalidTransactionTimeout false "The transaction timeout is larger than the maximum value allowed by the broker.";
    51 ConcurrentTransactions true "Another request for the same transaction is in progress.";
    52 TransactionCoordinatorFenced false "The transaction coordinator is no longer the current coordinator for this producer.";
    53 TransactionalIdAuthorizationFailed false "Transactional id authorization failed.";
    54 SecurityDisabled false "Security features are disabled.";
    55 OperationNotAttempted false "The broker did not attempt to execute this operation.";
    56 KafkaStorageError true "Disk error when trying to access log file on the disk.";
    57 LogDirNotFound false "The log directory does not exist.";
    58 SaslAuthenticationFailed false "SASL authentication failed.";
    59 UnknownProducerId false "The broker has no producer state for this producer id.";
    60 ReassignmentInProgress false "A partition reassignment is in progress.";
    61 DelegationTokenAuthDisabled false "The delegation token feature is not enabled.";
    62 DelegationTokenNotFound false "The delegation token does not exist.";
    63 DelegationTokenOwnerMismatch false "The specified principal is not the owner of the delegation token.";
    64 DelegationTokenRequestNotAllowed false "Delegation token requests are not allowed on this connection.";
    65 DelegationTokenAuthorizationFailed false "Delegation token authorization failed.";
    66 DelegationTokenExpired false "The delegation token has expired.";
    67 InvalidPrincipalType false "The principal type is not supported.";
    68 NonEmptyGroup false "The group is not empty.";
    69 GroupIdNotFound false "The group id does not exist.";
    70 FetchSessionIdNotFound true "The fetch session id was not found.";
    71 InvalidFetchSessionEpoch true "The fetch session epoch is invalid.";
    72 ListenerNotFound true "There is no matching listener.";
    73 TopicDeletionDisabled false "Topic deletion is disabled (delete.topic.enable).";
    74 FencedLeaderEpoch true "The leader epoch in the request is older than the epoch on the broker.";
    75 UnknownLeaderEpoch true "The leader epoch in the request is newer than the epoch on the broker.";
    76 UnsupportedCompressionType false "The compression type is not supported by this version of the API.";
    77 StaleBrokerEpoch false "The broker epoch has changed.";
    78 OffsetNotAvailable true "The leader high watermark has not caught up from a recent leader election.";
    79 MemberIdRequired false "The group member must rejoin with the assigned member id.";
    80 PreferredLeaderNotAvailable true "The preferred leader is not available.";
    81 GroupMaxSizeReached false "The group has reached its maximum size (group.max.size).";
    82 FencedInstanceId false "Another consumer with the same group.instance.id has fenced this static member.";
    83 EligibleLeadersNotAvailable true "No eligible leader is available.";
    84 ElectionNotNeeded true "Leader election is not needed for this topic-partition.";
    85 NoReassignmentInProgress false "No partition reassignment is in progress.";
    86 GroupSubscribedToTopic false "The group is subscribed to the topic.";
    87 InvalidRecord false "A record failed validation on the broker and was rejected.";
    88 UnstableOffsetCommit true "There are unstable offsets from an open transaction.";
    89 ThrottlingQuotaExceeded true "The throttling quota has been exceeded.";
    90 ProducerFenced false "A newer producer with the same transactional id has fenced this one.";
    91 ResourceNotFound false "The resource does not exist.";
    92 DuplicateResource false "The resource already exists.";
    93 UnacceptableCredential false "The credential does not meet the criteria for acceptability.";
    94 InconsistentVoterSet false "The voter sets are inconsistent.";
    95 InvalidUpdateVersion false "The update version is invalid.";
    96 FeatureUpdateFailed false "The feature could not be updated.";
    97 PrincipalDeserializationFailure false "The request principal could not be deserialized.";
    98 SnapshotNotFound false "The snapshot does not exist.";
    99 PositionOutOfRange false "The position is outside the snapshot.";
    100 UnknownTopicId true "This server does not host this topic id.";
    101 DuplicateBrokerRegistration false "This broker id is already in use.";
    102 BrokerIdNotRegistered false "The broker id is not registered.";
    103 InconsistentTopicId true "The topic id in the request does not match the topic id of the log.";
    104 InconsistentClusterId false "The cluster id in the request does not match that of the server.";
    105 TransactionalIdNotFound false "The transactional id does not exist.";
    106 FetchSessionTopicIdError true "The fetch session encountered inconsistent topic id usage.";
    107 IneligibleReplica false "The new ISR contains at least one ineligible replica.";
    108 NewLeaderElected false "A new leader was elected.";
    109 OffsetMovedToTieredStorage false "The requested offset has moved to tiered storage.";
    110 FencedMemberEpoch false "The member epoch is fenced by the group coordinator, so a rejoin is needed.";
    111 UnreleasedInstanceId false "The instance id is still used by another member of the group.";
    112 UnsupportedAssignor false "The assignor is not supported.";
    113 StaleMemberEpoch false "The member epoch is stale.";
    114 MismatchedEndpointType false "The request was sent to an endpoint of the wrong type.";
    115 UnsupportedEndpointType false "The endpoint type is not supported.";
    116 UnknownControllerId false "The controller id is unknown.";
    117 UnknownSubscriptionId false "The subscription id is unknown.";
    118 TelemetryTooLarge false "The telemetry payload is too large.";
    119 InvalidRegistration false "The registration is invalid.";
    120 TransactionAbortable false "The transaction must be aborted.";
    121 InvalidRecordState false "The record state is invalid.";
    122 ShareSessionNotFound true "The share session does not exist.";
    123 InvalidShareSessionEpoch true "The share session epoch is invalid.";
    124 FencedStateEpoch false "The state epoch is fenced.";
    125 InvalidVoterKey false "The voter key does not match.";
    126 DuplicateVoter false "The voter is already part of the set of voters.";
    127 VoterNotFound false "The voter is not part of the set of voters.";
    128 InvalidRegularExpression false "The regular expression is invalid.";
    129 RebootstrapRequired false "Client metadata is stale, so the client must rebootstrap.";
    130 StreamsInvalidTopology false "The supplied topology is invalid.";
    131 StreamsInvalidTopologyEpoch false "The supplied topology epoch is invalid.";
    132 StreamsTopologyFenced false "The topology epoch is fenced.";
    133 ShareSessionLimitReached true "The limit of share sessions has been reached.";
}

// === impl ErrorCode ===

impl ErrorCode {
    /// Whether the code means success.
    pub const fn is_ok(self) -> bool {
        matches!(self, Self::None)
    }
}

impl std::fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.text())
    }
}

impl std::error::Error for ErrorCode {}
