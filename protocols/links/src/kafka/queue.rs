//! The send queue and producer state of one remote partition. This module does no I/O.
//!
//! The remote's check of sequences keeps the order: a rejected batch causes the rejection of later
//! ones. But the remote accepts any sequence of an unknown producer, so batches are pipelined only
//! shortly after an acknowledgement.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_record::{
    BatchBuilder, BatchOptions, Codec, Compression, ProducerEpoch, ProducerId, Sequence,
    TimestampMs, recompress,
};

use crate::{
    failure::Failure,
    outbox::{Body, Outgoing, Record},
};

/// Kafka recognises a repeat of one of a producer's last five batches.
pub(super) const IN_FLIGHT_MAX: usize = 5;
/// The time after an acknowledgement during which the remote surely knows the producer. Kafka keeps
/// an idle producer far longer.
const KNOWN_FOR: Duration = Duration::from_secs(60);
/// An estimate of the bytes of a record's lengths and deltas.
const RECORD_OVERHEAD_BYTES: usize = 10;
/// The codecs that a link tries, in this order. Level 1 takes far less time than the default, for a slightly
/// larger result.
pub(super) const CODECS: [Codec; 3] = [Codec::Zstd, Codec::Gzip, Codec::None];
const LEVEL: i32 = 1;

pub(super) struct Batch {
    pub(super) records: Vec<Arc<Outgoing>>,
    pub(super) encoded: Bytes,
    /// The size before compression.
    pub(super) bytes: usize,
    pub(super) codec: Codec,
    is_repeated: bool,
}

pub(super) struct PartitionQueue {
    producer_id: ProducerId,
    pub(super) epoch: ProducerEpoch,
    next_sequence: Sequence,
    waiting: VecDeque<Arc<Outgoing>>,
    waiting_bytes: usize,
    /// The encoded, unacknowledged batches. The first `sent` batches are in flight.
    sealed: VecDeque<Batch>,
    sent: usize,
    /// The bound on a batch's size. Each rejection halves the bound, which finds the remote's limit
    /// or the record at fault.
    batch_bytes_max: usize,
    acknowledged_at: Option<Duration>,
}

pub(super) fn record_of(outgoing: &Outgoing) -> &Record {
    match &outgoing.body {
        Body::Record(record) => record,
        Body::Message(_) => unreachable!("the outbox of a Kafka link hands out records"),
    }
}

fn size_bytes(outgoing: &Outgoing) -> usize {
    RECORD_OVERHEAD_BYTES + record_of(outgoing).content_bytes
}

impl PartitionQueue {
    pub(super) fn new(producer_id: ProducerId, epoch: ProducerEpoch) -> Self {
        Self {
            producer_id,
            epoch,
            next_sequence: Sequence(0),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            sealed: VecDeque::new(),
            sent: 0,
            batch_bytes_max: usize::MAX,
            acknowledged_at: None,
        }
    }

    pub(super) fn push(&mut self, outgoing: Arc<Outgoing>) {
        self.waiting_bytes += size_bytes(&outgoing);
        self.waiting.push_back(outgoing);
    }

    /// If a batch may be sent now, returns the outbox sequence of the batch's first record and the
    /// waiting bytes.
    pub(super) fn ready(&self, now: Duration) -> Option<(u64, usize)> {
        let is_known = self.acknowledged_at.is_some_and(|at| now < at + KNOWN_FOR);
        if self.sent >= if is_known { IN_FLIGHT_MAX } else { 1 } {
            return None;
        }
        match self.sealed.get(self.sent) {
            Some(batch) => Some((
                batch.records.first()?.sequence,
                batch.bytes + self.waiting_bytes,
            )),
            None => Some((self.waiting.front()?.sequence, self.waiting_bytes)),
        }
    }

    /// Returns the next batch of a ready queue, and counts the batch as in flight.
    pub(super) fn send(&mut self, bytes_max: usize, codec: Codec) -> Result<&Batch, Failure> {
        if self.sent == self.sealed.len() {
            self.seal(bytes_max, codec)?;
        }
        self.sent += 1;
        Ok(&self.sealed[self.sent - 1])
    }

    /// Whether a full batch waits that the next window will send.
    pub(super) fn may_seal_ahead(&self, bytes_max: usize) -> bool {
        self.waiting_bytes >= bytes_max && self.sealed.len() < self.sent + IN_FLIGHT_MAX
    }

