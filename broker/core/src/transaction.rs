//! What partitions and coordinators know of a transaction.

use mainstem_log::{Ack, Append};
use mainstem_record::{Marker, ProducerEpoch, ProducerId, TimestampMs};

/// The topic that is the coordinator's log.
pub const STATE_TOPIC: &str = "__transaction_state";

/// A producer id with its epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    /// The producer id.
    pub id: ProducerId,
    /// The producer epoch.
    pub epoch: ProducerEpoch,
}

/// The transaction in which records or offsets are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionRef<'a> {
    /// The transactional id.
    pub id: &'a str,
    /// Who writes.
    pub producer: Producer,
    /// Whether a write adds its partition to the transaction, as in transaction version 2. Otherwise
    /// the client must have added it.
    pub adds: bool,
}

/// What ends a transaction in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionMarker {
    /// Whose transaction ends.
    pub producer: Producer,
    /// `false` for an abort.
    pub commit: bool,
    /// Fences the markers of former coordinators.
    pub coordinator_epoch: i32,
    /// Whether the producer epoch is above that of the transaction's records.
    pub bumps_epoch: bool,
}

// === impl Producer ===

impl Producer {
    /// A new id, with epoch 0.
    pub fn first(id: ProducerId) -> Self {
        let epoch = ProducerEpoch(0);
        Self { id, epoch }
    }

    /// The same id with the next epoch.
    pub fn bumped(self) -> Self {
        let epoch = ProducerEpoch(self.epoch.0.saturating_add(1));
        Self { epoch, ..self }
    }

    /// Whether no later epoch could fence it.
    pub fn is_exhausted(self) -> bool {
        self.epoch.0 == i16::MAX
    }
}

// === impl TransactionMarker ===

impl TransactionMarker {
    /// The append that writes it.
    pub fn append(self, now_ms: i64) -> Append {
        Append::Marker {
            producer: (self.producer.id, self.producer.epoch),
            marker: Marker {
                commit: self.commit,
                coordinator_epoch: self.coordinator_epoch,
            },
            bumps_epoch: self.bumps_epoch,
            timestamp: TimestampMs(now_ms),
            ack: Ack::Durable,
        }
    }
}
