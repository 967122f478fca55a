//! Sealed segments that others copy, and what becomes of copies here.
//!
//! Whoever copies a segment asks first for its **facts**: length, digests of all chunks, and what the
//! partition remembers of producers at its end. They are checked against the digest that metadata has;
//! every chunk is checked against them when it comes, and so is what is here already, so that a copy
//! that was interrupted, a log that was short, or a file with one spoilt chunk costs only what is
//! missing. Facts have the form of an index file without entries: one format, with a version and a
//! checksum.

use std::{io, sync::Arc};

use bytes::Bytes;
use mainstem_record::{SegmentId, TimestampMs};

use super::{
    Inner, Partition, Tools, chain, copy::SegmentCopy, cut::recover_options, reader, to_its_end,
};
use crate::{
    directory::paths,
    error::{PartitionError, ReadError},
    integrity::{damage::DamageKind, digest::chunk_range, upkeep::repair_segment},
    partition::{
        read::Read,
        shared::{Shared, Status},
        spec::SegmentSpec,
    },
    segment::{
        Segment,
        index::Index,
        index_file::{self, INDEX_FILE_BYTES_MAX},
        scan::read_range,
    },
};

/// Bytes of one read of [`Partition::verify_copy`].
const VERIFY_BYTES: usize = 4 << 20;

