//! Reads a partition's records for a backup, from the local replica, another broker or the tier
//! store.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use mainstem_broker_core::{Core, ErrorCode, Isolation, routing::Reader};
use mainstem_log::{Chunk, Read, ReadError};
use mainstem_record::{
    BatchError, BatchHeader, Batches, Marker, Offset, PartitionId, ProducerId, check_stored, clip,
};

use super::{BackupError, RETRY_BACKOFF, cut::PartitionCut, retry::READ_WAIT_MAX, unavailable};

/// The maximum bytes that a backup reads from a partition's log at once.
const READ_BYTES: usize = 1 << 20;

pub(super) type Batch = (BatchHeader, Bytes);

/// Reads a partition's batches for a backup, up to the backup's end. The reader omits transaction
/// markers, and transactions that the backup does not include.
pub(super) struct Source<'a> {
    core: &'a Arc<Core>,
    id: PartitionId,
    cut: &'a PartitionCut,
    reader: Option<Reader>,
    next: Offset,
    /// The transactions above the last stable offset that the backup includes. Maps the producer
    /// and first offset to an offset after the last record.
    held: BTreeMap<(ProducerId, Offset), Offset>,
    /// The offset ranges that the backup has skipped because no replica is intact, in ascending
    /// order.
    pub(super) corrupt: Vec<Range<Offset>>,
}

