//! The immutable image of the cluster's metadata.
//!
//! A request loads one image and uses that image throughout, so the request never sees half a
//! change. The maps share structure (imbl), so a new image costs only as much as the change, and a
//! clone is cheap.

mod clock;
mod config_layers;
mod disk;
mod gaps;
mod partition;
mod placement;
mod presence;
mod reverse_index;
mod sideline;
pub(crate) mod tier;
mod topic_index;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use imbl::{OrdMap, OrdSet, Vector};
use mainstem_record::{BrokerId, Incarnation, Member, Offset, PartitionId, PartitionName, TopicId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::{
    clock::{CLOCK_STEPS_MAX, ClockRecord, Downtime},
    config_layers::ConfigLayers,
    disk::{DiskFault, DiskState},
    gaps::{Gaps, InnerGaps, RestorePoint, ThinnedRange},
    partition::{
        Compaction, Complete, EpochEnd, NO_END, PartitionRecord, SegmentFlush, SegmentRecord,
        SegmentState,
    },
    placement::{Assignment, BrokerAttributes, Holdings},
    presence::PRESENCE_TOPIC,
    reverse_index::ReverseIndex,
    sideline::Sideline,
    tier::{Hole, ManifestRef, TIER_HOLES_MAX, TierRecord, TierState},
    topic_index::TopicIndex,
};
use crate::{
    EpochFloors, FeatureLevel, apply::MIN_INSYNC_CONFIG, mqtt_routes::RouteTable,
    security::SecurityState,
};

/// All metadata of the cluster after one command.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Image {
    /// The Raft log index of the last applied command, even if that command was rejected. Initially
    /// 0.
    pub version: u64,
    /// The cluster's id: 22 characters, a UUID in base64url as Kafka prints it. Empty until the
    /// first node's first start has set the id.
    pub cluster_id: String,
    /// The level that every node can read. Nothing of a higher level may be written.
    pub feature_level: FeatureLevel,
    /// Brokers and controllers that have ever registered, and gateways until they are removed.
    pub brokers: OrdMap<BrokerId, Broker>,
    /// The highest incarnation of any removed gateway. A reused node id starts above this floor, so
    /// that no two processes are ever the same [`Member`].
    pub incarnation_floor: u64,
    /// The number of changes of the set of live gateways, counted from feature level 3. Each change
    /// may move partitions between gateways.
    pub gateway_generation: u64,
    /// Topics by name.
    pub topics: OrdMap<String, TopicId>,
    /// The same topics by id.
    pub topics_by_id: OrdMap<TopicId, Arc<Topic>>,
    /// Totals and change tracking, derived from the topics.
    pub topic_index: TopicIndex,
    /// The leader epochs at which topics with reused names start.
    pub epoch_floors: EpochFloors,
    /// After a lost majority or a restore, an offset above all that the lost nodes may have used. New
    /// partitions and unclean recoveries continue at or above it.
    pub offset_floor: Option<Offset>,
    /// The next producer id that has not been given to a broker.
    pub next_producer_id: i64,
    /// Broker configs set at runtime for the whole cluster, by Kafka name.
    pub broker_configs: OrdMap<String, String>,
    /// Broker configs set at runtime for one broker, which override `broker_configs` there. A broker
    /// without any has no entry.
    pub per_broker_configs: OrdMap<BrokerId, OrdMap<String, String>>,
    /// The configs of each consumer group that has any, by group id.
    pub group_configs: OrdMap<String, OrdMap<String, String>>,
    /// The route decisions, by first level of the MQTT topic.
    pub routes: OrdMap<String, Route>,
    /// The routes that operators have added, which take precedence over `routes`.
    pub mqtt_routes: Arc<RouteTable>,
    /// ACLs, quotas, bans and revocations.
    pub security: SecurityState,
    /// Lookup indexes, derived from `routes` and the bans.
    pub reverse_index: ReverseIndex,
    /// The cluster-wide state of the object store.
    pub tier: TierState,
    /// The restore of a backup, once one has begun.
    pub restore: Option<RestoreState>,
    /// The links to other brokers, by name.
    pub links: OrdMap<String, Arc<crate::links::Link>>,
    /// The schema of each topic that has one.
    pub schemas: OrdMap<TopicId, Arc<crate::schemas::TopicSchema>>,
    /// The steps of the cluster's time.
    pub clock: ClockRecord,
    /// The claim on each backup store: the token that this cluster found in the store, and the
    /// token that replaces it.
    pub backup_claims: Vector<[Uuid; 2]>,
    /// The topics that hold decoded Sparkplug metrics, to which the Denies on their sources apply.
    pub sparkplug_metrics: OrdSet<TopicId>,
    /// The templates of each node's MQTT mount points, from feature level 7. The set is empty for a
    /// node that has reported none, and `#` stands for an unknown template. A gateway that has left
    /// stays while it has a template that no present node has.
    pub mount_points: OrdMap<BrokerId, BTreeSet<String>>,
    /// The time at which the cluster rose to feature level 9.
    pub level_9_since_ms: Option<i64>,
}

