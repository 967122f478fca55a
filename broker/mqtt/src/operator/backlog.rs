//! Counts a session's backlog for operators by reading the log from the session's positions. The
//! count moves no cursor.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_admin_types::{
    common::Binary,
    mqtt::{Backlog, MessageCount, Waiting},
};
use mainstem_broker_follower::{ReadRequest, StartAt};
use mainstem_broker_mapping::{self as mapping, QoS, Source};
use mainstem_broker_mqtt_base::{
    partitions_of,
    scan::{Scanned, inspect},
};
use mainstem_broker_security::MqttRights;
use mainstem_metadata::Topic;
use mainstem_record::{Offset, PartitionId};

use super::{inputs::CountInputs, sessions::SessionAdmin, tracer::cut};
use crate::{
    delivery::Reading,
    session::{
        inbox::matcher::Matcher,
        state::{SessionEntry, subscription::Subscription},
    },
    trie::Scratch,
};

/// The maximum bytes of the log that are read to count one session's backlog, when an operator
/// inspects that single device.
const DEVICE_BYTES_MAX: usize = 32 << 20;
/// The maximum bytes of the log that are read to count each session's backlog, for a list of
/// devices or the node's totals.
const FLEET_BYTES_MAX: usize = 4 << 20;
/// The longest time that counting a session's backlog may take, including the wait for other
/// counts. A calling node waits twice as long.
const COUNT_WAIT: Duration = Duration::from_secs(5);
/// The number of a session's oldest undelivered messages that a backlog report lists.
const LISTED_MAX: usize = 20;

/// The reason why a session's backlog is counted, which decides how much of the log may be read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Device,
    Listing,
    /// The backlog is counted for the node's totals of waiting messages, in the background. That
    /// scan repeats often, so it never reads the object store. The scan paces itself, and takes
    /// no turn from an operator.
    Totals,
}

/// Counts the backlogs of sessions, each up to the same ends of the partitions.
pub(super) struct BacklogCounter<'a> {
    admin: &'a SessionAdmin,
    purpose: Purpose,
    pub(super) inputs: CountInputs,
}

/// The running count of the undelivered messages in one MQTT session's backlog.
struct BacklogCount<'a> {
    admin: &'a SessionAdmin,
    /// The ACL rights of the session whose backlog is counted, so that denied messages are left
    /// out. The first read compiles the rights. `None` without security.
    rights: Option<MqttRights>,
    backlog: Backlog,
    /// The node's uptime at which the first counted message expires, or zero after a failed read.
    valid_until: Duration,
}

/// Returns the filters of a session's plain subscriptions of QoS 1 and 2.
fn reliable_filters(entry: &SessionEntry) -> Vec<Arc<str>> {
    let state = entry.state.lock();
    state
        .subscriptions()
        .values()
        .filter(|one| one.is_plain() && one.options.qos != QoS::AtMostOnce)
        .map(|one| one.filter.clone())
        .collect()
}

// === impl BacklogCounter ===

impl<'a> BacklogCounter<'a> {
    pub(super) fn new(admin: &'a SessionAdmin, purpose: Purpose) -> Self {
        Self {
            admin,
            purpose,
            inputs: CountInputs::new(admin),
        }
    }

    /// Counts the QoS 1 and 2 messages that are yet to be sent to a session.
    pub(super) async fn backlog(&mut self, entry: &SessionEntry) -> Backlog {
        let admin = self.admin;
        let mut count = BacklogCount {
            admin,
            rights: None,
            backlog: Backlog::default(),
            valid_until: Duration::MAX,
        };
        let counting = Box::pin(self.run(entry, &mut count));
        let counted = admin.core.env.timeout(COUNT_WAIT, counting).await;
        if counted.is_err() {
            count.valid_until = Duration::ZERO;
        }
        self.inputs.expire_at(count.valid_until);
        Backlog {
            complete: matches!(counted, Ok(true)),
            ..count.backlog
        }
    }

