//! Fetches the producer state (of producers and sessions) that a new leader needs when the segments
//! before its own are missing locally.

use std::time::Duration;

use mainstem_metadata::{Image, PartitionRecord, SegmentRecord};
use mainstem_record::{BrokerId, Member, PartitionId, SegmentId};

use super::{Copies, Inner, Repair, ask::AskError, tail::Turn};
use crate::wire::Asked;

/// The pause before all are asked again.
const PAUSE: Duration = Duration::from_millis(500);

/// Why producer state was not fetched from a broker.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error(transparent)]
    Log(#[from] mainstem_log::PartitionError),
}

impl<H: Copies> Repair<H> {
    /// If a partition is to be led here and its log has no producer state, asks other brokers until
    /// it has, or another segment is the open one. The host tries to lead by itself.
    pub(super) fn fetch_producer_state(&self, id: PartitionId) {
        let inner = &self.inner;
        let Some(segment) = missing_producer_state(&**inner, id) else {
            return;
        };
        let repair = self.clone();
        self.spawn("fetch producer state", async move {
            let inner = &*repair.inner;
            let Some(_turn) = Turn::take(inner, segment) else {
                return;
            };
            let mut has_warned = false;
            while missing_producer_state(inner, id) == Some(segment) {
                if ask_all(inner, (id, segment)).await {
                    return;
                }
                if !has_warned {
                    tracing::warn!(
                        partition = %inner.host.image().partition_name(id), %segment,
                        "cannot become leader yet: no replica has provided the producer state; \
                         retrying"
                    );
                    has_warned = true;
                }
                inner.env.sleep(PAUSE).await;
            }
        });
    }
}

/// The open segment of a partition, if it is to be led here by a log without producer state.
fn missing_producer_state<H: Copies>(inner: &Inner<H>, id: PartitionId) -> Option<SegmentId> {
    let image = inner.host.image();
    let open = image.partition(id)?.active()?;
    let log = inner.host.log(id)?;
    let is_mine = open.leader_member() == inner.host.me();
    let writes = log.segments().last().map(|last| last.id);
    (is_mine && log.needs_producer_state() && writes == Some(open.id)).then_some(open.id)
}

/// Whether a broker provided the producer state.
async fn ask_all<H: Copies>(inner: &Inner<H>, place: (PartitionId, SegmentId)) -> bool {
    let (partition, segment) = place;
    let image = inner.host.image();
    let Some(record) = image.partition(partition) else {
        return false;
    };
    for broker in producer_state_sources(&image, record, inner.host.me()) {
        match ask_one(inner, broker, place).await {
            Ok(()) => {
                tracing::info!(
                    partition = %image.partition_name(partition), %segment, from = %broker,
                    "restored producer state"
                );
                return true;
            }
            Err(error) => {
                tracing::debug!(
                    partition = %image.partition_name(partition), %segment, from = %broker, %error,
                    "failed to fetch producer state"
                );
            }
        }
    }
    false
}

async fn ask_one<H: Copies>(
    inner: &Inner<H>,
    broker: BrokerId,
    place: (PartitionId, SegmentId),
) -> Result<(), FetchError> {
    let producer_state = |position| Asked::ProducerState { position };
    let producer_state = inner.asker.whole(broker, place, producer_state).await?;
    if let Some(log) = inner.host.log(place.0) {
        log.install_producer_state(producer_state).await?;
    }
    Ok(())
}

/// Other brokers that may know: those that have all of the last records, then those that follow.
fn producer_state_sources(image: &Image, record: &PartitionRecord, me: Member) -> Vec<BrokerId> {
    let has_records = |sealed: &&SegmentRecord| sealed.end.is_some_and(|end| end > sealed.base);
    let last = record.segments.iter().rev().find(has_records);
    let holders = last.into_iter().flat_map(|sealed| {
        let current = sealed.complete.iter().map(|copy| copy.member());
        current.filter(|member| image.is_current(*member))
    });
    let replicas = record.active().into_iter().flat_map(|open| &open.replicas);
    let mut brokers = Vec::new();
    for broker in holders.map(|member| member.broker).chain(replicas.copied()) {
        if broker != me.broker && !brokers.contains(&broker) {
            brokers.push(broker);
        }
    }
    brokers
}
