//! Joins the writes of several sessions into one batch of `__mqtt_sessions`.
//!
//! A claim or a tombstone is smaller than a batch's header, and every replica checks, indexes and
//! caches each batch. The leader still admits each write by itself, and answers it with the offsets
//! of its own records.

use mainstem_broker_core::{
    Core,
    routing::{AccessTicket, Outcome, wire::Item},
};
use mainstem_log::{Ack, Append, AppendChain, AppendError, Appended, Partition};
use mainstem_record::{EncodedRecord, Offset, TimestampMs};
use tokio::sync::oneshot;

use super::admission::Admission;
use crate::{restore_fence, rules::Rules};

/// The number of waiting writes from which a shared batch is worth the task that answers them.
const WRITES_MIN: usize = 4;
/// The maximum size of the records of a shared batch.
const BYTES_MAX: usize = 16 << 10;

/// Admitted writes, which must be the partition's next append.
#[derive(Default)]
pub(crate) struct SharedBatch {
    records: Vec<(EncodedRecord, TimestampMs)>,
    /// The number of records of each write.
    counts: Vec<i64>,
}

impl SharedBatch {
    /// Admits `items` up to the first one that does not fit, or that cannot be admitted at once.
    /// Returns `None` if the first item must be appended alone.
    pub(crate) fn admit(
        admission: &mut Admission<'_>,
        rules: Option<&Rules>,
        items: &[&Item],
    ) -> Option<Self> {
        if items.len() < WRITES_MIN {
            return None;
        }

        let mut batch = Self::default();
        let mut bytes = 0;
        for item in items {
            let Some(guard) = &item.guard else { break };
            let Append::Records {
                records,
                ack: Ack::Durable,
            } = item.append()
            else {
                break;
            };

            let sizes = records.iter().map(|(record, _)| record.size_bytes());
            bytes += sizes.sum::<usize>();
            let fits = !records.is_empty() && bytes <= BYTES_MAX;
            let is_restored = restore_fence::run_of(item).is_some();
            if !fits || is_restored || !admission.try_admit(rules, guard, &item.payload) {
                break;
            }

            batch.counts.push(records.len() as i64);
            batch.records.extend(records);
        }

        (!batch.counts.is_empty()).then_some(batch)
    }

    /// Enqueues the batch, and returns a ticket for each write.
    pub(crate) async fn enqueue(
        self,
        core: &Core,
        partition: &Partition,
        chain: Option<&AppendChain>,
    ) -> Result<Vec<AccessTicket>, AppendError> {
        let Self { records, counts } = self;
        let append = Append::Records {
            records,
            ack: Ack::Durable,
        };
        let ticket = partition.append_in(chain, append).await?;
        let mut replies = Vec::with_capacity(counts.len());
        let mut tickets = Vec::with_capacity(counts.len());
        for count in counts {
            let (reply, receiver) = oneshot::channel();
            replies.push((reply, count));
            tickets.push(AccessTicket::Remote(receiver));
        }
        let stop = core.stop.clone();
        core.spawn("mqtt session writes", async move {
            let outcome = stop.run_until_cancelled(ticket).await;
            answer(replies, outcome.unwrap_or(Err(AppendError::Closed)));
        });
        Ok(tickets)
    }
}

