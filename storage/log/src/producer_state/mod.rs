//! The per-partition state that prevents duplicate appends: idempotent producers, their
//! transactions, and QoS 2 sessions. Sans-I/O: the shard records appends, and recovery replays the
//! log into the state.

pub(crate) mod aborted;
mod checks;
mod expiry;
mod producers;
mod qos2;
pub(crate) mod transactions;

use mainstem_record::{
    BatchHeader, Marker, Offset, ProducerId, Sequence, TimestampMs, fields::Fields, records,
};

pub(crate) use checks::Fencing;
pub(crate) use expiry::ProducerExpiry;
pub(crate) use producers::{BatchMark, PRODUCER_BYTES_MAX, PRODUCERS_MAX, Producers, Verdict};
pub(crate) use qos2::{Qos2, Qos2Undo, SESSION_BYTES_MAX, SESSIONS_MAX};

use self::{
    aborted::{ABORTED_BYTES, AbortedList, AbortedTransaction},
    producers::{LastMarker, Producer},
    transactions::{Change, SPANNING_MAX, Transactions},
};
use crate::{ProducerSnapshot, QOS2_HEADER, partition::append::Qos2Id};

/// The largest encoded transactions section. A follower's log start lags, so a follower may have
/// more aborted transactions than the leader admits.
pub(crate) const TRANSACTIONS_BYTES_MAX: usize =
    4 + PRODUCERS_MAX * (8 + 8 + 8 + 4) + 2 * SPANNING_MAX * ABORTED_BYTES;

/// The producer state of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProducerState {
    pub(crate) producers: Producers,
    pub(crate) transactions: Transactions,
    pub(crate) qos2: Qos2,
}

/// The data needed to revert a [`ProducerState::record`].
pub(crate) struct ProducerUndo {
    id: ProducerId,
    previous: Option<Producer>,
    change: Change,
}

// === impl ProducerState ===