/// The restore of a backup into this cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreState {
    /// The id of the backup.
    pub backup: Uuid,
    /// The id of the only restore run that may write.
    pub run: Uuid,
    /// True once the restore is complete. Until then, no client state is created.
    pub is_finished: bool,
}

/// A broker that has registered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Broker {
    pub id: BrokerId,
    /// The most recently registered incarnation.
    pub incarnation: Incarnation,
    /// The id of the data directory. A different id means that the broker's previous data is gone.
    pub directory_id: Uuid,
    /// The endpoints for clients, by listener name (`"kafka"`).
    pub listeners: BTreeMap<String, Endpoint>,
    /// The address for other nodes, as `host:port`. `None` if the broker accepts no inter-node
    /// connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    #[serde(default)]
    pub roles: Roles,
    /// True if the broker's session has ended. A fenced broker leads nothing and is in no ISR of an
    /// active segment.
    #[serde(default)]
    pub fenced: bool,
    /// True if the broker is shutting down. No new segment is placed on a draining broker.
    #[serde(default)]
    pub draining: bool,
    /// True if the broker was declared lost and has not registered since. No process runs as the
    /// current incarnation then.
    #[serde(default)]
    pub lost: bool,
    /// The id of the request that registered the broker. Nil for a registration of format 1 or 2.
    #[serde(default)]
    pub request: Uuid,
    /// True while an operator drains the broker, which moves segments and clients to other brokers.
    /// The flag outlasts restarts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub decommissioning: bool,
    /// True if an operator has removed the broker. A removed broker is also `lost`, and its data
    /// directory may not register again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    #[serde(default, skip_serializing_if = "BrokerAttributes::is_empty")]
    pub attributes: BrokerAttributes,
    #[serde(default, skip_serializing_if = "DiskState::is_default")]
    pub disk: DiskState,
    /// The topics whose publishers must wait because this broker's disk is nearly full. A restart
    /// clears them. From feature level 8.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub held_topics: BTreeSet<TopicId>,
    /// Whether the quiet publishers of those topics must wait too. From feature level 9.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_quiet: bool,
    /// The reason why the controller has sidelined the node. A restart clears it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sideline: Option<Sideline>,
}

/// The roles of a node (`process.roles`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Roles {
    /// The node may vote on and lead the metadata log.
    pub controller: bool,
    /// The node may hold segments and serve clients.
    pub broker: bool,
    /// The node serves clients, and has neither of the other roles.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gateway: bool,
}

/// A host and a port that clients connect to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// A host name or an IP address.
    pub host: String,
    pub port: u16,
}

/// A topic and its partitions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Topic {
    /// The topic's id. A topic that is recreated under the same name gets a different id.
    pub id: TopicId,
    pub name: String,
    /// True if the broker itself uses the topic. Clients see the flag, and may not write to the
    /// topic.
    pub internal: bool,
    pub origin: TopicOrigin,
    /// The target number of replicas of each segment.
    pub replication_factor: i16,
    /// The topic configs that were set, by Kafka name. An absent config has its default.
    pub configs: OrdMap<String, String>,
    /// The origins of `configs`. `None` until they are first set or altered at feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layers: Option<Arc<ConfigLayers>>,
    /// Partitions, by index from 0.
    pub partitions: Vector<Arc<PartitionRecord>>,
}

