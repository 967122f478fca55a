//! Creates, grows and deletes topics.

mod changes;
mod collision;
pub mod configs;
mod create;
mod error_code;
mod grow;
pub mod limits;
pub mod mqtt;
pub(crate) mod name;
mod restore;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_metadata::{ConfigLayers, Image, ProposeError, Topic, TopicOrigin};
use mainstem_record::{BrokerId, PartitionIndex, TopicId};
use tokio::sync::Mutex;
use uuid::Uuid;

pub(crate) use self::{
    changes::partition_ids,
    create::{MIN_INSYNC_USUAL, REPLICAS_USUAL, usual_min_insync},
    restore::OFFSET_GAP,
};
pub use self::{
    create::{NewTopic, Replicas},
    grow::NewPartitionsRequest,
    restore::{History, OffsetGap, restored_base, restored_epoch},
};
use crate::{
    cluster::{ClusterAdmin, brokers::holds_data},
    error_code::ErrorCode,
    internal_topics,
    node::LocalNode,
    partition::Partitions,
    rights::{Checked, NamesTopic, Permit, op},
    topics::{
        configs::{ConfigAdmin, ConfigEntry, validate},
        name::is_legal_topic_name,
    },
};

/// Validates and carries out the creation, growth, restore and deletion of topics.
pub struct TopicAdmin {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) partitions: Arc<Partitions>,
    pub(crate) config_admin: Arc<ConfigAdmin>,
    pub(crate) cluster_admin: Arc<ClusterAdmin>,
    /// Held while the set of topics and partitions changes, so that metadata and open partitions
    /// change together.
    pub change_lock: Mutex<()>,
}

/// A request's reference to a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopicRef<'a> {
    Name(&'a str),
    /// A topic id (KIP-516).
    Id(TopicId),
}

/// A request to create a topic (`CreateTopics`).
#[derive(Debug, Clone)]
pub struct NewTopicRequest {
    pub name: String,
    /// The number of partitions. -1 means `num.partitions`, or the number of `assignments`.
    pub partitions: i32,
    /// The number of replicas. -1 means `default.replication.factor`, or the number in
    /// `assignments`.
    pub replication_factor: i16,
    /// Explicit replicas per partition; empty for automatic placement.
    pub assignments: Vec<(PartitionIndex, Vec<BrokerId>)>,
    /// Configs that differ from the defaults.
    pub configs: Vec<(String, Option<String>)>,
}

impl NamesTopic for NewTopicRequest {
    fn topic_ref(&self) -> TopicRef<'_> {
        TopicRef::Name(&self.name)
    }
}

/// A topic that was created, or that a validated request would create.
#[derive(Debug, Clone)]
pub struct CreatedTopic {
    /// The new topic's id. As in Kafka, a request that only validates gets an unused id.
    pub id: TopicId,
    /// The number of partitions.
    pub partitions: i32,
    pub replication_factor: i16,
    /// All configs of the topic, including defaults.
    pub configs: Vec<ConfigEntry>,
}

/// The rejection of an administrative request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct TopicError {
    pub code: ErrorCode,
    /// A human-readable description of the fault and of the allowed values.
    pub message: String,
}

/// Limits how fast a client creates and deletes partitions (KIP-599).
pub trait MutationQuota: Sync {
    /// Checks that the client may change one more topic.
    fn check(&self) -> Result<(), TopicError>;
    /// Charges the partitions that a valid change creates or deletes.
    fn charge(&self, partitions: usize);
}

/// The unit type is an unlimited quota.
impl MutationQuota for () {
    fn check(&self) -> Result<(), TopicError> {
        Ok(())
    }

    fn charge(&self, _: usize) {}
}

// === impl TopicError ===

impl TopicError {
    /// An error with this code and message.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
        }
    }
}

impl From<ErrorCode> for TopicError {
    fn from(code: ErrorCode) -> Self {
        Self::new(code, code.text())
    }
}

impl From<ProposeError> for TopicError {
    fn from(error: ProposeError) -> Self {
        let code = match &error {
            ProposeError::Apply(error) => error_code::of(error),
            ProposeError::Unavailable(_) => ErrorCode::NotController,
            ProposeError::Fatal => ErrorCode::UnknownServerError,
        };
        Self {
            code,
            message: error.to_string(),
        }
    }
}