    /// Counts the backlog, and the messages in flight if the session is offline. Those messages
    /// were sent to a connection that was probably dead already, and will be sent again.
    pub(super) async fn waiting(&mut self, entry: &SessionEntry) -> MessageCount {
        let backlog = self.backlog(entry).await;
        let state = entry.state.lock();
        let unacknowledged = if state.is_online() {
            0
        } else {
            state.inbox().inflight_count()
        };
        MessageCount {
            messages: backlog.messages + unacknowledged as u64,
            complete: backlog.complete,
        }
    }

    /// Counts a session's undelivered messages into `count`, by reading the log from the session's
    /// positions. Returns whether every partition was read to the end.
    async fn run(&mut self, entry: &SessionEntry, count: &mut BacklogCount<'_>) -> bool {
        let filters = reliable_filters(entry);
        if filters.is_empty() {
            return true;
        }

        let admin = self.admin;
        let _turn = match self.purpose {
            Purpose::Device | Purpose::Listing => {
                Some(admin.sessions.devices.counting.lock().await)
            }
            Purpose::Totals => None,
        };
        let mut bytes_left = match self.purpose {
            Purpose::Device => DEVICE_BYTES_MAX,
            Purpose::Listing | Purpose::Totals => FLEET_BYTES_MAX,
        };

        let mut matcher = Matcher::default();
        matcher.refresh(&entry.state.lock(), None);
        let mut is_complete = true;
        let image = admin.core.image();
        // A topic that is followed only at QoS 0 has no backlog, and must not use up the budget.
        let topics = admin
            .delivery
            .router
            .relevant_topics(&image, filters.iter().map(|text| &**text));

        for (id, mut from) in admin.positions(entry) {
            let Ok(place) = topics.binary_search_by_key(&id.topic, |topic| topic.id) else {
                continue;
            };
            let Some(end) = self.end_of(id).await else {
                is_complete = false;
                continue;
            };

            while from < end {
                let request = ReadRequest {
                    tail: end,
                    ..ReadRequest::unbounded(id, from)
                };
                let skipped_to = admin.delivery.skip_unmatched(&request, &matcher.filters);
                if skipped_to > from {
                    from = skipped_to;
                    continue;
                }

                if self.purpose == Purpose::Totals && admin.core.tiering.needs_store(id, from) {
                    is_complete = false;
                    let local_start = image
                        .partition(id)
                        .map(|record| record.local_start())
                        .filter(|start| *start > from);
                    from = local_start.unwrap_or(end);
                    continue;
                }

                if bytes_left == 0 {
                    return false;
                }
                let Some((next, bytes)) =
                    count.read(entry, &matcher, topics[place], &request).await
                else {
                    is_complete = false;
                    count.valid_until = Duration::ZERO;
                    break;
                };

                bytes_left = bytes_left.saturating_sub(bytes);
                from = next;
                tokio::task::yield_now().await;
            }
        }

        is_complete
    }

    async fn end_of(&mut self, id: PartitionId) -> Option<Offset> {
        let ends = self.inputs.ends(self.admin, id).await?;
        Some(self.admin.delivery.isolation_of(id).end_of(&ends))
    }
}

// === impl BacklogCount ===

