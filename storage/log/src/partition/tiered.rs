//! A partition whose oldest records are only in the object store.
//!
//! The log start stays at the metadata's value, and the chain begins at the local start. A read
//! between the two fails with [`ReadError::NotHeld`], like a read of a segment that only other
//! brokers have.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use mainstem_record::{Offset, SegmentId};

use super::{Partition, PartitionInner, chain, producer_snapshot, run_to_completion};
#[cfg(doc)]
use crate::error::ReadError;
use crate::{
    error::PartitionError,
    log::expiry_ms,
    producer_state::ProducerState,
    recovery::{base_state, points::base_point},
    segment::{Segment, index_file},
};

impl Partition {
    /// Returns the first readable offset in the chain. This is the log start, unless tiered
    /// segments were dropped locally.
    pub fn local_start(&self) -> Offset {
        let shared = &self.inner.shared;
        let first = shared.chain.read().first().map(|first| first.base);
        let log_start = shared.ends().log_start;
        first.map_or(log_start, |first| first.max(log_start))
    }

    /// Sets whether the partition is tiered. If so, the producer state at the base of the active
    /// segment must outlive the previous segment. Off by default.
    pub fn set_tiered(&self, is_tiered: bool) {
        let shared = &self.inner.shared;
        shared.is_tiered.store(is_tiered, Ordering::Release);
    }

    /// Drops the sealed segments below `local_start`, which the object store has, and deletes the
    /// files at once. The log start does not move.
    ///
    /// # Errors
    /// After [`PartitionError::Io`] the segments are dropped, and the remaining files are removed
    /// at the next start.
    pub async fn drop_tiered(&self, local_start: Offset) -> Result<(), PartitionError> {
        let inner = self.inner.clone();
        let work = async move { drop_tiered(&inner, local_start).await };
        run_to_completion(&self.inner.tools.env, "log-drop", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }

    /// As [`Partition::install_producer_state`], from the exported index of the segment that ends where
    /// active segment `id` begins. `None` installs an empty state.
    ///
    /// # Errors
    /// As [`Partition::install_producer_state`].
    pub async fn install_exported_producer_state(
        &self,
        id: SegmentId,
        index: Option<Bytes>,
    ) -> Result<(), PartitionError> {
        let inner = &self.inner;
        let active = inner.shared.segment(id);
        let spec = active.ok_or(PartitionError::NoActiveSegment)?.spec();
        let options = inner.tools.options.clone();
        let interval = options.index_interval_bytes;
        let wall_ms = inner.tools.env.wall_ms();
        let point = chain::blocking(inner, move || {
            let state = match index {
                Some(index) => index_file::decode(&index, 1, expiry_ms(&options))
                    .ok()
                    .filter(|contents| contents.header.end == spec.base)
                    .map(|contents| contents.dedupe),
                None => Some(ProducerState::new(expiry_ms(&options))),
            };
            Ok(state.map(|state| base_point(&spec, interval, wall_ms, &state)))
        });
        let point = point.await?.ok_or(PartitionError::BadProducerState)?;
        producer_snapshot::install(inner, point.into()).await
    }
}

async fn drop_tiered(inner: &PartitionInner, local_start: Offset) -> Result<(), PartitionError> {
    let _admin = inner.admin.lock().await;
    let shared = &inner.shared;
    let mut dropped: Vec<Arc<Segment>> = shared.chain.read().clone();
    let is_below = |segment: &Arc<Segment>| segment.end().is_some_and(|end| end <= local_start);
    let kept = dropped.split_off(dropped.partition_point(is_below));
    let Some(end) = dropped.last().and_then(|last| last.end()) else {
        return Ok(());
    };
    if let [active] = kept.as_slice() {
        save_base_state(inner, active.id).await;
    }
    // Raise `dropped_end` first, so that no reader mistakes the dropped records for a gap.
    {
        let mut state = shared.state.write();
        state.dropped_end = state.dropped_end.max(end);
    }
    shared.chain_mut().retain(|segment| !is_below(segment));
    // An interrupted reader continues in the object store, so the files are deleted without delay.
    chain::blocking(inner, chain::deletion(inner, dropped)).await
}

/// Saves the producer state at the base of the active segment, if known here. A failure is logged
/// and does not stop the drop: the drop may be what frees disk space, and the object store has the
/// state too.
async fn save_base_state(inner: &PartitionInner, active: SegmentId) {
    let Ok(point) = producer_snapshot::producer_state(inner, active).await else {
        return;
    };
    let fs = inner.tools.env.fs.clone();
    let dir = inner.shared.dir.clone();
    let _ = chain::blocking(inner, move || base_state::save(&*fs, &dir, &point)).await;
}
