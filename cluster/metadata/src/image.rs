//! The immutable image of the cluster's metadata.
//!
//! A request loads one image and works on it to its end, so it never sees half a change. The maps
//! share structure (imbl): a new image costs as much as what changed in it, and a clone is cheap.

mod clock;
mod disk;
mod gaps;
mod partition;
mod placement;
mod presence;
mod reverse_index;
pub(crate) mod tier;
mod topic_index;

use std::{collections::BTreeMap, sync::Arc};

use imbl::{OrdMap, Vector};
use mainstem_record::{BrokerId, Incarnation, Member, Offset, PartitionId, PartitionName, TopicId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::{
    clock::{CLOCK_STEPS_MAX, ClockRecord},
    disk::{DiskFault, DiskState},
    gaps::Gaps,
    partition::{
        Compaction, Complete, EpochEnd, NO_END, PartitionRecord, SegmentFlush, SegmentRecord,
        SegmentState,
    },
    placement::{Assignment, BrokerAttributes, Holdings},
    presence::PRESENCE_TOPIC,
    reverse_index::ReverseIndex,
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
    /// Raft log index of the last applied command, also when that command was refused; 0 at first.
    pub version: u64,
    /// The cluster's id: 22 characters, a UUID in base64url as Kafka prints it. Empty until the
    /// first start of the first node has set it.
    pub cluster_id: String,
    /// What every node can read. Nothing of a higher level may be written.
    pub feature_level: FeatureLevel,
    /// Brokers and controllers that have ever registered, and gateways until they are removed.
    pub brokers: OrdMap<BrokerId, Broker>,
    /// The highest incarnation of any removed gateway. A node id that is used again starts above
    /// it, so that no two processes are ever the same [`Member`].
    pub incarnation_floor: u64,
    /// How often the set of live gateways has changed, counted from feature level 3. Each change may
    /// move partitions between gateways.
    pub gateway_generation: u64,
    /// Topics by name.
    pub topics: OrdMap<String, TopicId>,
    /// The same topics by id.
    pub topics_by_id: OrdMap<TopicId, Arc<Topic>>,
    /// What is derived from the topics.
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
    /// What was decided about the first level of MQTT topics.
    pub routes: OrdMap<String, Route>,
    /// The routes that operators have added. They come before `routes`.
    pub mqtt_routes: Arc<RouteTable>,
    /// ACLs, quotas and bans.
    pub security: SecurityState,
    /// What is derived from `routes` and the bans.
    pub reverse_index: ReverseIndex,
    /// What the cluster knows of its object store.
    pub tier: TierState,
    /// The restore of a backup, once one has begun.
    pub restore: Option<RestoreState>,
    /// The links to other brokers, by name.
    pub links: OrdMap<String, Arc<crate::links::Link>>,
    /// The steps of the cluster's time.
    pub clock: ClockRecord,
    /// For each store of backups, the token that this cluster has found there and the one that replaces it.
    pub backup_claims: Vector<[Uuid; 2]>,
}

/// The restore of a backup into this cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreState {
    /// The id of the backup.
    pub backup: Uuid,
    /// The id of the one command that may write.
    pub run: Uuid,
    /// Whether it is complete. Until then, no client's state is created.
    pub is_finished: bool,
}

/// A broker that has registered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Broker {
    /// Its id.
    pub id: BrokerId,
    /// Which life of it registered last.
    pub incarnation: Incarnation,
    /// The identity of its data directory: another one means that the old data is not there.
    pub directory_id: Uuid,
    /// Where clients reach it, by listener name (`"kafka"`).
    pub listeners: BTreeMap<String, Endpoint>,
    /// Where other nodes reach it, as `host:port`; `None` if it takes no connections of nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// What it takes part in.
    #[serde(default)]
    pub roles: Roles,
    /// Its session is over: it leads nothing and is in no ISR of an active segment.
    #[serde(default)]
    pub fenced: bool,
    /// It is about to stop: nothing new is placed on it.
    #[serde(default)]
    pub draining: bool,
    /// It was declared lost and has not registered since: its present incarnation is one that nobody
    /// lives.
    #[serde(default)]
    pub lost: bool,
    /// The request that registered it; nil if a build that knew formats 1 and 2 did.
    #[serde(default)]
    pub request: Uuid,
    /// An operator drains it: its segments and clients move to other brokers. Outlasts restarts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub decommissioning: bool,
    /// An operator has removed it: it is `lost`, and its data directory may not return.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// What it has reported of its configuration.
    #[serde(default, skip_serializing_if = "BrokerAttributes::is_empty")]
    pub attributes: BrokerAttributes,
    /// What it has reported of its disk.
    #[serde(default, skip_serializing_if = "DiskState::is_default")]
    pub disk: DiskState,
}

