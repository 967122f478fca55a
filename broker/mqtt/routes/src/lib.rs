//! Routes: the Kafka topic that an MQTT publish goes to.
//!
//! All nodes must send an MQTT topic to the same partition, even while operators change routes, or
//! subscribers would get messages out of order. A publish goes to the topic of the first matching
//! route, or else to the topic of the first level. The [`Router`] reads both from the metadata, and
//! the [`RouteFence`] of a partition's leader rejects publishes that were routed by outdated
//! metadata.
//!
//! - `admin`: adding, removing and listing routes; `validate` and `stored`: the checks of a new one.
//! - `boundary`: where in the log a route begins and ends; `fence`: no publish is stored behind that.
//! - `closure`: a first level whose Kafka topic is closed to MQTT.
//! - `explain`: where a topic goes, and why.
//! - `first_record`: the configs of a topic that a Kafka client has created before the first publish.
//! - `own_topic`: creating the Kafka topic of a first level, and recording that decision; moving a
//!   level that an explicit creation has missed.
//! - `unrecorded`: deciding a first level that may have gone to the overflow topic without a record.
//!
//! The Kafka topic of a first level is decided once and recorded in the metadata. Only the explicit
//! creation of a topic changes it, which moves the level out of the overflow topic as a change of
//! routes would.
//!
//! The decision is recorded before the level's first record, with one exception. Past
//! the limit on created topics, a fleet may bring a new level with every device, so such levels are
//! recorded in the background, up to a limit. A mark, recorded before the first such level, says
//! that any level decided later may have records in the overflow topic. See
//! `docs/decisions/0051-mqtt-limits-and-overflow-routes.md`.

mod admin;
mod boundary;
mod closure;
mod explain;
mod fence;
mod first_record;
mod limits;
mod overflow;
mod own_topic;
mod retention;
mod rights;
mod stored;
mod unrecorded;
mod validate;
mod wire;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_broker_core::{
    Caller, Core, TopicError,
    topics::configs::choices,
    topics::{NewTopic, Replicas},
};
use mainstem_broker_mapping::{self as mapping, MARK_LEVEL, Place, topic, was_always_own};
use mainstem_broker_mqtt_base::{
    PublishError, Rejection,
    drops::DropMetrics,
    limits::{APPLY_WAIT, RETRY_PAUSE},
};
use mainstem_broker_security::{MqttRights, Security};
use mainstem_config::{MqttAccess, OVERFLOW_TOPIC};
use mainstem_metadata::{
    ApplyError, Command, Image, ProposeError, RouteTarget, Topic, TopicOrigin,
    apply::{ROUTES_MAX, has_room_for_route},
    mqtt_routes::MqttRoute,
};
use mainstem_record::PartitionId;
use parking_lot::Mutex;
use tokio::sync::watch;

pub use self::{
    admin::{NewRoute, RouteInfo, Routes},
    explain::{RouteDecision, RouteRule},
    fence::{RouteFence, Stamp, is_moving},
    retention::warn_if_short,
    rights::check_write,
    stored::RetainedTopics,
};
use crate::{
    overflow::{OverflowCause, OverflowNotices},
    rights::check_store,
};

/// Chooses the Kafka topic of each publish.
pub struct Router {
    core: Arc<Core>,
    drops: Arc<DropMetrics>,
    security: Option<Security>,
    /// Checks the route of each append to a partition that this node leads.
    pub fence: Arc<RouteFence>,
    /// The metadata version up to which this node's subscribers follow the topics that they match.
    pub followed: watch::Sender<u64>,
    /// Held while a first level is decided.
    deciding: tokio::sync::Mutex<()>,
    /// Held while the log is searched for a first level; taken before `deciding`.
    searching: Arc<tokio::sync::Mutex<()>>,
    /// Held while this node adds or removes a route or a closure.
    changing: tokio::sync::Mutex<()>,
    /// The first levels that this node sends to the overflow topic, and that the metadata does not
    /// record yet. A task records the levels while the set is not empty.
    unrecorded: Mutex<BTreeSet<String>>,
    /// The warnings that were logged about first levels that cannot have a Kafka topic.
    overflow_notices: OverflowNotices,
}

