//! One node's count of the sessions that will get a message.
//!
//! The subscription trie has neither offline sessions nor the filters that the ACLs have narrowed,
//! so the count visits every session. A parked session is decoded only if a filter matches.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
    time::Duration,
};

use mainstem_admin_types::common::Error;
use mainstem_broker_mapping::{
    QoS, replay,
    topic::{self, ParsedFilter},
};
use mainstem_broker_mqtt_base::is_readable;
use mainstem_broker_security::MqttRights;
use serde::{Deserialize, Serialize};

use super::near_miss::{self, Mistake};
use crate::{
    operator::{AdminParts, offline::OfflineSessions},
    rules::Rules,
    session::state::{SessionEntry, subscription::Subscription},
};

/// The time after which a node stops counting, and reports a lower bound.
const COUNT_TIME: Duration = Duration::from_millis(900);
/// The number of near misses that a node reports, of which the caller may see only some.
const NEAR_MISSES_MAX: usize = 8;
/// The maximum bytes of the names of the matching shared subscriptions that a node reports.
const GROUP_BYTES_MAX: usize = 1 << 20;

/// The reason why a matching subscription will not deliver a message. A later reason is closer to
/// a delivery.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Miss {
    Access,
    Acl,
    SubscriptionQos,
    MessageQos,
}

/// The number of sessions that miss a message for one reason, with one subscription as an example.
#[derive(Serialize, Deserialize)]
pub(super) struct Missed {
    pub(super) sessions: u64,
    pub(super) client_id: String,
    pub(super) filter: String,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct NodeRecipients {
    pub(super) online: u64,
    pub(super) offline: u64,
    /// The shared subscriptions that will get the message, each with whether a member is online.
    pub(super) groups: BTreeMap<String, bool>,
    pub(super) missed: BTreeMap<Miss, Missed>,
    /// The filters that nearly match the topic.
    pub(super) near_misses: Vec<String>,
    pub(super) is_partial: bool,
}

struct RecipientCount<'a> {
    rules: Option<&'a Rules>,
    topic: &'a str,
    qos: QoS,
    /// The Kafka topic that will store the message.
    stored_in: Option<&'a str>,
    /// True if `mqtt.access` closes that Kafka topic to subscribers.
    is_closed: bool,
    /// The client ids with a matching subscription. A session can be both in memory and stored.
    counted: HashSet<Arc<str>>,
    near_misses: BTreeSet<(Mistake, String)>,
    group_bytes: usize,
    found: NodeRecipients,
}

pub(crate) async fn here(
    parts: &AdminParts,
    topic: &str,
    qos: u8,
) -> Result<NodeRecipients, Error> {
    let invalid = || Error::Invalid("the QoS must be 0, 1 or 2".to_owned());
    let env = &parts.core.env;
    let deadline = env.now() + COUNT_TIME;
    let image = parts.core.image();
    let stored_in = parts.router.read_from(&image, topic);
    let kafka_topic = stored_in.and_then(|name| image.topic(name));
    let mut count = RecipientCount {
        rules: parts.rules.as_deref(),
        topic,
        qos: QoS::from_bits(qos).ok_or_else(invalid)?,
        stored_in,
        is_closed: kafka_topic.is_some_and(|stored| !is_readable(&parts.core, stored)),
        counted: HashSet::new(),
        near_misses: BTreeSet::new(),
        group_bytes: 0,
        found: NodeRecipients::default(),
    };

    let sessions = &parts.sessions.sessions;
    let mut loaded = sessions.entries.runs();
    let mut offline = OfflineSessions::new(sessions);
    while let Some(entries) = loaded.next().or_else(|| {
        offline.step_where(|_, stored| stored.filters().any(|full| count.examine_stored(full)))
    }) {
        for entry in entries {
            count.add(&entry);
        }
        if env.now() >= deadline {
            count.found.is_partial = true;
            break;
        }
        tokio::task::yield_now().await;
    }

    count.found.near_misses = count
        .near_misses
        .into_iter()
        .map(|(_, filter)| filter)
        .collect();
    Ok(count.found)
}

