//! Narrows a session's subscriptions to the part that the rules grant.
//!
//! A subscription is stored as the client asked for it. The trie and the follower get the
//! intersection with the Allows, which is computed at SUBSCRIBE, at CONNECT and whenever the rules
//! change. A shared subscription is granted whole or not at all. Without the right, the group
//! treats the session like a member without a connection. A stored subscription that reaches outside
//! the client's present mount point is narrowed in the same way.
//!
//! A partition that is requested and not granted is not followed, but has a position, which moves
//! to the partition's end when the connection ends. A later grant then delivers the messages
//! published since, and not the whole history.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use mainstem_broker_follower::StartAt;
use mainstem_broker_mqtt_base::partitions_of;
use mainstem_broker_security::MqttRights;
use mainstem_metadata::{Image, Topic};
use mainstem_record::{Offset, PartitionId, TopicId};

use super::Subscriptions;
use crate::{
    mount::MountPoint,
    session::{
        pace::pace,
        plan::Subscriber,
        state::{
            SessionEntry, SessionState,
            subscription::{Narrowed, Subscription},
        },
    },
};

/// A cache of the end offsets of Kafka topics, so that one change of the ACLs fetches each topic's
/// ends once for all sessions.
#[derive(Default)]
pub(crate) struct PresentEnds(HashMap<TopicId, Vec<(PartitionId, Offset)>>);

/// A subscription before and after a change of the ACLs has altered which part of its filter is
/// allowed.
struct GrantChange {
    former: Arc<Subscription>,
    granted: Arc<Subscription>,
}

// === impl Subscriptions ===

impl Subscriptions {
    /// Returns the subscription `asked` with its filter narrowed to the `mount_point` and to what
    /// `rights` allow, or `None` if the allowed part is unchanged.
    pub(crate) fn grant(
        &self,
        rights: Option<&MqttRights>,
        mount_point: Option<&MountPoint>,
        asked: &Subscription,
    ) -> Option<Subscription> {
        if rights.is_none() && mount_point.is_none() && asked.narrowed.is_none() {
            return None;
        }
        let filters = asked.filters_within(rights, mount_point);
        let former = asked.filters().iter().map(|filter| &**filter);
        (!former.eq(filters.iter().map(String::as_str))).then(|| Subscription {
            narrowed: self.narrowed(&asked.filter, filters),
            ..asked.clone()
        })
    }

    /// Wraps the parts of `filter` that the ACLs allow for keeping in a subscription. Returns
    /// `None` if the whole filter is allowed.
    pub(crate) fn narrowed(&self, filter: &str, granted: Vec<String>) -> Option<Arc<Narrowed>> {
        (granted != [filter]).then(|| {
            Arc::new(Narrowed {
                number: self.sessions.next_number(),
                filters: granted.into_iter().map(Arc::from).collect(),
            })
        })
    }

    /// Whether a subscription's granted filters may match records of a Kafka topic.
    pub(crate) fn wants(&self, image: &Image, subscription: &Subscription, topic: &Topic) -> bool {
        subscription
            .filters()
            .iter()
            .any(|filter| self.router.is_relevant(image, filter, topic))
    }

    /// Replaces a session's subscription `removed` by `added` in the node's subscription trie, in
    /// one step, so that dispatchers see no gap. Neither subscription may be shared.
    ///
    /// I-MQTT-14: the node's tail filters change under the trie's lock.
    pub(crate) fn relist(
        &self,
        entry: &Arc<SessionEntry>,
        removed: Option<&Subscription>,
        added: Option<&Arc<Subscription>>,
    ) {
        let mut trie = self.trie.write();
        if let Some(removed) = removed {
            for filter in removed.filters() {
                if trie.remove(filter, removed.number(entry.number)).is_some() {
                    self.core.routing.remove_tail_filter(filter);
                }
            }
        }
        if let Some(added) = added {
            for filter in added.filters() {
                let subscriber = Subscriber {
                    entry: entry.clone(),
                    subscription: added.clone(),
                };
                let replaced = trie.insert(filter, added.number(entry.number), subscriber);
                if replaced.is_none() {
                    self.core.routing.add_tail_filter(filter);
                }
            }
        }
    }

    /// Narrows the subscriptions of a resuming session to what the ACLs and the mount point allow
    /// the connecting client.
    pub(crate) fn grant_stored(&self, state: &mut SessionState) {
        let rules = self.rules.as_deref();
        let rights = rules.map(|rules| state.rights(rules).rights().clone());
        let mount_point = state.mount_point().map(Arc::as_ref);
        let all = state.subscriptions().values();
        if let Some(mount_point) = mount_point
            && let Some(outside) = all.clone().find(|one| !mount_point.contains(&one.filter))
        {
            tracing::warn!(
                client_id = %state.caller().client_id,
                reason = "mount_point",
                filter = &*outside.full,
                "a resumed session has a subscription outside its mount point"
            );
        }
        let granted = all.filter_map(|one| self.grant(rights.as_deref(), mount_point, one));
        let granted: Vec<_> = granted.map(Arc::new).collect();
        state.regrant(granted);
        if let Some((rules, rights)) = rules.zip(rights) {
            state.note_granted(rules, &rights);
        }
    }

