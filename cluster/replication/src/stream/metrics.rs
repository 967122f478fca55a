//! Metrics of replication streams.

use mainstem_env::metric;
use prometheus::{IntCounter, IntGauge, Registry};

/// The metric handles, resolved once.
#[derive(Clone)]
pub(super) struct Metrics {
    /// The open streams to leaders.
    pub(super) following: IntGauge,
    /// The open streams from followers.
    pub(super) leading: IntGauge,
    /// Bytes of batches sent from memory.
    pub(super) sent_tail: IntCounter,
    /// Bytes of batches sent from disk.
    pub(super) sent_catch_up: IntCounter,
    /// Bytes of batches received.
    pub(super) received: IntCounter,
    /// The segments that this node, as a leader, has rejected.
    pub(super) rejected: IntCounter,
    /// The number of times that a segment was followed again because the received batches did not
    /// begin at the log end.
    pub(super) resumed: IntCounter,
}

impl Metrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let streams = |side: &str| {
            metric!(registry,
                IntGauge "mainstem_replication_streams" {"side" = side},
                "Open replication streams, by this broker's role (leader or follower)"
            )
        };
        let sent = |source: &str| {
            metric!(registry,
                IntCounter "mainstem_replication_sent_bytes_total" {"source" = source},
                "Record batch bytes sent to followers, by source (memory or disk)"
            )
        };
        Ok(Self {
            following: streams("follower")?,
            leading: streams("leader")?,
            sent_tail: sent("memory")?,
            sent_catch_up: sent("disk")?,
            received: metric!(registry, IntCounter "mainstem_replication_received_bytes_total",
                "Record batch bytes received from leaders"
            )?,
            rejected: metric!(registry, IntCounter "mainstem_replication_refused_total",
                "Follower requests for a segment that this broker rejected"
            )?,
            resumed: metric!(registry, IntCounter "mainstem_replication_resumed_total",
                "Times a follower restarted replication of a segment because batches did not \
                 start at its log end offset"
            )?,
        })
    }
}