impl Miss {
    pub(super) const ALL: [Self; 4] = [
        Self::Access,
        Self::Acl,
        Self::SubscriptionQos,
        Self::MessageQos,
    ];
}

impl RecipientCount<'_> {
    /// Returns whether a plain filter matches the topic, and otherwise notes a near miss.
    fn examine(&mut self, filter: &str) -> bool {
        if topic::matches(filter, self.topic) {
            return true;
        }
        if self.counted.is_empty()
            && let Some(mistake) = near_miss::mistake(filter, self.topic)
        {
            self.near_misses.insert((mistake, filter.to_owned()));
            if self.near_misses.len() > NEAR_MISSES_MAX {
                self.near_misses.pop_last();
            }
        }
        false
    }

    /// Like [`Self::examine`], for a filter that may begin with `$share` or `$replay`.
    fn examine_stored(&mut self, full: &str) -> bool {
        if !full.starts_with('$') {
            return self.examine(full);
        }
        match replay::parse_subscription(full) {
            Some((_, ParsedFilter::Plain(filter) | ParsedFilter::Shared { filter, .. })) => {
                self.examine(filter)
            }
            None => false,
        }
    }

    fn add(&mut self, entry: &SessionEntry) {
        let state = entry.state.lock();
        if state.is_over() || state.is_released() {
            return;
        }

        let matching: Vec<_> = state
            .subscriptions()
            .values()
            .filter(|one| self.examine(&one.filter) && !state.is_outside(self.topic))
            .cloned()
            .collect();
        if matching.is_empty() || !self.counted.insert(entry.client_id.clone()) {
            return;
        }

        let is_online = state.is_online();
        let caller = state.caller().clone();
        drop(state);

        let rights = self.rules.map(|rules| rules.compile(&caller));
        let mut has_own_copy = false;
        let mut is_member = false;
        let mut closest = None;
        for subscription in &matching {
            match self.miss(subscription, is_online, rights.as_ref()) {
                Some(miss) => closest = closest.max(Some((miss, &subscription.full))),
                None if subscription.group.is_some() => {
                    is_member = true;
                    self.add_group(&subscription.full, is_online);
                }
                None => has_own_copy = true,
            }
        }

        if has_own_copy && is_online {
            self.found.online += 1;
        } else if has_own_copy {
            self.found.offline += 1;
        } else if !is_member && let Some((miss, filter)) = closest {
            let missed = self.found.missed.entry(miss).or_insert_with(|| Missed {
                sessions: 0,
                client_id: entry.client_id.to_string(),
                filter: filter.to_string(),
            });
            missed.sessions += 1;
        }
    }

    fn add_group(&mut self, name: &str, is_online: bool) {
        if let Some(has_online_member) = self.found.groups.get_mut(name) {
            *has_online_member |= is_online;
        } else if self.group_bytes + name.len() > GROUP_BYTES_MAX {
            self.found.is_partial = true;
        } else {
            self.group_bytes += name.len();
            self.found.groups.insert(name.to_owned(), is_online);
        }
    }

    /// Returns the reason why a matching subscription will not deliver the message.
    fn miss(
        &self,
        subscription: &Subscription,
        is_online: bool,
        rights: Option<&MqttRights>,
    ) -> Option<Miss> {
        let qos = subscription.options.qos;
        let allows = |rights: &MqttRights| {
            let group = subscription.group.as_ref().map(|group| group.group_name());
            let granted = rights.grant(&subscription.filter, group, qos);
            granted
                .iter()
                .any(|filter| topic::matches(filter, self.topic))
                && rights.may_deliver(self.topic, self.stored_in, qos.min(self.qos))
        };
        if self.is_closed {
            Some(Miss::Access)
        } else if !rights.is_none_or(allows) {
            Some(Miss::Acl)
        } else if is_online || subscription.replay.is_some() {
            None
        } else if qos == QoS::AtMostOnce && subscription.is_plain() {
            Some(Miss::SubscriptionQos)
        } else {
            (self.qos == QoS::AtMostOnce).then_some(Miss::MessageQos)
        }
    }
}
