//! Decides which records of a batch survive compaction, by the rules of Kafka's cleaner. Sans-I/O.
//!
//! - The newest record of each key is kept. A record without a key is dropped.
//! - A resent record may be older than its key's value, and so replaces only other resent records.
//!   A key thus keeps at most two records.
//! - A tombstone is kept until the delete horizon of its batch has passed (KIP-534). The horizon is
//!   set when compaction first meets the tombstone, and by then the key's older records are gone.
//! - Records of aborted transactions are dropped. A marker gets a horizon once no batch of its
//!   transaction is left, and is dropped when that horizon has passed.
//! - The newest batch of each producer is kept, without records if need be, so that the producer's
//!   sequence survives. So is the last batch of each new segment, which marks the segment's end.

use std::collections::{HashMap, HashSet};

use bytes::BytesMut;
use mainstem_env::Timeline;
use mainstem_record::{
    BatchError, BatchHeader, ControlType, Offset, ProducerEpoch, ProducerId, RecordView, Records,
    RetainedBatch, TimestampMs, control_type, records,
};

use super::{
    aborted::Aborted,
    offset_map::{OffsetMap, RecordKind},
};
use crate::{
    planted::{Bug, planted},
    producer_state::ProducerState,
};

/// Filters the batches of a partition, which must be passed in order from the first batch on.
pub(crate) struct Filter {
    pub(super) map: OffsetMap,
    aborted: Aborted,
    /// Records at or above this offset are kept unchanged.
    pub(super) clean_end: Offset,
    newest: NewestBatches,
    /// The producers with a transactional batch since the producer's last marker.
    unfinished: HashSet<ProducerId>,
    /// The clock against which delete horizons are set and checked.
    time: Timeline,
    delete_retention_ms: i64,
    horizon_ms: i64,
    decompressed_bytes_max: usize,
    /// One flag for each record of the current batch: true if the record is kept.
    stays: Vec<bool>,
}

/// Each producer's newest epoch, and the last offset of the producer's newest sequenced batch.
/// `None` if the producer state is unknown, in which case any batch of a producer may be the
/// newest.
pub(super) struct NewestBatches(Option<HashMap<ProducerId, (ProducerEpoch, Option<Offset>)>>);

/// The clock, tombstone retention and decompression limit of a [`Filter`].
#[derive(Clone)]
pub(super) struct FilterOptions {
    pub(super) time: Timeline,
    pub(super) delete_retention_ms: i64,
    pub(super) decompressed_bytes_max: usize,
}

/// The result of filtering one batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FilteredBatch {
    Nothing,
    /// The batch is kept unchanged.
    Same,
    Changed(BytesMut),
}

/// The decision about a batch as a whole.
struct BatchFate {
    /// True if all records of the batch are dropped.
    goes: bool,
    /// True if the batch is the marker of a transaction that has no batch left.
    is_empty_marker: bool,
}

// === impl NewestBatches ===

impl NewestBatches {
    /// Takes the newest batches from `dedupe`, the producer state at the end of the compacted
    /// range.
    pub(super) fn of(dedupe: Option<&ProducerState>) -> Self {
        Self(dedupe.map(|dedupe| {
            let newest = dedupe.producers.iter().map(|(id, producer)| {
                let last = producer.marks().last().map(|mark| mark.last_offset);
                (*id, (producer.epoch, last))
            });
            newest.collect()
        }))
    }

    fn has(&self, header: &BatchHeader) -> bool {
        if !header.has_producer() {
            return false;
        }
        let Some(known) = &self.0 else {
            return true;
        };
        let Some((epoch, last)) = known.get(&header.producer_id) else {
            return false;
        };
        let is_newest = match last {
            Some(last) => header.last_offset() == *last,
            // Only the producer's epoch is known, from a marker.
            None => header.attributes.is_control(),
        };
        *epoch == header.producer_epoch && is_newest
    }
}

// === impl Filter ===

impl Filter {
    pub(super) fn new(
        map: OffsetMap,
        aborted: Aborted,
        clean_end: Offset,
        newest: NewestBatches,
        options: FilterOptions,
    ) -> Self {
        Self {
            map,
            aborted,
            clean_end,
            newest,
            unfinished: HashSet::new(),
            time: options.time.clone(),
            delete_retention_ms: options.delete_retention_ms,
            horizon_ms: options
                .time
                .now_ms()
                .saturating_add(options.delete_retention_ms),
            decompressed_bytes_max: options.decompressed_bytes_max,
            stays: Vec::new(),
        }
    }

