//! Keeps a coordinator's takeover short. A follower replays the local replica of a coordinator's
//! partition as the records are committed, so a new leader only has to read the tail.
//!
//! A standby starts again from the beginning if compaction has passed its position, or an unclean
//! recovery has taken records back.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_record::PartitionIndex;

use super::{Coordinated, Position, ReplayRecord};

/// The pause between two passes over the replicas.
const PAUSE: Duration = Duration::from_millis(250);

/// The replayed state of one followed partition.
#[derive(Default)]
pub(super) struct Standby<R> {
    pub(super) replayed: R,
    pub(super) position: Position,
}

/// The standbys of the partitions that this node follows. A standby is locked during a read.
pub(super) struct Standbys<R>(parking_lot::Mutex<BTreeMap<PartitionIndex, Slot<R>>>);

type Slot<R> = Arc<tokio::sync::Mutex<Standby<R>>>;

// === impl Standbys ===

impl<R: Default> Standbys<R> {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self(parking_lot::Mutex::default()))
    }

    /// Removes and returns the replayed state of a partition that this node now leads.
    pub(super) async fn take(&self, index: PartitionIndex) -> Standby<R> {
        let slot = self.0.lock().remove(&index);
        match slot {
            Some(slot) => std::mem::take(&mut *slot.lock().await),
            None => Standby::default(),
        }
    }
}

/// Replays the followed partitions until the broker stops.
pub(super) async fn follow<C: Coordinated>(
    coordinator: Arc<C>,
    standbys: Arc<Standbys<C::Replayed>>,
) {
    let log = coordinator.runtime().log();
    let mut changes = log.led_changes();
    loop {
        changes.borrow_and_update();
        let followed = log.followed();
        let slots: Vec<_> = {
            let mut all = standbys.0.lock();
            let led = log.led();
            // The standby of a newly led partition is kept for the load.
            all.retain(|index, _| {
                followed.contains(index) || led.iter().any(|partition| partition.0 == *index)
            });
            let slot = |index: &PartitionIndex| (*index, all.entry(*index).or_default().clone());
            followed.iter().map(slot).collect()
        };

        for (index, slot) in slots {
            let mut standby = slot.lock().await;
            // A load has taken the standby meanwhile.
            if !standbys.0.lock().contains_key(&index) {
                continue;
            }

            while !log.resumes(index, &mut standby.position) && standby.position.next > 0 {
                *standby = Standby::default();
            }
            let Standby { replayed, position } = &mut *standby;
            let mut each = |record: ReplayRecord<'_>| C::replay(replayed, &record);
            log.read_followed(index, position, &mut each).await;
        }

        if !followed.is_empty() {
            log.env().sleep_until_tick(PAUSE).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}
