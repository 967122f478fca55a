//! Keys that concern Kafka clients and consumer groups.

use crate::{
    table::section,
    value::{Allowed, BOOLEAN, int_from, ints, long_from},
};

pub use group::GroupConfig;

fn is_factor(text: &str) -> bool {
    text.parse::<i16>()
        .is_ok_and(|factor| factor == -1 || factor >= 1)
}

section! {
    /// What concerns Kafka clients.
    pub struct KafkaConfig, at kafka, titled "Kafka clients" {
        /// The default number of partitions of a new topic.
        "num.partitions" => num_partitions: i32 = 1, Int, ints(1, 10_000);
        /// The maximum number of partitions in the cluster, not counting replicas, internal topics
        /// and `mqtt.messages`. Creating a topic or partitions beyond it fails with
        /// POLICY_VIOLATION. Give every node the same value.
        "mainstem.partitions.max" => partitions_max: usize = 100_000, Int, int_from(1);
        /// Whether a topic is created automatically when a client requests one that does not exist.
        "auto.create.topics.enable" => auto_create_topics: bool = true, Boolean, BOOLEAN;
        /// The default replication factor of a new topic; -1: the number of brokers, up to 3, and
        /// topics that no admin created gain replicas as brokers join.
        "default.replication.factor" => default_replication_factor: i16 = -1, Int,
            Allowed::Matching(is_factor, "-1, or from 1 to 32767");
        /// The maximum size of a request in bytes. A larger request closes its connection before
        /// any memory is allocated.
        "socket.request.max.bytes" => request_bytes_max: usize = 104_857_600, Int, int_from(1024);
        /// The maximum number of Kafka connections per listener. Further connections are closed
        /// immediately.
        "max.connections" => connections_max: usize = 10_000, Int, int_from(0);
        /// Milliseconds without a request after which an idle connection is closed.
        "connections.max.idle.ms" => connections_idle_ms: u64 = 600_000, Long, long_from(1);
        /// The maximum bytes of records in a fetch response, whatever the client requests.
        "fetch.max.bytes" => fetch_bytes_max: i32 = 57_671_680, Int, int_from(1024);
        /// The maximum number of incremental fetch sessions. Clients without a session send full
        /// fetch requests.
        "max.incremental.fetch.session.cache.slots" => fetch_sessions_max: usize = 1000, Int,
            int_from(0);
        /// Whether topics can be deleted (DeleteTopics).
        "delete.topic.enable" => delete_topic_enable: bool = true, Boolean, BOOLEAN;
        /// The maximum total bytes of in-flight requests. At the limit the broker stops reading
        /// from connections.
        "queued.max.request.bytes" => inflight_bytes_max: usize = 268_435_456, Long,
            long_from(1_048_576);
        /// Milliseconds after which the producer state of an idle producer expires.
        "producer.id.expiration.ms" => producer_id_expiration_ms: i64 = 86_400_000, Int, int_from(1);
    }
    also {}
}

/// Keys of consumer groups.
pub(crate) mod group {
    use super::{int_from, ints, long_from, section};

    section! {
        /// What concerns consumer groups and their offsets.
        pub struct GroupConfig, at group, titled "Consumer groups" {
            /// Milliseconds that the first rebalance of an empty group waits for more members.
            "group.initial.rebalance.delay.ms" => initial_rebalance_delay_ms: u64 = 3000, Int,
                int_from(0);
            /// The minimum session timeout, in milliseconds, that a group member may request.
            "group.min.session.timeout.ms" => session_timeout_ms_min: i32 = 6000, Int, int_from(1);
            /// The maximum session timeout, in milliseconds, that a group member may request.
            "group.max.session.timeout.ms" => session_timeout_ms_max: i32 = 1_800_000, Int,
                int_from(1);
            /// The maximum number of members in a consumer group.
            "group.max.size" => size_max: usize = i32::MAX as usize, Int, int_from(1);
            /// The number of partitions of `__consumer_offsets`, fixed when the topic is created.
            /// Kafka's default is 50.
            "offsets.topic.num.partitions" => offsets_partitions: i32 = 16, Int, ints(1, 10_000);
            /// Minutes that the committed offsets of an empty group are retained.
            "offsets.retention.minutes" => offsets_retention_minutes: i64 = 10_080, Int, int_from(1);
            /// The maximum size in bytes of the metadata attached to a committed offset.
            "offset.metadata.max.bytes" => offset_metadata_bytes_max: usize = 4096, Int, int_from(0);
            /// Milliseconds between checks for expired offsets.
            "offsets.retention.check.interval.ms" => offsets_retention_check_ms: u64 = 600_000, Long,
                long_from(1);
        }
        also {}
    }
}
