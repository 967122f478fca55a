//! Reserves the offsets that a single replica shows before a sync, and skips the reserved offsets
//! after a power cut (R51).

use mainstem_log::Partition;
use mainstem_metadata::{Command, PartitionRecord, Reservation, SegmentRecord, Topic};

use super::{Host, Hosted, loss::NotOpened};

impl Host {
    /// Proposes a reservation that the log has asked for. The log asks again while it gets none.
    pub(super) fn reserve(&self, reservation: Reservation) {
        self.inner.proposals.reserve(reservation);
    }

    /// Passes the committed reservation of the open segment to the log.
    pub(super) async fn take_reservation(
        &self,
        hosted: &Hosted,
        topic: &Topic,
        record: &PartitionRecord,
    ) {
        let reserved = match record.active() {
            Some(open) if open.replicas.len() == 1 && self.inner.policies.defers_syncs(topic) => {
                Some((open.id, open.reserved_end.unwrap_or(open.base)))
            }
            _ => None,
        };

        if hosted.state.lock().reserved != reserved {
            hosted.log().defer_syncs(reserved).await;
            hosted.state.lock().reserved = reserved;
        }
    }

    /// Moves the end of a log that may have lost its page cache beyond all offsets that readers may
    /// have seen. This must precede the answer to a fence.
    pub(super) async fn skip_reserved(
        &self,
        log: &Partition,
        open: &SegmentRecord,
    ) -> Result<(), NotOpened> {
        let from = log.ends().log_end;
        // A segment's first write precedes the reservation, so an empty segment has shown nothing.
        let is_needed = from > open.base && !log.has_failed();
        let Some(end) = open.reserved_end.filter(|end| is_needed && from < *end) else {
            return Ok(());
        };
        let command = Command::SkipReserved {
            partition: log.id(),
            segment: open.id,
            from,
        };
        self.propose_until_answered(command).await?;
        log.skip_to(end).await?;
        tracing::info!(
            partition = %self.partition_name(log.id()), %from, %end,
            "skipped the offsets of QoS 0 messages that a power cut may have lost"
        );
        Ok(())
    }
}
