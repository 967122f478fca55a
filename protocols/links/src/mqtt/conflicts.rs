//! A retained message from the remote can cross one that the site has yet to send. If the site
//! retained the remote's message, each side would end with the other's value. MQTT does not
//! distinguish a subscription's stale copy from a live message, so the link cannot skip the message
//! either.
//!
//! So the link stores such a message without RETAIN. In a topic of last values every record counts as retained, and
//! there the link stores the site's value again behind the message. [`super::overwritten`] repairs
//! the conflicts that the retained index does not show.

use std::{collections::BTreeMap, time::Duration};

use mainstem_broker::{LinkView, Message, Publish, PublishError, QoS, RetainedRecord};
use mainstem_record::{Offset, PartitionId};

use super::{
    inbound::{Arrival, Content},
    two_way::Contests,
};
use crate::{outbox::Source, refill::may_delete, running::Running};

/// The state of a link's two-way topics. The link holds the lock around this state from each
/// decision until the decision has taken effect.
#[derive(Debug, Default)]
pub(crate) struct Conflicts {
    /// The values that the link has stored again while the original records are unread or set
    /// aside, each with the original's position. The retained index shows such a value as the
    /// link's own.
    restored: BTreeMap<String, (PartitionId, Offset)>,
}

impl Conflicts {
    pub(super) fn note_restored(&mut self, topic: String, partition: PartitionId, offset: Offset) {
        self.restored.insert(topic, (partition, offset));
    }

    /// Forgets the values whose original records the link has read, or which were deleted with
    /// their Kafka topic.
    pub(super) fn forget_sent(&mut self, link: &Running) {
        let image = link.broker.image();
        self.restored.retain(|topic, (partition, offset)| {
            image.partition(*partition).is_some()
                && (link.feeds.is_unread(*partition, *offset) || link.outbox.is_held(topic))
        });
    }

    /// Whether the link has stored the site's record at `source` again, or a later value.
    pub(super) fn has_restored(&self, topic: &str, source: &Source) -> bool {
        self.restored.get(topic).is_some_and(|(partition, offset)| {
            *partition == source.partition && *offset >= source.offset
        })
    }
}

/// The site's retained message or deletion of a topic, and whether the link stored that record.
type Latest = Option<(RetainedRecord, bool)>;

/// Decides for each retained message of `batch` on a two-way topic whether the message replaces the
/// site's value. Returns whether the checkpoint has to be stored before the batch.
pub(super) async fn resolve(
    link: &Running,
    contests: &Contests,
    conflicts: &mut Conflicts,
    batch: &mut [Arrival],
) -> Result<bool, PublishError> {
    let view = match &link.selection.view {
        Some(view) if batch.iter().any(|arrival| arrival.contest.is_some()) => view,
        _ => return Ok(false),
    };
    let latest = look_up(view, batch).await?;

    // Nothing is awaited from here on, so no message moves between the log, the refill, the outbox and the remote.
    let now = link.remote.env.now();
    let refill = &link.feeds.refill;
    let open = link.outbox.open_retained();
    conflicts.forget_sent(link);

    let mut must_save = false;
    for arrival in batch {
        let (Content::Message(publish), Some(begun)) =
            (&mut arrival.content, arrival.contest.take())
        else {
            continue;
        };

        let topic = &publish.topic;
        let latest = latest.get(topic).and_then(Option::as_ref);
        let is_outdated = contests.end(topic, begun)
            || open.contains(topic)
            || conflicts.restored.contains_key(topic)
            || is_unsent(link, topic, latest, now)
            || arrival
                .crossed_from_ms
                .is_some_and(|from_ms| is_published_since(latest, from_ms));
        if !is_outdated {
            refill.note_replaced(topic, latest.is_some(), now);
            // A restart must not send the site's value again, which would undo the remote's message.
            must_save |= matches!(latest, Some((_, false)));
            if may_delete(&publish.payload, &publish.properties) {
                must_save |= refill.note_deletion(topic);
            }
            continue;
        }

        if link.selection.is_last_value(topic) {
            if let Some((record, false)) = latest {
                conflicts.note_restored(topic.clone(), record.partition, record.offset);
            }
            let value = latest.map(|(record, _)| &*record.message);
            arrival.restore = Some(Box::new(restoration(link, topic, value)));
        }
        arrival.has_lost_retain = std::mem::take(&mut publish.retain);
    }

    Ok(must_save)
}

/// Reads the site's state of each contested topic.
async fn look_up(
    view: &LinkView,
    batch: &[Arrival],
) -> Result<BTreeMap<String, Latest>, PublishError> {
    let mut topics = Vec::new();
    for arrival in batch.iter().filter(|arrival| arrival.contest.is_some()) {
        if let Content::Message(publish) = &arrival.content {
            topics.push(publish.topic.as_str());
        }
    }
    topics.sort_unstable();
    topics.dedup();
    if !view.knows_last_values(&topics).await {
        return Err(PublishError::Transient(
            "the last values are not known yet".to_owned(),
        ));
    }
    let mut latest = BTreeMap::new();
    for topic in topics {
        latest.insert(topic.to_owned(), view.latest_retained(topic).await?);
    }
    Ok(latest)
}

/// Whether the site has published its value or deletion of a topic at `from_ms` or later.
fn is_published_since(latest: Option<&(RetainedRecord, bool)>, from_ms: i64) -> bool {
    matches!(latest, Some((record, false)) if record.message.timestamp_ms >= from_ms)
}

/// Whether the link is going to send the site's value or deletion of a topic, which is not open in the outbox.
fn is_unsent(
    link: &Running,
    topic: &str,
    latest: Option<&(RetainedRecord, bool)>,
    now: Duration,
) -> bool {
    let feeds = &link.feeds;
    if let Some((record, false)) = latest
        && (feeds.is_unread(record.partition, record.offset) || link.outbox.is_held(topic))
    {
        return true;
    }
    match latest.filter(|(record, _)| !record.message.payload.is_empty()) {
        Some((record, is_inbound)) => {
            feeds.refill.insists_on(topic, *is_inbound, now)
                || (!is_inbound && feeds.owes_initial(record))
        }
        None => feeds.refill.insists_on_deletion(topic, now),
    }
}

/// The publish that brings back the site's value of `topic`, or deletes the value if the site has none.
pub(super) fn restoration(link: &Running, topic: &str, value: Option<&Message>) -> Publish {
    let mut publish = Publish {
        topic: topic.to_owned(),
        payload: Default::default(),
        qos: QoS::AtLeastOnce,
        retain: false,
        packet_id: 0,
        properties: Default::default(),
    };
    if let Some(message) = value {
        publish.payload = message.payload.clone();
        publish.properties = message.properties.deliverable();
        publish.properties.expiry_s = message.seconds_left(&link.remote.env.timeline());
    }
    publish
}
