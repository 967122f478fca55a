//! Counts a session's backlog for operators by reading the log from the session's positions. The
//! count moves no cursor.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_broker_core::query::common::Binary;
use mainstem_broker_follower::{ReadRequest, StartAt};
use mainstem_broker_mapping::{self as mapping, QoS, Source};
use mainstem_broker_mqtt_base::{
    partitions_of,
    scan::{Scanned, inspect},
};
use mainstem_broker_security::MqttRights;
use mainstem_metadata::Topic;
use mainstem_record::{Offset, PartitionId};

use super::{sessions::SessionAdmin, tracer::cut};
use crate::{
    delivery::Reading,
    mqtt_api::{Backlog, Waiting},
    session::{
        inbox::matcher::Matcher,
        state::{SessionEntry, subscription::Subscription},
    },
    trie::Scratch,
};

/// The maximum number of reads for one count. That is 32 MiB, unless single batches are larger than
/// a read.
const READS_MAX: usize = 128;
/// The longest time that one count may take, including the wait for a turn. A calling node waits
/// twice as long.
const COUNT_WAIT: Duration = Duration::from_secs(5);
/// The number of messages that are listed.
const LISTED_MAX: usize = 20;

struct BacklogCount<'a> {
    admin: &'a SessionAdmin,
    /// The session's rights. `None` without security.
    rights: Option<MqttRights>,
    backlog: Backlog,
}

impl BacklogCount<'_> {
    /// Counts the backlog. Returns whether every partition was read to the end.
    async fn run(&mut self, entry: &SessionEntry) -> bool {
        let admin = self.admin;
        let _turn = admin.sessions.devices.counting.lock().await;
        let mut matcher = Matcher::default();
        matcher.refresh(&entry.state.lock(), None);
        let mut reads = 0;
        let mut is_complete = true;
        for (id, mut from) in admin.positions(entry) {
            let topic = admin.core.image().topic_by_id(id.topic).cloned();
            let (Some(topic), Ok(ends)) = (topic, admin.core.leader_ends(id).await) else {
                is_complete = false;
                continue;
            };
            let end = admin.delivery.isolation_of(id).end_of(&ends);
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
                if reads == READS_MAX {
                    return false;
                }
                let Some((next, has_records)) = self.read(entry, &matcher, &topic, &request).await
                else {
                    is_complete = false;
                    break;
                };
                reads += usize::from(has_records);
                from = next;
                tokio::task::yield_now().await;
            }
        }
        is_complete
    }

    /// Counts the messages of one read. Returns the next offset and whether the read had records,
    /// or `None` if the read failed.
    async fn read(
        &mut self,
        entry: &SessionEntry,
        matcher: &Matcher,
        topic: &Topic,
        request: &ReadRequest,
    ) -> Option<(Offset, bool)> {
        let deliverer = &self.admin.delivery;
        let id = request.partition;
        let chunk = match deliverer.read_behind(request, &matcher.filters).await {
            Reading::Chunk(chunk) => chunk,
            Reading::Gap(next, _) if next > request.from => return Some((next, false)),
            Reading::Gap(..) | Reading::Gone | Reading::Retry => return None,
        };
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
        Some((chunk.next, chunk.bytes > 0))
    }

    /// Counts a record that matches a subscription whose maximum QoS is `qos`.
    fn add(&mut self, topic: &Topic, id: PartitionId, record: &Scanned<'_>, qos: QoS) {
        let core = &self.admin.core;
        let name = record.topic;
        let batch = &Bytes::new();
        let (message, _) = record.view.message(name, &Source { batch });
        let qos = qos.min(message.qos);
        let is_denied = self.rights.as_ref().is_some_and(|rights| {
            !rights.may_read(name, Some(&topic.name))
                || mapping::is_misrouted(&core.image(), name, &topic.name)
        });
        if qos == QoS::AtMostOnce || is_denied || message.has_expired(&core.env.timeline()) {
            return;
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
            let own = state.subscriptions.values().filter(|one| one.is_plain());
            (own.cloned().collect::<Vec<_>>(), state.inbox.positions())
        };
        let deliverer = &self.delivery;
        let image = self.core.image();
        let mut found = Vec::new();
        let topics = deliverer.relevant_topics(&image, own.iter().map(|one| &*one.filter));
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

    /// Counts the QoS 1 and 2 messages that are yet to be sent to a session.
    pub(crate) async fn backlog(&self, entry: &SessionEntry) -> Backlog {
        let caller = entry.state.lock().caller.clone();
        let mut count = BacklogCount {
            admin: self,
            rights: self.rules.as_ref().map(|rules| rules.compile(&caller)),
            backlog: Backlog::default(),
        };
        let counted = self
            .core
            .env
            .timeout(COUNT_WAIT, Box::pin(count.run(entry)));
        let complete = matches!(counted.await, Ok(true));
        Backlog {
            complete,
            ..count.backlog
        }
    }
}