impl Partition {
    /// What whoever copies sealed segment `id` must know of it, for [`Partition::begin_copy`] of
    /// another replica.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if it is not to be had here; [`ReadError::Damaged`] if its index file
    /// is not.
    pub async fn copy_facts(&self, id: SegmentId) -> Result<Bytes, ReadError> {
        let segment = held(&self.inner.shared, id)?;
        let tools = &self.inner.tools;
        let (fs, interval) = (tools.env.fs.clone(), tools.options.index_interval_bytes);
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

    /// A chunk of sealed segment `id`, by its number: as it lies there, checked by whoever copies it.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if it is not to be had here; [`ReadError::Damaged`] if it ends before.
    pub async fn read_chunk(&self, id: SegmentId, number: u32) -> Result<Bytes, ReadError> {
        let (shared, tools) = (&self.inner.shared, &self.inner.tools);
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
    /// [`ReadError::NotHeld`] if it is not held here; [`ReadError::Damaged`]; [`ReadError::Io`].
    pub async fn verify_copy(&self, id: SegmentId) -> Result<(), ReadError> {
        let (shared, tools) = (&self.inner.shared, &self.inner.tools);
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
        // An open file can be read after it was deleted.
        let (fs, path) = (tools.env.fs.clone(), segment.path.clone());
        let exists = move || fs.exists(&path).map_err(|it| ReadError::Io(it.kind()));
        let exists = reader::blocking(tools, exists).await?;
        held(shared, id)?;
        if !exists {
            tools.damages.note(shared.id, &segment, DamageKind::Missing);
            return Err(damaged(&segment));
        }
        Ok(())
    }

    /// Looks whether all of sealed segment `id`, which is not held, is here all the same: the file of
    /// a log that was not short, or of an earlier life that proved nothing. `bytes` and `digest` are
    /// what metadata has. `None` if it is not; otherwise [`Partition::add_copy`] takes it.
    ///
    /// For a segment that nobody else has: [`Partition::begin_copy`] finds the same, and its facts
    /// tell what is remembered at the end. Here that is told by an index file of an earlier life, else
    /// by the batches of those segments that are held.
    ///
    /// # Errors
    /// [`PartitionError::CannotCopy`] if it is held, active, or not of the chain;
    /// [`PartitionError::Removed`]; [`PartitionError::Io`].
    pub async fn check_copy(
        &self,
        id: SegmentId,
        (bytes, digest): (u64, Option<u128>),
    ) -> Result<Option<SegmentCopy>, PartitionError> {
        let segment = lacking(&self.inner.shared, id)?;
        let (tools, shared) = (self.inner.tools.clone(), self.inner.shared.clone());
        let options = recover_options(&self.inner);
        chain::blocking(&self.inner, move || {
            SegmentCopy::of_own_file(&tools, (&options, &shared), segment, (bytes, digest))
        })
        .await
    }

    /// Begins a copy of sealed segment `id`, which is not held here, or goes on with one. `facts` are
    /// what [`Partition::copy_facts`] of another replica has given, and `digest` is what metadata
    /// has.
    ///
    /// # Errors
    /// [`PartitionError::BadCopy`] if the facts are damaged, too long, or of another segment or
    /// digest; [`PartitionError::CannotCopy`] if it is held, active, or not of the chain;
    /// [`PartitionError::Removed`]; [`PartitionError::Io`], also if there is not room enough on the disk.
    pub async fn begin_copy(
        &self,
        id: SegmentId,
        digest: Option<u128>,
        facts: Bytes,
    ) -> Result<SegmentCopy, PartitionError> {
        let find = |shared: &Shared| lacking(shared, id);
        let reserve_bytes = self.inner.tools.options.low_space_bytes;
        begin(&self.inner, find, (digest, facts), reserve_bytes).await
    }

    /// Takes a whole copy: its batches are checked, it is made durable under its name, and its records
    /// are to be had here from then on.
    ///
    /// # Errors
    /// [`PartitionError::BadCopy`] if chunks are missing, or it is not what its segment must be: the
    /// file is removed then; [`PartitionError::CannotCopy`] if the segment was dropped meanwhile;
    /// [`PartitionError::Removed`]; [`PartitionError::Io`].
    pub async fn add_copy(&self, copy: SegmentCopy) -> Result<(), PartitionError> {
        self.put_in_chain(copy, false).await
    }

    /// As [`Partition::begin_copy`], of a sealed segment that is held here and corrupt. The copy is
    /// made beside its file, which is read until [`Partition::finish_rebuild`].
    ///
    /// # Errors
    /// As [`Partition::begin_copy`]; [`PartitionError::CannotCopy`] if it is not held.
    pub async fn begin_rebuild(
        &self,
        id: SegmentId,
        digest: Option<u128>,
        facts: Bytes,
    ) -> Result<SegmentCopy, PartitionError> {
        let find = |shared: &Shared| sealed(shared, id, true);
        let reserve_bytes = self.inner.tools.options.low_space_bytes;
        begin(&self.inner, find, (digest, facts), reserve_bytes).await
    }

    /// As [`Partition::add_copy`], in place of the corrupt file.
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
            let place = |shared: &Shared, segment: Arc<Segment>| {
                let mut chain = shared.chain.write();
                if let Some(place) = chain.iter_mut().find(|segment| segment.id == id) {
                    *place = segment;
                }
            };
            let check = |shared: &Shared| sealed(shared, id, is_held).map(drop);
            add(&inner, copy, check, place).await
        };
        to_its_end(&self.inner.tools.env, "log-copy", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }

    /// Gives up sealed segment `id`, whose file is not what it must be: its records answer
    /// [`ReadError::NotHeld`] from here on. The file stays for [`Partition::begin_copy`]. One that is
    /// not held is left as it is.
    ///
    /// # Errors
    /// [`PartitionError::CannotCopy`] if it is active, or not of the chain.
    pub async fn remove_copy(&self, id: SegmentId) -> Result<(), PartitionError> {
        let _admin = self.inner.admin.lock().await;
        self.give_up(id).await.map(drop)
    }

    /// As [`Partition::remove_copy`], and deletes the files: other brokers have enough copies.
    ///
    /// # Errors
    /// As [`Partition::remove_copy`]; [`PartitionError::Io`].
    pub async fn delete_copy(&self, id: SegmentId) -> Result<(), PartitionError> {
        let _admin = self.inner.admin.lock().await;
        let gone = self.give_up(id).await?.into_iter().collect();
        chain::blocking(&self.inner, chain::deletion(&self.inner, gone)).await
    }

    /// Marks a sealed segment as not held; returns it if it was.
    async fn give_up(&self, id: SegmentId) -> Result<Option<Arc<Segment>>, PartitionError> {
        let shared = &self.inner.shared;
        let rejected = PartitionError::CannotCopy(id);
        let removed = {
            let mut chain = shared.chain.write();
            let place = chain.iter_mut().find(|segment| segment.id == id);
            let place = place.filter(|segment| segment.end().is_some());
            let place = place.ok_or(rejected)?;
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
        // Who is replacing its index file ends before another file comes in its place.
        let names = move || {
            drop(removed.names.lock());
            removed
        };
        Ok(tools.env.blocking("log-copy", names).await)
    }

    /// Tells the highest timestamp of a sealed segment that is not held here, as metadata has it:
    /// look-ups by time pass over it if it is too old. Of one that is held nothing changes.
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

/// Begins a copy of the segment that `find` finds, if that leaves `reserve_bytes` free.
pub(super) async fn begin(
    inner: &Inner,
    find: impl FnOnce(&Shared) -> Result<Arc<Segment>, PartitionError>,
    (digest, facts): (Option<u128>, Bytes),
    reserve_bytes: u64,
) -> Result<SegmentCopy, PartitionError> {
    let opened = {
        // A segment that is dropped meanwhile must not leave a file.
        let _admin = inner.admin.lock().await;
        let segment = find(&inner.shared)?;
        let (tools, id) = (inner.tools.clone(), segment.id);
        chain::blocking(inner, move || {
            SegmentCopy::open(&tools, segment, digest, &facts, reserve_bytes)
        })
        .await?
        .ok_or(PartitionError::BadCopy(id))?
    };
    chain::blocking(inner, move || opened.look_at_what_is_there()).await
}

/// Makes a whole copy durable under its name, if `may_come` still, and has `place` put it where it
/// belongs.
pub(super) async fn add(
    inner: &Inner,
    copy: SegmentCopy,
    may_come: impl FnOnce(&Shared) -> Result<(), PartitionError>,
    place: impl FnOnce(&Shared, Arc<Segment>),
) -> Result<(), PartitionError> {
    let options = recover_options(inner);
    let (id, shared) = (copy.id(), inner.shared.clone());
    let check = move || copy.check(&options, &shared);
    let checked = chain::blocking(inner, check).await?;
    let checked = checked.ok_or(PartitionError::BadCopy(id))?;
    let _admin = inner.admin.lock().await;
    may_come(&inner.shared)?;
    let tools = inner.tools.clone();
    let corrupt = inner.shared.segment(id).filter(|segment| segment.held);
    let name = move || {
        // Nobody replaces the index file of the corrupt segment from here on.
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

/// The sealed segment, if it is held here; also a compacted one that is not in the chain yet.
pub(super) fn held(shared: &Shared, id: SegmentId) -> Result<Arc<Segment>, ReadError> {
    if let Some(waiting) = shared.replacement(id) {
        return Ok(waiting);
    }
    let chain = shared.chain.read();
    let found = chain.iter().find(|segment| segment.id == id);
    let (end, held) = (found.and_then(|s| s.end()), found.filter(|s| s.held));
    let sealed = held.filter(|_| end.is_some()).cloned();
    sealed.ok_or(ReadError::NotHeld { segment: id, end })
}

/// The sealed segment, if it is not held here.
pub(super) fn lacking(shared: &Shared, id: SegmentId) -> Result<Arc<Segment>, PartitionError> {
    sealed(shared, id, false)
}

/// The sealed segment, if whether it is held here is as `is_held` says.
fn sealed(shared: &Shared, id: SegmentId, is_held: bool) -> Result<Arc<Segment>, PartitionError> {
    // Its directory is gone, or that of a later opening.
    if shared.status() == Status::Removed {
        return Err(PartitionError::Removed);
    }
    let chain = shared.chain.read();
    let found = chain.iter().find(|segment| segment.id == id);
    let found = found.filter(|segment| segment.held == is_held && segment.end().is_some());
    found.cloned().ok_or(PartitionError::CannotCopy(id))
}

pub(super) fn damaged(segment: &Segment) -> ReadError {
    ReadError::Damaged {
        segment: segment.id,
        base: segment.base,
        end: segment.end().unwrap_or(segment.base),
    }
}

/// The facts that the index file of a segment tells, if it is a good one.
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
