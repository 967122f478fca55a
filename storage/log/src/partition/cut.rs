//! Truncates the active segment to an end that was decided elsewhere (R33).
//!
//! A crash must leave either the old or the new state. After the truncation, the journal must not
//! bring back the removed records, and no start may mistake their absence for corruption. So the
//! steps run in this order, each durable before the next:
//!
//! ```text
//! freeze               all of the segment is synced in its own file: the journal has nothing new
//! look                 index, digest and producer state up to the cut; or the cut is rejected
//! checkpoint           the synced point is lowered: a shorter file is no damage
//! note in the journal  what older records hold above the cut does not count any more
//! file                 is cut and synced
//! ```
//! Recovery points never lie above the committed end, so no recovery point is affected.

use std::{io, sync::Arc};

use mainstem_record::Offset;

use super::{PartitionInner, Tools, chain::blocking};
use crate::{
    error::{LogError, PartitionError},
    event::PartitionFailure,
    log::expiry_ms,
    partition::{
        shared::SharedPartition,
        spec::{OpenOptions, SegmentSpec},
    },
    planted::{Bug, planted},
    recovery::{Rebuilt, RecoverOptions, checkpoint::SyncedPoint, rebuild},
    segment::active::Frozen,
    shard::inbox::{Control, Cut},
};

pub(super) async fn cut(inner: &PartitionInner, end: Offset) -> Result<(), PartitionError> {
    let mut admin = inner.admin.lock().await;
    let shared = &inner.shared;
    let ends = shared.ends();
    if end == ends.log_end {
        return Ok(());
    }
    if end > ends.log_end || end < ends.committed_end {
        return Err(PartitionError::CannotCut { end });
    }

    // A seal in progress is void, since the end changes.
    *admin = None;
    let frozen = inner.inbox.ask(shared, Control::Freeze).await??;
    let rebuilt = match prepare(inner, &frozen, end).await {
        Ok(rebuilt) => rebuilt,
        Err(error) => {
            inner.inbox.ask(shared, Control::Thaw).await?;
            return Err(error);
        }
    };

    let cut = Cut {
        segment: frozen.segment.id,
        end,
        position: rebuilt.scan.position,
    };
    let noted = inner.inbox.ask(shared, |reply| Control::Cut(cut, reply));
    if let Err(error) = noted.await? {
        let _ = inner.inbox.ask(shared, Control::Thaw).await;
        return Err(error);
    }

    let file = frozen.file.clone();
    let path = frozen.segment.path.clone();
    let position = cut.position;
    let done = inner.tools.env.blocking("log-chain", move || {
        file.set_len(position).and_then(|()| file.sync_all())
    });
    let result = match done.await {
        Some(Ok(())) => Ok(Box::new(rebuilt)),
        Some(Err(error)) => Err(PartitionFailure::Truncate {
            path,
            position,
            error: Arc::from(error.to_string()),
        }),
        None => return Err(PartitionError::Closed),
    };

    inner
        .inbox
        .ask(shared, |reply| Control::Recut(result, reply))
        .await?
}

/// Rebuilds the state up to `end`, and lowers the synced point to `end`. Changes nothing else.
async fn prepare(
    inner: &PartitionInner,
    frozen: &Frozen,
    end: Offset,
) -> Result<Rebuilt, PartitionError> {
    let shared = inner.shared.clone();
    let tools = inner.tools.clone();
    let options = recover_options(inner);
    let chain: Vec<SegmentSpec> = {
        let chain = shared.chain.read();
        chain.iter().map(|segment| segment.spec()).collect()
    };
    let file = frozen.file.clone();
    let bytes = frozen.bytes;
    let segment = frozen.segment.id;

    blocking(inner, move || {
        let found = rebuild(&options, &shared.dir, &chain, &*file, bytes, end);
        let Some(rebuilt) = found.map_err(io_of)? else {
            return Ok(None);
        };

        let point = SyncedPoint {
            segment,
            offset: end,
            position: rebuilt.scan.position,
        };
        lower_checkpoint(&tools, &shared, point)?;
        Ok(Some(rebuilt))
    })
    .await?
    .ok_or(PartitionError::CannotCut { end })
}

/// Returns the options with which recovery code inspects the files of an open partition.
pub(super) fn recover_options(inner: &PartitionInner) -> RecoverOptions {
    let tools = &inner.tools;
    RecoverOptions {
        partition: inner.shared.name.clone(),
        fs: tools.env.fs.clone(),
        pool: tools.pool.for_shard(inner.inbox.health().clone()),
        wall_ms: tools.env.wall_ms(),
        index_interval: tools.options.index_interval_bytes,
        expiry_ms: expiry_ms(&tools.options),
        decompressed_bytes_max: tools.options.decompressed_bytes_max,
        open: OpenOptions::default(),
        clean: false,
        synced: None,
        is_checkpoint_incomplete: false,
        is_journal_lost: false,
        log_dir: tools.options.dir.clone(),
        progress: Arc::default(),
        dirs: Arc::default(),
    }
}

fn lower_checkpoint(tools: &Tools, shared: &SharedPartition, point: SyncedPoint) -> io::Result<()> {
    if planted(Bug::SyncedPointAboveCut) {
        return Ok(());
    }
    tools.checkpoint.set(shared.id, point);
    tools.checkpoint.write(&*tools.env.fs)
}

pub(super) fn io_of(error: LogError) -> io::Error {
    match error {
        LogError::Io { source, .. } => source,
        other => io::Error::other(other.to_string()),
    }
}