impl BacklogCount<'_> {
    /// Reads the log once, and adds the messages that match the session's subscriptions to the
    /// backlog count. Returns the next offset and the bytes that were read, or `None` if the read
    /// failed.
    async fn read(
        &mut self,
        entry: &SessionEntry,
        matcher: &Matcher,
        topic: &Topic,
        request: &ReadRequest,
    ) -> Option<(Offset, usize)> {
        let deliverer = &self.admin.delivery;
        let id = request.partition;
        let chunk = match deliverer.read_unmetered(request, &matcher.filters).await {
            Reading::Chunk(chunk) => chunk,
            Reading::Gap(next, _) if next > request.from => return Some((next, 0)),
            Reading::Gap(..) | Reading::Gone | Reading::Retry => return None,
        };

        if let (None, Some(rules)) = (&self.rights, &self.admin.rules) {
            let caller = entry.state.lock().caller().clone();
            self.rights = Some(rules.compile(&caller));
        }

        let image = deliverer.core.image();
        let how = deliverer.scan_of(&image, &topic.name, id);
        let mut scratch = Scratch::default();
        let mut is_counted = |record: &Scanned<'_>| {
            let mut highest = None;
            matcher.for_each(&entry.client_id, id, record, &mut scratch, |subscription| {
                highest = highest.max(Some(subscription.options.qos));
            });
            highest
                .inspect(|qos| self.add(topic, id, record, *qos))
                .is_some()
        };

        inspect(&how, &chunk, request.from, &mut String::new(), |record| {
            if !is_counted(record)
                && let Some(alias) = record.alias()
            {
                is_counted(&record.named(&alias));
            }
            ControlFlow::Continue(())
        });
        Some((chunk.next, chunk.bytes))
    }

    /// Adds a record to the session's backlog, unless the message has QoS 0, has expired or is
    /// denied. `qos` is the maximum QoS of the matching subscriptions.
    fn add(&mut self, topic: &Topic, id: PartitionId, record: &Scanned<'_>, qos: QoS) {
        let core = &self.admin.core;
        let name = record.topic;
        let batch = &Bytes::new();
        let (message, _) = record.view.message(name, &Source { batch });
        let qos = qos.min(message.qos);
        let is_denied = self.rights.as_ref().is_some_and(|rights| {
            let key = message.hidden_key.as_deref();
            !rights.may_read(name, Some(&topic.name))
                || key.is_some_and(|key| rights.denies_key(name, key))
                || mapping::is_misrouted(&core.image(), name, &topic.name)
        });
        if qos == QoS::AtMostOnce || is_denied || message.has_expired(&core.env.timeline()) {
            return;
        }

        if let Some(seconds) = message.seconds_left(&core.env.timeline()) {
            // The seconds are rounded up.
            let left = Duration::from_secs(seconds.saturating_sub(1).into());
            self.valid_until = self.valid_until.min(core.env.uptime() + left);
        }

        self.backlog.messages += 1;
        self.backlog.payload_bytes += message.payload.len() as u64;

        let oldest = &mut self.backlog.oldest;
        let place = oldest.partition_point(|waiting| waiting.timestamp_ms <= message.timestamp_ms);
        if place < LISTED_MAX {
            oldest.truncate(LISTED_MAX - 1);
            let waiting = Waiting {
                qos: qos as u8,
                timestamp_ms: message.timestamp_ms,
                payload: Binary::of(cut(&message.payload)),
                payload_bytes: message.payload.len(),
                kafka_topic: topic.name.clone(),
                partition: id.index.0,
                offset: record.offset.0,
                topic: message.topic,
            };
            oldest.insert(place, waiting);
        }
    }
}

// === impl SessionAdmin ===

impl SessionAdmin {
    /// Returns the next offset of a session's plain subscriptions in each partition that the
    /// subscriptions may match.
    pub(crate) fn positions(&self, entry: &SessionEntry) -> Vec<(PartitionId, Offset)> {
        let (own, stored) = {
            let state = entry.state.lock();
            let own = state.subscriptions().values().filter(|one| one.is_plain());
            (own.cloned().collect::<Vec<_>>(), state.inbox().positions())
        };

        let deliverer = &self.delivery;
        let image = self.core.image();
        let mut found = Vec::new();
        let topics = deliverer
            .router
            .relevant_topics(&image, own.iter().map(|one| &*one.filter));

        for topic in topics
            .into_iter()
            .filter(|topic| deliverer.is_readable(topic))
        {
            let wants =
                |one: &&Arc<Subscription>| deliverer.router.is_relevant(&image, &one.filter, topic);
            for id in partitions_of(topic) {
                let place = stored.binary_search_by_key(&id, |(id, _)| *id);
                let wanting = own.iter().filter(wants);
                let first = || {
                    self.subscriptions
                        .first_wanted(&image, wanting, topic, id, StartAt::Resumed)
                };
                let from = place.ok().map(|place| stored[place].1).or_else(first);
                found.extend(from.map(|from| (id, from)));
            }
        }
        found
    }
}
