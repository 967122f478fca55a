//! The objects of a partition that wait to be deleted.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::try_join_all;
use mainstem_record::Offset;
use mainstem_tier::{Key, Kind, Store, StoreError};

use super::survey::{Name, ORPHANS_MAX};
use crate::tier::upload::{Failure, NextRun, View, Worker};

/// Objects that are deleted at once.
const BATCH_MAX: usize = 16;
/// Objects that wait. A later sweep finds the rest.
const WAITING_MAX: usize = 2 * ORPHANS_MAX;

/// Objects that no manifest will name, by the time at which they are deleted. It is lost with the
/// leadership, and the next leader's sweep finds them again.
#[derive(Default)]
pub(in crate::tier) struct Deletions {
    by_time: BTreeSet<(Duration, Name)>,
    names: BTreeSet<Name>,
    /// Packs that also wait until the tier end or the log start has reached an offset.
    held: BTreeMap<Name, (Offset, Duration)>,
}

/// The first of `names` that may be deleted at once. They are of one kind, so that a manifest is gone
/// before what it names.
pub(super) fn batch<'a>(names: impl Iterator<Item = &'a Name>) -> Vec<Name> {
    let mut names = names.take(BATCH_MAX).peekable();
    let kind = names.peek().map(|first| first.kind);
    let alike = names.take_while(|name| Some(name.kind) == kind);
    alike.cloned().collect()
}

pub(super) async fn delete(store: &dyn Store, batch: &[Name]) -> Result<(), StoreError> {
    let requests: Vec<_> = batch.iter().map(|name| store.delete(&name.text)).collect();
    try_join_all(requests).await.map(drop)
}

// === impl Deletions ===

impl Deletions {
    /// An object that waits already keeps its time.
    pub(in crate::tier) fn extend(
        &mut self,
        due: Duration,
        names: impl IntoIterator<Item = impl Into<Name>>,
    ) {
        for name in names.into_iter().map(Into::into) {
            if self.names.len() < WAITING_MAX && self.names.insert(name.clone()) {
                self.by_time.insert((due, name));
            }
        }
    }

    /// Adds what a sweep has found while the sealed segments below `untiered` were not all tiered. A pack
    /// may have the last good copy of one of them, so it stays until they are.
    pub(super) fn add_orphans(
        &mut self,
        due: Duration,
        untiered: Option<Offset>,
        orphans: BTreeSet<Name>,
    ) {
        for name in orphans {
            let is_pack = Key::parse(&name.text).is_some_and(|key| key.kind == Kind::Pack);
            match untiered.filter(|_| is_pack) {
                Some(end) if self.held.len() < WAITING_MAX => {
                    self.held.entry(name).or_insert((end, due));
                }
                Some(_) => {}
                None => self.extend(due, [name]),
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
}

// === impl Worker ===

impl Worker {
    /// Deletes one batch of the objects that are due.
    pub(in crate::tier) async fn delete_due(&mut self, view: &View) -> Result<NextRun, Failure> {
        let reached = view.record.tier_end().max(view.record.log_start);
        self.deletions.release_held(reached);
        let now = self.core.env.now();
        let due = self
            .deletions
            .by_time
            .iter()
            .take_while(|(due, _)| *due <= now);
        let batch = batch(due.map(|(_, name)| name));
        if batch.is_empty() {
            let first = self.deletions.by_time.iter().next();
            return Ok(first.map_or(NextRun::Round, |(due, _)| {
                NextRun::After(due.saturating_sub(now))
            }));
        }
        let _turn = self.tier.turn().await;
        self.tier.check().await?;
        delete(&*self.store, &batch).await?;
        self.deletions.remove_first(batch.len());
        Ok(NextRun::Now)
    }
}
