//! Transfers the producer state at the base of a segment from one replica to another.
//!
//! The state is encoded as the recovery point of an empty segment, so there is a single format with
//! a version and a checksum.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use mainstem_record::{Offset, SegmentId};

use super::{PartitionInner, chain::blocking};
use crate::{
    directory::paths,
    error::PartitionError,
    log::expiry_ms,
    partition::shared::Status,
    producer_state::{
        PRODUCER_BYTES_MAX, PRODUCERS_MAX, ProducerState, SESSION_BYTES_MAX, SESSIONS_MAX,
        TRANSACTIONS_BYTES_MAX,
    },
    recovery::{
        base_state,
        points::{base_point, put_producer_state},
    },
    segment::{Segment, index_file},
    shard::inbox::Control,
};

/// The largest encoded producer state that is accepted: the most producers and sessions that a
/// partition keeps, plus the transactions and a header.
pub(super) const PRODUCER_STATE_BYTES_MAX: usize = PRODUCERS_MAX * PRODUCER_BYTES_MAX
    + SESSIONS_MAX * SESSION_BYTES_MAX
    + TRANSACTIONS_BYTES_MAX
    + 4096;

pub(super) async fn producer_state(
    inner: &PartitionInner,
    id: SegmentId,
) -> Result<Bytes, PartitionError> {
    let (segment, before) = {
        let chain = inner.shared.chain.read();
        let at = chain
            .iter()
            .position(|segment| segment.id == id)
            .ok_or(PartitionError::NoProducerState)?;
        let before = at.checked_sub(1).and_then(|at| chain.get(at)).cloned();
        let segment = chain
            .get(at)
            .cloned()
            .ok_or(PartitionError::NoProducerState)?;
        (segment, before)
    };

    let mut led = None;
    if segment.end().is_none() {
        led = inner
            .inbox
            .ask(&inner.shared, Control::ProducerState)
            .await?;
        // After a roll in between, the returned state belongs to the next segment.
        let chain = inner.shared.chain.read();
        if chain.last().is_none_or(|last| last.id != id) {
            led = None;
        }
    }

    let options = inner.tools.options.clone();
    let interval = options.index_interval_bytes;
    let wall_ms = segment.created_wall_ms;
    let fs = inner.tools.env.fs.clone();
    let dir = inner.shared.dir.clone();
    blocking(inner, move || {
        let dedupe = match (led, before.filter(|before| before.held)) {
            (Some(led), _) => Some(led),
            (None, Some(before)) => at_end(&*fs, &before, expiry_ms(&options))?,
            // The first segment begins with an empty state.
            (None, None) if segment.base == Offset::ZERO => {
                Some(Arc::new(ProducerState::new(expiry_ms(&options))))
            }
            (None, None) => None,
        };

        let dedupe = match dedupe {
            Some(dedupe) => Some(dedupe),
            None => base_state::load(&*fs, &dir, segment.base, expiry_ms(&options))?.map(Arc::new),
        };
        Ok(dedupe
            .map(|dedupe| Bytes::from(base_point(&segment.spec(), interval, wall_ms, &dedupe))))
    })
    .await?
    .ok_or(PartitionError::NoProducerState)
}

/// Reads the producer state from the index file of a sealed segment.
fn at_end(
    fs: &dyn mainstem_env::Fs,
    segment: &Segment,
    expiry_ms: i64,
) -> io::Result<Option<Arc<ProducerState>>> {
    let path = segment.path.with_extension(paths::INDEX);
    let contents = base_state::read(fs, &path, expiry_ms)?;
    let ours = contents.filter(|contents| {
        contents.header.segment == segment.id && Some(contents.header.end) == segment.end()
    });
    Ok(ours.map(|contents| Arc::new(contents.dedupe)))
}

pub(super) async fn install(
    inner: &PartitionInner,
    producer_state: Bytes,
) -> Result<(), PartitionError> {
    let _admin = inner.admin.lock().await;
    let shared = &inner.shared;
    if shared.status() == Status::Removed {
        return Err(PartitionError::Removed);
    }
    if !shared.needs_producer_state.load(Ordering::Acquire) {
        return Ok(());
    }

    let last_segment = shared.chain.read().last().cloned();
    let active = last_segment
        .filter(|last| last.held && last.end().is_none())
        .ok_or(PartitionError::NoActiveSegment)?;
    if producer_state.len() > PRODUCER_STATE_BYTES_MAX {
        return Err(PartitionError::BadProducerState);
    }

    let options = inner.tools.options.clone();
    let fs = inner.tools.env.fs.clone();
    let dir = shared.dir.clone();
    let spec = active.spec();
    let is_tiered = shared.is_tiered.load(Ordering::Acquire);
    let decoded = blocking(inner, move || {
        let Ok(contents) = index_file::decode(&producer_state, 1, expiry_ms(&options)) else {
            return Ok(None);
        };

        let header = &contents.header;
        let ours = header.segment == spec.id
            && (header.base, header.end) == (spec.base, spec.base)
            && header.epoch == spec.epoch
            && header.bytes == 0;
        if !ours {
            return Ok(None);
        }

        if is_tiered {
            base_state::save(&*fs, &dir, &producer_state)?;
        }
        put_producer_state(&*fs, &dir, &spec, &producer_state)?;
        fs.sync_dir(&dir)?;
        Ok(Some(contents.dedupe))
    })
    .await?
    .ok_or(PartitionError::BadProducerState)?;

    let install = |reply| Control::InstallProducerState(Box::new(decoded), reply);
    inner.inbox.ask(shared, install).await?
}
