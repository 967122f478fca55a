//! Brings back a value of the site that the remote's retained message has replaced before the link
//! sent that value.
//!
//! [`super::conflicts`] judges by the retained index, which cannot show every unsent value. A value
//! may be published while the remote's message is being stored, the index forgets old deletions,
//! and a restart forgets which values the link has stored again. So the link checks each retained
//! record of a two-way topic before the record enters the outbox. If a message from the remote has
//! replaced the record, the link stores the site's newest value again. The link's position passes
//! the record only afterwards, so a restart repeats the check.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_broker::{Isolation, LinkView, Message, PublishError, RetainedRecord};
use mainstem_log::{Read, ReadError};
use tokio::sync::MutexGuard;

use super::{
    conflicts::{Conflicts, restoration},
    inbound::{self, Arrival, Content},
};
use crate::{
    decode::Decoder,
    failure::Failure,
    feeds::READ_BYTES,
    outbox::{Body, Item, Source},
    running::Running,
};

/// The site's last retained record of each two-way topic among some records.
#[derive(Default)]
pub(crate) struct SiteValues(BTreeMap<String, (Source, Arc<Message>)>);

impl SiteValues {
    /// Adds a record, if the record is a retained message of a two-way topic.
    pub(crate) fn add(&mut self, link: &Running, source: &Source, body: &Body) {
        if let Body::Message(message) = body
            && message.retain
            && link.selection.receives(&message.topic)
        {
            let value = (source.clone(), message.clone());
            self.0.insert(message.topic.clone(), value);
        }
    }

    /// Adds the records of one read of the log.
    pub(crate) fn add_items(&mut self, link: &Running, items: &[Item]) {
        for item in items {
            if let Item::Record(source, _, body) = item {
                self.add(link, source, body);
            }
        }
    }

