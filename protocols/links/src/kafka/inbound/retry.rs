//! Offers set-aside inbound records to their local topics again, for `link retry`.

use std::collections::{BTreeMap, btree_map::Entry};

use mainstem_record::records;

use crate::{
    failure::Failure,
    kafka::local::{LocalTopic, Unfit},
    running::Running,
    set_aside::{InboundBody, StoredAgain},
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
        match push(link, &mut topics, body).await {
            Ok(()) => stored.count += 1,
            Err(failure) if failure.is_blocked => {
                stored.rejection = Some(failure.reason.to_string());
                break;
            }
            Err(failure) => return Err(failure),
        }
    }

    for topic in topics.values_mut() {
        topic.flush().await?;
    }
    Ok(stored)
}

/// Adds a record to the pending append of its topic. A blocking failure is the rejection of
/// this record, and leaves the earlier records pending.
async fn push<'a>(
    link: &'a Running,
    topics: &mut LocalTopics<'a>,
    body: &InboundBody,
) -> Result<(), Failure> {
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
    let encoded = match topic.encode(&record, &topic.mark(&record)).await {
        Ok(encoded) => encoded,
        Err(Unfit::Invalid(why)) => return Err(Failure::blocked(why)),
        Err(Unfit::Interrupted) => return Err(Failure::retry("the node is stopping")),
    };

    if topic.is_full(&encoded) {
        topic
            .flush()
            .await
            .map_err(|failure| Failure::retry(failure.reason))?;
    }
    topic.push(inbound.remote_partition, &record, encoded);
    Ok(())
}
