//! Serves sealed segments to other replicas, and adds and removes the copies on this node.
//!
//! A copying replica first asks for the segment's **facts**: the length, the digests of all chunks,
//! and the producer state at the segment's end. The facts are checked against the digest in the
//! metadata. Every received chunk, and every chunk that is already on disk, is checked against the
//! facts. So after an interrupted copy, a short log or one corrupt chunk, only the missing chunks
//! are transferred. Facts are encoded as an index file without entries, which provides a version
//! and a checksum.

use std::{io, sync::Arc};

use bytes::Bytes;
use mainstem_record::{SegmentId, TimestampMs};

use super::{
    Partition, PartitionInner, Tools, chain, copy::SegmentCopy, cut::recover_options, reader,
    run_to_completion,
};
use crate::{
    directory::{paths, space::CopyReserve},
    error::{PartitionError, ReadError},
    integrity::{damage::DamageKind, digest::chunk_range, upkeep::repair_segment},
    partition::{
        read::Read,
        shared::{SharedPartition, Status},
        spec::SegmentSpec,
    },
    segment::{
        Segment,
        index::Index,
        index_file::{self, INDEX_FILE_BYTES_MAX},
        scan::read_range,
    },
};

/// The size of one read of [`Partition::verify_copy`].
const VERIFY_BYTES: usize = 4 << 20;

impl Partition {
    /// Returns the facts of sealed segment `id`, which another replica passes to
    /// [`Partition::begin_copy`].
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if the segment is not stored here. [`ReadError::Damaged`] if the
    /// index file is missing or corrupt.
    pub async fn copy_facts(&self, id: SegmentId) -> Result<Bytes, ReadError> {
        let segment = held(&self.inner.shared, id)?;
        let tools = &self.inner.tools;
        let fs = tools.env.fs.clone();
        let interval = tools.options.index_interval_bytes;
        reader::blocking(tools, move || {
            let path = segment.path.with_extension(paths::INDEX);
            let bytes = match fs.read(&path, INDEX_FILE_BYTES_MAX) {
                Ok(bytes) => bytes,
                Err(error) => {
                    let end = segment.end().unwrap_or(segment.base);
                    return Err(reader::io_error(&error, &segment, segment.base, end));
                }
            };
            facts(&segment.spec(), &bytes, interval).ok_or_else(|| damaged(&segment))
        })
        .await
    }

    /// Reads chunk `number` of sealed segment `id` as stored. The copying replica verifies the
    /// chunk.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if the segment is not stored here. [`ReadError::Damaged`] if the file
    /// ends before the chunk does.
    pub async fn read_chunk(&self, id: SegmentId, number: u32) -> Result<Bytes, ReadError> {
        let shared = &self.inner.shared;
        let tools = &self.inner.tools;
        let segment = held(shared, id)?;
        let repairs = shared.repairs();
        let read = read_chunk(tools, segment.clone(), number).await;
        match read {
            Err(_) if repair_segment(tools, shared, &segment, repairs).await => {
                read_chunk(tools, segment, number).await
            }
            read => read,
        }
    }

    /// Reads every readable batch of sealed segment `id` from its file, as a consumer would. Corruption
    /// is repaired from parity, or else listed in [`crate::Log::damages`].
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if the segment is not stored here; [`ReadError::Damaged`];
    /// [`ReadError::Io`].
    pub async fn verify_copy(&self, id: SegmentId) -> Result<(), ReadError> {
        let shared = &self.inner.shared;
        let tools = &self.inner.tools;
        let segment = held(shared, id)?;
        let end = segment.end().unwrap_or(segment.base);

        let mut read = Read {
            from: segment.base.max(shared.ends().log_start),
            bytes_max: VERIFY_BYTES,
            at_least_one_batch: true,
            end,
        };
        while read.from < end {
            let chunk = reader::read_file(shared, tools, read, end).await?;
            if chunk.next <= read.from {
                return Err(reader::not_held(&segment));
            }
            read.from = chunk.next;
        }

        // An open file stays readable after deletion, so check that the file still exists.
        let fs = tools.env.fs.clone();
        let path = segment.path.clone();
        let exists = move || {
            fs.exists(&path)
                .map_err(|error| ReadError::Io(error.kind()))
        };
        let exists = reader::blocking(tools, exists).await?;

        held(shared, id)?;
        if !exists {
            tools.damages.note(shared.id, &segment, DamageKind::Missing);
            return Err(damaged(&segment));
        }
        Ok(())
    }

