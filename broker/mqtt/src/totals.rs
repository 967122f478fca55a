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
    /// `$SYS`. The call visits every partition that the node leads.
    pub(crate) fn of(core: &Core, metrics: &MqttMetrics) -> Self {
        let mut totals = Self {
            sessions_expired: metrics.sessions_expired.get(),
            messages_dropped: metrics.drops.messages(),
            ..Self::default()
        };
        let image = core.image();
        for partition in core.led_partitions() {
            let topic = image.topic_by_id(partition.id().topic);
            if topic.is_some_and(|topic| !topic.internal) {
                let ends = partition.ends();
                let records =
                    image.count_offsets(partition.id(), ends.log_start..ends.committed_end);
                totals.stored_records += u64::try_from(records).unwrap_or(0);
                totals.stored_bytes += partition.size_bytes();
            }
        }
        totals
    }
}
