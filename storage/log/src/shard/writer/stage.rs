//! Staging assigns offsets, stamps batches and checks sequences before the write.

use std::sync::atomic::Ordering;

use bytes::BytesMut;
use mainstem_record::{
    Attributes, BatchBuilder, BatchHeader, BatchOptions, Codec, Marker, Offset, Sequence,
    TimestampMs, TimestampType, recompress, stamp, stamp_log_append_time,
};

use super::{MQTT_BATCH_BYTES_MAX, OpenBatch, SPARE_PART, StagedTicket, Writer};
use crate::{
    BACKDATE_BIT, QUIET_BIT,
    error::{AppendError, PartitionError},
    event::RollReason,
    partition::{
        append::{Ack, Appended, TicketSender},
        spec::Role,
    },
    planted::{Bug, planted},
    producer_state::{BatchMark, Fencing, Verdict},
    segment::{
        index::{SEGMENT_BYTES_MAX, SEGMENT_OFFSETS_MAX},
        tail_cache::fitted,
    },
    shard::{
        ShardCore,
        inbox::{AppendMessage, MqttRecords, MqttWork, Work, finish},
    },
};
use tokio::sync::OwnedSemaphorePermit;

/// The highest compression level that a shard uses. Higher levels take seconds for a large batch,
/// while the shard's other partitions wait.
const COMPRESSION_LEVEL_MAX: i32 = 9;

/// The ticket, acknowledgement level and inbox permit of an append.
pub(super) struct Caller {
    pub(super) ticket: TicketSender,
    ack: Ack,
    is_deferrable: bool,
    permit: OwnedSemaphorePermit,
}

/// What happens to an append that is not rejected.
enum Admission {
    Stage,
    /// The append waits at the gate.
    HoldBack,
}

/// Whether an append of MQTT records repeats a QoS 2 publish.
enum Qos2Verdict {
    /// The append is a new QoS 2 publish, or is not a QoS 2 publish.
    New,
    Duplicate,
}

// === impl Writer ===

impl Writer {
    /// Stages an append with offsets, holds the append at the gate, or rejects the append.
    pub(crate) fn stage(&mut self, core: &mut ShardCore, message: AppendMessage) {
        match self.admit(core, &message) {
            Ok(Admission::Stage) => {}
            Ok(Admission::HoldBack) => return self.hold_back(core, message),
            Err(error) => return message.fail(error),
        }

        core.space.take(message.bytes() as u64);
        self.staged.borrow_buffers(&mut core.spare_buffers);

        let caller = Caller {
            ticket: message.ticket,
            ack: message.ack,
            is_deferrable: matches!(message.ack, Ack::None | Ack::Readable)
                && matches!(message.work, Work::Mqtt(_)),
            permit: message.permit,
        };
        match message.work {
            Work::Replica(replica) => self.stage_replica(core, *replica, caller),
            Work::Batch {
                batch,
                header,
                fencing,
                ..
            } => self.stage_batch(core, batch, header, fencing, caller),
            Work::Mqtt(work) => self.stage_mqtt(core, work, caller),
        }
    }

    /// Checks that the partition accepts an append now, and that the disk and the segment have room.
    fn admit(
        &mut self,
        core: &mut ShardCore,
        message: &AppendMessage,
    ) -> Result<Admission, AppendError> {
        if let Some(error) = self.rejection(core) {
            return Err(error.into());
        }
        let rejection = self.role_rejection(&message.work);
        if let Some(error) = rejection.or_else(|| message.ticket.chain_failure()) {
            return Err(error);
        }
        if self.gate.is_shut() {
            return Ok(Admission::HoldBack);
        }

        let internal = matches!(&message.work, Work::Batch { internal, .. } if *internal);
        if !core.space.admits(internal) || self.lacks_required_space(core, &message.work) {
            core.metrics.rejected_no_space.inc();
            self.gap_guard.arm(core.now);
            return Err(AppendError::NoSpace);
        }

        if let Err(error) = self.check_index_limits(message) {
            self.gap_guard.arm(core.now);
            return Err(error);
        }
        if self.is_full_for(core, message) {
            self.gate.full = true;
            return Ok(Admission::HoldBack);
        }

        Ok(Admission::Stage)
    }