    /// Checks whether sealed segment `id`, which is not held, is nevertheless complete on disk. The
    /// file may be from a log that was not short, or from an incarnation that could not prove its
    /// data. `bytes` and `digest` come from the metadata. Returns a copy for
    /// [`Partition::add_copy`], or `None` if the file is not the complete segment.
    ///
    /// This is for a segment that no other replica has. [`Partition::begin_copy`] finds the same
    /// file, and gets the producer state from the facts. Here the state comes from an earlier
    /// incarnation's index file, or else from the batches of the held segments.
    ///
    /// # Errors
    /// [`PartitionError::CannotCopy`] if the segment is held, active or not in the chain;
    /// [`PartitionError::Removed`]; [`PartitionError::Io`].
    pub async fn check_copy(
        &self,
        id: SegmentId,
        (bytes, digest): (u64, Option<u128>),
    ) -> Result<Option<SegmentCopy>, PartitionError> {
        let segment = lacking(&self.inner.shared, id)?;
        let tools = self.inner.tools.clone();
        let shared = self.inner.shared.clone();
        let options = recover_options(&self.inner);
        chain::blocking(&self.inner, move || {
            SegmentCopy::of_own_file(&tools, &options, &shared, segment, bytes, digest)
        })
        .await
    }

    /// Begins or resumes a copy of sealed segment `id`, which is not held here. `facts` come from
    /// another replica's [`Partition::copy_facts`], and `digest` from the metadata. The copy leaves
    /// appends a margin above [`crate::LogOptions::low_space_bytes`].
    ///
    /// # Errors
    /// [`PartitionError::BadCopy`] if the facts are corrupt, too long, or for another segment or
    /// digest; [`PartitionError::CannotCopy`] if the segment is held, active or not in the chain;
    /// [`PartitionError::Removed`]; [`PartitionError::Io`], also if the disk has too little space.
    pub async fn begin_copy(
        &self,
        id: SegmentId,
        digest: Option<u128>,
        facts: Bytes,
    ) -> Result<SegmentCopy, PartitionError> {
        let find = |shared: &SharedPartition| lacking(shared, id);
        begin(&self.inner, find, digest, facts, CopyReserve::Margin).await
    }

    /// Like [`Partition::begin_copy`], but may use the margin, because the node cannot do its work
    /// without the segment.
    ///
    /// # Errors
    /// As [`Partition::begin_copy`].
    pub async fn begin_urgent_copy(
        &self,
        id: SegmentId,
        digest: Option<u128>,
        facts: Bytes,
    ) -> Result<SegmentCopy, PartitionError> {
        let find = |shared: &SharedPartition| lacking(shared, id);
        begin(&self.inner, find, digest, facts, CopyReserve::Limit).await
    }

    /// Adds a complete copy to the chain. The batches are verified, the file becomes durable under
    /// the segment's name, and the records are then served from this node.
    ///
    /// # Errors
    /// [`PartitionError::BadCopy`] if chunks are missing or verification fails, in which case the
    /// file is deleted; [`PartitionError::CannotCopy`] if the segment was dropped meanwhile;
    /// [`PartitionError::Removed`]; [`PartitionError::Io`].
    pub async fn add_copy(&self, copy: SegmentCopy) -> Result<(), PartitionError> {
        self.put_in_chain(copy, false).await
    }

    /// Like [`Partition::begin_urgent_copy`], for a sealed segment that is held here and corrupt. The
    /// copy is written beside the corrupt file, which serves reads until [`Partition::finish_rebuild`].
    ///
    /// # Errors
    /// As [`Partition::begin_copy`]; [`PartitionError::CannotCopy`] if the segment is not held.
    pub async fn begin_rebuild(
        &self,
        id: SegmentId,
        digest: Option<u128>,
        facts: Bytes,
    ) -> Result<SegmentCopy, PartitionError> {
        let find = |shared: &SharedPartition| sealed(shared, id, true);
        begin(&self.inner, find, digest, facts, CopyReserve::Limit).await
    }

    /// Like [`Partition::add_copy`], but replaces the corrupt file.
    ///
    /// # Errors
    /// As [`Partition::add_copy`]: the corrupt file stays.
    pub async fn finish_rebuild(&self, copy: SegmentCopy) -> Result<(), PartitionError> {
        self.put_in_chain(copy, true).await
    }