/// Gives each write its part of the batch's outcome. Each reply has the write's number of records.
fn answer(replies: Vec<(oneshot::Sender<Outcome>, i64)>, outcome: Outcome) {
    let mut before = 0_i64;
    for (reply, count) in replies {
        let own = outcome.map(|batch| Appended {
            base_offset: Offset(batch.base_offset.0 + before),
            last_offset: Offset(batch.base_offset.0 + before + count - 1),
            ..batch
        });
        // The write stays valid even if its caller has gone.
        let _ = reply.send(own);
        before += count;
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use mainstem_broker_core::{
        coordinator::KeyValue,
        routing::wire::{Claim, Guard, GuardKind},
    };
    use mainstem_config::Config;
    use mainstem_log::Read;
    use mainstem_record::{Batches, PartitionId, PartitionIndex};

    use super::*;
    use crate::{
        Session,
        session::records::{Key, encode_claim},
        tests::Node,
    };

    async fn node_with_one_partition() -> Node {
        let mut config = Config::default();
        config.mqtt.sessions_partitions = 1;
        Node::start_with(config).await
    }

    fn partition_id(session: &Session) -> PartitionId {
        let store = &session.connections.sessions.store;
        store.partition_id(PartitionIndex(0))
    }

    /// Returns a claim on `client` by the node of `session`.
    fn claim(session: &Session, client: &str, term: u32, records: usize) -> Item {
        let claim = Claim {
            term,
            owner: session.connections.core.me(),
        };
        let record = || KeyValue {
            key: Key::Claim { client }.encode(),
            value: Some(encode_claim(claim, None)),
        };
        let records: Vec<_> = std::iter::repeat_with(record).take(records).collect();
        let guard = Guard {
            client: client.into(),
            claim: Some(claim),
            kind: GuardKind::New,
        };
        let store = &session.connections.sessions.store;
        Item::new(store.append_of(&records, Ack::Durable), Some(guard)).expect("an item")
    }

    /// Returns the offsets of each item, counted from the log's end before the call.
    async fn append_all(
        session: &Session,
        items: &[Item],
        chain: Option<&AppendChain>,
    ) -> Vec<Result<RangeInclusive<i64>, AppendError>> {
        let id = partition_id(session);
        let partition = session
            .connections
            .core
            .partitions
            .partition(id)
            .expect("open");
        let from = partition.ends().log_end;
        let items: Vec<_> = items.iter().collect();
        let leader = &session.connections.writer.leader;
        let mut outcomes = Vec::new();
        for append in leader.enqueue_items(id, &items, chain).await {
            let outcome = match append.ticket {
                Ok(ticket) => ticket.await,
                Err(error) => Err(error),
            };
            outcomes
                .push(outcome.map(|own| own.base_offset.0 - from.0..=own.last_offset.0 - from.0));
        }
        outcomes
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn waiting_claims_share_a_batch_and_each_has_its_own_outcome() {
        let node = node_with_one_partition().await;
        let session = node.connect("other", 0).await.session;
        // The fourth claim is older than the first, which is not in the log yet.
        let items = [
            claim(&session, "a", 2, 1),
            claim(&session, "b", 1, 2),
            claim(&session, "c", 1, 1),
            claim(&session, "a", 1, 1),
            claim(&session, "d", 1, 1),
        ];
        let id = partition_id(&session);
        let partition = session
            .connections
            .core
            .partitions
            .partition(id)
            .expect("open");
        let from = partition.ends().log_end;
        let outcomes = append_all(&session, &items, None).await;
        let rejected = Err(AppendError::InvalidProducerEpoch);
        assert_eq!(outcomes[..4], [Ok(0..=0), Ok(1..=2), Ok(3..=3), rejected]);
        assert!(outcomes[4].is_ok());
        let read = Read {
            from,
            bytes_max: 1 << 20,
            at_least_one_batch: true,
            end: from.next(),
        };
        let chunk = partition.read(read).await.expect("read");
        let first = chunk.batches.into_iter().flat_map(Batches::new).next();
        let (header, _) = first.expect("a batch").expect("valid");
        assert_eq!(header.record_count, 4);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_failed_batch_fails_every_claim_and_each_can_be_retried() {
        let node = node_with_one_partition().await;
        let session = node.connect("other", 0).await.session;
        let id = partition_id(&session);
        let partition = session
            .connections
            .core
            .partitions
            .partition(id)
            .expect("open");
        let end = partition.ends().log_end;
        let items = ["a", "b", "c", "d", "e"].map(|client| claim(&session, client, 2, 1));
        // With a broken chain, the leader admits the claims, and the shard then fails their batch.
        let broken = AppendChain::default();
        broken.fail(AppendError::NoSpace);
        let failed = append_all(&session, &items, Some(&broken)).await;
        assert_eq!(failed, vec![Err(AppendError::NoSpace); items.len()]);
        assert_eq!(partition.ends().log_end, end);

        let retried = append_all(&session, &items[..4], None).await;
        assert_eq!(retried, [Ok(0..=0), Ok(1..=1), Ok(2..=2), Ok(3..=3)]);
        // The claim that was not retried owns nothing, so even a lower term wins.
        let lower = append_all(&session, &[claim(&session, "e", 1, 1)], None).await;
        assert!(lower[0].is_ok(), "{lower:?}");
    }
}