/// The rule by which a publish goes to a Kafka topic.
#[derive(Debug, Clone)]
pub enum Via {
    /// This route matches the MQTT topic.
    Route(Arc<MqttRoute>),
    /// The first level names the Kafka topic.
    FirstLevel,
    /// The first level has no Kafka topic.
    Overflow,
    /// The publish waits in `__mqtt_delayed`. The router never chooses this variant.
    Delayed,
}

/// The destination that the metadata records for an MQTT topic.
enum KnownRoute {
    To(Arc<Topic>, Via),
    Rejected,
    /// The first level must still be decided, or the Kafka topic must be created.
    Open,
}

// === impl Router ===

impl Router {
    /// Starts the tasks that settle changes of the routes, and that examine the first records of topics.
    pub fn start(
        core: &Arc<Core>,
        drops: Arc<DropMetrics>,
        security: Option<Security>,
    ) -> Arc<Self> {
        let router = Arc::new(Self {
            core: core.clone(),
            drops,
            security,
            fence: Arc::new(RouteFence::new(core.clone())),
            followed: watch::channel(0).0,
            deciding: tokio::sync::Mutex::default(),
            searching: Arc::default(),
            changing: tokio::sync::Mutex::default(),
            unrecorded: Mutex::default(),
            overflow_notices: OverflowNotices::default(),
        });
        router.start_settling();
        first_record::start(core);
        router
    }

    /// Whether a filter may match records of a Kafka topic, judged by the filter's first level.
    pub fn is_relevant(&self, image: &Image, filter: &str, kafka_topic: &Topic) -> bool {
        self.holds_by_default(image, filter, kafka_topic)
            || mapping::is_routed_to(image, filter, kafka_topic)
    }

    /// Returns the non-internal topics that one of `filters` may match, ordered by id. All topics
    /// are visited only if a first level is a wildcard.
    pub fn relevant_topics<'i, 'f>(
        &self,
        image: &'i Image,
        filters: impl IntoIterator<Item = &'f str>,
    ) -> Vec<&'i Arc<Topic>> {
        let mut levels: Vec<&str> = filters
            .into_iter()
            .map(|filter| topic::split_first_level(filter).0)
            .collect();
        levels.sort_unstable();
        levels.dedup();

        let mut found = Vec::new();
        for level in levels {
            let is_wanted =
                |topic: &&Arc<Topic>| !topic.internal && self.is_relevant(image, level, topic);
            if matches!(level, "+" | "#") {
                found.extend(image.topics_by_id.values().filter(is_wanted));
                continue;
            }

            let names = image
                .mqtt_routes
                .with_closures()
                .filter(|route| mapping::shares_first_level(route, level))
                .map(|route| route.topic.as_str())
                .chain([level, OVERFLOW_TOPIC, mainstem_metadata::PRESENCE_TOPIC]);
            found.extend(names.filter_map(|name| image.topic(name)).filter(is_wanted));
        }