    /// Returns true if a client's append fails [`crate::Partition::require_free_bytes`].
    fn lacks_required_space(&self, core: &ShardCore, work: &Work) -> bool {
        if matches!(work, Work::Replica(_) | Work::Batch { internal: true, .. }) {
            return false;
        }

        let required = match work {
            Work::Mqtt(work) if work.attributes & QUIET_BIT != 0 => &self.shared.quiet_free_bytes,
            _ => &self.shared.required_free_bytes,
        };
        let required = required.load(Ordering::Relaxed);
        required > 0 && core.space.free_bytes() <= required
    }

    /// Returns the approximate number of staged bytes.
    fn staged_bytes(&self) -> usize {
        let open_bytes = self
            .staged
            .open
            .as_ref()
            .map_or(0, |open| open.builder.size_bytes());
        self.staged.bytes + open_bytes
    }

    /// Returns true if an append must wait for the next segment, so that this segment does not grow
    /// far above the limit while the roll is in flight. An append waits only if the owner has been
    /// asked, since only the owner creates the next segment. An empty segment accepts any one
    /// append.
    fn is_full_for(&mut self, core: &mut ShardCore, message: &AppendMessage) -> bool {
        // The leader decides where a follower's segments end.
        if !matches!(self.role, Role::Leader(_)) {
            return false;
        }
        let Some(active) = &self.active else {
            return false;
        };

        let filled = active.position + self.staged_bytes() as u64;
        let size = self.settings.segment_bytes;
        let size_max = size.saturating_add(size / SPARE_PART);
        let is_full = filled > 0 && filled + message.bytes() as u64 > size_max;
        is_full && !self.gate.is_lenient && self.want_roll(core, RollReason::Size)
    }

    /// Fails if the append's positions or offsets would not fit the index.
    fn check_index_limits(&self, message: &AppendMessage) -> Result<(), AppendError> {
        let active = self
            .active
            .as_ref()
            .ok_or(PartitionError::NoActiveSegment)?;
        let staged = (self.staged_bytes() + message.bytes()) as u64;
        let offsets = self.staged_end().0 - active.segment.base.0 + message.records();
        if active.position + staged > SEGMENT_BYTES_MAX || offsets > SEGMENT_OFFSETS_MAX {
            return Err(AppendError::SegmentFull);
        }
        Ok(())
    }

    /// Classifies a producer's batch as new or duplicate, or rejects the batch.
    fn check_producer(
        &mut self,
        core: &ShardCore,
        header: &BatchHeader,
        marker: Option<Marker>,
        fencing: Fencing,
    ) -> Result<Verdict, AppendError> {
        let state = core.producer_expiry.lock(&self.shared.dedupe);
        let is_unknown = || !state.producers.knows(header.producer_id, core.wall_ms);
        if fencing == Fencing::EpochBump && header.base_sequence.0 > 0 && is_unknown() {
            return Err(AppendError::OutOfOrderSequence {
                producer: header.producer_id,
                expected: Sequence(0),
                got: header.base_sequence,
            });
        }
        let verdict = self
            .gap_guard
            .check(&state.producers, header, core.now, core.wall_ms)?;
        if verdict == Verdict::New {
            state.check_transaction(header, marker, fencing)?;
        }
        Ok(verdict)
    }

    /// Stages a complete batch after the open batch of MQTT records, unless it is a duplicate.
    fn stage_batch(
        &mut self,
        core: &ShardCore,
        mut batch: BytesMut,
        mut header: BatchHeader,
        fencing: Fencing,
        caller: Caller,
    ) {
        let marker = Marker::of(&header, &batch);
        if header.has_producer() {
            match self.check_producer(core, &header, marker, fencing) {
                Ok(Verdict::New) => {}
                Ok(Verdict::Duplicate(mark)) => return self.stage_duplicate(mark, caller),
                Err(error) => return finish(caller.ticket, Err(error)),
            }
        }
        if planted(Bug::MissingMarker) && marker.is_some_and(|marker| !marker.commit) {
            return self.stage_unplaced_duplicate(caller);
        }

        self.close_batch(core);
        let Some(active) = &self.active else {
            return finish(caller.ticket, Err(AppendError::PartitionFailed));
        };
        header.leader_epoch = active.segment.epoch;
        let segment_base = active.segment.base;
        header.base_offset = self.staged_end();
        stamp(&mut batch, header.base_offset, header.leader_epoch);
        let log_append_time = self.stamp_time(core, &mut batch, &mut header);

        if header.has_producer() {
            let mut dedupe = self.shared.dedupe.lock();
            let (undo, aborted) = dedupe.record(&header, marker, segment_base, core.wall_ms);
            self.staged.push_undo(undo, aborted);
        }

        let appended = Appended {
            base_offset: header.base_offset,
            last_offset: header.last_offset(),
            log_append_time,
            log_start: Offset::ZERO,
            duplicate: false,
        };
        self.push_batch(core, batch, header);
        self.push_ticket(caller, appended, header.next_offset());
    }

