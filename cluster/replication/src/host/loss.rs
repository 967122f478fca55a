//! Handles an open segment that has lost records while this node was down (R49). The loss is
//! recorded in the metadata before the log is changed, so that a crash in between cannot let this
//! node certify the segment's end.

use std::{collections::BTreeSet, time::Duration};

use mainstem_log::{LogError, OnLoss, OpenOptions, Partition, PartitionError, PartitionSpec};
use mainstem_metadata::{Command, Image, PartitionRecord, ProposeError, SegmentFlush};
use mainstem_record::{Member, PartitionId, SegmentId};

use super::{Host, spec};

/// The delay before a report without a response is proposed again.
const RETRY: Duration = Duration::from_millis(250);

/// The reason why a partition's log could not be opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotOpened {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("failed to report that the active segment has lost records: {0}")]
    Report(#[from] ProposeError),
    #[error("failed to skip the reserved offsets: {0}")]
    Skip(#[from] PartitionError),
}

/// Returns the open segments that an earlier incarnation of the newly registered broker `me` may
/// have written.
pub(super) fn inherited(image: &Image, me: Member) -> BTreeSet<SegmentId> {
    let open = image
        .partitions()
        .filter_map(|(.., record)| record.active());
    let own = open
        .filter(|segment| segment.replicas.contains(&me.broker) && segment.leader_member() != me);
    own.map(|segment| segment.id).collect()
}

// === impl Host ===

impl Host {
    /// Opens a partition's log. If the active segment has lost records, reports the loss and keeps
    /// the remaining records.
    pub(super) async fn open_log(
        &self,
        image: &Image,
        record: &PartitionRecord,
        spec: PartitionSpec,
    ) -> Result<Partition, NotOpened> {
        let log = &self.inner.log;
        let mut options = OpenOptions {
            has_other_copy: spec::follows_remote_segment(image, record, self.me()),
            ..OpenOptions::default()
        };
        let inherited = record
            .active()
            .filter(|open| self.inner.inherited.lock().contains(&open.id));
        let Some(open) = inherited else {
            return Ok(log.open_partition(spec, options).await?);
        };

        options.on_loss = match open.replicas.len() {
            1 => OnLoss::Reject,
            _ => OnLoss::RejectMissing,
        };
        options.is_in_sync = open.isr.contains(&self.me()) || open.elr.contains(&self.me());
        // Under a weaker flush policy, only an intact restart keeps the ISR or ELR entry (R3).
        // Under `always` the entry also survives a power cut, which may have preceded any restart
        // except the first one since this broker led the segment.
        let me = self.me();
        let led_last = open.leader == me.broker
            && open.leader_incarnation.0.saturating_add(1) == me.incarnation.0;
        options.is_intact = options.is_in_sync
            && (open.flush != SegmentFlush::Always || (self.inner.is_intact && led_last));

        // Without an entry in the ISR or the ELR, an unclean recovery leaves a larger gap.
        let mut skips_reserved = options.is_in_sync && !options.is_intact;
        let partition = match log.open_partition(spec.clone(), options).await {
            // Only a journal is missing, and the segment's file has all the journal's records.
            Err(LogError::TailLost(_)) if self.inner.is_intact && !options.is_intact => {
                options.on_loss = OnLoss::Fail;
                log.open_partition(spec, options).await?
            }
            Err(
                error @ (LogError::ActiveSegmentLost(_)
                | LogError::TailLost(_)
                | LogError::JournalDropped(_)),
            ) => {
                tracing::error!(
                    partition = %spec.name, %error,
                    "this replica may have lost records; unless another one has them, the \
                     partition continues behind a gap"
                );
                options.on_loss = if matches!(error, LogError::ActiveSegmentLost(_)) {
                    OnLoss::Salvage
                } else {
                    OnLoss::Fail
                };
                self.report_loss(spec.id, open.id).await?;
                skips_reserved = false;
                log.open_partition(spec, options).await?
            }
            opened => opened?,
        };

        if skips_reserved && let Err(error) = self.skip_reserved(&partition, open).await {
            log.close_partition(partition.id()).await?;
            return Err(error);
        }
        self.inner.inherited.lock().remove(&open.id);
        Ok(partition)
    }

    pub(super) async fn report_loss(
        &self,
        partition: PartitionId,
        segment: SegmentId,
    ) -> Result<(), ProposeError> {
        let command = Command::ReportLoss {
            member: self.me(),
            partition,
            segment,
        };
        self.propose_until_answered(command).await
    }

    pub(super) async fn propose_until_answered(
        &self,
        command: Command,
    ) -> Result<(), ProposeError> {
        loop {
            match self.metadata().propose(command.clone()).await {
                Err(error) if error.is_retriable() && !self.inner.stop.is_cancelled() => {
                    self.inner.env.sleep(RETRY).await;
                }
                outcome => return outcome.map(drop),
            }
        }
    }
}
