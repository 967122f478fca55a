//! The upload task of one partition, which runs through its duties when woken, and at least once a
//! round.
//!
//! A duty with nothing to do sends no request. Each duty has a separate backoff, so a store that
//! rejects deletions still takes uploads, and a corrupt local segment does not keep older segments
//! on the disk.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use mainstem_config::TopicConfig;
use mainstem_log::{Damage, Partition};
use mainstem_metadata::{Image, PartitionRecord, ProposeError, Topic};
use mainstem_record::{Offset, PartitionId};
use mainstem_tier::{Entry, Key, ObjectError, Overlap, PackError, Store, StoreError};
use tokio::sync::SemaphorePermit;

use super::{
    Backoff, Catalog, UploadHandle,
    commit::{CommitMetrics, Proposal},
    round,
};
use crate::tier::{
    Tier, TierDown, Tiering,
    peers::UnsharedStore,
    retention::LocalState,
    sweep::{Deletions, SweepState},
};

/// The number of consecutive failures of a duty after which the partition counts as degraded.
const FAILURES_DEGRADED: u32 = 3;

/// The uploader of one partition, for one unbroken leadership.
pub(in crate::tier) struct UploadWorker {
    pub(in crate::tier) tiering: Arc<Tiering>,
    pub(in crate::tier) tier: Arc<Tier>,
    pub(in crate::tier) store: Arc<dyn Store>,
    pub(in crate::tier) id: PartitionId,
    pub(in crate::tier) handle: Arc<UploadHandle>,
    pub(super) metrics: CommitMetrics,
    /// The committed manifest. `None` until loaded.
    pub(in crate::tier) catalog: Option<Arc<Catalog>>,
    /// The manifest's oldest page, which total retention reaches next.
    pub(super) first_page: Option<(Key, Arc<[Entry]>)>,
    /// A commit whose outcome is unknown. The worker does nothing else until the commit is settled.
    pub(super) in_doubt: Option<Proposal>,
    pub(in crate::tier) local: LocalState,
    pub(in crate::tier) sweep: SweepState,
    pub(in crate::tier) deletions: Deletions,
    /// The object that was last logged and counted as corrupt.
    last_damaged: Option<Key>,
    retries: [Retry; DUTIES.len()],
}

/// A partition as one metadata image shows it.
pub(in crate::tier) struct PartitionView {
    pub(in crate::tier) image: Arc<Image>,
    pub(in crate::tier) topic: Arc<Topic>,
    pub(in crate::tier) record: Arc<PartitionRecord>,
    pub(in crate::tier) config: Arc<TopicConfig>,
    pub(in crate::tier) partition: Partition,
}

/// The time of a duty's next turn, unless the worker is woken earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::tier) enum NextRun {
    /// The duty has done some work, and there may be more.
    Now,
    /// The duty waits for a condition that does not wake the worker, and so polls.
    Soon,
    After(Duration),
    Round,
}

/// The reason why a duty was not completed.
#[derive(Debug, thiserror::Error)]
pub(in crate::tier) enum DutyError {
    /// The metadata has changed meanwhile.
    #[error("the partition has changed")]
    Stale,
    #[error(transparent)]
    Down(#[from] TierDown),
    #[error(transparent)]
    Metadata(#[from] ProposeError),
    #[error(transparent)]
    Object(#[from] ObjectError),
    #[error(
        "no other node sees this node's store, and mainstem.tier.url must name one store for all \
         nodes ({0})"
    )]
    Unshared(#[from] UnsharedStore),
    #[error("the manifest lacks a segment from offset {0} on")]
    NotInManifest(Offset),
    #[error(transparent)]
    Overlap(#[from] Overlap),
    #[error("no broker has the segment at offset {0}")]
    SegmentLost(Offset),
    #[error("the disk of the store has too little space for a pack of {bytes} bytes")]
    NoSpace { bytes: u64 },
    /// A pack has failed for a reason other than the store.
    #[error(transparent)]
    Pack(PackError),
    #[error("{key}: waiting for the repair of a local copy: {damage}")]
    AwaitsRepair { key: Key, damage: Box<Damage> },
    #[error("{0}: a later segment is only in the store")]
    CannotRewind(Key),
    #[error(
        "the store has objects of commit {found}, but the metadata ends at commit {committed}; \
         nothing of this partition is written or deleted. The store is ahead of the metadata: run \
         `mainstem tier restore` in a cluster with empty data directories"
    )]
    Ahead { committed: u64, found: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    Prepare,
    Repair,
    Drop,
    Upload,
    Refresh,
    Sweep,
    Delete,
}

/// The duties, in the order of a pass. All other duties depend on [`Duty::Prepare`].
const DUTIES: [Duty; 7] = [
    Duty::Prepare,
    Duty::Repair,
    Duty::Drop,
    Duty::Upload,
    Duty::Refresh,
    Duty::Sweep,
    Duty::Delete,
];

#[derive(Default)]
struct Retry {
    failures: u32,
    backoff: Backoff,
    not_before: Duration,
}

impl From<StoreError> for DutyError {
    fn from(error: StoreError) -> Self {
        Self::Object(ObjectError::Unavailable(error.to_string()))
    }
}

// === impl Duty ===

impl Duty {
    /// The duty's name, phrased to follow "failed to".
    fn name(self) -> &'static str {
        match self {
            Self::Prepare => "start uploading",
            Self::Repair => "replace a corrupt object",
            Self::Drop => "drop local segments",
            Self::Upload => "upload segments",
            Self::Refresh => "update the manifest",
            Self::Sweep => "sweep",
            Self::Delete => "delete objects",
        }
    }
}

// === impl UploadWorker ===

impl UploadWorker {
    pub(super) fn new(
        tiering: &Arc<Tiering>,
        tier: &Arc<Tier>,
        id: PartitionId,
        handle: Arc<UploadHandle>,
        metrics: CommitMetrics,
    ) -> Self {
        Self {
            tiering: tiering.clone(),
            tier: tier.clone(),
            store: tier.unchecked_store().clone(),
            id,
            handle,
            metrics,
            catalog: None,
            first_page: None,
            in_doubt: None,
            local: LocalState::default(),
            sweep: SweepState::default(),
            deletions: Deletions::default(),
            last_damaged: None,
            retries: Default::default(),
        }
    }

