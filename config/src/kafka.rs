//! The keys for Kafka clients and consumer groups.

use crate::{
    network::{IpNetwork, NETWORKS},
    table::section,
    value::{Allowed, BOOLEAN, Setting, int_from, ints, long_from, words},
};

pub use group::GroupConfig;

/// A server-side assignor of the consumer protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Assignor {
    /// Balances the partitions of all topics, and moves as few as possible.
    Uniform,
    /// Splits each topic into consecutive ranges.
    Range,
}

/// The directions in which a group with members may change protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationPolicy {
    /// Both directions.
    Bidirectional,
    /// From the classic to the consumer protocol.
    Upgrade,
    /// From the consumer to the classic protocol.
    Downgrade,
    /// Neither direction.
    Disabled,
}

words!(MigrationPolicy {
    "bidirectional" => MigrationPolicy::Bidirectional,
    "upgrade" => MigrationPolicy::Upgrade,
    "downgrade" => MigrationPolicy::Downgrade,
    "disabled" => MigrationPolicy::Disabled,
});

// === impl Assignor ===

impl Assignor {
    /// Returns the name that clients and the configuration use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Returns the assignor called `name`, if any.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range]
            .into_iter()
            .find(|assignor| assignor.name() == name)
    }
}

impl Setting for Vec<Assignor> {
    fn parse(text: &str) -> Option<Self> {
        let names = text.split(',').map(str::trim);
        names.map(Assignor::from_name).collect()
    }

    fn show(&self) -> String {
        let names: Vec<&str> = self.iter().map(|assignor| assignor.name()).collect();
        names.join(",")
    }
}

// === impl MigrationPolicy ===

impl MigrationPolicy {
    /// Whether a classic group with members may become a consumer group.
    pub fn allows_upgrade(self) -> bool {
        matches!(self, Self::Bidirectional | Self::Upgrade)
    }

    /// Whether a consumer group with members may become a classic group.
    pub fn allows_downgrade(self) -> bool {
        matches!(self, Self::Bidirectional | Self::Downgrade)
    }
}

fn is_factor(text: &str) -> bool {
    text.parse::<i16>()
        .is_ok_and(|factor| factor == -1 || factor >= 1)
}

section! {
    /// The settings of the Kafka server.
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
        /// Whether every connection to a Kafka listener must begin with a PROXY protocol header
        /// (version 1 or 2), whose source address is then the client's address.
        "kafka.proxy.protocol" => proxy_protocol: bool = false, Boolean, BOOLEAN;
        /// The proxies that may connect if `kafka.proxy.protocol` is set; empty: any address, so
        /// whatever reaches the listener can claim any source address.
        "kafka.proxy.trusted.addresses" => proxy_trusted: Vec<IpNetwork> = Vec::new(), List,
            NETWORKS;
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
        /// The number of windows whose worth of a quota a client may use in one burst.
        "quota.window.num" => quota_windows: u32 = 11, Int, int_from(1);
        /// The length in seconds of each window of `quota.window.num`.
        "quota.window.size.seconds" => quota_window_s: u32 = 1, Int, int_from(1);
        /// The same as `quota.window.num`, for `controller_mutation_rate`.
        "controller.quota.window.num" => mutation_windows: u32 = 11, Int, int_from(1);
        /// The length in seconds of each window of `controller.quota.window.num`.
        "controller.quota.window.size.seconds" => mutation_window_s: u32 = 1, Int, int_from(1);
    }
    also {}
}

/// Keys of consumer groups.
pub(crate) mod group {
    use super::{Allowed, Assignor, MigrationPolicy, int_from, ints, long_from, section};

