//! The figures that `$SYS` reports beside [`MqttStats`](crate::MqttStats).

use mainstem_broker_core::Core;

use crate::metrics::MqttMetrics;

/// The MQTT and storage totals of this node that `$SYS` reports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MqttTotals {
    /// The number of MQTT sessions that have expired at this node since the node started.
    pub sessions_expired: u64,
    /// The number of MQTT messages that this node has dropped since the node started.
    pub messages_dropped: u64,
    /// The number of offsets in the partitions that the node leads, excluding internal topics.
    /// Because of compaction and transaction markers, this exceeds the number of readable records.
    pub stored_records: u64,
    /// The total bytes of the partitions that the node leads, excluding internal topics.
    pub stored_bytes: u64,
}

impl MqttTotals {
    /// Computes this node's totals of expired sessions, dropped messages and stored records for
    /// `$SYS`.
    pub(crate) fn of(core: &Core, metrics: &MqttMetrics) -> Self {
        let stored = core.partitions.stored_sizes();
        Self {
            sessions_expired: metrics.sessions_expired.get(),
            messages_dropped: metrics.drops.messages(),
            stored_records: stored.led_records,
            stored_bytes: stored.led_bytes,
        }
    }
}