    /// Runs the worker until stopped. The next leader's sweep finds any unfinished work.
    pub(super) async fn run(mut self) {
        let stop = self.handle.stop.clone();
        stop.run_until_cancelled(self.work()).await;
        for duty in DUTIES {
            self.tier.clear_degraded(self.id, duty.name());
        }
    }

    async fn work(&mut self) {
        let mut poll = Backoff::default();
        loop {
            if self.tier.store().is_err() {
                self.tier.wait_up().await;
                for retry in &mut self.retries {
                    retry.not_before = Duration::ZERO;
                }
            }
            let pause = self.pass(&mut poll).await;
            if pause.is_zero() {
                tokio::task::yield_now().await;
            }
            let woken = self
                .tiering
                .node
                .env
                .timeout(pause, self.handle.wake.notified());
            if woken.await.is_ok() {
                poll = Backoff::default();
            }
        }
    }

    /// Gives each duty one turn, and returns the pause until the next pass.
    async fn pass(&mut self, poll: &mut Backoff) -> Duration {
        let round = round(&self.tiering.node.config);
        let mut pause = round;
        let mut is_polling = false;
        for duty in DUTIES {
            let next = self.attempt(duty).await;
            match next {
                NextRun::Now => pause = Duration::ZERO,
                NextRun::Soon => is_polling = true,
                NextRun::After(after) => pause = pause.min(after),
                NextRun::Round => {}
            }

            let is_prepared = duty != Duty::Prepare || next == NextRun::Round;
            if !is_prepared || self.in_doubt.is_some() || self.sweep.is_store_unknown() {
                is_polling |= duty != Duty::Prepare;
                break;
            }
        }

        if is_polling {
            return pause.min(poll.next(round));
        }
        *poll = Backoff::default();
        pause
    }

    async fn attempt(&mut self, duty: Duty) -> NextRun {
        let now = self.tiering.node.env.now();
        let not_before = self.retries[duty as usize].not_before;
        if now < not_before {
            return NextRun::After(not_before - now);
        }
        match self.perform(duty).await {
            Ok(next) => {
                if std::mem::take(&mut self.retries[duty as usize]).failures > 0 {
                    self.tier.clear_degraded(self.id, duty.name());
                }
                next
            }
            Err(DutyError::Stale | DutyError::Down(_)) => NextRun::Soon,
            Err(failure) => NextRun::After(self.note_failure(duty, &failure)),
        }
    }

    async fn perform(&mut self, duty: Duty) -> Result<NextRun, DutyError> {
        self.tier.store()?;
        let view = self.view()?;
        if duty == Duty::Prepare {
            return self.prepare().boxed().await;
        }

        let catalog = self.catalog_of(&view)?;
        let turn = match duty {
            Duty::Sweep => self.sweep_if_due(&view, &catalog).boxed(),
            Duty::Delete => {
                let env = &self.tiering.node.env;
                let store = &*self.store;
                let deletions = &mut self.deletions;
                deletions.delete_due(env, &self.tier, store, &view).boxed()
            }
            _ if !view.topic.is_tiered() => return Ok(NextRun::Round),
            Duty::Repair => self.repair(&view, &catalog).boxed(),
            Duty::Drop => self.apply_local_retention(&view, &catalog).boxed(),
            // No records are uploaded before the first commit. So a store with records is always
            // two commits ahead of metadata without a manifest, whatever retention has deleted.
            Duty::Upload if catalog.object.is_none() => return Ok(NextRun::Round),
            Duty::Upload => self.upload(&view).boxed(),
            Duty::Prepare | Duty::Refresh => self.refresh(&view, &catalog).boxed(),
        };
        turn.await
    }

