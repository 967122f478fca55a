//! Selects the records of a chunk that a member acquires, and the batches that carry those records.
//! This module does no I/O.
//!
//! The ledger knows only offsets, so it does not matter if compaction or repacking has changed the
//! batches since an earlier delivery.
//!
//! As in Kafka, a member acquires a producer's batch to the end. The broker itself builds the
//! batches of MQTT publishes, so the member gets exactly the requested number of records, and the
//! batch is clipped to those records.

use std::ops::Range;

use mainstem_broker_core::share::{Available, Ledger, MemberId, count};
use mainstem_log::Chunk;
use mainstem_record::{BatchHeader, Offset, PartitionId, clip};

use super::ShareOutcome;

/// The most records that may be in flight beyond the group's limit in order to finish a batch. This
/// limit bounds the size of a stored state.
const OVERSHOOT_MAX: usize = 10_000;
/// An upper bound on the decompressed size of a batch of MQTT publishes.
const DECOMPRESSED_BYTES_MAX: usize = 512 << 20;

/// One member's acquisition in one partition, over one chunk or several.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) id: PartitionId,
    pub(super) member: MemberId,
    pub(super) deliveries_max: i16,
    pub(super) locks_max: usize,
    pub(super) is_exact: bool,
    /// The number of records that the member may still acquire.
    pub(super) records_left: usize,
    /// The end of the last batch in `taken`.
    pub(super) batches_end: Offset,
    pub(super) taken: ShareOutcome,
}

/// A batch with records to deliver, and its place in the chunk.
#[derive(Debug)]
struct Batch {
    offsets: Range<Offset>,
    run: usize,
    bytes: Range<usize>,
    is_mqtt: bool,
}

/// A chunk without its markers, empty batches and aborted records.
#[derive(Debug)]
pub(super) struct Batches<'a> {
    chunk: &'a Chunk,
    /// The offsets that the chunk accounts for.
    covered: Range<Offset>,
    all: Vec<Batch>,
}

// === impl Batches ===

impl<'a> Batches<'a> {
    /// Indexes the batches that a read at `from` has found. Returns `None` unless the chunk is a
    /// sequence of whole batches, because no record may be mistaken for a gap.
    pub(super) fn of(chunk: &'a Chunk, from: Offset) -> Option<Self> {
        let mut all = Vec::with_capacity(chunk.batches.len());
        for (run, bytes) in chunk.batches.iter().enumerate() {
            let mut at = 0;
            while at != bytes.len() {
                let header = BatchHeader::parse(bytes.get(at..)?).ok()?;
                let end = at + header.size_bytes();
                let is_data = header.record_count > 0 && !header.attributes.is_control();
                if is_data && !chunk.is_aborted(&header) {
                    all.push(Batch {
                        offsets: header.base_offset..header.next_offset(),
                        run,
                        bytes: at..end,
                        is_mqtt: header.attributes.is_mqtt(),
                    });
                }
                at = end;
            }
        }
        let covered = from..chunk.next;
        Some(Self {
            chunk,
            covered,
            all,
        })
    }

    /// The mean size of a record and of a batch, if there is one.
    pub(super) fn mean_bytes(&self) -> Option<(usize, usize)> {
        let bytes: usize = self.all.iter().map(|batch| batch.bytes.len()).sum();
        let records: usize = self.all.iter().map(|batch| count(&batch.offsets)).sum();
        (records > 0).then(|| (bytes.div_ceil(records), bytes.div_ceil(self.all.len())))
    }
}

// === impl Selection ===