    /// Stages the ticket of a duplicate. The original may be staged, written or synced, and the
    /// ticket waits as the original's would.
    fn stage_duplicate(&mut self, mark: BatchMark, caller: Caller) {
        let stamps = self.settings.timestamp_type == TimestampType::LogAppendTime;
        let appended = Appended {
            base_offset: mark.base,
            last_offset: mark.last_offset,
            log_append_time: stamps.then_some(mark.timestamp),
            log_start: Offset::ZERO,
            duplicate: true,
        };
        self.push_ticket(caller, appended, mark.last_offset.next());
    }

    /// Stages the ticket of a duplicate whose original is only known to lie below the current end.
    fn stage_unplaced_duplicate(&mut self, caller: Caller) {
        let appended = Appended {
            base_offset: Offset(-1),
            last_offset: Offset(-1),
            log_append_time: None,
            log_start: Offset::ZERO,
            duplicate: true,
        };
        let end = self.staged_end();
        self.push_ticket(caller, appended, end);
    }

    /// Adds MQTT records to the open batch, unless they repeat a QoS 2 publish.
    fn stage_mqtt(&mut self, core: &ShardCore, work: MqttWork, caller: Caller) {
        if let Err(error) = self.check_key_watch(core, &work) {
            return finish(caller.ticket, Err(error));
        }
        match self.deduplicate_qos2(core, &work) {
            Ok(Qos2Verdict::New) => {}
            Ok(Qos2Verdict::Duplicate) => return self.stage_unplaced_duplicate(caller),
            Err(error) => return finish(caller.ticket, Err(error)),
        }

        let base_offset = self.push_records(core, &work);
        let end = self.staged_end();

        let stamps = self.settings.timestamp_type == TimestampType::LogAppendTime;
        let appended = Appended {
            base_offset,
            last_offset: Offset(end.0 - 1),
            log_append_time: stamps.then_some(TimestampMs(core.wall_ms)),
            log_start: Offset::ZERO,
            duplicate: false,
        };
        self.push_ticket(caller, appended, end);
    }

    /// Fails if the append is conditional on a key watch, and that watch has noticed a record.
    fn check_key_watch(&mut self, core: &ShardCore, work: &MqttWork) -> Result<(), AppendError> {
        if let MqttRecords::Pair(pair, _) = &work.records
            && let Some(watch) = &pair.unless_changed
        {
            // A watch sees only closed batches.
            self.close_batch(core);
            if watch.has_changed() {
                let end = self.staged_end();
                return Err(AppendError::NotAtEnd { end });
            }
        }
        Ok(())
    }

    /// Classifies an append as new or duplicate. A new QoS 2 publish is recorded in the producer
    /// state, so the caller must then stage the append.
    fn deduplicate_qos2(
        &mut self,
        core: &ShardCore,
        work: &MqttWork,
    ) -> Result<Qos2Verdict, AppendError> {
        let (MqttRecords::One(_, Some(id)) | MqttRecords::Pair(_, Some(id))) = &work.records else {
            return Ok(Qos2Verdict::New);
        };

        let end = self.staged_end();
        let mut dedupe = core.producer_expiry.lock(&self.shared.dedupe);
        if dedupe.qos2.check(id, core.wall_ms)? {
            return Ok(Qos2Verdict::Duplicate);
        }
        if let Some(from) = work.searched_to
            && dedupe.qos2.may_have_forgotten(from..end)
        {
            return Err(AppendError::Unsearched);
        }

        let undo = dedupe.qos2.record_below(id, core.wall_ms, end.next());
        self.staged.undo_qos2.push(undo);
        Ok(Qos2Verdict::New)
    }

