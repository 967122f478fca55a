//! Deletes objects from the store: objects that a commit has released, orphans, and the objects of
//! deleted topics.
//!
//! A partition's leader lists the partition's objects after taking over, after a failed upload, and
//! every `mainstem.tier.sweep.interval.ms`. [`survey`] classifies each object.

mod ahead;
mod deletions;
mod inherited;
mod lost_change;
mod survey;
mod topics;

use std::{collections::BTreeSet, time::Duration};

use mainstem_record::Offset;
use mainstem_tier::{Flaw, Key, Manifest, ObjectError, Store, StoreError};

pub(super) use self::{deletions::Deletions, topics::empty_deleted_topics};
use self::{
    inherited::{Inherited, is_inherited},
    survey::{ObjectName, Survey},
};
use super::upload::{Catalog, DutyError, NextRun, PartitionView, UploadWorker, round};

/// A worker's state for the sweep.
#[derive(Default)]
pub(super) struct SweepState {
    /// The time of the next sweep. `None` until a listing has shown that the store is not ahead.
    due: Option<Duration>,
    /// True if tiering was turned off, so that no reader needs the objects that the next sweep
    /// finds.
    is_turned_off: bool,
    /// An uncommitted `seq` of which the store has objects.
    leftovers: Option<u64>,
    /// The objects of the next `seq` that an interrupted upload explains. A retry skips these
    /// objects.
    explained: BTreeSet<Key>,
    /// For the log, a change that a manifest of the next `seq` describes and the metadata lacks.
    lost_change: Option<String>,
    /// The tier end before a rewind. The segments below this offset are uploaded again at once.
    rewound_from: Option<Offset>,
    /// The time until which readers may need the released packs that are left to the sweep.
    needed_until: Duration,
}

/// Calls `visit` with the name and the size of each Mainstem object under `prefix`.
async fn list(
    store: &dyn Store,
    prefix: &str,
    mut visit: impl FnMut(ObjectName, u64),
) -> Result<(), StoreError> {
    let mut token = None;
    loop {
        let page = store.list(prefix, token).await?;
        for object in page.objects {
            if let Some(name) = ObjectName::parse(object.key) {
                visit(name, object.bytes);
            }
        }
        token = page.next;
        if token.is_none() {
            return Ok(());
        }
    }
}

// === impl SweepState ===

impl SweepState {
    /// Whether the store may be ahead of the metadata.
    pub(super) fn is_store_unknown(&self) -> bool {
        self.due.is_none()
    }

    /// Whether commit `seq + 1` is needed to turn the leftovers of an interrupted upload into
    /// orphans.
    pub(super) fn has_leftovers(&self, seq: u64) -> bool {
        self.leftovers > Some(seq)
    }

    /// Resets the state after the manifest was changed by something other than this worker.
    pub(super) fn start_over(&mut self, is_turned_off: bool) {
        *self = Self {
            is_turned_off,
            ..Self::default()
        };
    }

    pub(super) fn note_rewind(&mut self, from: Offset) {
        self.rewound_from = self.rewound_from.max(Some(from));
    }

    pub(super) fn rewound_from(&self) -> Option<Offset> {
        self.rewound_from
    }
}

// === impl UploadWorker ===

impl UploadWorker {
    fn sweep_interval(&self) -> Duration {
        Duration::from_millis(self.tiering.node.config.tier.sweep_interval_ms)
    }

    /// Brings the next sweep forward to the next round, because there may be orphans.
    pub(super) fn sweep_soon(&mut self) {
        let soon = self
            .tiering
            .node
            .env
            .now()
            .saturating_add(round(&self.tiering.node.config));
        self.sweep.due = self.sweep.due.map(|due| due.min(soon));
    }

    /// Queues the deletion of the objects that the commit of `seq` has released. Packs from before
    /// a restore are left to the sweep, which first reads the packs' headers.
    pub(super) fn delete_released(&mut self, seq: u64, mut released: BTreeSet<Key>) {
        let due = self
            .tiering
            .node
            .env
            .now()
            .saturating_add(self.delete_delay());
        let count = released.len();
        released.retain(|key| !is_inherited(*key, seq));
        if released.len() < count {
            self.sweep.needed_until = due;
            self.sweep_soon();
        }
        self.deletions.extend(due, released);
    }