// === impl TopicRef ===

impl TopicRef<'_> {
    /// Looks up the topic in `image`, or returns Kafka's error code for an unknown name or id.
    pub fn resolve(&self, image: &Image) -> Result<Arc<Topic>, ErrorCode> {
        let found = match self {
            Self::Name(name) => image.topic(name).ok_or(ErrorCode::UnknownTopicOrPartition),
            Self::Id(id) => image.topic_by_id(*id).ok_or(ErrorCode::UnknownTopicId),
        };
        found.cloned()
    }
}

// === impl TopicAdmin ===

impl TopicAdmin {
    /// Creates each topic independently, for as long as `quota` allows. A denied request yields the
    /// denial's error.
    pub async fn create_topics(
        self: &Arc<Self>,
        requests: Vec<Checked<op::CreateTopic, NewTopicRequest>>,
        validate_only: bool,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<CreatedTopic, TopicError>> {
        let permitted = requests.iter().flatten();
        let counts = permitted.map(|permit| self.requested_partitions(permit.get()));
        if let Err(error) = limits::check_request(counts.sum()) {
            let denials = requests.into_iter().map(Result::err);
            let errors = denials.map(|code| code.map_or_else(|| error.clone(), Into::into));
            return errors.map(Err).collect();
        }

        // The partitions of earlier topics in the request count towards the limit, although the
        // image does not have them yet.
        let mut pending = 0;
        let check = |request: Checked<_, _>| -> Result<NewTopic, TopicError> {
            let request = request?.into_inner();
            quota.check()?;
            let count = self.requested_partitions(&request);
            let new = self.check_new_topic(request, pending)?;
            pending += count;
            if !validate_only {
                quota.charge(count);
            }
            Ok(new)
        };

        let checked = requests.into_iter().map(check);
        if validate_only {
            return checked.map(|new| Ok(self.validated(&new?))).collect();
        }

        let create = |new: NewTopic| {
            let admin = self.clone();
            async move {
                // The name may collide with an earlier topic of this request.
                check_new_name(&admin.node.image(), &new.name)?;
                admin.commit_topic(new).await
            }
        };
        let changes = checked.map(|new| new.map(create)).collect();
        let results = self.change_topics(changes).await;
        results
            .into_iter()
            .map(|topic| Ok(self.created(&*topic?)))
            .collect()
    }

    fn requested_partitions(&self, request: &NewTopicRequest) -> usize {
        let count = match request.partitions {
            _ if !request.assignments.is_empty() => return request.assignments.len(),
            -1 => self.node.config.kafka.num_partitions,
            count => count,
        };
        usize::try_from(count).unwrap_or(0)
    }

    fn check_new_topic(
        &self,
        request: NewTopicRequest,
        pending: usize,
    ) -> Result<NewTopic, TopicError> {
        let image = self.node.image();
        check_new_name(&image, &request.name)?;
        if image.topic(&request.name).is_some() {
            let message = format!("topic '{}' already exists", request.name);
            return Err(TopicError::new(ErrorCode::TopicAlreadyExists, message));
        }
        let configs = checked_configs(&request.configs)?;
        let (partitions, replicas) = self.check_shape(&image, &request)?;
        let new = NewTopic {
            name: request.name,
            partitions,
            replicas,
            origin: TopicOrigin::Admin,
            configs,
        };
        let configs = self.first_configs(&image, &new, 1).merged();
        self.config_admin.check_tiering(None, &configs)?;
        self.check_room(&image, &new, pending)?;
        Ok(new)
    }

    fn validated(&self, new: &NewTopic) -> CreatedTopic {
        let image = self.node.image();
        let factor = self.replication_factor(&image, &new.replicas, new.origin);
        CreatedTopic {
            id: TopicId(Uuid::from_bytes(self.node.env.random_uuid())),
            partitions: new.partitions,
            replication_factor: factor,
            configs: self.echoed_configs(&self.first_configs(&image, new, factor)),
        }
    }

    fn created(&self, topic: &Topic) -> CreatedTopic {
        CreatedTopic {
            id: topic.id,
            partitions: i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX),
            replication_factor: topic.replication_factor,
            configs: self.echoed_configs(&configs::choices::layers_of(
                &self.partitions,
                &self.node.image(),
                topic,
            )),
        }
    }

