//! Serves the remains of sealed segments that have no complete copy left.
//!
//! A replica first searches its own file and the store for a complete copy. If the search fails,
//! the replica serves the part that it has, and reports the rest as corrupt. A reader skips the
//! rest once every replica has reported it.

use std::time::Duration;

use mainstem_log::{Chunk, ReadError, Sought, TimeFound};
use mainstem_metadata::{Image, SegmentRecord, SegmentState};
use mainstem_record::{BrokerId, Offset, PartitionId, SegmentId};

use super::{
    RepairHost, RepairInner,
    remote_read::{READ_PATIENCE, TIME_PATIENCE, checked_answer, fits},
    serve::bounded,
};
use crate::wire::{Asked, CopyAnswer, CopyQuestion};

/// Returns the segment if it is sealed, and neither a broker nor the store is known to have a
/// complete copy.
pub(super) fn without_copy(
    image: &Image,
    (id, segment): (PartitionId, SegmentId),
) -> Option<&SegmentRecord> {
    let record = image.partition(id)?;
    let sealed = record.segments.iter().find(|known| known.id == segment)?;
    let has_copy = record.is_tiered(sealed)
        || sealed
            .complete
            .iter()
            .any(|copy| image.is_current(copy.member()));
    (sealed.state == SegmentState::Sealed && !has_copy).then_some(sealed)
}

/// Returns the brokers that may have a part of the segment.
fn replicas(image: &Image, segment: &SegmentRecord) -> Vec<BrokerId> {
    let is_removed = |id: &BrokerId| image.brokers.get(id).is_some_and(|broker| broker.removed);
    let replicas = segment.replicas.iter().copied();
    replicas.filter(|id| !is_removed(id)).collect()
}

fn unanswered(segment: &SegmentRecord) -> ReadError {
    ReadError::NotHeld {
        segment: segment.id,
        end: segment.end,
    }
}

impl<H: RepairHost> RepairInner<H> {
    /// Keeps the local remnant of a segment for reading, after this node has found no complete
    /// copy. Does nothing if the metadata lists one.
    pub(super) async fn keep_remnant(&self, place: (PartitionId, SegmentId)) {
        let image = self.host.image();
        let me = self.host.me().broker;
        let sealed = without_copy(&image, place)
            .filter(|segment| segment.replicas.contains(&me) && segment.end > Some(segment.base));
        let (Some(sealed), Some(log)) = (sealed, self.host.log(place.0)) else {
            return;
        };

        let topic = image.topic_by_id(place.0.topic);
        let may_be_stored =
            topic.is_some_and(|topic| topic.is_tiered()) && self.tiered_copies.get().is_none();
        if may_be_stored || self.remnants.lock().contains_key(&place) {
            return;
        }

        // A failure is logged, and the next attempt to copy the segment leads here again.
        let Ok(remnant) = log.remnant(place.1).await else {
            return;
        };
        tracing::error!(
            partition = %image.partition_name(place.0), segment = %place.1,
            from = %remnant.end(), to = %sealed.end.unwrap_or(sealed.base),
            "no broker has all of a sealed segment; readers skip these offsets unless another \
             replica has them"
        );
        self.remnants.lock().insert(place, remnant);
    }

    /// Closes the remnants of segments that have a copy again, or were deleted.
    pub(super) fn sweep_remnants(&self) {
        let image = self.host.image();
        let mut remnants = self.remnants.lock();
        remnants.retain(|place, _| without_copy(&image, *place).is_some());
    }

    /// Answers a reader from this node's remnant. Returns `None` if there is no remnant, or if the
    /// remnant cannot be read.
    pub(super) async fn answer_from_remnant(&self, question: CopyQuestion) -> Option<CopyAnswer> {
        let place = (question.partition, question.segment);
        let remnant = self.remnants.lock().get(&place).cloned()?;
        let image = self.host.image();
        let end = without_copy(&image, place)?.end?;
        match question.asked {
            Asked::Batches { from, bytes_max } => {
                match remnant.read(from, bounded(bytes_max)).await.ok()? {
                    Some(chunk) => CopyAnswer::decode(CopyAnswer::encode_chunk(&chunk)).ok(),
                    None => Some(CopyAnswer::Corrupt { end }),
                }
            }
            Asked::Time { from, sought } => {
                remnant.find(from, sought).await.ok().map(CopyAnswer::Found)
            }
            _ => None,
        }
    }

    /// Reads batches from the first replica that has them. If every replica has lost them, returns
    /// an empty chunk that ends after the lost offsets.
    pub(super) async fn read_remnants(
        &self,
        partition: PartitionId,
        segment: &SegmentRecord,
        from: Offset,
        bytes_max: u32,
    ) -> Result<Chunk, ReadError> {
        let image = self.host.image();
        let question = CopyQuestion {
            partition,
            segment: segment.id,
            asked: Asked::Batches { from, bytes_max },
        };

        let mut lost_until = segment.end;
        for replica in replicas(&image, segment) {
            match self
                .ask_replica(&image, replica, question, READ_PATIENCE)
                .await
            {
                Some(CopyAnswer::Corrupt { end }) => {
                    lost_until = lost_until.min(Some(end.max(from.next())));
                }
                answer => match answer.and_then(|response| checked_answer(segment, from, response))
                {
                    Some(chunk) => return Ok(chunk),
                    None => lost_until = None,
                },
            }
        }

        let next = lost_until.ok_or_else(|| unanswered(segment))?;
        tracing::warn!(
            partition = %image.partition_name(partition), %from, to = %next,
            "a reader skips records that no replica has"
        );
        Ok(Chunk::empty(next))
    }

    /// Searches the replicas' remnants by timestamp. The longest remnant contains every record that
    /// the others find.
    pub(super) async fn find_in_remnants(
        &self,
        partition: PartitionId,
        segment: &SegmentRecord,
        from: Offset,
        sought: Sought,
    ) -> Result<TimeFound, ReadError> {
        let image = self.host.image();
        let question = CopyQuestion {
            partition,
            segment: segment.id,
            asked: Asked::Time { from, sought },
        };
        let mut last = None;
        for replica in replicas(&image, segment) {
            match self
                .ask_replica(&image, replica, question, TIME_PATIENCE)
                .await
            {
                Some(CopyAnswer::Found(found)) if fits(segment, from, sought, found) => {
                    last = last.max(found);
                }
                _ => return Err(unanswered(segment)),
            }
        }
        Ok(last)
    }

    async fn ask_replica(
        &self,
        image: &Image,
        replica: BrokerId,
        question: CopyQuestion,
        limit: Duration,
    ) -> Option<CopyAnswer> {
        if replica == self.host.me().broker {
            return self.answer_from_remnant(question).await;
        }
        image
            .brokers
            .get(&replica)
            .filter(|broker| !broker.fenced)?;
        self.asker.ask_within(replica, question, limit).await.ok()
    }
}
