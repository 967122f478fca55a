//! The decisions that the restore from the tier store and the restore of a backup share. This module
//! does no I/O.
//!
//! Both restores continue an old cluster whose clients may still run, from a source that may be
//! older than that cluster's end. [`Continuation`] skips the offsets, epochs and producer ids that
//! the old cluster may have used. [`RoutePlanner`] brings the MQTT routes back in their order.
//! [`RetentionLimits`] and [`restored_replicas`] fit a topic to the new cluster.

mod in_use;
mod order;
mod routes;

use mainstem_config::TopicConfig;
use mainstem_metadata::mqtt_routes::MqttRoute;
use mainstem_record::{LeaderEpoch, Offset};
use serde::{Deserialize, Serialize};

pub use self::{
    in_use::{LosesTopics, check_route_fits},
    order::SourceTopic,
    routes::{RouteAction, RoutePlanner, RouteSource},
};
pub(super) use self::{
    order::needs_offsets,
    routes::{counterpart, is_same},
};
use crate::{
    error_code::ErrorCode,
    topics::{TopicError, restored_base, restored_epoch},
};

/// The jump of producer ids in a restore. The old cluster may have assigned more ids after the
/// source was written.
const PRODUCER_ID_GAP: i64 = 1 << 32;

/// The values from which all restored partitions continue.
#[derive(Clone, Copy, Debug)]
pub struct Continuation {
    /// The offset of the next record.
    pub base: Offset,
    pub epoch: LeaderEpoch,
    pub first_producer_id: i64,
}

/// The effective `retention.*` of a topic, as a manifest stores it. A value of -1 means no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionLimits {
    pub ms: i64,
    pub bytes: i64,
}

/// A retention limit that is lower in this cluster than in the old one.
#[derive(Clone, Copy, Debug)]
pub struct LoweredLimit {
    /// The name of the topic config.
    pub name: &'static str,
    pub old: i64,
    pub new: i64,
}

/// The reason why the MQTT routes of a source cannot be restored into this cluster.
#[derive(Debug, thiserror::Error)]
pub enum RouteConflict {
    #[error("the change of route {filter} must complete first; repeat the restore after that")]
    Unsettled { filter: String },
    #[error(
        "route {} may take MQTT topics from the topic {loser}; stop the route's publishers, \
         run {}, delete the topic {} if that has created it, and repeat the restore",
        .route.pattern.filter(), in_use::add_command(.route), .route.topic
    )]
    TakesTopics {
        route: Box<MqttRoute>,
        loser: String,
    },
    #[error(
        "the changes around the route {filter} to {topic} keep their order only if all routes come \
         back together; restore all topics at once, into a new cluster that has no routes"
    )]
    OrderLost { filter: String, topic: String },
}

/// Returns the replication factor of a restored topic: `wanted`, or the number of `brokers` if the
/// cluster is too small.
pub fn restored_replicas(wanted: i16, brokers: usize) -> i16 {
    i16::try_from(brokers).map_or(wanted, |brokers| wanted.min(brokers))
}

impl From<RouteConflict> for TopicError {
    fn from(conflict: RouteConflict) -> Self {
        Self::new(ErrorCode::InvalidRequest, conflict.to_string())
    }
}

// === impl Continuation ===

impl Continuation {
    /// Plans a restore at `now_ms`, from a source that was written at `written_ms`. `ends` has the
    /// end offset and the leader epoch of each partition of the source.
    pub fn above(
        ends: impl Iterator<Item = (Offset, LeaderEpoch)>,
        next_producer_id: i64,
        written_ms: i64,
        now_ms: i64,
    ) -> Self {
        let (offsets, epochs): (Vec<_>, Vec<_>) = ends.unzip();
        let offset = offsets.into_iter().max().unwrap_or(Offset::ZERO);
        let epoch = epochs.into_iter().max().unwrap_or(LeaderEpoch::NONE);
        Self {
            base: restored_base(offset, written_ms, now_ms),
            epoch: restored_epoch(epoch, written_ms, now_ms),
            first_producer_id: next_producer_id.saturating_add(PRODUCER_ID_GAP),
        }
    }
}

// === impl RetentionLimits ===

impl RetentionLimits {
    /// Reads the limits from a topic's resolved config.
    pub fn of(config: &TopicConfig) -> Self {
        Self {
            ms: config.retention_ms.max(-1),
            bytes: config.retention_bytes.max(-1),
        }
    }

    /// Returns the limits that `new` lowers. A restore sets each of them on the topic, because the
    /// lower limit would delete the topic's history at once.
    pub fn lowered_by(self, new: Self) -> impl Iterator<Item = LoweredLimit> {
        let limits = [
            ("retention.ms", self.ms, new.ms),
            ("retention.bytes", self.bytes, new.bytes),
        ];
        limits
            .into_iter()
            .map(|(name, old, new)| LoweredLimit { name, old, new })
            .filter(|limit| limit.new >= 0 && (limit.old < 0 || limit.new < limit.old))
    }
}
