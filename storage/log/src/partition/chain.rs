//! Applies the metadata's changes to the chain of segments: seals, drops and a new log start.
//!
//! The file work runs on the blocking pool while the shard holds back the partition's appends. The
//! shard itself never waits for the file work.

use std::{
    io,
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use mainstem_env::Fs;
use mainstem_record::{Offset, PartitionName, SegmentId};

use super::{PartitionInner, Tools};
use crate::{
    directory::paths,
    error::PartitionError,
    integrity::digest::digest_of_chunks,
    partition::{
        shared::{SharedPartition, Status},
        spec::{SealInfo, SegmentSpec},
    },
    producer_state::ProducerState,
    recovery::{
        base_state, create_active,
        points::{base_point, put_base_point},
    },
    segment::{
        Segment,
        active::{Active, Frozen},
        file_pool::ShardPool,
        open_files::{delete_file, delete_segments},
    },
    shard::inbox::{Control, Install},
};

// === seal ===

pub(super) async fn seal_begin(inner: &PartitionInner) -> Result<SealInfo, PartitionError> {
    let mut admin = inner.admin.lock().await;
    let mut frozen = inner.inbox.ask(&inner.shared, Control::Freeze).await??;
    if frozen.digest.chunks().is_none() {
        frozen = blocking(inner, move || {
            frozen.digest.complete(&*frozen.file)?;
            Ok(frozen)
        })
        .await?;
    }

    let chunks = frozen
        .digest
        .chunks()
        .expect("the digest was just completed");
    let info = SealInfo {
        segment: frozen.segment.id,
        end: frozen.end,
        bytes: frozen.bytes,
        max_timestamp: frozen.segment.state.read().max_timestamp,
        digest: digest_of_chunks(&chunks),
    };

    *admin = Some(frozen);
    Ok(info)
}

/// One roll of the chain: the last segment in sealed form, and the next segment.
#[derive(Clone, Copy)]
pub(super) struct RollStep {
    /// The last segment as sealed. `None` means that the segment is complete here and ends at the
    /// log end.
    pub(super) sealed: Option<SegmentSpec>,
    pub(super) next: SegmentSpec,
}

pub(super) async fn seal_commit(
    inner: &PartitionInner,
    step: RollStep,
) -> Result<(), PartitionError> {
    let mut admin = inner.admin.lock().await;
    let shared = &inner.shared;
    match shared.status() {
        Status::Open => {}
        Status::Failed => return Err(PartitionError::Failed),
        Status::Removed => return Err(PartitionError::Removed),
    }

    let last = shared.chain.read().last().cloned();
    let active = last.filter(|last| last.end().is_none());
    // A segment that an earlier, dropped call has already sealed is no longer frozen.
    let frozen_id = admin.as_ref().map(|frozen| frozen.segment.id);
    let written = active.as_ref().filter(|active| active.held);
    if written.map(|active| active.id) != frozen_id {
        *admin = None;
        return Err(PartitionError::NotFrozen);
    }

    let (end, held) = check_step(&step, active.as_deref(), shared.ends().log_end)?;
    let last_is_here = shared.chain.read().last().is_none_or(|last| last.held);
    let needs_producer_state = shared.needs_producer_state.load(Ordering::Acquire);
    // The frozen segment stays in `admin` until the next segment is installed.
    let frozen = admin.clone().filter(|frozen| held && frozen.bytes > 0);
    let job = NextJob {
        shared: shared.clone(),
        tools: inner.tools.clone(),
        pool: inner.tools.pool.for_shard(inner.inbox.health().clone()),
        begins_again: step.sealed.is_some_and(|sealed| sealed.id == step.next.id),
        has_producer_state: held && last_is_here && !needs_producer_state,
        saves_producer_state: frozen.is_none() && lacks_previous(shared),
        next: step.next,
    };

    // Appends wait for both jobs, so the jobs run concurrently.
    let fs = inner.tools.env.fs.clone();
    let sealed = shared.clone();
    let index = blocking(inner, move || match frozen {
        Some(frozen) => write_index(&*fs, &frozen, &sealed),
        None => Ok(()),
    });
    let next = blocking(inner, move || job.run());
    let (indexed, made) = tokio::join!(index, next);
    indexed?;

    let install = Box::new(Install { end, held, ..made? });
    // The shard changes the chain and the writer together, so dropping this call cannot leave only
    // one of the two changed.
    inner
        .inbox
        .ask(shared, |reply| Control::Install(install, reply))
        .await??;
    inner.tools.newly_sealed.notify_one();

    if frozen_id.is_some() && !step.next.held {
        // No later file will show that the sealed segment may be deleted.
        let fs = inner.tools.env.fs.clone();
        let checkpoint = inner.tools.checkpoint.clone();
        let write = move || checkpoint.write_if_left(&*fs);
        inner.tools.env.blocking("log-checkpoint", write).await;
    }

    if let Some(frozen) = admin.take().filter(|frozen| frozen.segment.base == end) {
        remove_empty(inner, frozen.segment).await;
    }
    Ok(())
}

/// Returns true if the partition is tiered and no local index file has the producer state at the
/// base of the last segment.
fn lacks_previous(shared: &SharedPartition) -> bool {
    let chain = shared.chain.read();
    let previous = chain.iter().rev().nth(1);
    shared.is_tiered.load(Ordering::Acquire) && previous.is_none_or(|previous| !previous.held)
}

/// Starts to store the last segment on this node, from the segment's base on.
pub(super) async fn hold(inner: &PartitionInner, id: SegmentId) -> Result<(), PartitionError> {
    let last = inner.shared.chain.read().last().cloned();
    let Some(last) = last.filter(|last| last.id == id && last.end().is_none()) else {
        let end = inner.shared.ends().log_end;
        return Err(PartitionError::NotNext { end });
    };
    if last.held {
        return Ok(());
    }

    // The segment is sealed as empty, which leaves no trace, and is opened again as held.
    let mut sealed = last.spec();
    sealed.end = Some(sealed.base);
    let mut next = last.spec();
    next.held = true;
    let sealed = Some(sealed);
    seal_commit(inner, RollStep { sealed, next }).await
}

/// Validates a step. Returns the end of the last segment, and whether that segment is complete on
/// this node.
fn check_step(
    step: &RollStep,
    active: Option<&Segment>,
    log_end: Offset,
) -> Result<(Offset, bool), PartitionError> {
    let next = &step.next;
    let rejected = PartitionError::NotNext { end: log_end };
    let (end, held) = match (&step.sealed, active) {
        (None, _) => (log_end, true),
        // The last segment is already sealed.
        (Some(sealed), None) => (sealed.end.unwrap_or(next.base), true),
        (Some(sealed), Some(active)) => {
            let end = sealed.end.ok_or(rejected)?;
            let whole = sealed.held && active.held;
            // A log that is longer than the sealed end must be truncated first.
            let fits = if whole {
                end == log_end
            } else {
                end >= log_end
            };
            if sealed.id != active.id || !fits {
                return Err(rejected);
            }
            (end, whole)
        }
    };

    // An unclean recovery leaves a gap in the offsets, which the metadata records.
    let follows = match step.sealed {
        None => next.base == end,
        Some(_) => next.base >= end,
    };
    if !follows || next.end.is_some() {
        return Err(rejected);
    }
    Ok((end, held))
}

/// Deletes the files of an empty segment. A failure loses nothing, and the files are then removed
/// when the log start passes the segment.
async fn remove_empty(inner: &PartitionInner, segment: Arc<Segment>) {
    let files = inner.tools.files.clone();
    let _ = blocking(inner, move || {
        files.evict(&segment);
        delete_file(&*files.fs, &segment.path)?;
        delete_file(&*files.fs, &segment.path.with_extension(paths::SNAPSHOT))
    })
    .await;
}

/// Writes the index file of a segment that is being sealed. Nothing is appended meanwhile, so the
/// current producer state is the state at the segment's end.
fn write_index(fs: &dyn Fs, frozen: &Frozen, shared: &SharedPartition) -> io::Result<()> {
    let bytes = frozen
        .index_file(&shared.dedupe.lock())
        .ok_or(io::ErrorKind::InvalidInput)?;
    fs.write_atomic(&frozen.segment.path.with_extension(paths::INDEX), &bytes)?;
    frozen.file.give_back();
    delete_file(fs, &frozen.segment.path.with_extension(paths::SNAPSHOT))
}

/// The blocking job that creates the next segment.
struct NextJob {
    shared: Arc<SharedPartition>,
    tools: Tools,
    pool: ShardPool,
    /// True if the next segment is the last segment again, which was not held before.
    begins_again: bool,
    /// True if this node has the complete producer state up to the next segment.
    has_producer_state: bool,
    /// True if the producer state also goes to [`base_state`], because the last segment is empty
    /// and leaves no index file.
    saves_producer_state: bool,
    next: SegmentSpec,
}

// === impl NextJob ===

impl NextJob {
    /// Creates the segment, with the producer state at the segment's base. May be retried after an
    /// error.
    fn run(self) -> io::Result<Install> {
        let fs = &*self.tools.env.fs;
        let producer_state = Arc::new(self.shared.dedupe.lock().clone());
        let active = if self.next.held {
            Some(self.make_next(fs, &producer_state)?)
        } else {
            None
        };
        let next = match &active {
            Some(active) => active.segment.clone(),
            None => Arc::new(Segment::not_held(
                &self.shared.name,
                &self.shared.dir,
                &self.next,
            )),
        };

        Ok(Install {
            end: self.next.base,
            held: true,
            next,
            active,
            producer_state,
        })
    }

    fn make_next(&self, fs: &dyn Fs, producer_state: &ProducerState) -> io::Result<Active> {
        let interval = self.tools.options.index_interval_bytes;
        let wall_ms = self.tools.env.wall_ms();
        let dir = &self.shared.dir;
        if self.begins_again {
            // Files that an earlier incarnation left of this segment are void.
            let batches = paths::segment(dir, self.next.base, self.next.id);
            delete_segments(fs, dir, &[batches])?;
        }

        // Incomplete state is not saved: a start would trust the recovery point and not ask other
        // replicas.
        if self.has_producer_state {
            put_base_point(fs, dir, &self.next, interval, wall_ms, producer_state)?;
            if self.saves_producer_state {
                let point = base_point(&self.next, interval, wall_ms, producer_state);
                base_state::save(fs, dir, &point)?;
            }
        }

        // `create_active` also syncs the directory.
        create_active(
            fs,
            &self.pool,
            &self.shared.name,
            dir,
            &self.next,
            interval,
            wall_ms,
        )
    }
}

// === log start ===

pub(super) async fn drop_segments(
    inner: &PartitionInner,
    segments: &[SegmentId],
    log_start: Offset,
) -> Result<(), PartitionError> {
    let _admin = inner.admin.lock().await;
    let shared = &inner.shared;
    let dropped: Vec<Arc<Segment>> = {
        let chain = shared.chain.read();
        let named = chain.iter().filter(|s| segments.contains(&s.id));
        named.cloned().collect()
    };
    for segment in &dropped {
        if segment.end().is_none_or(|end| end > log_start) {
            return Err(PartitionError::CannotDrop(segment.id));
        }
    }
    // Raise the log start first, so that no reader finds a hole.
    raise_log_start(shared, log_start)?;
    shared
        .chain_mut()
        .retain(|segment| !segments.contains(&segment.id));
    delete_files(inner, dropped).await
}

/// Deletes the files of segments that have left the chain: at once, or after the partition's delete
/// delay, so that readers can finish. Scarce disk space ends the delay, which only spares those
/// readers a retry.
pub(super) async fn delete_files(
    inner: &PartitionInner,
    gone: Vec<Arc<Segment>>,
) -> Result<(), PartitionError> {
    if gone.is_empty() {
        return Ok(());
    }
    for segment in &gone {
        inner.tools.damages.clear(inner.shared.id, segment);
    }
    let delay = inner.shared.delete_delay();
    let delete = deletion(inner, gone);
    if delay.is_zero() {
        return blocking(inner, delete).await;
    }
    let tools = inner.tools.clone();
    let partition = inner.shared.name.clone();
    let dir = inner.shared.dir.clone();
    inner.tools.env.spawn("log-delete", async move {
        let scarce = tools.alarm.wait_until_scarce();
        let _ = tools.env.timeout(delay, scarce).await;
        // A failure is logged, and the remaining files are removed when the partition is opened.
        let _ = blocking_in(&tools, &partition, &dir, delete).await;
    });
    Ok(())
}

/// Returns a blocking job that deletes the files of segments. If the partition is removed first,
/// the job deletes nothing: the files are already gone, and files with the same names belong to a
/// later opening.
pub(super) fn deletion(
    inner: &PartitionInner,
    gone: Vec<Arc<Segment>>,
) -> impl FnOnce() -> io::Result<()> + Send + 'static {
    let files = inner.tools.files.clone();
    let shared = inner.shared.clone();
    let checkpoint = inner.tools.checkpoint.clone();
    move || {
        let _deleting = shared.deleting.lock();
        if shared.status() != Status::Removed {
            files.delete(&shared.dir, &gone)?;
            // An earlier checkpoint write may have lacked the space that is now free.
            checkpoint.write_if_left(&*files.fs);
            return Ok(());
        }
        for segment in &gone {
            files.evict(segment);
        }
        Ok(())
    }
}