        found.sort_unstable_by_key(|topic| topic.id);
        found.dedup_by_key(|topic| topic.id);
        found
    }

    /// Whether a filter may match records that a Kafka topic holds without a route, judged by the
    /// filter's first level.
    pub fn holds_by_default(&self, image: &Image, filter: &str, kafka_topic: &Topic) -> bool {
        let (first, _) = topic::split_first_level(filter);
        if kafka_topic.is_presence() {
            return [mapping::presence::LEVEL, mapping::presence::ALIAS_LEVEL].contains(&first);
        }
        if matches!(first, "+" | "#") || first == kafka_topic.name {
            return true;
        }
        if kafka_topic.name != OVERFLOW_TOPIC {
            return false;
        }
        // Records of this first level may be in the overflow topic, unless the level has always had
        // its own topic.
        let own = image.topic(first);
        let is_exposed = own.is_some_and(|own| self.access(own) != MqttAccess::None);
        !(is_exposed && was_always_own(image, first))
    }

    /// Returns the Kafka topic of an MQTT topic, if that topic is decided and accepts publishes.
    pub fn known_route(&self, image: &Image, mqtt_topic: &str) -> Option<(Arc<Topic>, Via)> {
        match self.settled(image, mqtt_topic) {
            KnownRoute::To(topic, via) => Some((topic, via)),
            KnownRoute::Rejected | KnownRoute::Open => None,
        }
    }

    /// Returns the Kafka topic of an MQTT topic, deciding and creating the topic if needed. Nothing
    /// is created or recorded for a publish that `rights` deny.
    async fn route(
        self: &Arc<Self>,
        client_id: &str,
        mqtt_topic: &str,
        rights: Option<&MqttRights>,
    ) -> Result<(Arc<Topic>, Via), PublishError> {
        let settled = match self.settled(&self.core.image(), mqtt_topic) {
            KnownRoute::Open => Box::pin(self.decide(mqtt_topic, rights)).await?,
            settled => settled,
        };
        match settled {
            KnownRoute::To(topic, via) => {
                check_write(rights, mqtt_topic, &topic.name)?;
                if matches!(via, Via::Overflow) {
                    self.note_overflow(client_id, mqtt_topic);
                }
                if matches!(via, Via::FirstLevel) && self.may_be_opening(&topic) {
                    Box::pin(self.until_opened()).await;
                }
                Ok((topic, via))
            }
            KnownRoute::Rejected => Err(Rejection::NotAuthorized.into()),
            KnownRoute::Open => Err(PublishError::Transient(
                "no Kafka topic is assigned to the first topic level yet".to_owned(),
            )),
        }
    }

    /// Returns the rule by which an MQTT topic came to a partition, including removed routes.
    /// Returns `None` if no rule leads there, or if the partition no longer accepts publishes.
    pub fn former_route(&self, id: PartitionId, mqtt_topic: &str) -> Option<(Arc<Topic>, Via)> {
        let image = self.core.image();
        image.partition(id)?;
        let topic = image.topics_by_id.get(&id.topic)?;
        let leads_there = |route: &MqttRoute| route.topic == topic.name;
        let via = match image.mqtt_routes.first(mqtt_topic, leads_there) {
            Some(route) => Via::Route(route.clone()),
            None if topic.name == OVERFLOW_TOPIC => Via::Overflow,
            None if topic.name == topic::split_first_level(mqtt_topic).0 => Via::FirstLevel,
            None => return None,
        };
        let is_open = matches!(via, Via::Overflow)
            || matches!(self.access(topic), MqttAccess::Both | MqttAccess::Write);
        is_open.then(|| (topic.clone(), via))
    }

    /// For tests: whether the log has warned that `level` goes to the overflow topic.
    #[doc(hidden)]
    pub fn has_warned_of(&self, level: &str) -> bool {
        self.overflow_notices.was_given(level)
    }

    /// For tests: warns of `level` as a publish at the time `now` would. Returns whether a warning
    /// was logged.
    #[doc(hidden)]
    pub fn warn_of(&self, level: &str, now: Duration) -> bool {
        self.overflow_notices
            .note(level, OverflowCause::default(), now)
    }

    fn note_overflow(&self, client_id: &str, mqtt_topic: &str) {
        let (level, _) = topic::split_first_level(mqtt_topic);
        // Nobody expects a Kafka topic of such a name.
        if level.starts_with('$') {
            return;
        }
        let reason = match mapping::place(mqtt_topic) {
            Place::Overflow => "invalid_kafka_topic_name",
            Place::Own { .. } => match self.core.image().topic(level) {
                Some(own) if self.access(own) == MqttAccess::None => "topic_closed_to_mqtt",
                _ => "created_topics_limit",
            },
        };
        let why = OverflowCause { client_id, reason };
        self.overflow_notices.note(level, why, self.core.env.now());
    }

    /// The access that `mqtt.access` gives MQTT clients to a Kafka topic.
    pub fn access(&self, topic: &Topic) -> MqttAccess {
        mapping::access(topic, &self.core.partitions.topic_config(topic))
    }

    /// Whether the publishes of the first level of `own` go to the overflow topic, because `own` is
    /// closed to MQTT.
    fn diverts(&self, image: &Image, own: &Topic) -> bool {
        let config = self.core.partitions.topic_config(own);
        mapping::access(own, &config) == MqttAccess::None
            && !mapping::rejects_by_default(image, own, &config)
    }

    /// Whether `mqtt.access` rejects the publishes to `mqtt_topic`.
    pub fn is_rejected_by_access(&self, mqtt_topic: &str) -> bool {
        let settled = self.settled(&self.core.image(), mqtt_topic);
        matches!(settled, KnownRoute::Rejected)
    }

    fn settled(&self, image: &Image, mqtt_topic: &str) -> KnownRoute {
        if let Some(route) = image.mqtt_routes.find(mqtt_topic) {
            let Some(topic) = image.topic(&route.topic) else {
                return KnownRoute::Open;
            };
            return match self.access(topic) {
                MqttAccess::Both | MqttAccess::Write => {
                    KnownRoute::To(topic.clone(), Via::Route(route.clone()))
                }
                MqttAccess::Read | MqttAccess::None => KnownRoute::Rejected,
            };
        }

        let overflow = || match image.topic(OVERFLOW_TOPIC) {
            Some(topic) => KnownRoute::To(topic.clone(), Via::Overflow),
            None => KnownRoute::Open,
        };
        let by_access = |own: &Arc<Topic>| match self.access(own) {
            MqttAccess::Both | MqttAccess::Write => KnownRoute::To(own.clone(), Via::FirstLevel),
            MqttAccess::None if self.diverts(image, own) => overflow(),
            MqttAccess::Read | MqttAccess::None => KnownRoute::Rejected,
        };

        let Place::Own { level, .. } = mapping::place(mqtt_topic) else {
            return overflow();
        };
        let own = image.topic(level);
        match (image.routes.get(level).map(|route| route.target), own) {
            (Some(RouteTarget::Overflow), _) => overflow(),
            (Some(_), _) if self.needs_closure_change(image, level) => KnownRoute::Open,
            (Some(RouteTarget::OwnTopic(_)), Some(own)) => by_access(own),
            (None, _) if !has_room_for_route(image) => overflow(),
            // A level that has a Kafka topic must be recorded first, or the leader would reject the
            // publish.
            (None, None) if self.unrecorded.lock().contains(level) => overflow(),
            // The level is not recorded, so a client that invents first levels cannot fill the
            // metadata.
            (None, None) if self.is_full(image) && image.routes.contains_key(MARK_LEVEL) => {
                overflow()
            }
            _ => KnownRoute::Open,
        }
    }

    /// Whether first levels without a Kafka topic are no longer recorded.
    fn is_full(&self, image: &Image) -> bool {
        image.routes.len() + self.unrecorded.lock().len() >= ROUTES_MAX
    }

    /// Whether an undecided first level may have records in the overflow topic.
    fn may_have_overflowed(&self, image: &Image) -> bool {
        image.routes.contains_key(MARK_LEVEL) || self.is_full(image)
    }

    /// Whether `image` shows that no publish of a filter's first level has gone to the overflow
    /// topic. That holds for an undecided level whose decision would have been recorded first.
    pub fn has_never_overflowed(&self, image: &Image, filter: &str) -> bool {
        let (level, _) = topic::split_first_level(filter);
        mapping::may_have_own_topic(level)
            && !image.routes.contains_key(level)
            && !self.may_have_overflowed(image)
    }

    /// The name of the Kafka topic that a publish would go to, without deciding or creating anything.
    pub fn planned_route<'a>(&self, image: &'a Image, mqtt_topic: &'a str) -> &'a str {
        if let Some(route) = image.mqtt_routes.find(mqtt_topic) {
            return &route.topic;
        }
        let Place::Own { level, .. } = mapping::place(mqtt_topic) else {
            return OVERFLOW_TOPIC;
        };
        let route = image.routes.get(level).map(|route| route.target);
        let is_own = match (route, image.topic(level)) {
            (Some(RouteTarget::Overflow), _) => false,
            (None, _) if self.unrecorded.lock().contains(level) => false,
            (None, _) if !has_room_for_route(image) => false,
            (_, Some(own)) => !self.diverts(image, own),
            (Some(RouteTarget::OwnTopic(_)), None) => true,
            (None, None) => !self.is_full(image) && self.may_create(image),
        };
        if is_own { level } else { OVERFLOW_TOPIC }
    }

    /// Decides the destination of an MQTT topic. Decisions run one at a time, because many clients
    /// publish to a new first level at once.
    async fn decide(
        self: &Arc<Self>,
        mqtt_topic: &str,
        rights: Option<&MqttRights>,
    ) -> Result<KnownRoute, PublishError> {
        let check = |image: &Image| match rights {
            Some(_) => {
                let planned = self.planned_route(image, mqtt_topic);
                check_store(rights, image, mqtt_topic, planned)
            }
            None => Ok(()),
        };

        // Check before taking the lock too, so that clients without rights cannot keep the lock
        // from others.
        check(&self.core.image())?;
        let turn = self.deciding.lock().await;
        let image = self.core.image();
        let settled = self.settled(&image, mqtt_topic);
        if !matches!(settled, KnownRoute::Open) {
            return Ok(settled);
        }
        check(&image)?;

        if let Some(route) = image.mqtt_routes.find(mqtt_topic) {
            // The route's topic was deleted, but the route stands.
            let created = self
                .create_target(&route.topic, route.partitions, TopicOrigin::AutoCreated)
                .await;
            created.map_err(|error| PublishError::Transient(error.message))?;
            return Ok(self.settled(&self.core.image(), mqtt_topic));
        }

        if let Place::Own { level, .. } = mapping::place(mqtt_topic) {
            if self.needs_search(&image, level) {
                drop(turn);
                self.decide_by_log(level).await?;
            } else {
                self.decide_level(&image, level).await?;
                if self.needs_closure_change(&self.core.image(), level) {
                    drop(turn);
                    Box::pin(self.change_closure(level)).await?;
                    return Ok(self.settled(&self.core.image(), mqtt_topic));
                }
            }
        }

        let settled = self.settled(&self.core.image(), mqtt_topic);
        if matches!(settled, KnownRoute::Open) {
            check_store(rights, &self.core.image(), mqtt_topic, OVERFLOW_TOPIC)?;
            self.create(OVERFLOW_TOPIC).await?;
        }
        Ok(self.settled(&self.core.image(), mqtt_topic))
    }

    async fn decide_level(
        self: &Arc<Self>,
        image: &Image,
        level: &str,
    ) -> Result<(), PublishError> {
        let route = image.routes.get(level).map(|route| route.target);
        let target = match (route, image.topic(level)) {
            (Some(RouteTarget::Overflow), _) => return Ok(()),
            // The level's topic was deleted, but the decision stands.
            (Some(RouteTarget::OwnTopic(_)), None) if self.may_create(image) => {
                self.create(level).await?;
                return Ok(());
            }
            (Some(RouteTarget::OwnTopic(_)), None) => return Err(Rejection::Quota.into()),
            (Some(RouteTarget::OwnTopic(_)), Some(_)) => return Ok(()),
            (None, _) if !has_room_for_route(image) => return Ok(()),
            (None, _) if self.unrecorded.lock().contains(level) => {
                return Box::pin(self.record_overflowed(level)).await;
            }
            (None, None) if self.is_full(image) => return self.record_mark().await,
            (None, Some(topic)) if self.diverts(image, topic) => RouteTarget::Overflow,
            (None, Some(topic)) => RouteTarget::OwnTopic(topic.id),
            (None, None) if self.may_create(image) => {
                return Box::pin(self.create_own_topic(image, level)).await;
            }
            (None, None) => {
                self.record_mark().await?;
                self.record_later(level);
                return Ok(());
            }
        };
        self.record_route(level, target).await
    }

    async fn record_mark(&self) -> Result<(), PublishError> {
        if self.core.image().routes.contains_key(MARK_LEVEL) {
            return Ok(());
        }
        self.record_route(MARK_LEVEL, RouteTarget::Overflow).await
    }

    async fn record_route(&self, level: &str, target: RouteTarget) -> Result<(), PublishError> {
        let command = Command::DecideRoute {
            level: level.to_owned(),
            target,
        };
        match self.core.metadata.propose(command).await {
            // On `TooManyRoutes`, another node has taken the last slot, and the image shows that.
            Ok(_) | Err(ProposeError::Apply(ApplyError::TooManyRoutes)) => Ok(()),
            Err(error) => Err(PublishError::Transient(error.to_string())),
        }
    }

    fn record_later(self: &Arc<Self>, level: &str) {
        let mut unrecorded = self.unrecorded.lock();
        let is_running = !unrecorded.is_empty();
        unrecorded.insert(level.to_owned());
        drop(unrecorded);
        if !is_running {
            let this = self.clone();
            let first = level.to_owned();
            self.core.spawn("mqtt routes", async move {
                let recording = this.record_unrecorded(first);
                this.core.stop.run_until_cancelled(recording).await;
            });
        }
    }

    async fn record_unrecorded(&self, first: String) {
        let mut next = Some(first);
        while let Some(level) = next {
            while let Err(error) = self.record_overflowed(&level).await {
                tracing::debug!(%error, "failed to record an overflow route; retrying");
                self.core.env.sleep(RETRY_PAUSE).await;
            }
            let mut unrecorded = self.unrecorded.lock();
            unrecorded.remove(&level);
            next = unrecorded.first().cloned();
        }
    }

    /// Records the overflow levels that the background task has not recorded yet. Called when the
    /// node stops.
    pub async fn flush(&self) {
        let levels = self.unrecorded.lock().clone();
        let all = async {
            // Iterate in reverse, towards the background task, which continues meanwhile.
            for level in levels.iter().rev() {
                if !self.core.image().routes.contains_key(level) {
                    self.record_overflowed(level).await?;
                }
            }
            Ok::<(), PublishError>(())
        };
        if !matches!(self.core.env.timeout(APPLY_WAIT, all).await, Ok(Ok(()))) {
            tracing::warn!("failed to record all overflow routes before stopping");
        }
    }

    fn may_create(&self, image: &Image) -> bool {
        let overflow = image.topic(OVERFLOW_TOPIC);
        let exempt = overflow.is_some_and(|topic| topic.origin == TopicOrigin::Mqtt);
        let count = image.topic_index.mqtt_topics() - usize::from(exempt);
        count < self.core.config.mqtt.created_topics_max
            && self
                .core
                .topic_admin
                .check_cluster_partitions(image, 1)
                .is_ok()
    }

    async fn create(&self, name: &str) -> Result<Arc<Topic>, PublishError> {
        let new = self.new_topic(name, 1, TopicOrigin::Mqtt);
        let transient = |error: TopicError| PublishError::Transient(error.message);
        self.core
            .topic_admin
            .ensure_topic(new)
            .await
            .map_err(transient)
    }

    /// Creates the topic of a route. An operator chose the topic, so it is exempt from the count
    /// limit. With the `origin` `AutoCreated`, it is also exempt from the disk share.
    async fn create_target(
        &self,
        name: &str,
        partitions: i32,
        origin: TopicOrigin,
    ) -> Result<Arc<Topic>, TopicError> {
        let new = self.new_topic(name, partitions, origin);
        self.core.topic_admin.ensure_topic(new).await
    }

    fn new_topic(&self, name: &str, partitions: i32, origin: TopicOrigin) -> NewTopic {
        NewTopic {
            name: name.to_owned(),
            partitions,
            replicas: Replicas::Default,
            origin,
            configs: choices::for_mqtt(&self.core.config.mqtt),
        }
    }

    /// Logs a change of the routes, with security also to the audit log.
    fn audit(&self, caller: &Caller, operation: &'static str, filter: &str, topic: &str) {
        tracing::info!(operation, %filter, %topic, "changed MQTT routes");
        if let Some(security) = &self.security {
            let route = format!("route {filter} to {topic}");
            security.audit().changed(caller, operation, &route);
        }
    }
}