impl Selection {
    /// Acquires records in offset order, and skips the offsets that have no record to deliver.
    /// Returns whether the acquisition can continue after the chunk.
    pub(super) fn take(&mut self, ledger: &mut Ledger, batches: &Batches<'_>) -> bool {
        // Repacking has moved a boundary since the last chunk, and a response must not repeat a record.
        if batches
            .all
            .first()
            .is_some_and(|first| first.offsets.start < self.batches_end)
        {
            return false;
        }

        let mut at = batches.covered.start;
        let end = batches.covered.end;
        while let Some(available) = ledger.first_available(self.id, at)
            && available.offsets.start < end
        {
            at = available.offsets.start;
            let rest = &batches.all[batches.all.partition_point(|batch| batch.offsets.end <= at)..];
            let data = rest
                .first()
                .map_or(end, |first| first.offsets.start.min(end));
            if at < data {
                ledger.skip_range(self.id, &(at..data));
                at = data;
                continue;
            }

            let throttled = self.throttled(&available);
            let (wanted, most) = self.bounds(ledger, &available, throttled);
            if wanted == 0 {
                return false;
            }

            let plus = |records: usize| at.plus(i64::try_from(records).unwrap_or(i64::MAX));
            let goal = available.offsets.end.min(plus(wanted));
            let joined = rest.windows(2).take_while(|pair| {
                pair[0].offsets.end < goal && pair[0].offsets.end == pair[1].offsets.start
            });
            let last = joined.count();
            let most = if rest[last].is_mqtt { wanted } else { most };
            let offsets = at..rest[last]
                .offsets
                .end
                .min(available.offsets.end)
                .min(plus(most));

            ledger.acquire_range(self.id, &offsets, self.member);
            at = offsets.end;
            self.attach(batches.chunk, &rest[..=last], &offsets);
            self.add(offsets, available.deliveries.saturating_add(1));
            if throttled.is_some() {
                return false;
            }
        }

        self.records_left > 0
    }

    /// Limits how many of the available records are delivered together near the delivery limit. As
    /// in Kafka, the number halves with each delivery from half of the limit on, and the last
    /// delivery is of one record. So a record that crashes its consumer does not exhaust
    /// neighbouring records.
    fn throttled(&self, available: &Available) -> Option<usize> {
        let threshold = (self.deliveries_max - self.deliveries_max / 2).max(2);
        let halvings = u32::try_from(available.deliveries - threshold).ok()? + 1;
        let share = available.cohort?.checked_shr(halvings).unwrap_or(0);
        let is_last = available.deliveries >= self.deliveries_max - 1;
        Some(if is_last { 1 } else { share.max(1) })
    }

    /// Returns how many of the available records the member wants, and how many may be taken to
    /// finish a batch.
    fn bounds(
        &self,
        ledger: &Ledger,
        available: &Available,
        throttled: Option<usize>,
    ) -> (usize, usize) {
        let room = match available.cohort {
            Some(_) => usize::MAX,
            None => self.locks_max.saturating_sub(ledger.in_flight()),
        };
        let wanted = self.records_left.min(room);
        match throttled {
            Some(_) if !self.taken.acquired.is_empty() => (0, 0),
            Some(most) if self.is_exact => (wanted.min(most), wanted.min(most)),
            Some(most) => (wanted.min(most), most),
            None if self.is_exact => (wanted, wanted),
            None => (wanted, room.saturating_add(OVERSHOOT_MAX)),
        }
    }

    fn add(&mut self, offsets: Range<Offset>, deliveries: i16) {
        self.records_left = self.records_left.saturating_sub(count(&offsets));
        match self.taken.acquired.last_mut() {
            Some(last) if last.0.end == offsets.start && last.1 == deliveries => {
                last.0.end = offsets.end;
            }
            _ => self.taken.acquired.push((offsets, deliveries)),
        }
    }

    /// Adds slices of the chunk for the `batches` that the response lacks. A batch of MQTT
    /// publishes is clipped to the `acquired` offsets, because some clients hand a whole batch to
    /// the application.
    fn attach(&mut self, chunk: &Chunk, batches: &[Batch], acquired: &Range<Offset>) {
        let is_cut = |batch: &Batch| {
            batch.is_mqtt
                && (batch.offsets.start < acquired.start || batch.offsets.end > acquired.end)
        };
        let joins = |one: &Batch, next: &Batch| {
            one.run == next.run
                && one.bytes.end == next.bytes.start
                && !is_cut(one)
                && !is_cut(next)
        };
        let new =
            &batches[batches.partition_point(|batch| batch.offsets.end <= self.batches_end)..];
        for adjacent in new.chunk_by(joins) {
            let first = &adjacent[0];
            let last = &adjacent[adjacent.len() - 1];
            let mut slice = chunk.batches[first.run].slice(first.bytes.start..last.bytes.end);
            self.batches_end = last.offsets.end;
            // A batch that cannot be decoded is sent whole, and the client reports it as corrupt.
            if is_cut(first)
                && let Ok(clipped) = clip(&slice, acquired.clone(), DECOMPRESSED_BYTES_MAX)
            {
                slice = clipped.freeze();
                self.batches_end = last.offsets.end.min(acquired.end);
            }
            self.taken.batches.push(slice);
        }
    }
}
