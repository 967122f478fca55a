//! The rules and routing compiled from one metadata image, and their update to the next image.

use std::sync::Arc;

use imbl::ordset::DiffItem;
use mainstem_config::MqttAccess;
use mainstem_metadata::{Image, Topic};

use super::{routing::Routing, rule::Change, rule_set::RuleSet};

#[derive(Debug, Clone, Default)]
pub(super) struct CompiledAcls {
    pub(super) image: Arc<Image>,
    pub(super) rules: RuleSet,
    pub(super) routing: Arc<Routing>,
    /// The oldest routing that decides subscriptions like `routing`. Connections share it.
    pub(super) subscription_routing: Arc<Routing>,
    /// Grows when ACLs change, and when a change of routes can change a decision over MQTT.
    pub(super) version: u64,
}

impl CompiledAcls {
    /// The state before the first image, on a node with this `mqtt.sparkplug.metrics.topic`.
    pub(super) fn new(metrics_topic: Option<String>) -> Self {
        Self {
            routing: Arc::new(Routing::new(metrics_topic)),
            ..Self::default()
        }
    }

    /// The state at a later image. `access` gives a topic's `mqtt.access`.
    pub(super) fn advance(&self, image: Arc<Image>, access: impl Fn(&Topic) -> MqttAccess) -> Self {
        let mut next = self.clone();
        let mut has_changed = false;
        // The diff skips the parts that the two sets share.
        for item in self.image.security.acls.diff(&image.security.acls) {
            match item {
                DiffItem::Add(acl) => next.rules.change(Change::Add, acl),
                DiffItem::Remove(acl) => next.rules.change(Change::Remove, acl),
            }
            has_changed = true;
        }
        next.routing = Arc::new(self.routing.advance(&self.image, &image, access));
        if !next.routing.decides_like(&self.subscription_routing) {
            next.subscription_routing = next.routing.clone();
            has_changed |= next.rules.depends_on_routes()
                || !next.routing.metrics_topics.is_empty()
                || !self.routing.metrics_topics.is_empty();
        }
        next.image = image;
        next.version += u64::from(has_changed);
        next
    }
}