/// The creator of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicOrigin {
    /// An admin request (Kafka `CreateTopics`).
    Admin,
    /// A Kafka client that named a topic that did not exist.
    AutoCreated,
    /// An MQTT publish or subscription.
    Mqtt,
    /// The broker, for itself.
    Internal,
    /// The broker, for the messages that do not fit another topic's schema. From feature level 5.
    DeadLetters,
}

/// The permanent routing decision for a first level of MQTT topics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    pub target: RouteTarget,
    /// The image version from which the decision applies.
    pub since_version: u64,
}

/// The Kafka topic that stores the records of a first level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RouteTarget {
    /// A Kafka topic of its own.
    OwnTopic(TopicId),
    /// The common overflow topic.
    Overflow,
}

// === impl Image ===

impl Image {
    /// Whether a backup is being restored.
    pub fn is_restoring(&self) -> bool {
        self.restore.is_some_and(|restore| !restore.is_finished)
    }

    /// The topic of that name.
    pub fn topic(&self, name: &str) -> Option<&Arc<Topic>> {
        self.topic_by_id(*self.topics.get(name)?)
    }

    /// The topic of that id.
    pub fn topic_by_id(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.topics_by_id.get(&id)
    }

    /// Returns a partition's name for messages, or its id if the topic does not exist. Allocates.
    pub fn partition_name(&self, id: PartitionId) -> PartitionName {
        let topic = self.topic_by_id(id.topic);
        topic.map_or_else(
            || id.into(),
            |topic| PartitionName::new(&topic.name, id.index),
        )
    }

    /// Returns the partition, or `None` if the topic or the index is unknown.
    pub fn partition(&self, id: PartitionId) -> Option<&Arc<PartitionRecord>> {
        let index = usize::try_from(id.index.0).ok()?;
        self.topic_by_id(id.topic)?.partitions.get(index)
    }

    /// Returns the runtime value of a broker config for `broker`, or else the cluster-wide runtime
    /// value.
    pub fn dynamic_config(&self, broker: BrokerId, name: &str) -> Option<&String> {
        let own = self.per_broker_configs.get(&broker);
        own.and_then(|configs| configs.get(name))
            .or_else(|| self.broker_configs.get(name))
    }

    /// A config that was set for this consumer group.
    pub fn group_config(&self, group: &str, name: &str) -> Option<&str> {
        self.group_configs.get(group)?.get(name).map(String::as_str)
    }

    /// Returns the broker with its current incarnation, or `None` if the broker is not registered.
    pub fn member(&self, broker: BrokerId) -> Option<Member> {
        let incarnation = self.brokers.get(&broker)?.incarnation;
        Some(Member::new(broker, incarnation))
    }

    /// Returns whether `member` is the broker's current incarnation. An entry of any other
    /// incarnation counts as absent.
    pub fn is_current(&self, member: Member) -> bool {
        self.member(member.broker) == Some(member)
    }

    /// Returns the entries of `members` that name a current incarnation.
    pub fn current<'a>(&'a self, members: &'a [Member]) -> impl Iterator<Item = Member> + use<'a> {
        let members = members.iter().copied();
        members.filter(|member| self.is_current(*member))
    }

    /// Whether `run` is the one run of a restore that may write.
    pub fn is_restoring_in(&self, run: Uuid) -> bool {
        self.restore
            .is_some_and(|restore| restore.run == run && !restore.is_finished)
    }
}

// === impl Topic ===

impl Topic {
    /// Returns the number of in-sync replicas that the topic's segments need: the topic's
    /// `min.insync.replicas`, or else the value in the cluster-wide configs `brokers`, capped at
    /// the replication factor. Configs are stored as clients wrote them, so the value may have
    /// blanks around it.
    pub fn min_insync(&self, brokers: &OrdMap<String, String>) -> i16 {
        let own = self.configs.get(MIN_INSYNC_CONFIG);
        let text = own.or_else(|| brokers.get(MIN_INSYNC_CONFIG));
        let asked: i32 = text.and_then(|text| text.trim().parse().ok()).unwrap_or(1);
        i16::try_from(asked)
            .unwrap_or(i16::MAX)
            .clamp(1, self.replication_factor.max(1))
    }
}

// === impl Roles ===

impl Default for Roles {
    /// Returns the roles controller and broker, which every node of formats 1 and 2 has.
    fn default() -> Self {
        Self {
            controller: true,
            broker: true,
            gateway: false,
        }
    }
}