    fn echoed_configs(&self, layers: &ConfigLayers) -> Vec<ConfigEntry> {
        let mut configs = self.config_admin.topic_config_entries(layers, false);
        for entry in &mut configs {
            // Kafka echoes an explicit value exactly as the client wrote it.
            if let Some(written) = layers.own.get(&entry.name) {
                entry.value = Some(written.clone());
            }
        }
        configs
    }

    /// Checks a request's partition count and replicas against this cluster's brokers and limits.
    fn check_shape(
        &self,
        image: &Image,
        request: &NewTopicRequest,
    ) -> Result<(i32, Replicas), TopicError> {
        if !request.assignments.is_empty() {
            if request.partitions != -1 || request.replication_factor != -1 {
                let message = "specify either replica assignments or a partition count and \
                               replication factor, not both";
                return Err(TopicError::new(ErrorCode::InvalidRequest, message));
            }
            return check_numbered(image, &request.assignments);
        }
        let partitions = match request.partitions {
            -1 => self.node.config.kafka.num_partitions,
            count => count,
        };
        let replicas = match request.replication_factor {
            -1 => Replicas::Default,
            factor => Replicas::Count(factor),
        };
        let factor = self.replication_factor(image, &replicas, TopicOrigin::Admin);
        self.check_replication_factor(image, factor)?;
        limits::check_topic(partitions)?;
        Ok((partitions, replicas))
    }

    /// Creates the topics whose metadata a client has requested (`auto.create.topics.enable`).
    pub async fn auto_create_topics(
        self: &Arc<Self>,
        names: Vec<Checked<op::CreateTopic, &str>>,
    ) -> Vec<Result<Arc<Topic>, TopicError>> {
        let create = |new: NewTopic| {
            let admin = self.clone();
            async move {
                // The name may collide with an earlier topic of this request.
                check_new_name(&admin.node.image(), &new.name)?;
                admin.commit_topic_if_absent(new).await
            }
        };
        let changes = names
            .into_iter()
            .map(|name| self.check_auto_creation(name?.get()).map(create))
            .collect();
        self.change_topics(changes).await
    }

    fn check_auto_creation(&self, name: &str) -> Result<NewTopic, TopicError> {
        check_new_name(&self.node.image(), name)?;
        if !self.node.config.kafka.auto_create_topics {
            let message =
                format!("topic '{name}' does not exist and auto.create.topics.enable is false");
            return Err(TopicError::new(ErrorCode::UnknownTopicOrPartition, message));
        }
        let new = NewTopic {
            name: name.to_owned(),
            partitions: self.node.config.kafka.num_partitions,
            replicas: Replicas::Default,
            origin: TopicOrigin::AutoCreated,
            configs: BTreeMap::new(),
        };
        self.check_room(&self.node.image(), &new, 0)?;
        Ok(new)
    }

    /// Deletes each topic and all records independently, for as long as `quota` allows. An item
    /// that the caller has already rejected yields that rejection.
    pub async fn delete_topics(
        self: &Arc<Self>,
        topics: Vec<Result<Permit<op::DeleteTopic, TopicRef<'_>>, TopicError>>,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<Arc<Topic>, TopicError>> {
        let mut changes = Vec::with_capacity(topics.len());
        for topic in topics {
            changes.push(topic.and_then(|topic| {
                quota.check()?;
                let topic = self.check_deletion(topic.get())?;
                quota.charge(topic.partitions.len());
                let admin = self.clone();
                let id = topic.id;
                Ok(async move { admin.commit_deletion(id).await })
            }));
        }
        self.change_topics(changes).await
    }

    fn check_deletion(&self, topic: &TopicRef<'_>) -> Result<Arc<Topic>, TopicError> {
        if !self.node.config.kafka.delete_topic_enable {
            let message = "topic deletion is disabled: delete.topic.enable is false";
            return Err(TopicError::new(ErrorCode::TopicDeletionDisabled, message));
        }
        let topic = topic.resolve(&self.node.image())?;
        if topic.internal {
            let message = format!("cannot delete internal topic '{}'", topic.name);
            return Err(TopicError::new(ErrorCode::InvalidTopicException, message));
        }
        if topic.is_presence() && self.config_admin.wants_presence() {
            let message = "cannot delete topic 'mqtt.presence' while mqtt.presence.enable is true";
            return Err(TopicError::new(ErrorCode::InvalidTopicException, message));
        }
        Ok(topic)
    }
}

