//! Receives the copy of a sealed segment.
//!
//! ```text
//! <name>.log.copy   chunk by chunk, each checked -> all batches checked -> fsync
//!                   -> .idx (atomically) -> rename to <name>.log -> fsync of the directory -> in the chain
//! ```
//! A crash leaves either a partial file, which the next copy resumes, or a complete file that was
//! never reported, which [`super::Partition::check_copy`] finds.

use std::{
    collections::BTreeSet,
    io::{self, IoSlice},
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::{PartitionName, SegmentId, TimestampMs};
use twox_hash::XxHash3_128;

use super::{Tools, cut::io_of, producer_snapshot::PRODUCER_STATE_BYTES_MAX};
use crate::{
    directory::{
        paths,
        space::{CopyReserve, SpaceClaim},
    },
    error::PartitionError,
    integrity::{
        digest::{CHUNK_BYTES, chunk_count, chunk_is, chunk_range, digest_of_chunks},
        merge::merge,
    },
    log::expiry_ms,
    partition::{shared::SharedPartition, spec::SegmentSpec},
    planted::{Bug, planted},
    producer_state::ProducerState,
    recovery::{RecoverOptions, scan_without_index},
    segment::{
        Segment, SegmentState,
        index::SEGMENT_BYTES_MAX,
        index_file::{self, Contents, Header, Labelled},
        open_files::{delete_file, delete_segments},
        scan::{BatchRule, Scan, ScanOptions, read_range, rewrite, scan},
    },
};

/// The largest accepted facts: the producer state, plus the chunk digests of the largest segment.
const FACTS_BYTES_MAX: usize =
    PRODUCER_STATE_BYTES_MAX + (SEGMENT_BYTES_MAX / CHUNK_BYTES + 1) as usize * size_of::<u128>();

/// The bytes copied between syncs, which keep the final sync short.
const SYNC_BYTES: u64 = 32 << 20;

/// A copy of a sealed segment in progress. When dropped, the chunks copied so far stay on disk.
pub struct SegmentCopy {
    tools: Tools,
    /// The partition's name, for log messages.
    partition: PartitionName,
    spec: SegmentSpec,
    /// The segment's final path in the partition's directory.
    path: PathBuf,
    /// The file's current path.
    named: PathBuf,
    file: Arc<dyn File>,
    bytes: u64,
    chunks: Vec<u128>,
    /// The producer state at the end of the segment. `None` unless the facts or a local index file
    /// supplied the state.
    producer_state: Option<ProducerState>,
    created_wall_ms: i64,
    missing: BTreeSet<u32>,
    unsynced: u64,
    /// The length of the file's prefix that was found on disk without an index file to prove a
    /// sync. A failed sync may have left these bytes only in the page cache, so the prefix is
    /// written again.
    doubtful_bytes: u64,
    /// `None` if the file was complete from the start.
    claim: Option<SpaceClaim>,
}

/// A copy with all batches verified, which is durable but not yet renamed.
pub(super) struct Checked {
    copy: SegmentCopy,
    scan: Scan,
    dedupe: ProducerState,
}

// === impl SegmentCopy ===

impl SegmentCopy {
    /// Returns the id of the segment that is being copied.
    pub fn id(&self) -> SegmentId {
        self.spec.id
    }

    /// Returns the length of the segment in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the numbers of the chunks that are still missing, in order.
    pub fn missing(&self) -> impl Iterator<Item = u32> + use<'_> {
        self.missing.iter().copied()
    }

    /// Returns the size of chunk `number`.
    pub fn chunk_bytes(&self, number: u32) -> u64 {
        let range = chunk_range(u64::from(number), self.bytes);
        range.end - range.start
    }

    /// Writes a missing chunk. Does nothing if the chunk is not missing.
    ///
    /// # Errors
    /// [`PartitionError::BadCopy`], with nothing written, if the bytes do not match the chunk's
    /// length and digest. After [`PartitionError::Io`], which is also the result if the disk has
    /// filled up meanwhile, this copy is unusable.
    pub async fn put(&mut self, number: u32, bytes: Bytes) -> Result<(), PartitionError> {
        if !self.missing.contains(&number) {
            return Ok(());
        }

        let rejected = PartitionError::BadCopy(self.spec.id);
        let digest = self.chunks.get(number as usize).copied().ok_or(rejected)?;
        if bytes.len() as u64 != self.chunk_bytes(number) {
            return Err(rejected);
        }

        self.unsynced += bytes.len() as u64;
        let syncs = self.unsynced >= SYNC_BYTES;
        if syncs {
            self.unsynced = 0;
        }

        let file = self.file.clone();
        let fs = self.tools.env.fs.clone();
        let path = self.named.clone();
        let check_reserve = self.claim.as_ref().map(SpaceClaim::reserve_check);
        let write = move || {
            if XxHash3_128::oneshot(&bytes) != digest && !planted(Bug::UncheckedCopy) {
                return Ok(false);
            }
            if let Some(check_reserve) = check_reserve {
                check_reserve(&*fs)?;
            }

            let start = u64::from(number) * CHUNK_BYTES;
            file.write_all_vectored_at(&[IoSlice::new(&bytes)], start)?;
            if syncs {
                sync(&*fs, &*file, &path)?;
            }
            Ok(true)
        };

        let dir = self.path.parent().unwrap_or(&self.path).to_owned();
        let is_good = super::chain::blocking_in(&self.tools, &self.partition, &dir, write).await?;
        if !is_good {
            return Err(rejected);
        }

        let written = self.chunk_bytes(number);
        if let Some(claim) = &mut self.claim {
            claim.note_written(written);
        }
        self.missing.remove(&number);
        Ok(())
    }

    /// As [`SegmentCopy::put`], from two versions of the chunk that are corrupt in different places.
    ///
    /// # Errors
    /// As [`SegmentCopy::put`].
    pub async fn put_merged(
        &mut self,
        number: u32,
        (one, other): (Bytes, Bytes),
    ) -> Result<(), PartitionError> {
        let digest = self.chunks.get(number as usize).copied();
        let work = move || merge(&one, &other, digest?);
        let merged = self
            .tools
            .env
            .blocking("log-copy", work)
            .await
            .ok_or(PartitionError::Closed)?
            .ok_or(PartitionError::BadCopy(self.spec.id))?;
        self.put(number, merged.into()).await
    }

    /// Opens the file for a copy of `segment`. The copy must leave `reserve` free. Returns
    /// `None` if the facts do not match the segment. Blocks.
    pub(super) fn open(
        tools: &Tools,
        segment: Arc<Segment>,
        digest: Option<u128>,
        facts: &[u8],
        reserve: CopyReserve,
    ) -> io::Result<Option<Self>> {
        let spec = segment.spec();
        let Some(contents) = decode_facts(tools, &spec, digest, facts) else {
            return Ok(None);
        };

        let fs = tools.env.fs.clone();
        let path = segment.path.clone();
        let copy = copy_path(&path);
        // The file of a held segment is still being read.
        if !segment.held && !fs.exists(&copy)? && fs.exists(&path)? {
            fs.rename(&path, &copy)?;
        }
        let file = fs.open(&copy, OpenMode::Create)?;

        let there = file.len()?;
        let bytes = contents.header.bytes;
        let wanted = bytes.saturating_sub(there);
        let claim = tools.alarm.claim(&*fs, wanted, reserve)?;
        if there > bytes {
            file.set_len(bytes)?;
        }

        let chunks = contents.digest.chunks().unwrap_or_default();
        Ok(Some(Self {
            tools: tools.clone(),
            partition: segment.partition.clone(),
            spec: SegmentSpec { held: true, ..spec },
            path,
            named: copy,
            file,
            bytes,
            missing: (0..).take(chunks.len()).collect(),
            chunks,
            producer_state: Some(contents.dedupe),
            created_wall_ms: contents.header.created_wall_ms,
            doubtful_bytes: 0,
            claim: Some(claim),
            unsynced: 0,
        }))
    }

    /// Finds the chunks that are already on disk and need not be copied. Blocks.
    pub(super) fn find_existing_chunks(mut self) -> io::Result<Self> {
        let there = self.file.len()?;
        if there > 0 && own_index(&self.tools, &self.path, &self.spec).is_none() {
            self.doubtful_bytes = there;
        }
        self.file.read_once();
        for (at, digest) in self.chunks.iter().enumerate() {
            let number = u32::try_from(at).unwrap_or(u32::MAX);
            let start = at as u64 * CHUNK_BYTES;
            if start >= there {
                break;
            }
            if chunk_is(&*self.file, self.bytes, at, *digest)? {
                self.missing.remove(&number);
            }
        }
        Ok(self)
    }

    /// Returns a complete copy if the file on disk holds the whole segment. Blocks.
    pub(super) fn of_own_file(
        tools: &Tools,
        options: &RecoverOptions,
        shared: &SharedPartition,
        segment: Arc<Segment>,
        bytes: u64,
        digest: Option<u128>,
    ) -> io::Result<Option<Self>> {
        let fs = tools.env.fs.clone();
        let path = segment.path.clone();
        let copy = copy_path(&path);
        let named = if fs.exists(&copy)? {
            copy
        } else {
            path.clone()
        };
        let file = match fs.open(&named, OpenMode::ReadWrite) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };

        if file.len()? < bytes || bytes > SEGMENT_BYTES_MAX {
            return Ok(None);
        }
        let chunks = chunks_of(&*file, bytes)?;
        if digest.is_some_and(|digest| digest_of_chunks(&chunks) != digest) {
            return Ok(None);
        }
        file.set_len(bytes)?;

        let spec = SegmentSpec {
            held: true,
            ..segment.spec()
        };
        let own = own_index(tools, &path, &spec);
        let created_wall_ms = own.as_ref().map(|own| own.header.created_wall_ms);
        let doubtful_bytes = if own.is_some() { 0 } else { bytes };
        let producer_state = own.map(|own| own.dedupe);

        let whole = Self {
            tools: tools.clone(),
            partition: segment.partition.clone(),
            spec,
            path,
            named,
            file,
            bytes,
            chunks,
            producer_state,
            created_wall_ms: created_wall_ms.unwrap_or_else(|| tools.env.wall_ms()),
            doubtful_bytes,
            claim: None,
            missing: BTreeSet::new(),
            unsynced: 0,
        };

        // Without a digest, only the batches can verify the file. A file that fails is kept, since
        // the file may be the last copy.
        match digest {
            Some(_) => Ok(Some(whole)),
            None => Ok(whole.verify(options, shared)?.map(|checked| checked.copy)),
        }
    }

    /// Like [`SegmentCopy::verify`], but deletes a file that fails verification. Blocks.
    pub(super) fn check(
        self,
        options: &RecoverOptions,
        shared: &SharedPartition,
    ) -> io::Result<Option<Checked>> {
        let named = self.named.clone();
        let checked = self.verify(options, shared)?;
        if checked.is_none() {
            discard(&*options.fs, &named)?;
        }
        Ok(checked)
    }

    /// Verifies every batch and syncs the file. Returns `None` if the file is not the segment.
    /// Blocks.
    fn verify(
        mut self,
        options: &RecoverOptions,
        shared: &SharedPartition,
    ) -> io::Result<Option<Checked>> {
        let scan_options = ScanOptions {
            rule: BatchRule::of(&self.spec),
            limit: self.bytes,
            stop_at: self.spec.end,
            wall_ms: options.wall_ms,
            decompressed_bytes_max: options.decompressed_bytes_max,
        };
        let begin = Scan::new(self.spec.base, options.index_interval);
        let (scan, dedupe) = match self.producer_state.take() {
            Some(received) => {
                // The received state already reflects these batches.
                let mut replayed = ProducerState::new(options.expiry_ms);
                let scan = scan(&*self.file, &scan_options, begin, &mut replayed)?;
                (scan, received)
            }
            None => {
                let before = self.before(shared);
                scan_without_index(options, &shared.dir, &before, &self.spec, &*self.file)
                    .map_err(io_of)?
            }
        };

        let fs = &*options.fs;
        let named = &self.named;
        let digest = scan.digest.chunks().map(|chunks| digest_of_chunks(&chunks));
        let is_whole = self.missing.is_empty()
            && Some(scan.next) == self.spec.end
            && scan.position == self.bytes
            && digest == Some(digest_of_chunks(&self.chunks));
        if !is_whole && !planted(Bug::UncheckedCopy) {
            tracing::error!(
                partition = %self.partition, path = %named.display(), position = scan.position,
                bytes = self.bytes, reason = scan.bad.as_ref().map(ToString::to_string),
                "segment copy failed verification"
            );
            return Ok(None);
        }

        rewrite(&*self.file, 0, std::mem::take(&mut self.doubtful_bytes))?;
        if !planted(Bug::NoSyncOfCopy) {
            sync(fs, &*self.file, named)?;
        }
        Ok(Some(Checked {
            copy: self,
            scan,
            dedupe,
        }))
    }

    /// Returns the segments that precede this segment in the chain.
    fn before(&self, shared: &SharedPartition) -> Vec<SegmentSpec> {
        let chain = shared.chain.read();
        let before = chain.iter().filter(|s| s.base < self.spec.base);
        before.map(|segment| segment.spec()).collect()
    }
}

