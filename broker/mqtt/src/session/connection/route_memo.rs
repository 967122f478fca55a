//! Caches a connection's last destination until the metadata or the rules change. Most clients
//! publish below one first level, so the cache usually hits.

use std::sync::Arc;

use mainstem_broker_core::LoginRights;
use mainstem_broker_mapping::topic;
use mainstem_broker_mqtt_base::{Publish, PublishError, Rejection};
use mainstem_broker_mqtt_routes::{Via, is_moving};
use mainstem_broker_security::{MqttRights, PublishKind};

use super::handle::Session;
use crate::publish::Destination;

/// The longest topic that a connection keeps in [`LastAllowed`].
const ALLOWED_TOPIC_BYTES_MAX: usize = 256;

/// A connection's cache of the Kafka destination of its last publish, valid until the metadata or
/// the ACLs change.
#[derive(Debug)]
pub(crate) struct RouteMemo {
    version: u64,
    level: String,
    destination: Destination,
    /// The client's compiled ACL rights, against which each publish that hits the cached
    /// destination is checked. `None` without security.
    rights: Option<Arc<MqttRights>>,
    last_allowed: LastAllowed,
}

/// The last publish that the rights of a [`RouteMemo`] allowed. Those rights and the destination
/// are immutable, so the decision holds for as long as that cache is valid.
#[derive(Debug, Default)]
struct LastAllowed {
    topic: String,
    kind: Option<PublishKind>,
}

/// A miss in a connection's cache of the publish destination. The route has to be resolved for this
/// metadata version.
pub(crate) struct Unresolved {
    version: u64,
}

// === impl Session ===

impl Session {
    /// Returns the destination of a publish, if the session's user may write there.
    pub(crate) async fn destination(
        &self,
        mqtt_topic: &str,
        kind: PublishKind,
    ) -> Result<Destination, PublishError> {
        match self.known_destination(mqtt_topic, kind) {
            Ok(known) => known,
            Err(Unresolved { version }) => Box::pin(self.resolve(mqtt_topic, kind, version)).await,
        }
    }

    /// Returns the Kafka destination of a publish from the connection's cache, or a rejection if
    /// the client may not write there. Fails with [`Unresolved`] if the cached destination does not
    /// apply to `mqtt_topic`.
    pub(crate) fn known_destination(
        &self,
        mqtt_topic: &str,
        kind: PublishKind,
    ) -> Result<Result<Destination, PublishError>, Unresolved> {
        let (level, _) = topic::split_first_level(mqtt_topic);
        let image = self.connections.core.image();
        let version = image.version;
        let route = image.mqtt_routes.find(mqtt_topic);

        let mut memo = self.route.lock();
        let known = memo.as_deref_mut().filter(|memo| {
            let mut rights = self.connections.rules.iter().zip(&memo.rights);
            let is_same = match (memo.destination.via(), route) {
                (Via::Route(known), Some(route)) => Arc::ptr_eq(known, route),
                (Via::FirstLevel | Via::Overflow, None) => memo.level == level,
                _ => false,
            };
            memo.version == version
                && is_same
                && !is_moving(&image, mqtt_topic)
                && rights.all(|(rules, rights)| rules.is_current(rights))
        });
        let known = known.ok_or(Unresolved { version })?;

        Ok(if known.allows(mqtt_topic, kind) {
            Ok(known.destination.clone())
        } else {
            Err(Rejection::NotAuthorized.into())
        })
    }

    /// Returns the login rights to store with a retained publish or a Sparkplug birth. The publish's
    /// destination must be cached.
    pub(crate) fn retained_note(&self, publish: &Publish) -> Option<LoginRights> {
        let kind = PublishKind::new(publish.qos, publish.retain);
        let rights = self.route.lock().as_ref()?.rights.clone()?;
        rights.retained_note(&publish.topic, kind)
    }

    /// Finds the Kafka destination of a publish by the routes and ACLs, and caches the result in
    /// the connection for metadata `version`.
    async fn resolve(
        &self,
        mqtt_topic: &str,
        kind: PublishKind,
        version: u64,
    ) -> Result<Destination, PublishError> {
        let (level, _) = topic::split_first_level(mqtt_topic);
        self.connections.delivery.until_granted().await;
        let (caller, rights) = self.caller_and_rights()?;

        let destination = {
            let publisher = &self.connections.publisher;
            let rights = rights.as_deref().map(|rights| rights.for_publish(kind));
            publisher
                .destination(&caller, mqtt_topic, rights.as_deref())
                .await?
        };

        let memo = RouteMemo {
            version,
            level: level.to_owned(),
            destination: destination.clone(),
            rights,
            last_allowed: LastAllowed::default(),
        };
        *self.route.lock() = Some(Box::new(memo));
        Ok(destination)
    }
}

// === impl RouteMemo ===

impl RouteMemo {
    fn allows(&mut self, mqtt_topic: &str, kind: PublishKind) -> bool {
        let Some(rights) = &self.rights else {
            return true;
        };
        let destination = &self.destination;
        let decide = || rights.may_publish(mqtt_topic, destination.kafka_topic(), kind);
        self.last_allowed.check(mqtt_topic, kind, decide)
    }
}

// === impl LastAllowed ===

impl LastAllowed {
    /// Whether a publish is allowed. Calls `decide` unless the publish repeats the last allowed one.
    fn check(&mut self, topic: &str, kind: PublishKind, decide: impl FnOnce() -> bool) -> bool {
        if self.kind == Some(kind) && self.topic == topic {
            return true;
        }
        let is_allowed = decide();
        if is_allowed && topic.len() <= ALLOWED_TOPIC_BYTES_MAX {
            topic.clone_into(&mut self.topic);
            self.kind = Some(kind);
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use mainstem_broker_mapping::QoS;

    use super::*;

    #[test]
    fn only_an_allowed_publish_of_the_same_topic_and_kind_skips_the_rules() {
        let plain = PublishKind::new(QoS::AtLeastOnce, false);
        let retained = PublishKind::new(QoS::AtLeastOnce, true);
        let mut last = LastAllowed::default();
        assert!(!last.check("", plain, || false));
        assert!(last.check("a/b", plain, || true));
        for _ in 0..2 {
            assert!(!last.check("a/c", plain, || false));
            assert!(!last.check("a/b", retained, || false));
            assert!(last.check("a/b", plain, || false));
        }
        let long = "a".repeat(ALLOWED_TOPIC_BYTES_MAX + 1);
        assert!(last.check(&long, plain, || true));
        assert!(!last.check(&long, plain, || false));
    }
}