    /// Encodes the next batch of the records that wait.
    pub(super) fn seal(&mut self, bytes_max: usize, codec: Codec) -> Result<(), Failure> {
        let bytes_max = bytes_max.min(self.batch_bytes_max);
        let options = BatchOptions {
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            base_sequence: self.next_sequence,
            ..BatchOptions::default()
        };
        let mut builder = BatchBuilder::with_capacity(options, self.waiting_bytes.min(bytes_max));

        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some(outgoing) = self.waiting.pop_front() {
            let size = size_bytes(&outgoing);
            if bytes > 0 && bytes + size > bytes_max {
                self.waiting.push_front(outgoing);
                break;
            }
            let timestamp = TimestampMs(outgoing.stored_timestamp_ms());
            builder.push(0, timestamp, &record_of(&outgoing).encoded);
            bytes += size;
            records.push(outgoing);
        }
        self.waiting_bytes -= bytes;
        self.next_sequence = self.next_sequence.next(records.len() as i32);

        let plain = builder.finish().map_err(Failure::blocked_by)?;
        let encoded = recompress(
            &plain,
            Compression {
                codec,
                level: LEVEL,
            },
            usize::MAX,
        )
        .map_err(Failure::blocked_by)?;

        self.sealed.push_back(Batch {
            records,
            encoded: encoded.freeze(),
            bytes,
            codec,
            is_repeated: false,
        });
        Ok(())
    }

    /// Removes the oldest batch, which the remote has stored, and returns the batch's records.
    pub(super) fn acknowledged(&mut self, now: Duration) -> Vec<Arc<Outgoing>> {
        self.acknowledged_at = Some(now);
        self.sent = self.sent.saturating_sub(1);
        let batch = self.sealed.pop_front();
        batch.map(|batch| batch.records).unwrap_or_default()
    }

    pub(super) fn oldest(&self) -> Option<&Batch> {
        self.sealed.front()
    }

    /// Handles a permanent rejection of the oldest batch. A record that was alone in the batch is
    /// returned, and all other records wait again.
    pub(super) fn rejected(&mut self) -> Result<Option<Arc<Outgoing>>, Failure> {
        let mut culprit = None;
        match self.sealed.front() {
            Some(batch) if batch.records.len() > 1 => self.batch_bytes_max = batch.bytes / 2,
            _ => {
                culprit = self
                    .sealed
                    .pop_front()
                    .and_then(|mut batch| batch.records.pop());
                self.batch_bytes_max = usize::MAX;
            }
        }
        self.unseal()?;
        Ok(culprit)
    }

    /// Returns all encoded records to the waiting list. The new epoch keeps the remote from
    /// mistaking a new batch for a duplicate.
    pub(super) fn unseal(&mut self) -> Result<(), Failure> {
        let epoch = self.epoch.0.checked_add(1);
        self.epoch.0 =
            epoch.ok_or_else(|| Failure::blocked("the producer's epochs are used up"))?;
        (self.next_sequence, self.sent, self.acknowledged_at) = (Sequence(0), 0, None);
        while let Some(batch) = self.sealed.pop_back() {
            self.waiting_bytes += batch.bytes;
            for outgoing in batch.records.into_iter().rev() {
                self.waiting.push_front(outgoing);
            }
        }
        Ok(())
    }

    /// Takes all records out of the queue.
    pub(super) fn drain(&mut self) -> Result<Vec<Arc<Outgoing>>, Failure> {
        if !self.sealed.is_empty() {
            self.unseal()?;
        }
        self.waiting_bytes = 0;
        Ok(self.waiting.drain(..).collect())
    }

    /// Drops the waiting records that are not to be sent any more.
    pub(super) fn retain(&mut self, is_wanted: impl Fn(&Outgoing) -> bool) {
        self.waiting.retain(|outgoing| is_wanted(outgoing));
        self.waiting_bytes = self
            .waiting
            .iter()
            .map(|outgoing| size_bytes(outgoing))
            .sum();
    }

    /// Marks the batches in flight to be resent unchanged, after the connection was lost.
    pub(super) fn rewind(&mut self) {
        (self.sent, self.acknowledged_at) = (0, None);
        for batch in &mut self.sealed {
            batch.is_repeated = true;
        }
    }

    /// Whether a batch of an earlier session is not acknowledged.
    pub(super) fn is_behind(&self) -> bool {
        self.sealed.front().is_some_and(|batch| batch.is_repeated)
    }
}