impl std::fmt::Debug for SegmentCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SegmentCopy")
            .field("path", &self.path)
            .field("bytes", &self.bytes)
            .field("missing", &self.missing.len())
            .finish_non_exhaustive()
    }
}

// === impl Checked ===

impl Checked {
    /// Durably writes the index file and gives the segment file its final name. Blocks.
    pub(super) fn name(self, tools: &Tools) -> io::Result<Segment> {
        let Self { copy, scan, dedupe } = self;
        let fs = &*tools.env.fs;
        let (min_timestamp, max_timestamp) = scan.index.time_range();
        let header = Header {
            labelled: Labelled::NotYet,
            segment: copy.spec.id,
            base: copy.spec.base,
            end: scan.next,
            epoch: copy.spec.epoch,
            compacted_from: copy.spec.compacted_from,
            bytes: copy.bytes,
            min_timestamp,
            max_timestamp,
            created_wall_ms: copy.created_wall_ms,
            digest: digest_of_chunks(&copy.chunks),
        };
        let index_file = index_file::encode(&header, &copy.chunks, &scan.index, &dedupe);

        // The index file comes first, because the batches of a compacted segment alone cannot show
        // that none is missing.
        fs.write_atomic(&copy.path.with_extension(paths::INDEX), &index_file)?;
        delete_file(fs, &copy.path.with_extension(paths::SNAPSHOT))?;
        let dir = copy.path.parent().unwrap_or(&copy.path);
        if copy.named != copy.path {
            fs.rename(&copy.named, &copy.path)?;
            fs.sync_dir(dir)?;
        }

        let state = SegmentState {
            end: copy.spec.end,
            bytes: copy.bytes,
            max_timestamp: TimestampMs(max_timestamp.max(TimestampMs::NONE.0)),
            open: None,
        };
        Ok(Segment::new(
            &copy.partition,
            dir,
            &copy.spec,
            copy.created_wall_ms,
            state,
        ))
    }
}