    /// Adds the records to the open batch, or to a new batch if they do not fit. Returns the offset
    /// of the first record.
    fn push_records(&mut self, core: &ShardCore, work: &MqttWork) -> Offset {
        let bytes = work.records.framed_bytes();
        if let Some(open) = &self.staged.open
            && open.builder.size_bytes() + bytes > MQTT_BATCH_BYTES_MAX
        {
            self.close_batch(core);
        }

        let offset = self.staged_end();
        let options = BatchOptions {
            attributes: Attributes(0).with_mqtt(true),
            ..BatchOptions::default()
        };
        let scratch = &mut self.staged.scratch;
        let OpenBatch { builder, .. } = self.staged.open.get_or_insert_with(|| OpenBatch {
            builder: BatchBuilder::reusing(std::mem::take(scratch), options, bytes),
            base: offset,
        });

        let is_backdated = work.attributes & BACKDATE_BIT != 0;
        let attributes = work.attributes & !(BACKDATE_BIT | QUIET_BIT);
        let timestamp = work.timestamp;
        match &work.records {
            MqttRecords::One(record, _) if is_backdated => {
                builder.push_backdated(attributes, timestamp, record.bytes());
            }
            MqttRecords::Burst(records) if is_backdated => {
                for record in records.iter() {
                    builder.push_backdated(attributes, timestamp, record);
                }
            }
            MqttRecords::One(record, _) => builder.push(attributes, timestamp, record),
            MqttRecords::Burst(records) => builder.push_all(attributes, timestamp, records),
            MqttRecords::Pair(pair, _) => {
                builder.push(attributes, timestamp, &pair.first);
                builder.push(pair.second_attributes, pair.second_timestamp, &pair.second);
            }
        }

        offset
    }

    /// Turns the waiting MQTT records into a batch.
    pub(super) fn close_batch(&mut self, core: &ShardCore) {
        let Some(open) = self.staged.open.take() else {
            return;
        };
        let active = self
            .active
            .as_ref()
            .expect("appends are staged only while there is an active segment");
        let epoch = active.segment.epoch;

        let batch = open
            .builder
            .finish()
            .expect("the batch is not empty, and its size was checked for each record");
        let batch = self.staged.recycle(batch);
        let mut batch = self.compressed(core, batch);

        stamp(&mut batch, open.base, epoch);
        let mut header = BatchHeader::parse(&batch).expect("the batch was just built");
        self.stamp_time(core, &mut batch, &mut header);
        self.push_batch(core, batch, header);
    }

    /// Compresses a batch of MQTT records with the partition's codec. The records have already been
    /// accepted, so the batch stays uncompressed if compression would exceed a limit: the
    /// decompression limit, or the size against which a single large record was checked.
    fn compressed(&self, core: &ShardCore, plain: BytesMut) -> BytesMut {
        let mut target = self.settings.compression;
        target.level = target.level.min(COMPRESSION_LEVEL_MAX);
        if target.codec == Codec::None {
            return plain;
        }
        match recompress(&plain, target, core.options.decompressed_bytes_max) {
            Ok(batch) if batch.len() <= plain.len().max(MQTT_BATCH_BYTES_MAX) => fitted(batch),
            _ => plain,
        }
    }

    fn stamp_time(
        &self,
        core: &ShardCore,
        batch: &mut BytesMut,
        header: &mut BatchHeader,
    ) -> Option<TimestampMs> {
        if self.settings.timestamp_type == TimestampType::CreateTime {
            return None;
        }
        let now = TimestampMs(core.wall_ms);
        stamp_log_append_time(batch, now);
        header.max_timestamp = now;
        header.attributes = header
            .attributes
            .with_timestamp_type(TimestampType::LogAppendTime);
        Some(now)
    }

    pub(super) fn push_batch(&mut self, core: &ShardCore, batch: BytesMut, header: BatchHeader) {
        self.key_watches
            .note(&batch, core.options.decompressed_bytes_max);
        debug_assert_eq!(header.size_bytes(), batch.len());
        self.staged.bytes += batch.len();
        self.staged.batches.push((header, batch.freeze()));
    }

    pub(super) fn push_ticket(&mut self, caller: Caller, appended: Appended, end: Offset) {
        self.staged.tickets.push(StagedTicket {
            ticket: caller.ticket,
            ack: caller.ack,
            is_deferrable: caller.is_deferrable,
            appended,
            end,
            permit: caller.permit,
        });
    }
}

/// A sequence of -1 is legal in batches that carry a producer: control batches.
const _: () = assert!(Sequence::NONE.0 == -1);