impl ProducerState {
    pub(crate) fn new(expiry_ms: i64) -> Self {
        Self {
            producers: Producers::new(expiry_ms),
            transactions: Transactions::default(),
            qos2: Qos2::new(expiry_ms),
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::new(self.qos2.expiry_ms());
    }

    /// Returns true if the state has no producer, aborted transaction or session.
    pub(crate) fn is_empty(&self) -> bool {
        self.producers.iter().next().is_none()
            && self.transactions.spanning.len() == 0
            && self.qos2.len() == 0
    }

    pub(crate) fn snapshot(&self, id: ProducerId) -> Option<ProducerSnapshot> {
        let producer = self.producers.get(id)?;
        let last = producer.marks().last();
        Some(ProducerSnapshot {
            id,
            epoch: producer.epoch,
            last_sequence: last.map_or(Sequence::NONE, |mark| mark.last),
            last_offset: last.map_or(Offset(-1), |mark| mark.last_offset),
            last_seen_ms: producer.last_seen_ms,
            last_timestamp: last.map_or(TimestampMs::NONE, |mark| mark.timestamp),
            coordinator_epoch: producer
                .last_marker
                .map_or(-1, |marker| marker.coordinator_epoch),
            transaction_start: self.transactions.first_offset(id),
        })
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.producers.size_bytes() + self.transactions.size_bytes() + self.qos2.size_bytes()
    }

    /// Applies a batch that has a producer and final offsets, in the segment that begins at `base`.
    /// Also returns the transaction that the batch aborts, if that transaction belongs in the
    /// segment's index.
    pub(crate) fn record(
        &mut self,
        header: &BatchHeader,
        marker: Option<Marker>,
        base: Offset,
        now_ms: i64,
    ) -> (ProducerUndo, Option<AbortedTransaction>) {
        let id = header.producer_id;
        let previous = self.producers.record(header, now_ms);
        if let Some(marker) = marker {
            let marker = LastMarker {
                offset: header.base_offset,
                coordinator_epoch: marker.coordinator_epoch,
            };
            self.producers.set_transaction(id, false, Some(marker));
        }
        let change = self.transactions.record(header, marker, base);
        let aborted = change
            .aborted(id)
            .filter(|aborted| aborted.first_offset >= base);
        let undo = ProducerUndo {
            id,
            previous,
            change,
        };
        (undo, aborted)
    }

    /// Reverts the latest [`ProducerState::record`].
    pub(crate) fn undo(&mut self, undo: &ProducerUndo) {
        self.producers.restore(undo.id, undo.previous);
        self.transactions.undo(undo.id, undo.change);
    }

    /// Applies a validated batch of the segment that begins at `base`, and returns an aborted
    /// transaction like [`ProducerState::record`]. `now_ms` is used as the producer's last-seen
    /// time, because a client's own timestamp may be years old.
    pub(crate) fn replay(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        base: Offset,
        now_ms: i64,
        decompressed_bytes_max: usize,
    ) -> Option<AbortedTransaction> {
        qos2_of(header, batch, decompressed_bytes_max, |id| {
            self.qos2.record(&id, now_ms);
        });
        if !header.has_producer() {
            return None;
        }
        // No producer expires during replay, since the current expiry may be longer than this
        // state's value.
        let expiry_ms = self.producers.expiry_ms();
        self.producers.set_expiry_ms(i64::MAX);
        let (_, aborted) = self.record(header, Marker::of(header, batch), base, now_ms);
        self.producers.set_expiry_ms(expiry_ms);
        aborted
    }

    /// Returns true if [`ProducerState::encode_transactions`] has anything to write.
    pub(crate) fn has_transactions(&self) -> bool {
        self.transactions.spanning.len() > 0
            || self
                .producers
                .iter()
                .any(|(_, producer)| producer.is_transactional())
    }

    /// Appends the transactions section of an index file.
    pub(crate) fn encode_transactions(&self, out: &mut Vec<u8>) {
        let mut sorted: Vec<_> = self
            .producers
            .iter()
            .filter(|(_, producer)| producer.is_transactional())
            .collect();
        sorted.sort_unstable_by_key(|(id, _)| **id);
        out.extend_from_slice(&(sorted.len() as u32).to_le_bytes());
        for (id, producer) in sorted {
            let first = self.transactions.first_offset(*id);
            let marker = producer.last_marker;
            out.extend_from_slice(&id.0.to_le_bytes());
            out.extend_from_slice(&first.map_or(-1, |offset| offset.0).to_le_bytes());
            out.extend_from_slice(&marker.map_or(-1, |marker| marker.offset.0).to_le_bytes());
            out.extend_from_slice(
                &marker
                    .map_or(-1, |marker| marker.coordinator_epoch)
                    .to_le_bytes(),
            );
        }
        self.transactions.spanning.encode(out);
    }

    /// Decodes the transactions section, after the producers are decoded. Returns `None` if
    /// malformed.
    pub(crate) fn decode_transactions(&mut self, section: &[u8]) -> Option<()> {
        let mut fields = Fields(section);
        let mut previous = None;
        for _ in 0..fields.u32()? {
            let id = ProducerId(fields.i64()?);
            let first = Some(Offset(fields.i64()?)).filter(|first| first.0 >= 0);
            let marker = LastMarker {
                offset: Offset(fields.i64()?),
                coordinator_epoch: fields.i32()?,
            };
            let marker = Some(marker).filter(|marker| marker.offset.0 >= 0);
            let is_good = previous.replace(id) < Some(id)
                && self.producers.set_transaction(id, first.is_some(), marker)
                && first.is_none_or(|first| self.transactions.restore_open(id, first));
            is_good.then_some(())?;
        }
        self.transactions.spanning = AbortedList::decode(fields.0)?;
        Some(())
    }
}

/// Calls `take` for each QoS 2 publish in a validated batch, in order.
pub(crate) fn qos2_of(
    header: &BatchHeader,
    batch: &[u8],
    decompressed_bytes_max: usize,
    mut take: impl FnMut(Qos2Id),
) {
    if !header.attributes.is_mqtt() {
        return;
    }
    // The checksum is valid, so the broker wrote these bytes. An undecodable record has no identity
    // to record.
    let Ok(records) = records(batch, decompressed_bytes_max) else {
        return;
    };
    for record in records.iter().map_while(Result::ok) {
        let value = record.headers.last(QOS2_HEADER.as_bytes());
        if let Some(id) = value.and_then(Qos2Id::from_header) {
            take(id);
        }
    }
}
