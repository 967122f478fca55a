//! The keys for cluster membership and replication.

use std::net::SocketAddr;

use crate::{
    compared::are_compared_names,
    listeners::is_advertisable,
    secret::Secret,
    table::section,
    value::{Allowed, BOOLEAN, Setting, ints, loopback, words},
};

/// The default port for inter-node connections.
const CLUSTER_PORT: u16 = 9301;
/// The minimum length of the cluster secret.
const SECRET_BYTES_MIN: usize = 16;
const SECRET_BYTES_MAX: usize = 1024;
/// The maximum number of seeds, which are also the initial voters.
const SEEDS_MAX: usize = 15;

/// The values of `replica.selector.class`, which are the names of Kafka's classes.
const RACK_AWARE_SELECTOR: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";
const LEADER_SELECTOR: &str = "org.apache.kafka.common.replica.LeaderSelector";
/// The maximum length of a rack name.
const RACK_BYTES_MAX: usize = 255;

/// The roles of a node in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessRoles {
    /// Stores data and serves clients.
    Broker,
    /// Votes on metadata, but stores no data and serves no clients.
    Controller,
    BrokerAndController,
    /// Serves clients, but stores no data and never votes.
    Gateway,
}

words!(ProcessRoles {
    "broker" => ProcessRoles::Broker,
    "controller" => ProcessRoles::Controller,
    "broker,controller" => ProcessRoles::BrokerAndController,
    "controller,broker" => ProcessRoles::BrokerAndController,
    "gateway" => ProcessRoles::Gateway,
});

