//! The identity of a shared subscription.

use std::sync::Arc;

use mainstem_broker_mapping::topic;
use mainstem_broker_security::MqttRights;

/// The identity of a shared subscription, which consists of the group name and the topic filter.
#[derive(Debug)]
pub(crate) struct SharedFilter {
    /// The shared subscription's identity as `{group}/{filter}`.
    pub(super) name: Arc<str>,
}

// === impl SharedFilter ===

impl SharedFilter {
    pub(crate) fn new(group: &str, filter: &str) -> Arc<Self> {
        let name = Arc::from(format!("{group}/{filter}"));
        Arc::new(Self { name })
    }

    /// Returns the group name without the filter.
    pub(crate) fn group_name(&self) -> &str {
        topic::split_first_level(&self.name).0
    }

    /// Whether a session with these ACL rights may be a member of this shared subscription.
    pub(super) fn admits(&self, rights: &MqttRights) -> bool {
        rights.may_share(self.group_name(), filter_of(&self.name))
    }
}

/// Returns the topic filter of a shared subscription whose `name` is `{group}/{filter}`.
pub(crate) fn filter_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(_, filter)| filter)
}