pub(super) fn raise_log_start(
    shared: &SharedPartition,
    log_start: Offset,
) -> Result<(), PartitionError> {
    {
        let mut state = shared.state.write();
        let ends = &mut state.ends;
        if log_start > ends.committed_end {
            return Err(PartitionError::AboveCommitted {
                offset: log_start,
                committed_end: ends.committed_end,
            });
        }
        if log_start <= ends.log_start {
            return Ok(());
        }
        ends.log_start = log_start;
        ends.stable_end = ends.stable_end.max(log_start);
    }
    shared
        .dedupe
        .lock()
        .transactions
        .spanning
        .remove_below(log_start);
    shared.wake();
    Ok(())
}

/// Runs file work of a partition on the blocking pool, and logs a failure.
pub(super) async fn blocking<T: Send + 'static>(
    inner: &PartitionInner,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, PartitionError> {
    blocking_in(&inner.tools, &inner.shared.name, &inner.shared.dir, work).await
}

/// As [`blocking`], for work that may outlive the partition's handle.
pub(super) async fn blocking_in<T: Send + 'static>(
    tools: &Tools,
    partition: &PartitionName,
    dir: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, PartitionError> {
    match tools.env.blocking("log-chain", work).await {
        Some(result) => result.map_err(|error| {
            tracing::error!(
                %partition, %error, dir = %dir.display(),
                "segment file operation failed"
            );
            PartitionError::Io(error.kind())
        }),
        None => Err(PartitionError::Closed),
    }
}