    /// Records and logs a failure. Returns the pause before the duty is retried.
    fn note_failure(&mut self, duty: Duty, failure: &DutyError) -> Duration {
        let retry = &mut self.retries[duty as usize];
        let max = Duration::from_millis(self.tiering.node.config.tier.retry_backoff_ms_max);
        let pause = retry.backoff.next(max);
        retry.not_before = self.tiering.node.env.now().saturating_add(pause);
        retry.failures = retry.failures.saturating_add(1);
        if self.tiering.node.stop.is_cancelled() {
            return pause;
        }
        tracing::warn!(
            partition = %self.tiering.node.partition_name(self.id),
            reason = duty.name(),
            error = %failure,
            "a step of tiered storage failed; will retry"
        );
        if retry.failures >= FAILURES_DEGRADED || matches!(failure, DutyError::Ahead { .. }) {
            let reason = format!("failed to {}: {failure}", duty.name());
            self.tier.set_degraded(self.id, duty.name(), reason);
        }
        pause
    }

    /// Settles a commit in doubt, loads the committed manifest, and makes sure that the store is not ahead.
    async fn prepare(&mut self) -> Result<NextRun, DutyError> {
        let view = self.view()?;
        let is_loaded = self.catalog_of(&view).is_ok();
        if is_loaded && self.in_doubt.is_none() && !self.sweep.is_store_unknown() {
            return Ok(NextRun::Round);
        }

        let tier = self.tier.clone();
        let _turn = tier.turn().await;
        if self.in_doubt.is_some() {
            self.settle().await?;
            return Ok(NextRun::Now);
        }

        let view = self.view()?;
        let damage = match self.load_catalog(&view).await {
            Err(ObjectError::Unavailable(why)) => return Err(ObjectError::Unavailable(why).into()),
            loaded => loaded.err(),
        };
        if self.sweep.is_store_unknown() {
            self.survey(&view).await?;
        }
        if let Some(damage) = damage {
            self.confirm_damage(&view, &damage).await?;
            self.start_over(&view, damage).await?;
        }

        Ok(NextRun::Now)
    }

    /// Returns the partition in the newest image. Fails unless the partition is open on this node.
    pub(in crate::tier) fn view(&self) -> Result<PartitionView, DutyError> {
        let image = self.tiering.node.image();
        let view = || {
            let topic = image.topic_by_id(self.id.topic)?;
            Some(PartitionView {
                record: image.partition(self.id)?.clone(),
                config: self.tiering.partitions.topic_config(topic),
                partition: self.tiering.partitions.partition(self.id).ok()?,
                topic: topic.clone(),
                image: image.clone(),
            })
        };
        view().ok_or(DutyError::Stale)
    }

    /// Returns the manifest that `view` names. Fails unless that manifest is loaded.
    pub(super) fn catalog_of(&self, view: &PartitionView) -> Result<Arc<Catalog>, DutyError> {
        let catalog = self.catalog.clone();
        let current = catalog.filter(|catalog| catalog.seq == view.record.tier_seq());
        current.ok_or(DutyError::Stale)
    }

    /// Logs and counts a corrupt or missing object that the manifest of `view` names. Fails if the store is
    /// not the cluster's, or if a later commit may have released the object.
    pub(in crate::tier) async fn confirm_damage(
        &mut self,
        view: &PartitionView,
        error: &ObjectError,
    ) -> Result<(), DutyError> {
        let ObjectError::Damaged { key, flaw } = error else {
            return Err(error.clone().into());
        };
        self.tier.check().await?;
        self.tiering.node.metadata.barrier().await?;
        if self.view()?.record.tier_seq() != view.record.tier_seq() {
            return Err(DutyError::Stale);
        }
        if self.last_damaged.replace(*key) != Some(*key) {
            self.tier.metrics.damaged.inc();
            tracing::error!(
                partition = %self.tiering.node.partition_name(self.id), %key, %flaw,
                "an object in the store is corrupt or missing"
            );
        }
        self.handle.suspect(*key);
        Ok(())
    }
}

// === impl Tier ===

impl Tier {
    /// Waits until this node may do more work in the store, other than uploading a pack.
    pub(in crate::tier) async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        self.uploads.others.acquire().await.ok()
    }

    /// Waits until this node may verify one more pack before dropping the pack's segments.
    pub(in crate::tier) async fn verify_turn(&self) -> Option<SemaphorePermit<'_>> {
        self.uploads.verifies.acquire().await.ok()
    }
}
