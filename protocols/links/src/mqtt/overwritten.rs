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

use mainstem_broker::{LinkView, Message, PublishError};
use mainstem_env::BoxFuture;
use mainstem_mqtt::codec;
use mainstem_record::PartitionId;
use tokio::sync::MutexGuard;

use super::{
    conflicts::{Conflicts, restoration},
    inbound::{self, Arrival, Content},
};
use crate::{
    failure::Failure,
    outbox::{Body, Item, Source},
    running::Running,
    scan::Scan,
};

/// The site's last retained record of each two-way topic among some records.
#[derive(Default)]
pub(crate) struct SiteValues(BTreeMap<String, (Source, Arc<Message>)>);

/// A value of the site that a message from the remote may have replaced.
struct Suspect {
    /// The position of `value`.
    source: Source,
    /// The site's newest retained message or deletion of the topic, as far as the log has been read.
    value: Arc<Message>,
    /// The link's own last retained record behind `value` in the log.
    logged: Option<Arc<Message>>,
    /// The link's own retained message in the index. This message may be in another partition, or
    /// behind an open transaction.
    indexed: Option<Arc<Message>>,
}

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
        mut self,
        link: &Running,
    ) -> Result<Option<MutexGuard<'_, Conflicts>>, Failure> {
        if self.0.is_empty() {
            return Ok(None);
        }

        let mut conflicts = link.conflicts.lock().await;
        conflicts.forget_sent(link);
        self.0
            .retain(|topic, (source, _)| !conflicts.has_restored(topic, source));

        let mut suspects = Box::pin(self.suspects(link, LinkView::knows_inbound_retained)).await?;
        if !suspects.is_empty() {
            // A later message of QoS 0 from the site may have replaced the link's.
            suspects = Box::pin(self.suspects(link, LinkView::knows_retained)).await?;
        }
        Box::pin(read_later_records(link, &mut suspects)).await?;

        let values = suspects
            .values()
            .filter(|suspect| suspect.is_replaced(link))
            .map(|suspect| &*suspect.value)
            .collect();
        Box::pin(store_again(link, values)).await?;

        for (topic, Suspect { source, .. }) in suspects {
            conflicts.note_restored(topic, source.partition, source.offset);
        }
        Ok(Some(conflicts))
    }

    /// Returns the values for which the retained index has a later record of the link, or nothing.
    /// The index has nothing if the remote's message has expired, or was a deletion long ago.
    async fn suspects(
        &self,
        link: &Running,
        join: fn(&LinkView, Vec<PartitionId>) -> BoxFuture<'_, bool>,
    ) -> Result<BTreeMap<String, Suspect>, Failure> {
        let mut suspects = BTreeMap::new();
        if self.0.is_empty() {
            return Ok(suspects);
        }

        let view = view_of(link, self.0.keys());
        let partitions = self.0.values().map(|(source, _)| source.partition);
        if !join(&view, partitions.collect()).await {
            return Err(Failure::retry("the retained messages are not known yet"));
        }

        for (topic, (source, value)) in &self.0 {
            let latest = view.latest_retained(topic).await;
            let indexed = match latest.map_err(|error| Failure::retry(error.to_string()))? {
                Some((record, true))
                    if record.partition != source.partition || record.offset > source.offset =>
                {
                    Some(record.message)
                }
                None if !value.payload.is_empty() => None,
                _ => continue,
            };
            let suspect = Suspect {
                source: source.clone(),
                value: value.clone(),
                logged: None,
                indexed,
            };
            suspects.insert(topic.clone(), suspect);
        }
        Ok(suspects)
    }
}

impl Suspect {
    fn is_replaced(&self, link: &Running) -> bool {
        let has_expired = self.value.seconds_left(&link.remote.env.timeline()) == Some(0);
        let inbound = self.logged.as_ref().or(self.indexed.as_ref());
        // A deleted link of the same name has stored the records from before this link's creation.
        let inbound = inbound.filter(|message| message.timestamp_ms >= link.link.created_ms);
        !has_expired && inbound.is_some_and(|message| message.payload != self.value.payload)
    }
}

/// Returns a view of exactly `topics`, which does not wait for the link's other Kafka topics.
fn view_of<'a>(link: &Running, topics: impl Iterator<Item = &'a String>) -> LinkView {
    let filters = topics.map(|topic| topic.as_str().into()).collect();
    link.broker.mqtt().link_view(link.caller.clone(), filters)
}

/// Reads the rest of each suspect's partition. The link restores only the site's newest value, so
/// that the site does not go through the values of a backlog once more.
async fn read_later_records(
    link: &Running,
    suspects: &mut BTreeMap<String, Suspect>,
) -> Result<(), Failure> {
    let selection = &link.selection;
    let view = view_of(link, suspects.keys());
    let image = selection.node.image();
    let mut starts: Vec<Source> = suspects
        .values()
        .map(|suspect| suspect.source.clone())
        .collect();
    starts.sort_unstable_by_key(|source| (source.partition, source.offset));
    starts.dedup_by_key(|source| source.partition);

    for from in starts {
        let Some(topic) = image.topic_by_id(from.partition.topic) else {
            continue;
        };

        let mut scan = Scan::new(selection, &image, view.labels(topic), from)?;
        while let Some(items) = scan.next().await? {
            note_later_records(suspects, items);
        }
    }
    Ok(())
}

fn note_later_records(suspects: &mut BTreeMap<String, Suspect>, items: Vec<Item>) {
    for item in items {
        let (source, message, is_inbound) = match item {
            Item::Record(source, _, Body::Message(message)) => (source, message, false),
            Item::Retained(source, message, _) => (source, message, true),
            _ => continue,
        };
        let Some(suspect) = suspects.get_mut(&message.topic) else {
            continue;
        };
        let is_later =
            suspect.source.partition == source.partition && suspect.source.offset < source.offset;
        if !is_later || !message.retain {
            continue;
        }
        if is_inbound {
            suspect.logged = Some(message);
        } else {
            suspect.source = source;
            suspect.value = message;
            suspect.logged = None;
        }
    }
}

/// Stores values and deletions of the site as the link's own retained messages, which the link does
/// not send.
async fn store_again(link: &Running, values: Vec<&Message>) -> Result<(), Failure> {
    let mut arrivals = Vec::new();
    for value in &values {
        let mut publish = restoration(link, &value.topic, Some(value));
        publish.retain = true;
        let content = Content::Message(publish);
        arrivals.push(Arrival::new(codec::QoS::AtLeastOnce, None, content, 0));
    }

    let mut next = 0;
    while next < arrivals.len() {
        let guard = link.admit_appends().await?;
        let (count, error) = inbound::append(link, &guard, &arrivals[next..]).await;
        if count > 0 {
            tracing::info!(link = %link.name, count, "link stored values again that the remote's messages had replaced");
        }

        next += count;
        match error {
            None => {}
            Some(PublishError::Rejected(reason)) => {
                let topic = &values[next].topic;
                tracing::warn!(link = %link.name, ?topic, %reason, "link cannot store a value again that the remote's message has replaced");
                next += 1;
            }
            Some(error) => return Err(Failure::retry(error.to_string())),
        }
    }
    Ok(())
}