section! {
    /// The settings of this node's membership in a cluster, and of replication.
    pub struct ClusterConfig, at cluster, titled "Cluster" {
        /// The address of the inter-node listener, which is not for clients. Empty: 127.0.0.1:9301
        /// if `cluster.seeds` is set, otherwise no listener.
        "cluster.listen" => listen: Option<SocketAddr> = None, String,
            Allowed::Any("HOST:PORT such as 10.0.0.1:9301, :PORT for all interfaces, or empty");
        /// The inter-node addresses (`host:port`) of the initial nodes, which may include this one;
        /// use the same list on every node. When all seeds have started for the first time they
        /// bootstrap the cluster and form its metadata quorum; later nodes join through any
        /// reachable seed. Empty: a single-node cluster, which other nodes may join.
        "cluster.seeds" => seeds: Vec<String> = Vec::new(), List,
            Allowed::Matching(are_seeds, "up to 15 distinct host:port entries, separated by commas");
        /// The shared secret with which nodes authenticate each other before any other traffic.
        /// Required unless all inter-node addresses are loopback addresses.
        "cluster.secret" => secret: Secret = Secret::default(), Password,
            Allowed::Matching(is_secret, "16 to 1024 bytes, or empty");
        /// A second secret that this node accepts from other nodes, so that rolling restarts can
        /// replace `cluster.secret`. Remove it afterwards.
        "cluster.second.secret" => second_secret: Secret = Secret::default(), Password,
            Allowed::Matching(is_secret, "16 to 1024 bytes, or empty");
        /// The `host:port` advertised to other nodes; empty: the listen address. On a seed it must
        /// match the node's entry in `cluster.seeds`.
        "cluster.advertise" => advertise: Option<String> = None, String,
            Allowed::Matching(is_advertisable, "host:port with a port from 1 to 65535, or empty");
        /// The access settings in which this node may differ from the other nodes, by the names that
        /// `mainstem cluster health` gives them. This node is left out of their comparison.
        "cluster.intended.differences" => intended_differences: Vec<String> = Vec::new(), List,
            Allowed::Matching(are_compared_names, "keys that nodes compare, such as mqtt.allow.anonymous, separated by commas, or empty");
        /// The roles of this node: `broker` stores data and serves clients, `controller` becomes a
        /// voter in the metadata quorum if the cluster needs another one; or both. `gateway`, which
        /// combines with no other role, serves clients and stores nothing.
        "process.roles" => roles: ProcessRoles = ProcessRoles::BrokerAndController, List,
            Allowed::OneOf(&["broker", "controller", "broker,controller", "controller,broker", "gateway"]);
        /// Milliseconds that a gateway may be unreachable before it is removed from the cluster's
        /// metadata. One that returns later registers again. The metadata leader's value applies.
        "gateway.registration.timeout.ms" => gateway_registration_timeout_ms: u64 = 60_000, Long,
            ints(1000, 86_400_000);
        /// Milliseconds between a broker's heartbeats to the controller.
        "broker.heartbeat.interval.ms" => heartbeat_interval_ms: u64 = 500, Int, ints(10, 600_000);
        /// Milliseconds without a heartbeat after which a broker is fenced and its partitions get
        /// new leaders.
        "broker.session.timeout.ms" => session_timeout_ms: u64 = 3000, Int, ints(100, 3_600_000);
        /// Milliseconds that a follower may lag before it is removed from the in-sync replicas
        /// (ISR).
        "replica.lag.time.max.ms" => replica_lag_ms_max: u64 = 30_000, Long, ints(100, 3_600_000);
        /// Milliseconds that a follower with outstanding data may acknowledge nothing, while other
        /// followers do, before it is removed from the ISR.
        "replica.stall.max.ms" => replica_stall_ms_max: u64 = 3000, Long, ints(100, 3_600_000);
        /// Milliseconds that a segment seal waits for the remaining replicas once enough have
        /// responded.
        "seal.answer.wait.ms" => seal_answer_wait_ms: u64 = 200, Long, ints(0, 600_000);
        /// Milliseconds that a segment seal waits for a replica to copy the part of the tail that
        /// it is missing.
        "seal.copy.wait.ms" => seal_copy_wait_ms: u64 = 2000, Long, ints(0, 600_000);
        /// Maximum milliseconds that appends wait for the next segment during a planned seal.
        "seal.freeze.max.ms" => seal_freeze_ms_max: u64 = 1000, Long, ints(1, 600_000);
        /// Seconds from a change of the live brokers, or from the last check, until the controller
        /// checks whether replicas and leaders are balanced. A new, empty broker waits a tenth of that.
        /// Kafka's default is 300.
        "leader.imbalance.check.interval.seconds" => leader_imbalance_s_max: u64 = 30, Long,
            ints(0, 86_400);
        /// Whether the controller spreads preferred leaders evenly, and returns leadership to them.
        "auto.leader.rebalance.enable" => rebalances_leaders: bool = true, Boolean, BOOLEAN;
        /// Whether the controller places new segments so that brokers hold equal numbers of them, which
        /// fills a new broker. Sealed segments are copied for that only in compacted topics.
        "auto.replica.rebalance.enable" => rebalances_replicas: bool = true, Boolean, BOOLEAN;
        /// The rack or availability zone of this broker. Replicas are spread over racks, and a consumer
        /// with the same `client.rack` fetches from a replica in it.
        "broker.rack" => rack: Option<String> = None, String,
            Allowed::Matching(is_rack, "up to 255 bytes without control characters, or empty");
        /// Which replica a consumer with `client.rack` fetches from: one in its rack, or the leader.
        "replica.selector.class" => replica_selector: String = RACK_AWARE_SELECTOR.to_owned(),
            String, Allowed::OneOf(&[RACK_AWARE_SELECTOR, LEADER_SELECTOR]);
        /// Milliseconds from the removal of a stalled replica from the ISR until another broker
        /// replaces it in a new segment.
        "segment.seal.backoff.ms" => segment_seal_backoff_ms: u64 = 1000, Long, ints(0, 60_000);
        /// Milliseconds that a broker may be offline before its sealed segments are re-replicated
        /// to the brokers that replaced it. The delay avoids copies for brokers that return with
        /// their data.
        "replica.away.max.ms" => replica_away_ms_max: u64 = 600_000, Long, ints(0, 604_800_000);
        /// Maximum total bytes per second of sealed segments that this node copies from other
        /// nodes.
        "follower.replication.throttled.rate" => copy_bytes_per_second: u64 = i64::MAX as u64,
            Long, ints(1, i64::MAX as i128);
        /// Maximum total bytes per second that this node reads from disk for out-of-sync replicas.
        /// New data and in-sync replicas are not throttled.
        "leader.replication.throttled.rate" => catch_up_bytes_per_second: u64 = i64::MAX as u64,
            Long, ints(1, i64::MAX as i128);
        /// Milliseconds that a partition must be leaderless before `unclean.leader.election.enable`
        /// takes effect. Replicas that restarted after a crash wait as long for the other ones.
        "unclean.recovery.timeout.ms" => unclean_recovery_timeout_ms: u64 = 300_000, Long,
            ints(0, 86_400_000);
        /// Whether the controller sidelines a node with a partial failure. The metadata leader's
        /// value applies.
        "mainstem.sideline.enable" => sidelines_nodes: bool = true, Boolean, BOOLEAN;
        /// The highest feature level that the cluster may rise to. While it holds at 8, release
        /// 0.8.0 can run again on the same data. Set it on every node before an upgrade. It never
        /// lowers the level. This release cannot serve below level 8, so lift a lower hold while
        /// the nodes still run 0.8.0.
        "mainstem.feature.level.max" => feature_level_max: u16 = 32_767, Int, ints(8, 32_767);
    }
    also {}
}