fn check_name(name: &str) -> Result<(), TopicError> {
    if is_legal_topic_name(name) {
        return Ok(());
    }
    let message = "invalid topic name: it must consist of 1 to 249 of the characters \
                   a-z A-Z 0-9 . _ - and must not be '.' or '..'";
    Err(TopicError::new(ErrorCode::InvalidTopicException, message))
}

fn check_new_name(image: &Image, name: &str) -> Result<(), TopicError> {
    check_name(name)?;
    // As in Kafka, a request for an internal topic that exists is answered like any duplicate.
    let is_reserved = internal_topics::find(name).is_some_and(|declared| declared.is_reserved);
    if is_reserved && image.topic(name).is_none() {
        let message = format!("the topic name '{name}' is reserved");
        return Err(TopicError::new(ErrorCode::InvalidRequest, message));
    }
    // As in Kafka, such names are rejected because most tools would merge the topics' metrics.
    if let Some(other) = collision::find(image, name) {
        let message = format!(
            "topic '{name}' collides with existing topic '{other}': '.' and '_' are equivalent"
        );
        return Err(TopicError::new(ErrorCode::InvalidTopicException, message));
    }
    Ok(())
}

/// Checks that the assignments of a new topic, in any order, cover the partitions 0, 1, 2 and so
/// on.
fn check_numbered(
    image: &Image,
    assignments: &[(PartitionIndex, Vec<BrokerId>)],
) -> Result<(i32, Replicas), TopicError> {
    let mut sorted = assignments.to_vec();
    sorted.sort_by_key(|(index, _)| *index);
    let contiguous = sorted
        .iter()
        .zip(0..)
        .all(|((have, _), want)| have.0 == want);
    if !contiguous {
        let message = "assigned partitions must be a consecutive sequence starting at 0";
        return Err(TopicError::new(
            ErrorCode::InvalidReplicaAssignment,
            message,
        ));
    }
    let assigned: Vec<Vec<BrokerId>> = sorted.into_iter().map(|(_, replicas)| replicas).collect();
    check_assigned(image, &assigned, None)?;
    let count = i32::try_from(assigned.len()).unwrap_or(i32::MAX);
    limits::check_topic(count)?;
    Ok((count, Replicas::Assigned(assigned)))
}

/// Checks explicit assignments. Each partition needs distinct registered brokers, with at least one
/// alive to lead. All partitions need the same number of brokers, which must be `factor` if given.
fn check_assigned(
    image: &Image,
    assigned: &[Vec<BrokerId>],
    factor: Option<i16>,
) -> Result<(), TopicError> {
    let wanted = factor
        .and_then(|factor| usize::try_from(factor).ok())
        .or_else(|| assigned.first().map(Vec::len))
        .unwrap_or(0);

    let is_legal = |replicas: &Vec<BrokerId>| {
        let distinct: BTreeSet<BrokerId> = replicas.iter().copied().collect();
        let is = |id: &BrokerId, is: fn(&mainstem_metadata::Broker) -> bool| {
            image.brokers.get(id).is_some_and(is)
        };
        !replicas.is_empty()
            && replicas.len() == wanted
            && distinct.len() == replicas.len()
            && distinct.iter().all(|id| is(id, holds_data))
            && distinct.iter().any(|id| is(id, |broker| !broker.fenced))
    };
    if assigned.iter().all(is_legal) {
        return Ok(());
    }

    let message = format!(
        "each partition must be assigned to {wanted} distinct registered broker(s), \
         at least one of them alive"
    );
    Err(TopicError::new(
        ErrorCode::InvalidReplicaAssignment,
        message,
    ))
}

/// Validates the configs of a new topic: every key must be known, and every value must be non-null
/// and legal.
fn checked_configs(
    configs: &[(String, Option<String>)],
) -> Result<BTreeMap<String, String>, TopicError> {
    let mut checked = BTreeMap::new();
    for (name, value) in configs {
        let Some(value) = value else {
            let message = format!("null value is not supported for config {name}");
            return Err(TopicError::new(ErrorCode::InvalidConfig, message));
        };
        checked.insert(name.clone(), value.clone());
    }
    validate::check_values(&checked)?;
    Ok(checked)
}