pub(super) fn copy_path(path: &std::path::Path) -> PathBuf {
    path.with_added_extension(paths::COPY)
}

/// Deletes an unusable copy, and any index file that an earlier incarnation left of the copy.
fn discard(fs: &dyn Fs, named: &std::path::Path) -> io::Result<()> {
    let is_copy = named.extension().is_some_and(|e| e == paths::COPY);
    let path = if is_copy {
        named.with_extension("")
    } else {
        named.to_owned()
    };
    if is_copy && fs.exists(&path)? {
        return delete_file(fs, named);
    }
    let dir = path.parent().unwrap_or(&path);
    delete_segments(fs, dir, std::slice::from_ref(&path))
}

/// Syncs a copy. After a failure the file is kept, since the file may be the last copy, unless the
/// segment's own file also exists. Without an index file, the next attempt verifies and rewrites
/// the file.
fn sync(fs: &dyn Fs, file: &dyn File, named: &std::path::Path) -> io::Result<()> {
    file.sync_all().inspect_err(|_| {
        // Chunks are written only to a file with the `.copy` extension.
        if named.extension().is_some_and(|e| e == paths::COPY) {
            let path = named.with_extension("");
            let _ = match fs.exists(&path) {
                Ok(true) => delete_file(fs, named),
                Ok(false) | Err(_) => delete_file(fs, &path.with_extension(paths::INDEX)),
            };
        }
    })
}

