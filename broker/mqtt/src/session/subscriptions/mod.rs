//! The subscriptions of connected sessions: the grants by the rules, the entries in the trie and in
//! shared subscriptions, and the followed partitions.

mod following;
pub(crate) mod grants;
pub(crate) mod imported;
mod replays;
mod starts;
mod subscribe;
mod wide;
mod withheld;

use std::sync::Arc;

use mainstem_broker_core::Core;
use mainstem_broker_mqtt_retained::Retained;
use mainstem_broker_mqtt_routes::Router;

use super::{
    plan::SessionTrie,
    retained::join::RetainedJoins,
    state::SessionEntry,
    store::{Sessions, writer::SessionWriter},
};
use crate::{
    delivery::Deliverer,
    metrics::MqttMetrics,
    publish::Publisher,
    rules::Rules,
    share::{coordinator::Coordinator, members::Members},
    starts::StartFinder,
};

/// The service that handles SUBSCRIBE and UNSUBSCRIBE for this node's sessions, and keeps the
/// subscription trie, the memberships in shared subscriptions and the followed partitions in step
/// with the subscriptions.
pub(crate) struct Subscriptions {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<MqttMetrics>,
    /// The ACLs that decide which part of each subscription is granted. `None` if security is off.
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) router: Arc<Router>,
    pub(crate) retained: Arc<Retained>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) delivery: Arc<Deliverer>,
    pub(crate) trie: Arc<SessionTrie>,
    pub(crate) members: Arc<Members>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) writer: Arc<SessionWriter>,
    pub(crate) starts: Arc<StartFinder>,
    pub(crate) joins: Arc<RetainedJoins>,
}

// === impl Subscriptions ===

impl Subscriptions {
    /// Stops delivery to a session whose connection has ended, by taking the session out of the
    /// trie, the shared subscriptions and the followed partitions. The positions to resume from
    /// stay in the session's state.
    pub(crate) fn detach(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        self.keep_wide(entry);
        self.sessions.online.remove(&entry.number);
        let subscriptions = entry.subscriptions();
        self.metrics.subscriptions.sub(subscriptions.len() as i64);

        let (returned, is_persistent, in_flight) = {
            let mut state = entry.state.lock();
            let in_flight = state.inbox().inflight_count();
            let returned = state.detach(self.core.env.wall_ms());
            (returned, state.is_persistent(), in_flight)
        };

        // I-MQTT-1: leave the trie only after the positions are taken. The position of a follower
        // at the tail moves with the tail, even past records that were not pushed because the
        // session was not in the trie.
        for subscription in subscriptions.iter().filter(|sub| sub.group.is_none()) {
            self.relist(entry, Some(subscription), None);
        }

        entry.handover.notify_waiters();
        self.metrics.inflight.sub(in_flight as i64);
        if is_persistent {
            self.skip_ungranted(entry);
        }

        // Leave the groups first, so that the returned records are not assigned to this session
        // again.
        for group in subscriptions
            .iter()
            .filter_map(|subscription| subscription.group.as_ref())
        {
            self.members.leave(entry, group);
        }
        for (group, partition, offset) in returned {
            group.give_back(partition, offset);
        }
    }
}
