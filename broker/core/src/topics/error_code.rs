//! Kafka's error codes for the changes of topics that the metadata rejects.
//!
//! A request is checked before it is proposed, so such a rejection usually means that another request
//! came first. The loser must get the code that a later request would get, which frameworks forgive.

use mainstem_metadata::ApplyError;

use crate::error_code::ErrorCode;

/// Every variant is named, so that a new one gets its code deliberately.
pub(super) fn of(error: &ApplyError) -> ErrorCode {
    match error {
        ApplyError::TopicExists { .. } => ErrorCode::TopicAlreadyExists,
        ApplyError::UnknownTopic | ApplyError::UnknownPartition => {
            ErrorCode::UnknownTopicOrPartition
        }
        ApplyError::InvalidName => ErrorCode::InvalidTopicException,
        ApplyError::InvalidPartitionCount { .. } => ErrorCode::InvalidPartitions,
        ApplyError::InvalidReplicationFactor { .. } => ErrorCode::InvalidReplicationFactor,
        ApplyError::TieredAndCompacted | ApplyError::TierDeletionNotAllowed => {
            ErrorCode::InvalidConfig
        }
        ApplyError::TopicProtected => ErrorCode::TopicDeletionDisabled,
        ApplyError::TopicIdTaken { .. }
        | ApplyError::UnknownBroker { .. }
        | ApplyError::InvalidMembers
        | ApplyError::DeclaredLost { .. }
        | ApplyError::Fenced { .. }
        | ApplyError::Alive { .. }
        | ApplyError::InvalidEntries
        | ApplyError::StaleIncarnation { .. }
        | ApplyError::RoleConflict { .. }
        | ApplyError::DirectoryTaken { .. }
        | ApplyError::StaleSegment { .. }
        | ApplyError::StaleVersion { .. }
        | ApplyError::WrongState { .. }
        | ApplyError::LeaderNotInSync { .. }
        | ApplyError::NotInSync { .. }
        | ApplyError::TooFewMembers { .. }
        | ApplyError::NotAnswered { .. }
        | ApplyError::NotCertified
        | ApplyError::StillEligible { .. }
        | ApplyError::LostNotAnswered { .. }
        | ApplyError::DigestMismatch
        | ApplyError::NotComplete { .. }
        | ApplyError::SegmentIdTaken { .. }
        | ApplyError::NotReplica { .. }
        | ApplyError::InvalidRange
        | ApplyError::NotSealed { .. }
        | ApplyError::InvalidCount
        | ApplyError::ProducerIdsExhausted
        | ApplyError::InvalidLevel
        | ApplyError::TooManyRoutes
        | ApplyError::LinkChanged { .. }
        | ApplyError::TooManyLinks { .. }
        | ApplyError::SecurityLimit { .. }
        | ApplyError::InvalidClusterId
        | ApplyError::FeatureLevelTooLow { .. }
        | ApplyError::MqttRoutesChanged
        | ApplyError::MqttRouteLimit { .. }
        | ApplyError::TieringDisabled
        | ApplyError::StaleTierSeq { .. }
        | ApplyError::NotLeader { .. }
        | ApplyError::NotTiered { .. }
        | ApplyError::NotLocal { .. }
        | ApplyError::TooManyDeletedTopics { .. }
        | ApplyError::NotBroker { .. }
        | ApplyError::Removed { .. }
        | ApplyError::Decommissioning { .. }
        | ApplyError::DrainInProgress { .. }
        | ApplyError::ReassignmentInProgress { .. }
        | ApplyError::BreaksMinInsync { .. }
        | ApplyError::LastBroker { .. }
        | ApplyError::NotDrained { .. }
        | ApplyError::LastCopy { .. }
        | ApplyError::NotSurplus { .. }
        | ApplyError::NoReassignment
        | ApplyError::AssignmentChanged
        | ApplyError::RestoreChanged
        | ApplyError::SchemaConflict { .. } => ErrorCode::InvalidRequest,
    }
}