fn decode_facts(
    tools: &Tools,
    spec: &SegmentSpec,
    digest: Option<u128>,
    facts: &[u8],
) -> Option<Contents> {
    if facts.len() > FACTS_BYTES_MAX {
        return None;
    }
    let expiry_ms = expiry_ms(&tools.options);
    let interval = tools.options.index_interval_bytes;
    let contents = index_file::decode(facts, interval, expiry_ms).ok()?;
    let is_ours = is_of(&contents.header, spec);
    let has_digest = digest.is_none_or(|digest| contents.header.digest == digest);
    (is_ours && has_digest).then_some(contents)
}

fn is_of(header: &Header, spec: &SegmentSpec) -> bool {
    header.segment == spec.id
        && header.base == spec.base
        && Some(header.end) == spec.end
        && header.epoch == spec.epoch
        && header.compacted_from == spec.compacted_from
}

/// Reads the existing index file, if that file is valid and belongs to this segment.
fn own_index(tools: &Tools, path: &std::path::Path, spec: &SegmentSpec) -> Option<Contents> {
    let path = path.with_extension(paths::INDEX);
    let bytes = tools.env.fs.read(&path, index_file::INDEX_FILE_BYTES_MAX);
    let interval = tools.options.index_interval_bytes;
    let contents = index_file::decode(&bytes.ok()?, interval, expiry_ms(&tools.options)).ok()?;
    is_of(&contents.header, spec).then_some(contents)
}

/// Returns the chunk digests of a file's first `bytes` bytes. The file must be at least that long.
fn chunks_of(file: &dyn File, bytes: u64) -> io::Result<Vec<u128>> {
    file.read_once();
    let mut chunks = Vec::new();
    for number in 0..chunk_count(bytes) {
        let range = chunk_range(number, bytes);
        let chunk = read_range(file, range.start, range.end)?;
        chunks.push(XxHash3_128::oneshot(&chunk));
    }
    Ok(chunks)
}
