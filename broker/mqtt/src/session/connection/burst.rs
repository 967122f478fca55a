//! Joins the publishes that a client sent together into one append, called a burst.
//!
//! The first publish takes the general path. The following publishes join the append as long as
//! they pass the same checks and go to the same partition. A publish that cannot join is left to
//! the connection, and starts the next burst. Only the general path rejects, waits or retries.
//!
//! Retained publishes join only on the partition's leader, because a leader derives no entries from
//! a forwarded burst.

use std::sync::atomic::Ordering;

use mainstem_broker_mapping::{Encode, encode_into, sparkplug};
use mainstem_broker_mqtt_base::{Publish, PublishError};
use mainstem_broker_mqtt_retained::Candidate;
use mainstem_broker_security::PublishKind;
use mainstem_log::{Ack, Append, BACKDATE_BIT, BURST_BYTES_MAX};
use mainstem_record::{EncodedRecords, PartitionIndex};

use super::handle::Session;
use crate::{
    publish::{Destination, Enqueued, RetainedAppend, RoutedAccess},
    types::BurstPublish,
};

/// The gap between two publishes from which a client's append may be delayed briefly, to be batched
/// with the appends of other clients. Such a slow client loses little of its rate to a
/// millisecond's wait.
const UNHURRIED_GAP_MS: i64 = 100;

// === impl Session ===

