//! The queue of a partition's objects that wait for deletion.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::try_join_all;
use mainstem_env::Env;
use mainstem_record::Offset;
use mainstem_tier::{Key, Kind, Store, StoreError};

use super::survey::{ORPHANS_MAX, ObjectName};
use crate::tier::{
    Tier,
    upload::{DutyError, NextRun, PartitionView},
};

/// The maximum number of objects that are deleted concurrently.
const BATCH_MAX: usize = 16;
/// The maximum number of queued objects. A later sweep finds the rest.
const WAITING_MAX: usize = 2 * ORPHANS_MAX;

/// The objects that no manifest will name again, ordered by deletion time. The queue is lost with
/// the leadership, and the next leader's sweep finds the objects again.
#[derive(Default)]
pub(in crate::tier) struct Deletions {
    by_time: BTreeSet<(Duration, ObjectName)>,
    names: BTreeSet<ObjectName>,
    /// Packs that also wait until the tier end or the log start has reached an offset.
    held: BTreeMap<ObjectName, (Offset, Duration)>,
}

/// Returns the first of `names` that may be deleted concurrently. A batch holds one kind of object,
/// so that a manifest is deleted before the objects that the manifest names.
pub(super) fn batch<'a>(names: impl Iterator<Item = &'a ObjectName>) -> Vec<ObjectName> {
    let mut names = names.take(BATCH_MAX).peekable();
    let kind = names.peek().map(|first| first.kind);
    let alike = names.take_while(|name| Some(name.kind) == kind);
    alike.cloned().collect()
}

pub(super) async fn delete(store: &dyn Store, batch: &[ObjectName]) -> Result<(), StoreError> {
    let requests: Vec<_> = batch.iter().map(|name| store.delete(&name.text)).collect();
    try_join_all(requests).await.map(drop)
}

// === impl Deletions ===

impl Deletions {
    /// Queues `names` for deletion at `due`. An object that is already queued keeps the earlier
    /// entry.
    pub(in crate::tier) fn extend(
        &mut self,
        due: Duration,
        names: impl IntoIterator<Item = impl Into<ObjectName>>,
    ) {
        for name in names.into_iter().map(Into::into) {
            if self.names.len() < WAITING_MAX && self.names.insert(name.clone()) {
                self.by_time.insert((due, name));
            }
        }
    }

    /// Queues the orphans that a sweep has found. `untiered` is set if some sealed segments below
    /// that offset were not tiered yet. An orphan pack may hold the last good copy of such a
    /// segment, so packs stay until those segments are tiered.
    pub(super) fn add_orphans(
        &mut self,
        due: Duration,
        untiered: Option<Offset>,
        orphans: BTreeSet<ObjectName>,
    ) {
        for name in orphans {
            let is_pack = Key::parse(&name.text).is_some_and(|key| key.kind == Kind::Pack);
            if is_pack && let Some(end) = untiered {
                if self.held.len() < WAITING_MAX {
                    self.held.entry(name).or_insert((end, due));
                }
            } else {
                self.extend(due, [name]);
            }
        }
    }

    fn release_held(&mut self, reached: Offset) {
        let released = self.held.extract_if(.., |_, (end, _)| *end <= reached);
        for (name, (_, due)) in released.collect::<Vec<_>>() {
            self.extend(due, [name]);
        }
    }

    fn remove_first(&mut self, count: usize) {
        for _ in 0..count {
            if let Some((_, name)) = self.by_time.pop_first() {
                self.names.remove(&name);
            }
        }
    }

    /// Deletes one batch of the objects that are due.
    pub(in crate::tier) async fn delete_due(
        &mut self,
        env: &Env,
        tier: &Tier,
        store: &dyn Store,
        view: &PartitionView,
    ) -> Result<NextRun, DutyError> {
        let reached = view.record.tier_end().max(view.record.log_start);
        self.release_held(reached);
        let now = env.now();
        let due = self.by_time.iter().take_while(|(due, _)| *due <= now);
        let batch = batch(due.map(|(_, name)| name));
        if batch.is_empty() {
            let first = self.by_time.iter().next();
            return Ok(first.map_or(NextRun::Round, |(due, _)| {
                NextRun::After(due.saturating_sub(now))
            }));
        }
        let _turn = tier.turn().await;
        tier.check().await?;
        delete(store, &batch).await?;
        self.remove_first(batch.len());
        Ok(NextRun::Now)
    }
}
