//! The operator's commands on routes: list, explain, add and remove. A change is checked against an
//! image of the metadata, and is checked again if another change commits first.

use std::sync::Arc;

use mainstem_broker_core::{Caller, ErrorCode};
use mainstem_broker_mqtt_base::emqx::EmqxTopics;
use mainstem_broker_security::AdminError;
use mainstem_env::BoxFuture;
use mainstem_metadata::{
    Applied, ApplyError, Command, Image, ProposeError, TopicOrigin,
    mqtt_routes::{Boundary, MqttRoute, RouteChange, RoutePattern, TopicOffsets},
};

use super::{RetainedTopics, Router, boundary::others, explain::RouteDecision, stored, validate};

/// The maximum number of times that a change is checked, when other changes keep coming first.
const ATTEMPTS_MAX: usize = 16;

/// The routes of the cluster. The caller has authorized each call.
#[derive(Clone)]
pub struct Routes {
    router: Arc<Router>,
    retained: Arc<dyn RetainedTopics>,
}

/// A route to add.
#[derive(Debug, Clone)]
pub struct NewRoute {
    /// An MQTT filter whose wildcards may have names: `site/{s}/device/{d}/{rest...}`.
    pub filter: String,
    /// The Kafka topic, which is created if it does not exist.
    pub topic: String,
    /// The key template, such as `{d}`; `None` for the whole MQTT topic.
    pub key: Option<String>,
    /// The partition count that the topic must have. `None` accepts any count, and creates one
    /// partition.
    pub partitions: Option<i32>,
    /// True to add the route although the route's MQTT topics have data stored in other Kafka
    /// topics.
    pub from_now: bool,
}

/// A route in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteInfo {
    /// The filter, as it was written.
    pub filter: String,
    pub topic: String,
    /// The key template; `None` for the whole MQTT topic.
    pub key: Option<String>,
    /// The topic's partition count, or the count that the topic will be created with.
    pub partitions: i32,
    /// True if the route was added regardless of stored data.
    pub from_now: bool,
    /// See [`MqttRoute::admits_producers`].
    pub admits_producers: bool,
}

pub(super) fn invalid(message: impl Into<String>) -> AdminError {
    AdminError::new(ErrorCode::InvalidRequest, message.into())
}

/// Builds a route that is about to be added, with just enough detail to decide which Kafka topics
/// lose MQTT topics.
pub(super) fn draft(pattern: &RoutePattern, topic: &str) -> MqttRoute {
    MqttRoute {
        pattern: pattern.clone(),
        topic: topic.to_owned(),
        partitions: 1,
        from_now: true,
        admits_producers: false,
        added: Boundary::default(),
        removed: None,
    }
}

/// Whether a new route [admits producers](MqttRoute::admits_producers). A route for `#` would otherwise
/// hide the producers' records of every other topic. But it is tried before the closures, and a removed
/// route leaves the table in the end, so it would uncover the records that those hide.
fn may_admit_producers(image: &Image, pattern: &RoutePattern) -> bool {
    let table = &image.mqtt_routes;
    let hides_records = |route: &Arc<MqttRoute>| !route.is_active() && !route.admits_producers;
    pattern.plain() == "#" && table.closures().is_empty() && !table.all().iter().any(hides_records)
}

fn contended() -> AdminError {
    let message = "the routes keep changing concurrently; try again";
    AdminError::new(ErrorCode::RequestTimedOut, message)
}

// === impl RouteInfo ===

impl RouteInfo {
    pub(super) fn of(image: &Image, route: &MqttRoute) -> Self {
        let topic = image.topic(&route.topic);
        let present = topic.and_then(|topic| i32::try_from(topic.partitions.len()).ok());
        Self {
            filter: route.pattern.filter().to_owned(),
            topic: route.topic.clone(),
            key: route.pattern.key_template().map(str::to_owned),
            partitions: present.unwrap_or(route.partitions),
            from_now: route.from_now,
            admits_producers: route.admits_producers,
        }
    }
}

// === impl Routes ===