impl Session {
    /// Enqueues `append`, which holds the admitted publish `first`, with the retained publishes of
    /// `rest` that can join. Returns the number of publishes taken, and the result for all of them.
    pub(crate) async fn enqueue_retained_burst<'a>(
        &self,
        access: &RoutedAccess,
        mut append: Append,
        first: &Publish,
        destination: &Destination,
        candidate: Candidate,
        rest: impl ExactSizeIterator<Item = BurstPublish<'a>>,
    ) -> (usize, Result<Enqueued, PublishError>) {
        let publisher = &self.connections.publisher;
        let begun = publisher.begin_retained(access, &mut append, candidate);
        let mut retained = match begun.await {
            Ok(retained) => retained,
            Err(error) => return (1, Err(error)),
        };

        // A login's rights are stored with each retained message, and depend on its topic.
        let count = if first.retain && !first.payload.is_empty() && !self.has_login_rights {
            self.join_burst(&mut append, first, destination, rest, Some(&mut retained))
        } else {
            1
        };
        self.mark_if_quiet(&mut append, &first.topic);
        let enqueued = publisher.send_retained(access, append, retained, Some(&self.entry));
        (count, enqueued.await)
    }

    /// Batches the publishes that a client sent right after `first` into `append`, which holds
    /// `first`. The batch ends before the first publish of `rest` that fails a check or goes to
    /// another partition. Retained publishes need `retained`, which admits them. Returns the number
    /// of publishes in the append.
    pub(crate) fn join_burst<'a>(
        &self,
        append: &mut Append,
        first: &Publish,
        destination: &Destination,
        rest: impl ExactSizeIterator<Item = BurstPublish<'a>>,
        mut retained: Option<&mut RetainedAppend>,
    ) -> usize {
        debug_assert_eq!(first.retain, retained.is_some());
        let count_max = rest.len() + 1;
        let Append::Record {
            ref record,
            attributes,
            timestamp,
            qos2: None,
            ack,
        } = *append
        else {
            return 1;
        };
        if count_max == 1
            || sparkplug::is_birth(&first.topic)
            || record.size_bytes() >= BURST_BYTES_MAX
            || self.is_judged_by_topic(timestamp.0)
        {
            return 1;
        }

        let partition = destination.partition_index(&first.topic);
        let publisher = &self.connections.publisher;
        let format = publisher.header_format();
        let always_names_user = publisher.always_names_user();
        let user = publisher.author_of(self.user.as_deref());
        let kind = PublishKind::new(first.qos, first.retain);

        let mut records = None;
        // The topic that was checked last, and that topic's destination.
        let mut last: Option<(&str, Destination)> = None;
        for publish in rest {
            if last.as_ref().is_none_or(|last| last.0 != publish.topic) {
                let joined = self.joins(publish.topic, kind, destination, partition);
                last = joined.map(|destination| (publish.topic, destination));
            }
            let Some((_, own)) = &last else { break };

            if publish.payload.len() > BURST_BYTES_MAX
                || own.has_costly_check(publish.payload)
                || !publish.properties.describe(publish.payload)
                || !publish.properties.are_deliverable()
            {
                break;
            }
            let Ok(stored) = publisher.try_payload(own, publish.payload, first.retain) else {
                break;
            };
            // The records of a burst share their attributes.
            let age_ms = publisher.age_ms(&publish.properties, own, timestamp);
            if age_ms.is_some() != (attributes & BACKDATE_BIT != 0) {
                break;
            }

            let records = records.get_or_insert_with(|| {
                EncodedRecords::starting_with(record, count_max, BURST_BYTES_MAX)
            });
            let message = Encode {
                key: own.key(publish.topic),
                payload: publish.payload,
                qos: first.qos,
                retain: first.retain,
                properties: &publish.properties,
                client_id: self.client_id(),
                user,
                always_names_user,
                login_rights: None,
                qos2: None,
                age_ms,
            };
            if !own.takes(encode_into(format, &message, stored, records))
                || records.size_bytes() > BURST_BYTES_MAX
            {
                records.pop();
                break;
            }

            // The admission comes last, because it takes a share of the limits.
            if let Some(retained) = &mut retained {
                let key = message.key.text().unwrap_or_default().as_bytes();
                if !retained.admit(publish.topic, key, publish.payload) {
                    records.pop();
                    break;
                }
            }
        }

        let Some(mut records) = records else { return 1 };
        records.trim();
        let count = records.len();
        *append = Append::Burst {
            records,
            attributes,
            timestamp,
            ack,
        };
        count
    }

    /// Lets `append` wait for the appends of other clients, if this client has not published for a
    /// while.
    pub(crate) fn mark_unhurried(&self, append: &mut Append) {
        if let Append::Record { timestamp, ack, .. } = append {
            let last_ms = self.published_at_ms.swap(timestamp.0, Ordering::Relaxed);
            if *ack == Ack::Durable && timestamp.0.saturating_sub(last_ms) >= UNHURRIED_GAP_MS {
                *ack = Ack::Unhurried;
            }
        }
    }

    /// Adds an enqueued batch of `count` publishes to the metrics of received and overflowed
    /// messages, and reports `first` if it is invalid. The caller counts `first` as received.
    pub(crate) fn count_taken(&self, first: &Publish, destination: &Destination, count: usize) {
        let metrics = &self.connections.metrics;
        if destination.schema_error().is_some() {
            let publisher = &self.connections.publisher;
            publisher.report_invalid(destination, self.client_id(), &first.topic);
            self.note_invalid_publish(first, destination);
        } else {
            self.counters.failures.note_sound();
        }
        if count > 1 {
            // Only sound publishes join a burst.
            self.counters.failures.note_sound();
            metrics.received[first.qos as usize].inc_by(count as u64 - 1);
        }
        if destination.is_overflow() {
            metrics.overflow.inc_by(count as u64);
        }
    }

    /// Returns the destination of `topic`, if the client may publish there and the topic goes to
    /// the same `partition` as `first`.
    fn joins(
        &self,
        topic: &str,
        kind: PublishKind,
        first: &Destination,
        partition: PartitionIndex,
    ) -> Option<Destination> {
        if sparkplug::is_birth(topic) {
            return None;
        }
        self.connections.publisher.check_topic(topic).ok()?;
        let own = self.known_destination(topic, kind).ok()?.ok()?;
        (own.is_like(first) && own.partition_index(topic) == partition).then_some(own)
    }
}