    pub(super) async fn sweep_if_due(
        &mut self,
        view: &PartitionView,
        catalog: &Catalog,
    ) -> Result<NextRun, DutyError> {
        let has_passed = self.sweep.leftovers.is_some_and(|seq| seq <= catalog.seq);
        let now = self.tiering.node.env.now();
        if let Some(due) = self.sweep.due.filter(|due| now < *due && !has_passed) {
            return Ok(NextRun::After(due - now));
        }
        let tier = self.tier.clone();
        let _turn = tier.turn().await;
        match self.survey(view).await? {
            Some(damage) => Err(damage.into()),
            None => Ok(NextRun::Now),
        }
    }

    /// Lists the partition's objects, and queues the orphans for deletion. If the manifest or a
    /// page is corrupt, no object counts as an orphan, and the call returns that error.
    pub(super) async fn survey(
        &mut self,
        view: &PartitionView,
    ) -> Result<Option<ObjectError>, DutyError> {
        let (named, damage) = match self.named().await {
            Err(error @ ObjectError::Unavailable(_)) => return Err(error.into()),
            Err(damage) if !self.sweep.is_store_unknown() => {
                self.confirm_damage(view, &damage).await?;
                return Ok(Some(damage));
            }
            // A listing must still show that the store is not ahead.
            Err(damage) => (None, Some(damage)),
            Ok(named) => (named, None),
        };

        let mut survey = Survey::new(view.record.tier_seq(), named);
        let prefix = Key::partition_prefix(self.id);
        let mut inherited = Inherited::new(view.record.tier_seq());
        let visit = |name: ObjectName, bytes: u64| {
            inherited.add(&name, bytes);
            survey.add(name, bytes);
        };
        list(&*self.store, &prefix, visit).await?;
        self.check_not_ahead(view, &survey).await?;

        let missing = survey.missing().map(|key| Flaw::Missing.of(key));
        let flawed: Vec<_> = damage.iter().cloned().chain(missing).collect();
        for error in &flawed {
            self.confirm_damage(view, error).await?;
        }

        // A new leader does not know how long the previous leader has already delayed a deletion.
        let is_first = self.sweep.is_store_unknown() && !self.sweep.is_turned_off;
        let delay = if is_first {
            self.delete_delay().min(self.sweep_interval())
        } else {
            Duration::ZERO
        };
        let pause = if survey.is_complete() {
            self.sweep_interval()
        } else {
            round(&self.tiering.node.config).min(self.sweep_interval())
        };

        let leftovers = survey.leftovers();
        let mut orphans = survey.into_orphans();
        inherited.spare_corrupt(&*self.store, &mut orphans).await?;
        let now = self.tiering.node.env.now();
        self.sweep.due = Some(now.saturating_add(pause));
        self.sweep.leftovers = leftovers;

        let untiered = if view.topic.is_tiered() {
            view.record.untiered().last().and_then(|last| last.end)
        } else {
            None
        };
        let due = now.saturating_add(delay).max(self.sweep.needed_until);
        self.deletions.add_orphans(due, untiered, orphans);

        if damage.is_some() {
            self.sweep_soon();
        }
        Ok(damage)
    }

    /// Returns the keys of the committed manifest and of every object that the manifest names,
    /// reading pages from the store. Returns `None` if the manifest is not loaded.
    async fn named(&self) -> Result<Option<BTreeSet<Key>>, ObjectError> {
        let Some(catalog) = &self.catalog else {
            return Ok(None);
        };
        let mut named = catalog.manifest.keys(&*self.store).await?;
        if let Some((key, digest)) = catalog.object {
            // A new leader has only just loaded the manifest, and need not verify it again.
            if !self.sweep.is_store_unknown() {
                Manifest::load(&*self.store, key, Some(digest)).await?;
            }
            named.insert(key);
        }
        Ok(Some(named))
    }
}
