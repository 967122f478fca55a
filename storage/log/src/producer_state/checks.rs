//! The rules for appends of transactional producers: Kafka's, for transaction versions 1 and 2
//! (KIP-98, KIP-890). Epochs and sequences of batches are checked by [`super::Producers::check`].

use mainstem_record::{BatchHeader, Marker, ProducerEpoch};

use super::{ProducerState, transactions::is_transactional_data};
use crate::{error::AppendError, partition::append::VerificationGuard};

/// The mechanism that keeps a late append out of the producer's next transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fencing {
    /// The only check is that the epoch is not older than the newest.
    None,
    /// Transaction version 1: no marker may have been written since the guard was taken.
    Guard(VerificationGuard),
    /// Transaction version 2: each marker bumps the epoch.
    EpochBump,
}

impl ProducerState {
    /// Fails unless a non-duplicate batch fits the state of the producer's transaction.
    pub(crate) fn check_transaction(
        &self,
        header: &BatchHeader,
        marker: Option<Marker>,
        fencing: Fencing,
    ) -> Result<(), AppendError> {
        let producer = self.producers.get(header.producer_id);
        let is_open = producer.is_some_and(|producer| producer.in_transaction);
        let last_marker = producer.and_then(|producer| producer.last_marker);

        if let Some(marker) = marker {
            // A marker without a bumped epoch belongs to the previous transaction. The maximum
            // epoch is exempt, since that epoch cannot be bumped.
            let is_late = fencing == Fencing::EpochBump
                && is_open
                && producer.is_some_and(|producer| producer.epoch == header.producer_epoch)
                && header.producer_epoch != ProducerEpoch(i16::MAX);
            if is_late {
                return Err(AppendError::InvalidProducerEpoch);
            }
            if last_marker.is_some_and(|last| last.coordinator_epoch > marker.coordinator_epoch) {
                return Err(AppendError::CoordinatorFenced);
            }
            return Ok(());
        }

        let has_ended = matches!(fencing, Fencing::Guard(guard)
            if guard.last_marker != last_marker.map(|last| last.offset));
        match is_transactional_data(header) {
            true if has_ended => Err(AppendError::InvalidTransactionState),
            true if !is_open && self.transactions.is_full() => {
                Err(AppendError::TooManyTransactions)
            }
            false if is_open => Err(AppendError::InvalidTransactionState),
            true | false => Ok(()),
        }
    }
}