    section! {
        /// The settings of consumer groups, committed offsets and share groups.
        pub struct GroupConfig, at group, titled "Consumer groups" {
            /// Milliseconds that the first rebalance of an empty group waits for more members.
            "group.initial.rebalance.delay.ms" => initial_rebalance_delay_ms: u64 = 3000, Int,
                int_from(0);
            /// The minimum session timeout, in milliseconds, that a group member may request.
            "group.min.session.timeout.ms" => session_timeout_ms_min: i32 = 6000, Int, int_from(1);
            /// The maximum session timeout, in milliseconds, that a group member may request.
            "group.max.session.timeout.ms" => session_timeout_ms_max: i32 = 1_800_000, Int,
                int_from(1);
            /// The maximum number of members in a classic group.
            "group.max.size" => size_max: usize = i32::MAX as usize, Int, int_from(1);
            /// Milliseconds without a heartbeat after which a member that uses the consumer
            /// protocol is removed. A group can override it with `consumer.session.timeout.ms`.
            "group.consumer.session.timeout.ms" => consumer_session_ms: i32 = 45_000, Int,
                int_from(1);
            /// The minimum of `consumer.session.timeout.ms`.
            "group.consumer.min.session.timeout.ms" => consumer_session_ms_min: i32 = 45_000, Int,
                int_from(1);
            /// The maximum of `consumer.session.timeout.ms`.
            "group.consumer.max.session.timeout.ms" => consumer_session_ms_max: i32 = 60_000, Int,
                int_from(1);
            /// Milliseconds between the heartbeats of a member that uses the consumer protocol. A
            /// group can override it with `consumer.heartbeat.interval.ms`.
            "group.consumer.heartbeat.interval.ms" => consumer_heartbeat_ms: i32 = 5000, Int,
                int_from(1);
            /// The minimum of `consumer.heartbeat.interval.ms`.
            "group.consumer.min.heartbeat.interval.ms" => consumer_heartbeat_ms_min: i32 = 5000, Int,
                int_from(1);
            /// The maximum of `consumer.heartbeat.interval.ms`.
            "group.consumer.max.heartbeat.interval.ms" => consumer_heartbeat_ms_max: i32 = 15_000,
                Int, int_from(1);
            /// The maximum number of members in a group of the consumer protocol. No such group
            /// has more than 10,000.
            "group.consumer.max.size" => consumer_size_max: usize = i32::MAX as usize, Int,
                int_from(1);
            /// The assignors that members may name in `group.remote.assignor`. The first is the
            /// default.
            "group.consumer.assignors" => consumer_assignors: Vec<Assignor> =
                vec![Assignor::Uniform, Assignor::Range], List,
                Allowed::Any("one or both of uniform and range");
            /// In which directions a group with members may change its protocol. An upgrade is from
            /// the classic to the consumer protocol.
            "group.consumer.migration.policy" => consumer_migration: MigrationPolicy =
                MigrationPolicy::Bidirectional, String,
                Allowed::OneOf(&["bidirectional", "upgrade", "downgrade", "disabled"]);
            /// Milliseconds without a heartbeat after which a member of a share group is removed. A
            /// group can override it with `share.session.timeout.ms`.
            "group.share.session.timeout.ms" => share_session_ms: i32 = 45_000, Int, int_from(1);
            /// The minimum of `share.session.timeout.ms`.
            "group.share.min.session.timeout.ms" => share_session_ms_min: i32 = 45_000, Int,
                int_from(1);
            /// The maximum of `share.session.timeout.ms`.
            "group.share.max.session.timeout.ms" => share_session_ms_max: i32 = 60_000, Int,
                int_from(1);
            /// Milliseconds between the heartbeats of a member of a share group. A group can
            /// override it with `share.heartbeat.interval.ms`.
            "group.share.heartbeat.interval.ms" => share_heartbeat_ms: i32 = 5000, Int, int_from(1);
            /// The minimum of `share.heartbeat.interval.ms`.
            "group.share.min.heartbeat.interval.ms" => share_heartbeat_ms_min: i32 = 5000, Int,
                int_from(1);
            /// The maximum of `share.heartbeat.interval.ms`.
            "group.share.max.heartbeat.interval.ms" => share_heartbeat_ms_max: i32 = 15_000, Int,
                int_from(1);
            /// Milliseconds that a member of a share group holds a record before it is delivered
            /// again. A group can override it with `share.record.lock.duration.ms`.
            "group.share.record.lock.duration.ms" => share_lock_ms: i32 = 30_000, Int,
                ints(1000, 3_600_000);
            /// The minimum of `share.record.lock.duration.ms`.
            "group.share.min.record.lock.duration.ms" => share_lock_ms_min: i32 = 15_000, Int,
                ints(1000, 3_600_000);
            /// The maximum of `share.record.lock.duration.ms`.
            "group.share.max.record.lock.duration.ms" => share_lock_ms_max: i32 = 60_000, Int,
                ints(1000, 3_600_000);
            /// The number of deliveries after which a share group gives up on a record. A group can
            /// override it with `share.delivery.count.limit`.
            "group.share.delivery.count.limit" => share_deliveries: i32 = 5, Int, ints(2, 25);
            /// The minimum of `share.delivery.count.limit`.
            "group.share.min.delivery.count.limit" => share_deliveries_min: i32 = 2, Int,
                ints(2, 25);
            /// The maximum of `share.delivery.count.limit`.
            "group.share.max.delivery.count.limit" => share_deliveries_max: i32 = 10, Int,
                ints(2, 25);
            /// The maximum number of records of one partition that a share group has in flight. A
            /// group can override it with `share.partition.max.record.locks`.
            "group.share.partition.max.record.locks" => share_locks: i32 = 2000, Int,
                ints(100, 10_000);
            /// The minimum of `share.partition.max.record.locks`.
            "group.share.min.partition.max.record.locks" => share_locks_min: i32 = 100, Int,
                ints(100, 10_000);
            /// The maximum of `share.partition.max.record.locks`.
            "group.share.max.partition.max.record.locks" => share_locks_max: i32 = 4000, Int,
                ints(100, 10_000);
            /// The maximum number of members in a share group.
            "group.share.max.size" => share_size_max: usize = 200, Int, ints(1, 1000);
            /// The maximum number of share sessions at one broker. A member of a share group has
            /// one at each broker from which it fetches.
            "group.share.max.share.sessions" => share_sessions_max: usize = 2000, Int, int_from(1);
            /// The number of partitions of `__share_group_state`, fixed when the topic is created.
            /// With `cluster.listen` or `cluster.seeds` the default is 30. Kafka's default is 50.
            "share.coordinator.state.topic.num.partitions" => share_state_partitions: i32 = 16, Int,
                ints(1, 10_000);
            /// The number of partitions of `__consumer_offsets`, fixed when the topic is created.
            /// With `cluster.listen` or `cluster.seeds` the default is 30. Kafka's default is 50.
            "offsets.topic.num.partitions" => offsets_partitions: i32 = 16, Int, ints(1, 10_000);
            /// Minutes that the committed offsets of an empty group are retained.
            "offsets.retention.minutes" => offsets_retention_minutes: i64 = 525_600, Int, int_from(1);
            /// The maximum number of groups that a node coordinates. At the limit, consumer groups
            /// that have been unused for over 7 days are deleted, oldest first, unless
            /// `offsets.retention.minutes` is set. If none can be deleted, new groups are rejected.
            /// Unless the key is set, it is at most one for each 8 KiB of the node's memory.
            "mainstem.groups.max" => groups_max: usize = 1_000_000, Int, int_from(1);
            /// The maximum size in bytes of the metadata attached to a committed offset.
            "offset.metadata.max.bytes" => offset_metadata_bytes_max: usize = 4096, Int, int_from(0);
            /// Milliseconds between checks for expired offsets.
            "offsets.retention.check.interval.ms" => offsets_retention_check_ms: u64 = 600_000, Long,
                long_from(1);
        }
        also {}
    }
}