impl Routes {
    /// Returns the routes that this node knows, in the order in which they are tried.
    pub fn list(&self) -> Vec<RouteInfo> {
        let image = self.router.core.image();
        let routes = image.mqtt_routes.active();
        routes.map(|route| RouteInfo::of(&image, route)).collect()
    }

    /// Returns the destination of a publish to `mqtt_topic`, and the reason. For a delayed publish,
    /// the destination is the one at the due time. Nothing is created or decided.
    ///
    /// # Errors
    /// Code 42 if no client may publish to the topic.
    pub fn explain(&self, mqtt_topic: &str) -> Result<RouteDecision, AdminError> {
        let topics = EmqxTopics::new(self.router.core.config.mqtt.emqx_topics);
        self.router.explain(topics.target(mqtt_topic))
    }

    /// Checks a filter as [`Self::add`] does, without a node.
    ///
    /// # Errors
    /// 42 if the filter is malformed, or names the broker's own topics.
    pub fn validate_filter(filter: &str) -> Result<(), AdminError> {
        validate::pattern(filter, None).map(drop)
    }

    /// Adds a route in front of the first wider route, or else last, and audits the change. When
    /// the call returns, every reachable node follows the route.
    ///
    /// # Errors
    /// 42 with the reason for a rejection, and a retriable code if the quorum or a partition is
    /// unavailable.
    pub fn add<'a>(
        &'a self,
        caller: &'a Caller,
        new: &'a NewRoute,
    ) -> BoxFuture<'a, Result<RouteInfo, AdminError>> {
        self.add_route(caller, new, TopicOrigin::AutoCreated)
    }

    /// Like [`Self::add`], for an import. Its topic takes whatever devices publish, so it is in the
    /// disk share, like a topic that a publish has created.
    ///
    /// # Errors
    /// As for [`Self::add`].
    pub fn add_imported<'a>(
        &'a self,
        caller: &'a Caller,
        new: &'a NewRoute,
    ) -> BoxFuture<'a, Result<RouteInfo, AdminError>> {
        self.add_route(caller, new, TopicOrigin::Mqtt)
    }

    fn add_route<'a>(
        &'a self,
        caller: &'a Caller,
        new: &'a NewRoute,
        origin: TopicOrigin,
    ) -> BoxFuture<'a, Result<RouteInfo, AdminError>> {
        Box::pin(async move {
            let core = &self.router.core;
            let router = &self.router;
            let pattern = validate::pattern(&new.filter, new.key.as_deref())?;

            let _turn = router.changing.lock().await;
            for attempt in 0..ATTEMPTS_MAX {
                let image = self.present_image().await?;
                let same = image
                    .mqtt_routes
                    .active()
                    .find(|route| route.pattern == pattern && route.topic == new.topic);
                // A proposal that is repeated after a failover conflicts with itself.
                let version = match same {
                    Some(route) if attempt > 0 => Some(route.added.version),
                    _ => {
                        let change = self.prepare_addition(&image, &pattern, new, origin).await?;
                        self.propose(change).await?
                    }
                };
                let Some(version) = version else { continue };

                router.audit(caller, "add-route", &new.filter, &new.topic);
                router.complete(version).await?;
                let image = core.image();
                let added = image
                    .mqtt_routes
                    .all()
                    .iter()
                    .find(|route| route.added.version == version);
                return Ok(RouteInfo::of(&image, added.ok_or_else(contended)?));
            }
            Err(contended())
        })
    }

    /// Removes the route with this filter, ignoring the names of wildcards, and audits the change.
    /// The route's records stay readable under their MQTT topics.
    ///
    /// # Errors
    /// 91 if there is no such route, and a retriable code as for [`Self::add`].
    pub fn remove<'a>(
        &'a self,
        caller: &'a Caller,
        filter: &'a str,
    ) -> BoxFuture<'a, Result<RouteInfo, AdminError>> {
        Box::pin(async move {
            let router = &self.router;
            let pattern = validate::pattern(filter, None)?;

            let _turn = router.changing.lock().await;
            let image = self.present_image().await?;
            let route = image
                .mqtt_routes
                .active()
                .find(|route| route.pattern.plain() == pattern.plain())
                .ok_or_else(|| {
                    let message = format!("no route has the filter {filter}");
                    AdminError::new(ErrorCode::ResourceNotFound, message)
                })?;

            let version = self.end(route).await?;
            router.audit(caller, "remove-route", filter, &route.topic);
            router.complete(version).await?;
            Ok(RouteInfo::of(&image, route))
        })
    }

    /// Ends a route, and returns the metadata version of the removal.
    async fn end(&self, route: &MqttRoute) -> Result<u64, AdminError> {
        let id = route.added.version;
        for _ in 0..ATTEMPTS_MAX {
            let image = self.present_image().await?;
            let routes = image.mqtt_routes.all();
            let Some(route) = routes.iter().find(|route| route.added.version == id) else {
                return Ok(image.version);
            };
            if let Some(removed) = &route.removed {
                return Ok(removed.version);
            }
            let change = self.router.prepare_removal(&image, route).await?;
            if let Some(version) = self.propose(change).await? {
                return Ok(version);
            }
        }
        Err(contended())
    }

    /// Returns an image with all metadata that was committed before the call.
    async fn present_image(&self) -> Result<Arc<Image>, AdminError> {
        self.router.core.metadata.barrier().await?;
        Ok(self.router.core.image())
    }

    /// Checks a new route against `image`, and only then creates the route's topic.
    async fn prepare_addition(
        &self,
        image: &Image,
        pattern: &RoutePattern,
        new: &NewRoute,
        origin: TopicOrigin,
    ) -> Result<RouteChange, AdminError> {
        let router = &self.router;
        if image.is_restoring() {
            return Err(invalid(
                "a backup is being restored; add the route after that",
            ));
        }
        let before = validate::place_in_list(image, pattern)?;
        validate::target(router, image, new)?;
        if !new.from_now {
            stored::check_none(router, &*self.retained, image, pattern.plain()).await?;
        }

        let partitions = new.partitions.unwrap_or(1);
        let route = draft(pattern, &new.topic);
        router.check_losers(image, &route).await?;
        let topic = router.create_target(&new.topic, partitions, origin).await?;
        let offsets = match image.topic_by_id(topic.id) {
            Some(_) => router.measure(&[&topic]).await?,
            // The topic is new, and the leaders may not have opened the partitions yet.
            None => TopicOffsets::new(),
        };

        Ok(RouteChange::Add {
            expected: image.mqtt_routes.version(),
            pattern: pattern.clone(),
            topic: topic.id,
            from_now: new.from_now,
            admits_producers: may_admit_producers(image, pattern),
            offsets,
            before,
        })
    }

    /// Proposes a change and returns the change's version. Returns `None` if the change must be
    /// checked again.
    async fn propose(&self, change: RouteChange) -> Result<Option<u64>, AdminError> {
        let command = Command::AlterMqttRoutes { change };
        match self.router.core.metadata.propose(command).await {
            Ok(Applied::MqttRoutesAltered { version }) => Ok(Some(version)),
            Ok(_)
            | Err(ProposeError::Apply(ApplyError::MqttRoutesChanged | ApplyError::UnknownTopic)) => {
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }
}

// === impl Router ===

impl Router {
    /// The operator's handle on the routes, which checks a new route against `retained`.
    pub fn admin(self: &Arc<Self>, retained: Arc<dyn RetainedTopics>) -> Routes {
        let router = self.clone();
        Routes { router, retained }
    }

    /// The change that ends a route which is active in `image`.
    pub(super) async fn prepare_removal(
        &self,
        image: &Image,
        route: &MqttRoute,
    ) -> Result<RouteChange, AdminError> {
        // Only a route's last change can be settled.
        if !route.added.is_settled {
            self.complete(route.added.version).await?;
        }
        let removed = MqttRoute {
            removed: Some(Boundary::default()),
            ..route.clone()
        };
        self.check_losers(image, &removed).await?;
        let successors = others(image, route);
        Ok(RouteChange::Remove {
            expected: image.mqtt_routes.version(),
            route: route.added.version,
            offsets: self.measure(&successors).await?,
        })
    }
}

impl std::fmt::Debug for Routes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Routes").finish_non_exhaustive()
    }
}