    async fn put_in_chain(&self, copy: SegmentCopy, is_held: bool) -> Result<(), PartitionError> {
        let inner = self.inner.clone();
        let work = async move {
            let id = copy.id();
            let place = |shared: &SharedPartition, segment: Arc<Segment>| {
                let mut chain = shared.chain_mut();
                if let Some(place) = chain.iter_mut().find(|segment| segment.id == id) {
                    *place = segment;
                }
            };
            let check = |shared: &SharedPartition| sealed(shared, id, is_held).map(drop);
            add(&inner, copy, check, place).await
        };
        run_to_completion(&self.inner.tools.env, "log-copy", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }

    /// Marks sealed segment `id` as not held, because the segment's file is corrupt. Reads of the
    /// segment then fail with [`ReadError::NotHeld`]. The file is kept for
    /// [`Partition::begin_copy`]. Does nothing if the segment is not held.
    ///
    /// # Errors
    /// [`PartitionError::CannotCopy`] if the segment is active or not in the chain.
    pub async fn remove_copy(&self, id: SegmentId) -> Result<(), PartitionError> {
        let _admin = self.inner.admin.lock().await;
        self.give_up(id).await.map(drop)
    }

    /// Like [`Partition::remove_copy`], but also deletes the files, because other brokers have
    /// enough copies.
    ///
    /// # Errors
    /// As [`Partition::remove_copy`]; [`PartitionError::Io`].
    pub async fn delete_copy(&self, id: SegmentId) -> Result<(), PartitionError> {
        let _admin = self.inner.admin.lock().await;
        let gone = self.give_up(id).await?.into_iter().collect();
        chain::blocking(&self.inner, chain::deletion(&self.inner, gone)).await
    }

    /// Marks a sealed segment as not held. Returns the old segment if that was held.
    async fn give_up(&self, id: SegmentId) -> Result<Option<Arc<Segment>>, PartitionError> {
        let shared = &self.inner.shared;
        let rejected = PartitionError::CannotCopy(id);
        let removed = {
            let mut chain = shared.chain_mut();
            let place = chain
                .iter_mut()
                .find(|segment| segment.id == id)
                .filter(|segment| segment.end().is_some())
                .ok_or(rejected)?;
            if !place.held {
                return Ok(None);
            }

            let mut spec = place.spec();
            spec.held = false;
            let without = Segment::not_held(&shared.name, &shared.dir, &spec);
            without.state.write().max_timestamp = place.state.read().max_timestamp;
            std::mem::replace(place, Arc::new(without))
        };

        let tools = &self.inner.tools;
        tools.files.evict(&removed);
        tools.damages.clear(shared.id, &removed);

        // Wait for a running replacement of the index file to end before another file takes the
        // name.
        let names = move || {
            drop(removed.names.lock());
            removed
        };
        Ok(tools.env.blocking("log-copy", names).await)
    }

    /// Sets the highest timestamp of a sealed segment that is not held here, from the metadata, so
    /// that timestamp lookups can skip the segment. Does nothing for a held segment.
    pub fn tell_max_timestamp(&self, id: SegmentId, max_timestamp: TimestampMs) {
        let chain = self.inner.shared.chain.read();
        let segment = chain.iter().find(|segment| segment.id == id);
        if let Some(segment) = segment.filter(|s| !s.held && s.end().is_some()) {
            segment.state.write().max_timestamp = max_timestamp;
        }
    }
}

async fn read_chunk(tools: &Tools, segment: Arc<Segment>, number: u32) -> Result<Bytes, ReadError> {
    let files = tools.files.clone();
    reader::blocking(tools, move || {
        let end = segment.end().unwrap_or(segment.base);
        let io = |error: io::Error| reader::io_error(&error, &segment, segment.base, end);
        let limit = segment.state.read().bytes;
        let range = chunk_range(u64::from(number), limit);
        let located = segment.locate_position(&files, range.start).map_err(io)?;
        let bytes = read_range(&*located.file, range.start, range.end).map_err(io)?;
        let whole = !range.is_empty() && bytes.len() as u64 == range.end - range.start;
        whole.then_some(bytes).ok_or_else(|| damaged(&segment))
    })
    .await
}

/// Begins a copy of the segment that `find` returns, if the copy leaves `reserve` free.
pub(super) async fn begin(
    inner: &PartitionInner,
    find: impl FnOnce(&SharedPartition) -> Result<Arc<Segment>, PartitionError>,
    digest: Option<u128>,
    facts: Bytes,
    reserve: CopyReserve,
) -> Result<SegmentCopy, PartitionError> {
    let opened = {
        // The lock keeps a concurrent drop of the segment from leaving a file behind.
        let _admin = inner.admin.lock().await;
        let segment = find(&inner.shared)?;
        let tools = inner.tools.clone();
        let id = segment.id;
        chain::blocking(inner, move || {
            SegmentCopy::open(&tools, segment, digest, &facts, reserve)
        })
        .await?
        .ok_or(PartitionError::BadCopy(id))?
    };
    chain::blocking(inner, move || opened.find_existing_chunks()).await
}

/// Verifies a complete copy and makes the copy durable under the segment's name, if `may_come`
/// still allows that. `place` then installs the segment.
pub(super) async fn add(
    inner: &PartitionInner,
    copy: SegmentCopy,
    may_come: impl FnOnce(&SharedPartition) -> Result<(), PartitionError>,
    place: impl FnOnce(&SharedPartition, Arc<Segment>),
) -> Result<(), PartitionError> {
    let options = recover_options(inner);
    let id = copy.id();
    let shared = inner.shared.clone();
    let check = move || copy.check(&options, &shared);
    let checked = chain::blocking(inner, check)
        .await?
        .ok_or(PartitionError::BadCopy(id))?;

    let _admin = inner.admin.lock().await;
    may_come(&inner.shared)?;

    let tools = inner.tools.clone();
    let corrupt = inner.shared.segment(id).filter(|segment| segment.held);
    let name = move || {
        // The lock keeps the corrupt segment's index file from being replaced.
        let _names = corrupt.as_ref().map(|corrupt| corrupt.names.lock());
        let segment = checked.name(&tools)?;
        if let Some(corrupt) = &corrupt {
            tools.files.evict(corrupt);
        }
        Ok(segment)
    };
    let segment = chain::blocking(inner, name).await?;

    inner.tools.damages.clear(inner.shared.id, &segment);
    place(&inner.shared, Arc::new(segment));
    Ok(())
}

/// Returns the sealed segment if held here. Also finds a replacement that is not in the chain yet.
pub(super) fn held(shared: &SharedPartition, id: SegmentId) -> Result<Arc<Segment>, ReadError> {
    if let Some(waiting) = shared.replacement(id) {
        return Ok(waiting);
    }

    let chain = shared.chain.read();
    let found = chain.iter().find(|segment| segment.id == id);
    let end = found.and_then(|s| s.end());
    match found {
        Some(segment) if segment.held && end.is_some() => Ok(segment.clone()),
        _ => Err(ReadError::NotHeld { segment: id, end }),
    }
}

/// Returns the sealed segment if not held here.
pub(super) fn lacking(
    shared: &SharedPartition,
    id: SegmentId,
) -> Result<Arc<Segment>, PartitionError> {
    sealed(shared, id, false)
}

/// Returns the sealed segment whose `held` flag equals `is_held`.
fn sealed(
    shared: &SharedPartition,
    id: SegmentId,
    is_held: bool,
) -> Result<Arc<Segment>, PartitionError> {
    // The directory of a removed partition is gone, or belongs to a later opening.
    if shared.status() == Status::Removed {
        return Err(PartitionError::Removed);
    }

    let chain = shared.chain.read();
    let found = chain
        .iter()
        .find(|segment| segment.id == id)
        .filter(|segment| segment.held == is_held && segment.end().is_some());
    found.cloned().ok_or(PartitionError::CannotCopy(id))
}

pub(super) fn damaged(segment: &Segment) -> ReadError {
    ReadError::Damaged {
        segment: segment.id,
        base: segment.base,
        end: segment.end().unwrap_or(segment.base),
    }
}

/// Extracts the facts from a segment's index file. Returns `None` if the file is invalid.
fn facts(spec: &SegmentSpec, index_file: &[u8], interval: u32) -> Option<Bytes> {
    let contents = index_file::decode(index_file, interval, i64::MAX).ok()?;
    let header = &contents.header;
    let ours = header.segment == spec.id && header.base == spec.base;
    if !ours || Some(header.end) != spec.end {
        return None;
    }
    let chunks = contents.digest.chunks()?;
    let none = Index::new(spec.base, interval);
    let facts = index_file::encode(header, &chunks, &none, &contents.dedupe);
    Some(Bytes::from(facts))
}