    /// Narrows or widens the subscriptions of all online sessions to what the current ACLs allow.
    pub(crate) async fn regrant_all(self: &Arc<Self>) {
        let mut ends = PresentEnds::default();
        for (at, entry) in self.sessions.all_online().into_iter().enumerate() {
            pace(at).await;
            if let Ok(_control) = entry.control.try_lock() {
                if !entry.state.lock().subscriptions().is_empty() {
                    self.regrant(&entry, &mut ends).await;
                }
                continue;
            }
            // This session may be waiting for a disk, and the other sessions must not wait with it.
            let subscriptions = self.clone();
            self.core.spawn("mqtt grants", async move {
                let _control = entry.control.lock().await;
                subscriptions
                    .regrant(&entry, &mut PresentEnds::default())
                    .await;
            });
        }
    }

    /// Narrows or widens a session's subscriptions to what the current ACLs allow, and returns the
    /// session's rights, or `None` without security. The caller holds `control`. The call is cancel
    /// safe.
    pub(crate) async fn regrant(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        ends: &mut PresentEnds,
    ) -> Option<Arc<MqttRights>> {
        let rules = self.rules.as_ref()?;
        let (rights, mount_point, all): (_, _, Vec<_>) = {
            let mut state = entry.state.lock();
            let is_online = state.is_online();
            let present = state.rights(rules);
            let rights = present.rights().clone();
            if present.is_granted() || !is_online {
                return Some(rights);
            }
            let all = state.subscriptions().values().cloned().collect();
            (rights, state.mount_point().cloned(), all)
        };

        let mut changes = Vec::new();
        for (at, former) in all.iter().enumerate() {
            pace(at).await;
            let granted = self.grant(Some(&rights), mount_point.as_deref(), former);
            changes.extend(granted.map(|granted| GrantChange {
                former: former.clone(),
                granted: Arc::new(granted),
            }));
        }
        if !changes.is_empty() {
            let cursors = Box::pin(self.opened_by(&changes, &all, ends)).await;
            self.apply_grants(entry, &changes, cursors);
        }

        let returned = entry.state.lock().end_regrant(rules, &rights);
        rules.count_skipped(returned.len());
        for (group, partition, offset) in returned {
            group.give_back(partition, offset);
        }
        entry.notify.notify_one();

        Box::pin(self.report_all_withheld(entry, &rights)).await;
        Some(rights)
    }

    /// Returns the end offsets of the partitions that a change of ACLs newly lets the session read,
    /// where none of the `former` subscriptions did. Delivery starts there, because earlier records
    /// were published while the session could not read them.
    async fn opened_by(
        &self,
        changes: &[GrantChange],
        former: &[Arc<Subscription>],
        ends: &mut PresentEnds,
    ) -> Vec<(PartitionId, Offset)> {
        let image = self.core.image();
        let mut opened = Vec::new();
        let granted = changes.iter().flat_map(|change| change.granted.filters());
        for topic in self
            .router
            .relevant_topics(&image, granted.map(|filter| &**filter))
        {
            let wants = |own: &Subscription| own.is_plain() && self.wants(&image, own, topic);
            if !changes.iter().any(|change| wants(&change.granted))
                || former.iter().any(|subscription| wants(subscription))
            {
                continue;
            }

            let known = match ends.0.remove(&topic.id) {
                Some(known) => known,
                // Without a leader, the session resumes at its cursor and misses nothing.
                None => self.starts.ends_of(topic).await.unwrap_or_default(),
            };
            opened.extend_from_slice(&known);
            ends.0.insert(topic.id, known);
        }
        opened
    }

    fn apply_grants(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        changes: &[GrantChange],
        cursors: Vec<(PartitionId, Offset)>,
    ) {
        {
            let mut state = entry.state.lock();
            state.park_at(cursors);
            state.regrant(changes.iter().map(|change| change.granted.clone()));
        }
        for GrantChange { former, granted } in changes {
            match &granted.group {
                None => self.relist(entry, Some(former), Some(granted)),
                Some(_) if granted.is_granted() => self.members.join(entry, granted),
                Some(group) => self.members.leave(entry, group),
            }
        }
        let granted = changes.iter().map(|change| &change.granted);
        self.follow_subscribed(entry, granted, StartAt::Left);
        self.skip_ungranted(entry);
        self.sessions.mark_dirty(entry);
    }

    /// Stops reading the Kafka topics that a session's filters match but the ACLs or the mount point
    /// deny, and moves the session's positions there to the ends.
    pub(crate) fn skip_ungranted(&self, entry: &SessionEntry) {
        if self.rules.is_none() && entry.state.lock().mount_point().is_none() {
            return;
        }
        let own: Vec<_> = {
            let state = entry.state.lock();
            state
                .subscriptions()
                .values()
                .filter(|sub| sub.is_plain())
                .cloned()
                .collect()
        };
        if own.iter().all(|sub| sub.narrowed.is_none()) {
            return;
        }

        let image = self.core.image();
        let is_ungranted = |topic: &&Arc<Topic>| {
            !own.iter().any(|sub| self.wants(&image, sub, topic))
                && self.delivery.is_readable(topic)
        };
        let mut topics = HashSet::new();
        let mut ends = Vec::new();
        let asked = self
            .router
            .relevant_topics(&image, own.iter().map(|sub| &*sub.filter));
        for topic in asked.into_iter().filter(is_ungranted) {
            topics.insert(topic.id);
            ends.extend(partitions_of(topic).filter_map(|id| {
                let reader = self.core.routing.reader(id).ok()?;
                Some((id, reader.ends().committed_end))
            }));
        }

        entry.state.lock().skip_topics(&topics, ends);
    }
}
