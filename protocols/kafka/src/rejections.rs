//! The log lines of errors in responses and of connections that the broker closes.
//!
//! Each line has the client id, and a `reason` that equals the label of the matching counter. The
//! log's subscriber rate-limits such lines and escapes their text.

use std::sync::atomic::{AtomicI16, Ordering};

use kafka_protocol::messages::ApiKey;
use mainstem_broker_kafka::{Caller, ErrorCode};
use tracing::Level;

use crate::{
    api::Api,
    connection::End,
    frame::FrameError,
    metrics::{Closed, Metrics},
    wire::DecodeError,
};

/// `tracing::event!` with a level that is chosen at run time.
macro_rules! event_at {
    ($level:expr, $($event:tt)*) => {
        match $level {
            Level::ERROR => tracing::error!($($event)*),
            Level::WARN => tracing::warn!($($event)*),
            Level::INFO => tracing::info!($($event)*),
            _ => tracing::debug!($($event)*),
        }
    };
}

/// Logs the errors of one request. An error that repeats, such as for each partition, is logged
/// once.
#[derive(Debug, Default)]
pub(crate) struct ErrorLog {
    last: AtomicI16,
}

/// An error in a response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rejection<'a> {
    pub(crate) code: ErrorCode,
    /// The group, topic or partition, where the handler names one.
    pub(crate) resource: Option<&'a str>,
    pub(crate) cause: &'a str,
}

// === impl ErrorLog ===

impl ErrorLog {
    pub(crate) fn log(&self, caller: &Caller, api: &Api, rejection: Rejection<'_>) {
        let code = rejection.code;
        if self.last.swap(code.code(), Ordering::Relaxed) == code.code() {
            return;
        }
        event_at!(
            level(api.key, code),
            client_id = %caller.client_id,
            reason = code.name(),
            peer = %caller.address,
            api = api.name,
            resource = rejection.resource,
            cause = rejection.cause,
            "kafka request rejected"
        );
    }
}

/// Returns the log level of an error. Only errors that need attention are warnings.
fn level(api: ApiKey, code: ErrorCode) -> Level {
    use ErrorCode as E;
    match code {
        E::UnknownTopicOrPartition | E::UnknownTopicId if matches!(api, ApiKey::Produce | ApiKey::OffsetCommit) => {
            Level::INFO
        }
        // Clients recover from these, but may skip or repeat records.
        E::OffsetOutOfRange | E::UnknownMemberId | E::IllegalGeneration | E::NotEnoughReplicas => {
            Level::INFO
        }
        E::FencedMemberEpoch => Level::INFO,
        E::GroupIdNotFound if matches!(api, ApiKey::OffsetCommit | ApiKey::ConsumerGroupHeartbeat | ApiKey::ShareGroupHeartbeat) => Level::INFO,
        // Leader changes.
        E::LeaderNotAvailable
        | E::NotLeaderOrFollower
        | E::ReplicaNotAvailable
        | E::FencedLeaderEpoch
        | E::UnknownLeaderEpoch
        | E::OffsetNotAvailable
        | E::NotController
        | E::ElectionNotNeeded
        | E::DuplicateSequenceNumber
        // Coordinator changes and rebalances.
        | E::CoordinatorLoadInProgress
        | E::CoordinatorNotAvailable
        | E::NotCoordinator
        | E::RebalanceInProgress
        | E::MemberIdRequired
        | E::StaleMemberEpoch
        // A transaction that is still ending.
        | E::ConcurrentTransactions
        | E::UnstableOffsetCommit
        | E::OperationNotAttempted
        // Evicted fetch sessions.
        | E::FetchSessionIdNotFound
        | E::InvalidFetchSessionEpoch
        | E::FetchSessionTopicIdError
        // A share session ends with its connection.
        | E::ShareSessionNotFound
        // Clients use these errors to find out whether something exists.
        | E::UnknownTopicOrPartition
        | E::UnknownTopicId
        | E::TopicAlreadyExists
        | E::ResourceNotFound
        | E::TransactionalIdNotFound
        | E::GroupIdNotFound => Level::DEBUG,
        _ => Level::WARN,
    }
}

/// Counts and logs the end of a connection.
pub(crate) fn closed(metrics: &Metrics, caller: &Caller, connection: u64, end: &End) {
    let (reason, level) = match end {
        End::Drain | End::Frame(FrameError::Closed | FrameError::Truncated | FrameError::Io(_)) => {
            tracing::debug!(connection, %end, "kafka connection closed");
            return;
        }
        // Clients reconnect when they have something to send.
        End::Frame(FrameError::Idle) => (Closed::Idle, Level::INFO),
        End::Frame(FrameError::Stalled) | End::Unread => (Closed::Stalled, Level::WARN),
        End::Decode(DecodeError::Unsupported { .. }) => (Closed::Unsupported, Level::WARN),
        End::Frame(FrameError::Length(_) | FrameError::LoginLength(_)) | End::Decode(_) => {
            (Closed::Malformed, Level::WARN)
        }
        End::Unacknowledged { .. } => (Closed::Rejected, Level::WARN),
        End::Overtaking => (Closed::Rejected, Level::INFO),
        End::Login(_) | End::Renewal(_) | End::Mechanism | End::NoLogin(_) | End::LoginTimeout => {
            (Closed::Unauthenticated, Level::WARN)
        }
        End::Expired => (Closed::Expired, Level::INFO),
        End::Revoked(_) => (Closed::Revoked, Level::INFO),
        End::Connections(_) | End::ConnectionRate => (Closed::Quota, Level::WARN),
        End::Encode(_) => (Closed::Internal, Level::ERROR),
    };

    metrics.closed(reason);
    event_at!(
        level,
        client_id = %caller.client_id,
        reason = reason.label(),
        peer = %caller.address,
        connection,
        cause = %end,
        "disconnected kafka client"
    );
}
