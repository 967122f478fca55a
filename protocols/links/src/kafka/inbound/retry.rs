//! Offers set-aside inbound records to their local topics again, for `link retry`.

use std::collections::{BTreeMap, btree_map::Entry};

use mainstem_broker_mapping::resent::{RESENT_HEADER, RESENT_VALUE};
use mainstem_record::records;

use crate::{
    failure::Failure,
    kafka::{
        compaction::WOULD_REPLACE,
        local::{LocalTopic, Unfit},
    },
    metrics::Skip,
    running::Running,
    set_aside::{InboundBody, RejectedAgain, StoredAgain},
};

/// The local topics of the retried records, by name.
type LocalTopics<'a> = BTreeMap<String, LocalTopic<'a>>;

/// Stores records in order, until a topic rejects one.
pub(crate) async fn store_again(
    link: &Running,
    bodies: &[&InboundBody],
) -> Result<StoredAgain, Failure> {
    let mut topics = LocalTopics::new();
    let mut stored = StoredAgain {
        count: 0,
        rejection: None,
    };
    for body in bodies {
        let (reason, flaw) = match push(link, &mut topics, body).await {
            Ok(None) => {
                stored.count += 1;
                continue;
            }
            Ok(Some(reason)) => (reason, Some(Skip::Invalid)),
            Err(failure) if failure.is_blocked => (failure.reason.to_string(), None),
            Err(failure) => return Err(failure),
        };
        stored.rejection = Some(RejectedAgain { reason, flaw });
        break;
    }

    for topic in topics.values_mut() {
        topic.flush().await?;
    }
    Ok(stored)
}

/// Adds a record to the pending append of its topic, or returns the reason for which it is unfit. A
/// blocking failure is any other rejection of this record, and leaves the earlier records pending.
async fn push<'a>(
    link: &'a Running,
    topics: &mut LocalTopics<'a>,
    body: &InboundBody,
) -> Result<Option<String>, Failure> {
    let unreadable = || Failure::blocked("it is not a Kafka record");
    let InboundBody::Record(inbound) = body else {
        return Err(unreadable());
    };
    let batch = records(&inbound.batch, 0).map_err(Failure::blocked_by)?;
    let record = batch
        .iter()
        .next()
        .ok_or_else(unreadable)?
        .map_err(Failure::blocked_by)?;

    let topic = match topics.entry(inbound.local_topic.clone()) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(new) => new.insert(LocalTopic::open(link, &inbound.local_topic).await?),
    };
    let mut encoded = match topic.encode(&record, &topic.mark(&record)).await {
        Ok(encoded) => encoded,
        Err(Unfit::Invalid(why)) => return Ok(Some(why)),
        Err(Unfit::Interrupted) => return Err(Failure::retry("the node is stopping")),
    };
    if inbound.is_resent {
        if topic.is_compacted {
            return Ok(Some(WOULD_REPLACE.to_owned()));
        }
        encoded = encoded.with_header(RESENT_HEADER.as_bytes(), RESENT_VALUE.as_bytes());
    }

    if topic.is_full(&encoded) {
        topic
            .flush()
            .await
            .map_err(|failure| Failure::retry(failure.reason))?;
    }
    link.outbox.note_replacement(topic.name(), record.key);
    topic.push(inbound.remote_partition, &record, encoded);
    Ok(None)
}