/// What a node takes part in (`process.roles`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Roles {
    /// It may vote on and lead the metadata log.
    pub controller: bool,
    /// It may hold segments and serve clients.
    pub broker: bool,
    /// It serves clients, and has neither other role.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gateway: bool,
}

/// A host and a port that clients connect to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// A name or an address.
    pub host: String,
    /// A TCP port.
    pub port: u16,
}

/// A topic and its partitions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Topic {
    /// Its identity; a topic made again under the same name has another one.
    pub id: TopicId,
    /// Its name.
    pub name: String,
    /// Whether the broker uses it itself; clients see it flagged and may not write it.
    pub internal: bool,
    /// Who made it.
    pub origin: TopicOrigin,
    /// How many replicas each segment is meant to have.
    pub replication_factor: i16,
    /// Topic configs that were set, by Kafka name; what is absent has its default.
    pub configs: OrdMap<String, String>,
    /// Partitions, by index from 0.
    pub partitions: Vector<Arc<PartitionRecord>>,
}

/// Who made a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicOrigin {
    /// An admin request (Kafka `CreateTopics`).
    Admin,
    /// A Kafka client that named a topic that was not there.
    AutoCreated,
    /// An MQTT publish or subscription.
    Mqtt,
    /// The broker, for itself.
    Internal,
}

/// What was decided about a first level of MQTT topics, for good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    /// Where its records go.
    pub target: RouteTarget,
    /// The image version from which on this holds.
    pub since_version: u64,
}

/// Where the records of a first level go.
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

    /// A partition's name for messages; its id if the topic does not exist. It allocates.
    pub fn partition_name(&self, id: PartitionId) -> PartitionName {
        let topic = self.topic_by_id(id.topic);
        topic.map_or_else(
            || id.into(),
            |topic| PartitionName::new(&topic.name, id.index),
        )
    }

    /// A partition.
    pub fn partition(&self, id: PartitionId) -> Option<&Arc<PartitionRecord>> {
        let index = usize::try_from(id.index.0).ok()?;
        self.topic_by_id(id.topic)?.partitions.get(index)
    }

    /// What a broker config was set to at runtime for that broker, or else for the whole cluster.
    pub fn dynamic_config(&self, broker: BrokerId, name: &str) -> Option<&String> {
        let own = self.per_broker_configs.get(&broker);
        own.and_then(|configs| configs.get(name))
            .or_else(|| self.broker_configs.get(name))
    }

    /// A config that was set for this consumer group.
    pub fn group_config(&self, group: &str, name: &str) -> Option<&str> {
        self.group_configs.get(group)?.get(name).map(String::as_str)
    }

    /// A broker in its present life.
    pub fn member(&self, broker: BrokerId) -> Option<Member> {
        let incarnation = self.brokers.get(&broker)?.incarnation;
        Some(Member::new(broker, incarnation))
    }

    /// Whether it is that broker's present life: an entry of another one does not exist.
    pub fn is_current(&self, member: Member) -> bool {
        self.member(member.broker) == Some(member)
    }

    /// The entries of `members` that exist.
    pub fn current<'a>(&'a self, members: &'a [Member]) -> impl Iterator<Item = Member> + use<'a> {
        let members = members.iter().copied();
        members.filter(|member| self.is_current(*member))
    }
}

// === impl Topic ===

impl Topic {
    /// How many in-sync replicas its segments need: as many as its configs, or else those of all `brokers`,
    /// say, at most its replication factor. Configs are kept as clients wrote them, with blanks around them.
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
    /// Both, as every node of formats 1 and 2 was.
    fn default() -> Self {
        Self {
            controller: true,
            broker: true,
            gateway: false,
        }
    }
}
