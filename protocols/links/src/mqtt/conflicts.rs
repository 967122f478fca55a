//! A retained message from the remote can cross one that the site has yet to send. If the site retained it, each
//! side would end with the other's value. MQTT does not tell a subscription's stale copy from a live message, so the
//! link cannot skip the message either.
//!
//! So the link stores such a message without RETAIN. In a topic of last values every record counts as retained, and
//! there the link stores the site's value again behind the message.

use std::{collections::BTreeMap, time::Duration};

use mainstem_broker::{LinkView, Publish, PublishError, RetainedRecord};
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;

use super::{
    inbound::{Arrival, Content},
    two_way::Contests,
};
use crate::{refill::may_delete, running::Running};

/// The last values that the link has stored again while their original records are unread, each with the place of
/// that record. The retained index shows such a value as the link's own.
#[derive(Debug, Default)]
pub(super) struct Restored(Mutex<BTreeMap<String, (PartitionId, Offset)>>);

/// The site's retained message or deletion of a topic, and whether it came in by the link.
type Latest = Option<(RetainedRecord, bool)>;

/// Decides for each retained message of `batch` on a two-way topic whether it replaces the site's value. Returns
/// whether the checkpoint has to be stored before the batch is.
pub(super) async fn resolve(
    link: &Running,
    contests: &Contests,
    restored: &Restored,
    batch: &mut [Arrival],
) -> Result<bool, PublishError> {
    let is_contested = batch.iter().any(|arrival| arrival.contest.is_some());
    let Some(view) = link.selection.view.as_ref().filter(|_| is_contested) else {
        return Ok(false);
    };
    let latest = look_up(view, batch).await?;
    // Nothing is awaited from here on, so no message moves between the log, the refill, the outbox and the remote.
    let now = link.remote.env.now();
    let refill = &link.feeds.refill;
    let open = link.outbox.open_retained();
    let restored = &mut *restored.0.lock();
    restored.retain(|_, place| link.feeds.is_unread(*place));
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
            || restored.contains_key(topic)
            || is_unsent(link, topic, latest, now);
        if !is_outdated {
            refill.note_replaced(topic, latest.is_some(), now);
            if may_delete(&publish.payload, &publish.properties) {
                must_save |= refill.note_deletion(topic);
            }
            continue;
        }
        let stored_in = view.kafka_topic_of(&link.broker.image(), topic);
        if stored_in.is_some_and(|stored_in| view.retains_last_values(&stored_in)) {
            if let Some((record, false)) = latest {
                restored.insert(topic.clone(), (record.partition, record.offset));
            }
            let value = latest.map(|(record, _)| record);
            arrival.restore = Some(Box::new(restoration(link, publish, value)));
        }
        publish.retain = false;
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

/// Whether the link is going to send the site's value or deletion of a topic, which is not open in the outbox.
fn is_unsent(
    link: &Running,
    topic: &str,
    latest: Option<&(RetainedRecord, bool)>,
    now: Duration,
) -> bool {
    let feeds = &link.feeds;
    if let Some((record, false)) = latest
        && (feeds.is_unread((record.partition, record.offset)) || link.outbox.is_held(topic))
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

/// The publish that brings back the site's last value behind `inbound`, or deletes the value if the site has none.
fn restoration(link: &Running, inbound: &Publish, value: Option<&RetainedRecord>) -> Publish {
    let mut publish = Publish {
        topic: inbound.topic.clone(),
        payload: Default::default(),
        qos: inbound.qos,
        retain: false,
        packet_id: 0,
        properties: Default::default(),
    };
    if let Some(RetainedRecord { message, .. }) = value {
        publish.payload = message.payload.clone();
        publish.properties = message.properties.clone();
        publish.properties.expiry_s = message.seconds_left(&link.remote.env.timeline());
    }
    publish
}