/// The reason why a backup's read of a partition returned no records.
#[derive(Debug, thiserror::Error)]
enum Unread {
    #[error(transparent)]
    NotOpen(#[from] ErrorCode),
    #[error(transparent)]
    Failed(#[from] ReadError),
    #[error("offset {0} cannot be read yet")]
    NotYet(Offset),
}

/// The result of looking up the batch at one offset of a partition's log, for a backup.
pub(super) enum Lookup {
    Found(Batch),
    Corrupt,
    Absent,
}

impl<'a> Source<'a> {
    fn new(core: &'a Arc<Core>, id: PartitionId, cut: &'a PartitionCut, next: Offset) -> Self {
        Self {
            core,
            id,
            cut,
            reader: None,
            next,
            held: BTreeMap::new(),
            corrupt: Vec::new(),
        }
    }

    /// Returns the batch that contains `offset`, or else the next batch.
    pub(super) async fn batch_at(
        core: &'a Arc<Core>,
        id: PartitionId,
        cut: &'a PartitionCut,
        offset: Offset,
    ) -> Result<Lookup, BackupError> {
        let mut source = Self::new(core, id, cut, offset);
        let batches = source.read(cut.end(), Isolation::ReadUncommitted).await?;
        if source.corrupt.iter().any(|range| range.contains(&offset)) {
            return Ok(Lookup::Corrupt);
        }
        Ok(batches
            .into_iter()
            .next()
            .map_or(Lookup::Absent, Lookup::Found))
    }

    /// Reads a range of a partition to check its health for a backup. Returns the corrupt ranges
    /// within `offsets`, and whether there is any readable record.
    pub(super) async fn probe(
        core: &'a Arc<Core>,
        id: PartitionId,
        cut: &'a PartitionCut,
        offsets: Range<Offset>,
    ) -> Result<(Vec<Range<Offset>>, bool), BackupError> {
        let mut source = Self::new(core, id, cut, offsets.start);
        let mut has_records = false;
        while source.next < offsets.end {
            let batches = source.read(offsets.end, Isolation::ReadCommitted).await?;
            has_records |= batches
                .iter()
                .any(|(header, _)| !header.attributes.is_control());
        }
        Ok((source.corrupt, has_records))
    }

    /// Opens a reader of a partition's batches for a backup, starting at `from`. The call first
    /// finds the transactions above the last stable offset that the backup includes.
    pub(super) async fn open(
        core: &'a Arc<Core>,
        id: PartitionId,
        cut: &'a PartitionCut,
        from: Offset,
    ) -> Result<Self, BackupError> {
        let mut source = Self::new(core, id, cut, cut.stable);
        let end = cut.end();
        let mut open = BTreeMap::new();
        while source.next < end {
            for (header, bytes) in source.read(end, Isolation::ReadUncommitted).await? {
                let producer = header.producer_id;
                let offset = header.base_offset;
                if let Some(marker) = Marker::of(&header, &bytes) {
                    let is_held = marker.commit && offset < cut.committed;
                    if let Some(first) = open.remove(&producer)
                        && is_held
                    {
                        source.held.insert((producer, first), offset);
                    }
                } else if header.attributes.is_transactional() {
                    let first = *open.entry(producer).or_insert(offset);
                    if let Some(until) = cut.late.get(&first) {
                        source.held.insert((producer, first), *until);
                    }
                }
            }
        }

        source.next = from;
        source.corrupt.clear();
        Ok(source)
    }

    /// Returns the partition's next batches to back up, or `None` at the backup's end.
    pub(super) async fn next_batches(&mut self) -> Result<Option<Vec<Batch>>, BackupError> {
        let stable = self.cut.stable;
        let end = self.cut.end();
        let (offsets, isolation) = match self.next {
            next if next < stable => (next..stable, Isolation::ReadCommitted),
            next if next < end => (next..end, Isolation::ReadUncommitted),
            _ => return Ok(None),
        };
        let mut batches = self.read(offsets.end, isolation).await?;
        for batch in &mut batches {
            self.confine(batch, &offsets)?;
        }
        batches.retain(|(header, _)| {
            let is_undecided = header.attributes.is_transactional() && header.base_offset >= stable;
            !header.attributes.is_control()
                && header.record_count > 0
                && (!is_undecided || self.holds(header))
        });
        Ok(Some(batches))
    }

    /// Removes the records outside `offsets` from a batch that is being backed up. Repacking may
    /// have merged a batch across the backup's end, or across the end of the records that are
    /// already copied.
    fn confine(&self, batch: &mut Batch, offsets: &Range<Offset>) -> Result<(), BackupError> {
        let (header, bytes) = batch;
        let is_within = offsets.start <= header.base_offset && header.next_offset() <= offsets.end;
        if is_within || !header.attributes.is_mqtt() {
            return Ok(());
        }
        let limit = self.core.config.storage.decompressed_batch_bytes_max;
        let failed = |error: BatchError| unavailable(self.core, self.id, error);
        *bytes = clip(bytes, offsets.clone(), limit)
            .map_err(failed)?
            .freeze();
        *header = BatchHeader::parse(bytes).map_err(failed)?;
        Ok(())
    }

    fn holds(&self, header: &BatchHeader) -> bool {
        let producer = header.producer_id;
        let offset = header.base_offset;
        let mut begun = self
            .held
            .range((producer, Offset::ZERO)..=(producer, offset));
        begun.next_back().is_some_and(|(_, until)| offset < *until)
    }

    /// Reads and verifies the next batches below `end`, omitting batches that are known to be
    /// aborted. Deleted and corrupt offsets are skipped.
    async fn read(&mut self, end: Offset, isolation: Isolation) -> Result<Vec<Batch>, BackupError> {
        let core = self.core;
        let id = self.id;
        let deadline = core.env.now() + READ_WAIT_MAX;
        let (from, chunk) = loop {
            let image = core.image();
            let from = image
                .partition(id)
                .map_or(end, |record| record.log_start.max(self.next));
            if from >= end || image.count_offsets(id, from..end) == 0 {
                self.next = end;
                return Ok(Vec::new());
            }

            let read = Read {
                from,
                bytes_max: READ_BYTES,
                at_least_one_batch: true,
                end,
            };
            let why = match Box::pin(self.read_once(read, isolation)).await {
                Ok(chunk) if chunk.next > from => break (from, chunk),
                Ok(_) => Unread::NotYet(from),
                // No replica is intact below `sound`.
                Err(Unread::Failed(ReadError::Damaged { end: sound, .. })) => {
                    self.next = sound.clamp(from.next(), end);
                    self.note_corrupt(from..self.next);
                    return Ok(Vec::new());
                }
                Err(why) => why,
            };

            if core.env.now() >= deadline {
                return Err(unavailable(core, id, why));
            }
            core.env.sleep(RETRY_BACKOFF).await;
        };

        let mut batches = Vec::new();
        self.next = chunk.next.min(end);
        // The offsets in a corrupt batch cannot be trusted, so the neighbouring intact batches
        // determine the corrupt range.
        let mut sound_until = from;
        let mut follows_corrupt = false;
        for batch in chunk.batches.iter().cloned().flat_map(Batches::new) {
            let Some((header, bytes)) = batch.ok().filter(|(_, bytes)| check_stored(bytes).is_ok())
            else {
                follows_corrupt = true;
                continue;
            };

            if std::mem::take(&mut follows_corrupt) {
                self.note_corrupt(sound_until..header.base_offset.min(end));
            }
            sound_until = sound_until.max(header.next_offset());
            let is_within = header.next_offset() > from && header.base_offset < end;
            if is_within && !chunk.is_aborted(&header) {
                batches.push((header, bytes));
            }
        }

        if follows_corrupt {
            self.note_corrupt(sound_until..self.next);
        }
        Ok(batches)
    }

    fn note_corrupt(&mut self, offsets: Range<Offset>) {
        match self.corrupt.last_mut() {
            _ if offsets.is_empty() => {}
            Some(last) if last.end >= offsets.start => last.end = offsets.end,
            _ => self.corrupt.push(offsets),
        }
    }

    async fn read_once(&mut self, read: Read, isolation: Isolation) -> Result<Chunk, Unread> {
        let reader = match self.reader.take().filter(Reader::is_current) {
            Some(reader) => reader,
            None => self.core.routing.reader_when_open(self.id).await?,
        };
        let chunk = reader.read_isolated(read, isolation).await?;
        self.reader = Some(reader);
        Ok(chunk)
    }
}