    /// Stores the values again that the remote's messages have replaced. The caller puts the
    /// records into the outbox before dropping the guard, which holds back further such messages.
    pub(crate) async fn reclaim(
        self,
        link: &Running,
    ) -> Result<Option<MutexGuard<'_, Conflicts>>, Failure> {
        let Some(view) = link.selection.view.as_ref().filter(|_| !self.0.is_empty()) else {
            return Ok(None);
        };
        let mut conflicts = link.conflicts.lock().await;
        let mut replaced = SiteValues::default();
        let mut replacements = BTreeMap::new();
        for (topic, (source, message)) in self.0 {
            if conflicts.has_restored(&topic, &source) {
                continue;
            }
            if let Some(record) = replacement(link, view, &mut conflicts, &topic, &source).await? {
                replacements.insert(topic.clone(), record.message);
                replaced.0.insert(topic, (source, message));
            }
        }
        if replaced.0.is_empty() {
            return Ok(Some(conflicts));
        }
        Box::pin(replaced.advance_to_newest(link)).await?;
        for (topic, (source, message)) in replaced.0 {
            if replacements[&topic].payload != message.payload {
                conflicts.indexed.clear();
                Box::pin(store_again(link, &message)).await?;
            }
            conflicts.note_restored(topic, source.partition, source.offset);
        }
        Ok(Some(conflicts))
    }

    /// Replaces each value with the site's newest one in the same partition, so that the site does
    /// not go through the values of a backlog once more.
    async fn advance_to_newest(&mut self, link: &Running) -> Result<(), Failure> {
        let selection = &link.selection;
        let topics = self.0.keys().map(|topic| topic.as_str().into()).collect();
        let view = link.broker.mqtt().link_view(link.caller.clone(), topics);
        let image = selection.node.image();
        let sources = self.0.values().map(|(source, _)| source.clone());
        let mut starts: Vec<Source> = sources.collect();
        starts.sort_unstable_by_key(|source| (source.partition, source.offset));
        starts.dedup_by_key(|source| source.partition);
        for mut from in starts {
            let Some(topic) = image.topic_by_id(from.partition.topic) else {
                continue;
            };
            let unreadable = |_| Failure::retry(format!("failed to read topic {}", topic.name));
            let reader = selection.node.reader(from.partition);
            let reader = reader.map_err(drop).map_err(unreadable)?;
            let end = reader.ends().stable_end;
            while from.offset < end {
                let read = Read {
                    from: from.offset,
                    bytes_max: READ_BYTES,
                    at_least_one_batch: true,
                    end,
                };
                let isolation = Isolation::ReadCommitted;
                let found = match view.labels(topic) {
                    Some(labels) => reader.read_matching(labels, read, isolation).await,
                    None => reader.read_isolated(read, isolation).await,
                };
                from.offset = match found {
                    Ok(chunk) if chunk.next > from.offset => {
                        let until = chunk.next.min(end);
                        let decoder = Decoder::new(selection, &image, from.clone(), until);
                        let (items, next) = decoder.decode(&chunk);
                        self.take_newer(items);
                        next
                    }
                    Err(ReadError::OutOfRange { log_start, .. }) if log_start > from.offset => {
                        log_start
                    }
                    Err(ReadError::Damaged { end, .. }) => end.max(from.offset.next()),
                    _ => return Err(unreadable(())),
                };
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    fn take_newer(&mut self, items: Vec<Item>) {
        for item in items {
            if let Item::Record(source, _, Body::Message(message)) = item
                && message.retain
                && let Some(known) = self.0.get_mut(&message.topic)
                && known.0.partition == source.partition
                && known.0.offset < source.offset
            {
                *known = (source, message);
            }
        }
    }
}

/// Returns the retained message or deletion of `topic`, if this link has stored that record after
/// the site's record at `source`.
async fn replacement(
    link: &Running,
    view: &LinkView,
    conflicts: &mut Conflicts,
    topic: &str,
    source: &Source,
) -> Result<Option<RetainedRecord>, Failure> {
    let mut is_joined = false;
    loop {
        if !conflicts.indexed.contains(&source.partition) {
            if !view.knows_retained(vec![source.partition]).await {
                return Err(Failure::retry("the retained messages are not known yet"));
            }
            conflicts.indexed.insert(source.partition);
            is_joined = true;
        }
        let latest = view.latest_retained(topic).await;
        let latest = latest.map_err(|error| Failure::retry(error.to_string()))?;
        let Some((record, true)) = latest else {
            return Ok(None);
        };
        // A deleted link of the same name has stored the values from before this link's creation.
        let is_foreign = !record.message.payload.is_empty()
            && record.message.timestamp_ms < link.link.created_ms;
        if is_foreign {
            return Ok(None);
        }
        if record.partition == source.partition {
            return Ok((record.offset > source.offset).then_some(record));
        }
        // Offsets of two partitions have no order, so the index must have seen the site's record.
        if is_joined {
            return Ok(Some(record));
        }
        conflicts.indexed.remove(&source.partition);
    }
}

/// Stores a value or a deletion of the site as the link's own retained message, which the link
/// does not send.
async fn store_again(link: &Running, value: &Message) -> Result<(), Failure> {
    let topic = &value.topic;
    let mut publish = restoration(link, topic, Some(value));
    if publish.properties.expiry_s == Some(0) {
        return Ok(());
    }
    publish.retain = true;
    let guard = link.admit_appends().await?;
    let content = Content::Message(publish);
    let arrival = Arrival::new(mainstem_mqtt::codec::QoS::AtLeastOnce, None, content, 0);
    let link_name = &link.name;
    match inbound::append(link, guard.as_ref(), &[arrival]).await {
        (_, None) => {
            tracing::info!(link = %link_name, ?topic, "link stored a value again that the remote's message had replaced");
            Ok(())
        }
        (_, Some(PublishError::Rejected(reason))) => {
            tracing::warn!(link = %link_name, ?topic, %reason, "link cannot store a value again that the remote's message has replaced");
            Ok(())
        }
        (_, Some(error)) => Err(Failure::retry(error.to_string())),
    }
}