    /// Begins a new segment, given the producer state at the segment's base. A transaction that is
    /// open at the base keeps its marker, or a replay from that state would never end the
    /// transaction.
    pub(super) fn begin_segment(&mut self, state: &ProducerState) {
        self.unfinished.extend(state.transactions.producers());
    }

    /// Filters a validated batch. `ends_segment` is true for the last batch of the new segment.
    pub(crate) fn filter(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        ends_segment: bool,
    ) -> Result<FilteredBatch, BatchError> {
        let fate = self.fate(header, batch)?;
        if header.base_offset >= self.clean_end {
            return Ok(FilteredBatch::Same);
        }

        let opened = records(batch, self.decompressed_bytes_max)?;
        let (kept, tombstones) = self.choose(header, &opened, &fate)?;
        let is_whole = header.next_offset() <= self.clean_end;
        let sets_horizon = is_whole
            && header.delete_horizon().is_none()
            && (tombstones || (fate.is_empty_marker && kept > 0));

        let all = usize::try_from(header.record_count).unwrap_or(0);
        let is_newest = self.newest.has(header) && !planted(Bug::SequenceDropped);
        if kept == 0 && !(ends_segment || is_newest) {
            return Ok(FilteredBatch::Nothing);
        }
        if kept == all && !sets_horizon {
            return Ok(FilteredBatch::Same);
        }

        let horizon = sets_horizon.then_some(TimestampMs(self.horizon_ms));
        let mut retained = RetainedBatch::new(header, horizon, opened.body_bytes());
        for (record, stays) in opened.iter().zip(&self.stays) {
            if *stays {
                retained.push(&record?);
            }
        }
        retained.finish().map(FilteredBatch::Changed)
    }

    /// Tracks open transactions, and makes the decisions that need only the header or the marker.
    fn fate(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<BatchFate, BatchError> {
        let id = header.producer_id;
        let is_whole = header.next_offset() <= self.clean_end;
        let mut fate = BatchFate {
            goes: false,
            is_empty_marker: false,
        };
        if header.attributes.is_control() {
            let control = control_type(batch, self.decompressed_bytes_max)?;
            if matches!(control, Some(ControlType::Abort | ControlType::Commit)) {
                fate.is_empty_marker = !self.unfinished.remove(&id);
                let passed = header
                    .delete_horizon()
                    .is_some_and(|at| self.has_passed(at.0));
                fate.goes = is_whole && fate.is_empty_marker && passed;
            }
        } else if header.attributes.is_transactional() {
            self.unfinished.insert(id);
            fate.goes = is_whole && self.aborted.has(header);
        }
        Ok(fate)
    }

    /// Fills `self.stays`. Returns the number of kept records, and whether any is a tombstone.
    fn choose(
        &mut self,
        header: &BatchHeader,
        opened: &Records<'_>,
        fate: &BatchFate,
    ) -> Result<(usize, bool), BatchError> {
        let mut stays = std::mem::take(&mut self.stays);
        stays.clear();
        let mut kept = 0;
        let mut tombstones = false;
        for record in opened.iter() {
            let record = record?;
            let is_control = header.attributes.is_control();
            let stays_here = !fate.goes && (is_control || self.stays(header, &record));
            stays.push(stays_here);
            kept += usize::from(stays_here);
            tombstones |= stays_here && !is_control && record.value.is_none();
        }
        self.stays = stays;
        Ok((kept, tombstones))
    }

    fn stays(&self, header: &BatchHeader, record: &RecordView<'_>) -> bool {
        if record.offset >= self.clean_end {
            return true;
        }
        let Some(key) = record.key else {
            return false;
        };
        let is_newest = self
            .map
            .newest(key, RecordKind::of(header, record))
            .is_none_or(|newest| record.offset >= newest && !planted(Bug::NewestDropped));
        let outlived = || {
            let at = header.delete_horizon();
            at.is_some_and(|at| self.has_passed(at.0)) || planted(Bug::TombstoneEarly)
        };
        is_newest && (record.value.is_some() || !outlived())
    }

    /// Returns true if a delete horizon has passed, ignoring clock steps since the horizon was set.
    fn has_passed(&self, horizon_ms: i64) -> bool {
        let set_ms = horizon_ms.saturating_sub(self.delete_retention_ms);
        horizon_ms <= self.time.now_for(set_ms)
    }
}
