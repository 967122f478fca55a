//! Copies one sealed segment from another broker.
//!
//! Each chunk is checked against its digest, so a copy can resume from any complete replica.

use bytes::Bytes;
use mainstem_log::{CHUNK_BYTES, Partition, PartitionError, SegmentCopy};
use mainstem_record::{BrokerId, PartitionId, SegmentId};

use super::{
    RepairHost, RepairInner,
    ask::{AskError, CopyClient},
    plan::WantedSegment,
};
use crate::{
    window,
    wire::{Asked, CopyAnswer, CopyQuestion},
};

/// The reason why a segment was not copied.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotCopied {
    #[error("the partition is not open")]
    NotOpen,
    #[error("no other broker has a complete replica of the segment")]
    NoSource,
    #[error("a copy of the segment is already in flight")]
    InFlight,
    #[error("broker {from}: {error}")]
    Ask { from: BrokerId, error: AskError },
    #[error("broker {from}: {error}")]
    Bad {
        from: BrokerId,
        error: PartitionError,
    },
    #[error("object store: {0}")]
    Store(String),
    #[error("no reachable copy of the segment has a sound index")]
    NoIndex,
    #[error("{chunks} chunks are sound in no reachable copy of the segment")]
    Incomplete { chunks: usize },
    #[error(transparent)]
    Log(PartitionError),
}

impl<H: RepairHost> RepairInner<H> {
    /// Copies the missing chunks of a segment from the first holder that can provide them. The
    /// holders are tried in order, beginning at index `first`.
    pub(super) async fn copy_segment(
        &self,
        wanted: &WantedSegment,
        first: usize,
    ) -> Result<(), NotCopied> {
        let log = self.host.log(wanted.partition).ok_or(NotCopied::NotOpen)?;
        let mut sources = wanted.sources.clone();
        if !sources.is_empty() {
            let turn = first % sources.len();
            sources.rotate_left(turn);
        }

        let mut failed = NotCopied::NoSource;
        let mut copy = None;
        for from in sources {
            match self.copy_from(&log, wanted, from, &mut copy).await {
                Ok(()) => {
                    let Some(copy) = copy.take() else {
                        break;
                    };
                    return log.add_copy(copy).await.map_err(NotCopied::Log);
                }
                // A local failure would repeat with another holder.
                Err(error @ NotCopied::Log(_)) => return Err(error),
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// Begins the copy if needed, and fetches all missing chunks from one holder.
    async fn copy_from(
        &self,
        log: &Partition,
        wanted: &WantedSegment,
        from: BrokerId,
        copy: &mut Option<SegmentCopy>,
    ) -> Result<(), NotCopied> {
        let place = (wanted.partition, wanted.segment);
        let copy = match copy {
            Some(copy) => copy,
            None => {
                let ask_facts = |position| Asked::Facts { position };
                let facts = self
                    .asker
                    .whole(from, place, ask_facts)
                    .await
                    .map_err(|error| NotCopied::Ask { from, error })?;
                let begun = wanted.begin(log, facts).await;
                copy.insert(begun.map_err(|error| of_source(from, error))?)
            }
        };
        self.take_missing(place, from, copy).await
    }

    /// Fetches the missing chunks from one holder.
    pub(super) async fn take_missing(
        &self,
        place: (PartitionId, SegmentId),
        from: BrokerId,
        copy: &mut SegmentCopy,
    ) -> Result<(), NotCopied> {
        let asked = |error| NotCopied::Ask { from, error };
        let missing: Vec<u32> = copy.missing().collect();
        let segment_bytes = copy.bytes();
        let chunk = |number| {
            let rest = segment_bytes.saturating_sub(u64::from(number) * CHUNK_BYTES);
            self.fetch_in_slices(place, from, number, rest.min(CHUNK_BYTES))
        };

        let mut numbers = missing.into_iter();
        let Some(mut number) = numbers.next() else {
            return Ok(());
        };
        let mut memory = window::lease(&self.env);
        memory.set(CHUNK_BYTES as usize);
        let mut bytes = chunk(number).await.map_err(asked)?;

        loop {
            let count = bytes.len();
            self.copying.take(count).await;
            let put = copy.put(number, bytes);
            let next = numbers.next();
            // The next chunk is fetched while this one is written, if the memory has room for both.
            let (put, fetched) = match next {
                Some(next) if memory.try_grow(CHUNK_BYTES as usize) => {
                    let (put, fetched) = tokio::join!(put, chunk(next));
                    memory.set(CHUNK_BYTES as usize);
                    (put, Some(fetched))
                }
                Some(next) => (put.await, Some(chunk(next).await)),
                None => (put.await, None),
            };

            put.map_err(|error| of_source(from, error))?;
            self.metrics.copied_bytes.inc_by(count as u64);
            let (Some(next), Some(fetched)) = (next, fetched) else {
                return Ok(());
            };
            (number, bytes) = (next, fetched.map_err(asked)?);
        }
    }

    /// Checks whether the local file is the complete segment, and if so adds the file to the log.
    pub(super) async fn verify_own(&self, wanted: &WantedSegment) -> Result<bool, NotCopied> {
        let log = self.host.log(wanted.partition).ok_or(NotCopied::NotOpen)?;
        let known = (wanted.bytes, wanted.digest());
        let found = log.check_copy(wanted.segment, known).await;
        let Some(found) = found.map_err(NotCopied::Log)? else {
            return Ok(false);
        };
        self.copying
            .take(usize::try_from(wanted.bytes).unwrap_or(usize::MAX))
            .await;
        log.add_copy(found).await.map_err(NotCopied::Log)?;
        Ok(true)
    }
}

pub(super) async fn fetch(
    asker: &CopyClient,
    (partition, segment): (PartitionId, SegmentId),
    from: BrokerId,
    number: u32,
) -> Result<Bytes, AskError> {
    let question = CopyQuestion {
        partition,
        segment,
        asked: Asked::Chunk { number },
    };
    match asker.ask(from, question).await? {
        CopyAnswer::Chunk(bytes) => Ok(bytes),
        _ => Err(AskError::Other),
    }
}

/// Classifies an error as the holder's fault, so that another holder is tried, or as a local
/// failure.
pub(super) fn of_source(from: BrokerId, error: PartitionError) -> NotCopied {
    match error {
        PartitionError::BadCopy(_) => NotCopied::Bad { from, error },
        _ => NotCopied::Log(error),
    }
}
