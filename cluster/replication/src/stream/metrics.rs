//! Metrics of replication streams.

use prometheus::{IntCounter, IntGauge, Opts, Registry};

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
        let gauge = |side: &str| {
            let opts = Opts::new(
                "mainstem_replication_streams",
                "Open replication streams, by this broker's role (leader or follower)",
            );
            let gauge = IntGauge::with_opts(opts.const_label("side", side))?;
            registry.register(Box::new(gauge.clone()))?;
            Ok::<_, prometheus::Error>(gauge)
        };
        let counter = |opts: Opts| {
            let counter = IntCounter::with_opts(opts)?;
            registry.register(Box::new(counter.clone()))?;
            Ok::<_, prometheus::Error>(counter)
        };
        let sent = |source: &str| {
            let opts = Opts::new(
                "mainstem_replication_sent_bytes_total",
                "Record batch bytes sent to followers, by source (memory or disk)",
            );
            counter(opts.const_label("source", source))
        };
        Ok(Self {
            following: gauge("follower")?,
            leading: gauge("leader")?,
            sent_tail: sent("memory")?,
            sent_catch_up: sent("disk")?,
            received: counter(Opts::new(
                "mainstem_replication_received_bytes_total",
                "Record batch bytes received from leaders",
            ))?,
            rejected: counter(Opts::new(
                "mainstem_replication_refused_total",
                "Follower requests for a segment that this broker rejected",
            ))?,
            resumed: counter(Opts::new(
                "mainstem_replication_resumed_total",
                "Times a follower restarted replication of a segment because batches did not \
                 start at its log end offset",
            ))?,
        })
    }
}
