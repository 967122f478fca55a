//! Checks another replica's copy of a fenced segment, before a failed replica gives up its own
//! (R50).

use std::ops::Range;

use bytes::Bytes;
use mainstem_record::{Member, Offset, PartitionId, SegmentId};

use super::{Repair, RepairHost, ask::AskError};
use crate::{
    stream::end_of,
    wire::{Asked, CopyAnswer, CopyQuestion, FRAME_BYTES},
};

impl<H: RepairHost> Repair<H> {
    /// Returns the leo of `from` in a segment, or `None` unless `from` has answered the fence.
    pub(crate) async fn fenced_leo(
        &self,
        partition: PartitionId,
        segment: SegmentId,
        from: Member,
    ) -> Option<Offset> {
        let (leo, _) = self
            .read_tail(partition, segment, from, Offset(i64::MAX))
            .await
            .ok()?;
        Some(leo)
    }

    /// Returns whether `from` serves all of `offsets` in a fenced segment. A broker verifies each
    /// batch that it reads from its file.
    pub(crate) async fn is_tail_readable(
        &self,
        partition: PartitionId,
        segment: SegmentId,
        from: Member,
        mut offsets: Range<Offset>,
    ) -> bool {
        while !offsets.is_empty() {
            let read = self
                .read_tail(partition, segment, from, offsets.start)
                .await;
            let next = read.and_then(|(_, batches)| {
                let next = end_of(&batches).filter(|next| *next > offsets.start);
                next.ok_or(AskError::Other)
            });
            match next {
                Ok(next) => offsets.start = next,
                Err(error) => {
                    tracing::warn!(
                        partition = %self.inner.host.image().partition_name(partition),
                        %from, offset = %offsets.start, %error,
                        "another replica cannot serve the active segment; keeping the damaged file"
                    );
                    return false;
                }
            }
        }
        true
    }

    /// Returns the leo of `from`, and its batches from `at` on that fit into one response.
    async fn read_tail(
        &self,
        partition: PartitionId,
        segment: SegmentId,
        from: Member,
        at: Offset,
    ) -> Result<(Offset, Bytes), AskError> {
        let asked = Asked::Tail {
            from,
            at,
            bytes_max: FRAME_BYTES as u32,
        };
        let question = CopyQuestion {
            partition,
            segment,
            asked,
        };
        match self.inner.asker.ask(from.broker, question).await? {
            CopyAnswer::Batches { end, batches } => Ok((end, batches)),
            _ => Err(AskError::Other),
        }
    }
}
