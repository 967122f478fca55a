//! Records when the publishes of a first level go to the overflow topic because the level's own
//! Kafka topic is closed to MQTT, and when the publishes return.
//!
//! Such a *closure* is stored as a route into the overflow topic that no publish follows. A closure
//! has a route's boundaries, so subscribers know where the messages are, and get the messages in
//! order. The first publish that finds the topic closed adds the closure, and the first publish
//! that finds the topic open again removes the closure. A topic that only `mqtt.access=auto` closes
//! gets no closure, because its publishes are rejected.
//!
//! Both of those publishes wait for the leaders of both Kafka topics. A closure that has begun
//! lasts until the topic is opened.

use std::sync::Arc;

use mainstem_broker_core::ErrorCode;
use mainstem_broker_mqtt_base::PublishError;
use mainstem_broker_security::AdminError;
use mainstem_config::{MqttAccess, OVERFLOW_TOPIC};
use mainstem_metadata::{
    Applied, Command, Image, RouteTarget,
    mqtt_routes::{RouteChange, RoutePattern},
};

use super::{Router, admin::draft};

// === impl Router ===

impl Router {
    /// Whether a closure of `level` has to begin or end before the level's next publish.
    pub(super) fn needs_closure_change(&self, image: &Image, level: &str) -> bool {
        let target = image.routes.get(level).map(|route| route.target);
        let (Some(RouteTarget::OwnTopic(_)), Some(own)) = (target, image.topic(level)) else {
            return false;
        };
        let is_active = || image.mqtt_routes.active_closure(level).is_some();
        match self.access(own) {
            MqttAccess::None => self.diverts(image, own) && !is_active(),
            MqttAccess::Both | MqttAccess::Write => is_active(),
            MqttAccess::Read => false,
        }
    }

    /// Begins or ends the closure of `level`, unless another publish has. A task settles the change.
    pub(super) async fn change_closure(self: &Arc<Self>, level: &str) -> Result<(), PublishError> {
        let _turn = self.changing.lock().await;
        if !self.needs_closure_change(&self.core.image(), level) {
            return Ok(());
        }
        if self.core.image().topic(OVERFLOW_TOPIC).is_none() {
            self.create(OVERFLOW_TOPIC).await?;
        }
        let version = match Box::pin(self.propose_closure(level)).await {
            Ok(Some(version)) => version,
            Err(error) if self.needs_closure_change(&self.core.image(), level) => {
                return Err(PublishError::Transient(error.message));
            }
            Ok(None) | Err(_) => return Ok(()),
        };
        let this = self.clone();
        self.core.spawn("mqtt routes", async move {
            // If this attempt fails, every node tries again.
            let completing = Box::pin(this.complete(version));
            let _ = this.core.stop.run_until_cancelled(completing).await;
        });
        Ok(())
    }

    /// Proposes the closure change and returns the change's version, or `None` if no change is
    /// needed.
    async fn propose_closure(&self, level: &str) -> Result<Option<u64>, AdminError> {
        self.core.metadata.barrier().await?;
        let image = self.core.image();
        if !self.needs_closure_change(&image, level) {
            return Ok(None);
        }
        let change = match image.mqtt_routes.active_closure(level) {
            Some(closure) => self.prepare_removal(&image, closure).await?,
            None => self.prepare_closure(&image, level).await?,
        };
        let command = Command::AlterMqttRoutes { change };
        match self.core.metadata.propose(command).await? {
            Applied::MqttRoutesAltered { version } => Ok(Some(version)),
            _ => Ok(None),
        }
    }

    async fn prepare_closure(&self, image: &Image, level: &str) -> Result<RouteChange, AdminError> {
        let failed = |why: String| AdminError::new(ErrorCode::InvalidRequest, why);
        let pattern = RoutePattern::parse(&format!("{level}/#"), None)
            .map_err(|error| failed(error.to_string()))?;
        let overflow = image
            .topic(OVERFLOW_TOPIC)
            .ok_or_else(|| failed(format!("{OVERFLOW_TOPIC} was deleted")))?;

        let route = draft(&pattern, OVERFLOW_TOPIC);
        self.check_losers(image, &route).await?;
        let topics = [&**overflow];
        let offsets = self.fence_topics(&topics, 0, 0).await?;
        Ok(RouteChange::Add {
            expected: image.mqtt_routes.version(),
            pattern,
            topic: overflow.id,
            from_now: true,
            admits_producers: false,
            offsets,
            before: None,
        })
    }
}