// === impl ProcessRoles ===

impl ProcessRoles {
    /// Whether the node stores segments.
    pub fn is_broker(self) -> bool {
        matches!(self, Self::Broker | Self::BrokerAndController)
    }

    /// Whether the node serves clients from the data of other nodes.
    pub fn is_gateway(self) -> bool {
        self == Self::Gateway
    }

    /// Whether the node has client listeners, as brokers and gateways do.
    pub fn serves_clients(self) -> bool {
        self != Self::Controller
    }

    /// Returns the name of each role.
    pub fn names(self) -> &'static [&'static str] {
        match self {
            Self::Broker => &["broker"],
            Self::Controller => &["controller"],
            Self::BrokerAndController => &["broker", "controller"],
            Self::Gateway => &["gateway"],
        }
    }

    /// Whether the node may vote on metadata.
    pub fn is_controller(self) -> bool {
        matches!(self, Self::Controller | Self::BrokerAndController)
    }
}

// === impl ClusterConfig ===

impl ClusterConfig {
    /// Whether a consumer may fetch from a follower in the consumer's rack.
    pub fn fetches_from_followers(&self) -> bool {
        self.replica_selector
            .eq_ignore_ascii_case(RACK_AWARE_SELECTOR)
    }

    /// Returns the address of the inter-node listener, or `None` if the node has no such listener.
    pub fn listen_address(&self) -> Option<SocketAddr> {
        self.listen
            .or_else(|| (!self.seeds.is_empty()).then(|| loopback(CLUSTER_PORT)))
    }
}

fn is_secret(text: &str) -> bool {
    text.is_empty() || (SECRET_BYTES_MIN..=SECRET_BYTES_MAX).contains(&text.len())
}

fn is_rack(text: &str) -> bool {
    text.len() <= RACK_BYTES_MAX && !text.contains(char::is_control)
}

fn are_seeds(text: &str) -> bool {
    let Some(seeds) = Vec::<String>::parse(text) else {
        return false;
    };
    let mut distinct = seeds.clone();
    distinct.sort();
    distinct.dedup();
    distinct.len() == seeds.len()
        && seeds.len() <= SEEDS_MAX
        && seeds
            .iter()
            .all(|seed| !seed.is_empty() && is_advertisable(seed))
}
