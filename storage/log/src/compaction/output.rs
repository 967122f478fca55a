//! Writes a new segment, which keeps a temporary name until the file is complete and durable.
//!
//! ```text
//! write .log.tmp -> fsync, also of the directory -> .idx (atomically) -> rename to .log
//!                -> fsync of the directory
//! ```
//! A crash leaves temporary files, or a segment that the metadata does not know. Both are removed
//! when the partition is opened.

use std::{
    io::{self, IoSlice},
    path::PathBuf,
    sync::Arc,
};

use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::{BatchHeader, Marker};

use super::CompactError;
use crate::{
    directory::paths,
    integrity::{
        digest::{Digest, digest_of_chunks},
        parity::Parity,
    },
    log::expiry_ms,
    partition::{Tools, spec::SegmentSpec},
    planted::{Bug, planted},
    producer_state::{ProducerState, transactions::OpenTransactions},
    segment::{
        index::{Index, SEGMENT_BYTES_MAX},
        index_file::{self, Header, Labelled},
        open_files::delete_segments,
        scan::{BatchRule, Scan, ScanOptions, scan},
    },
};

/// The bytes that are buffered for one write.
const WRITE_BYTES: usize = 1 << 20;

/// The bytes between syncs, which keep the final sync short and few pages dirty.
const SYNC_BYTES: u64 = 32 << 20;

/// A segment that is being written.
pub(super) struct Output {
    fs: Arc<dyn Fs>,
    pub(super) spec: SegmentSpec,
    /// The final path of the segment file.
    path: PathBuf,
    file: Arc<dyn File>,
    buffer: Vec<u8>,
    /// The bytes written to the file, of which `synced` are durable.
    written: u64,
    synced: u64,
    pub(super) index: Index,
    transactions: OpenTransactions,
    digest: Digest,
    /// `None` if the partition keeps no parity.
    parity: Option<Parity>,
    pub(super) created_wall_ms: i64,
}

/// The size and digest of a segment that has become durable.
pub(super) struct Finished {
    pub(super) bytes: u64,
    pub(super) digest: u128,
}

// === impl Output ===

impl Output {
    pub(super) fn create(
        fs: Arc<dyn Fs>,
        dir: &std::path::Path,
        spec: SegmentSpec,
        index_interval: u32,
        keeps_parity: bool,
        created_wall_ms: i64,
    ) -> io::Result<Self> {
        let path = paths::segment(dir, spec.base, spec.id);
        let temporary = path.with_added_extension(paths::TEMPORARY);
        let file = fs.open(&temporary, OpenMode::Truncate)?;
        Ok(Self {
            fs,
            spec,
            path,
            file,
            buffer: Vec::with_capacity(WRITE_BYTES),
            written: 0,
            synced: 0,
            index: Index::new(spec.base, index_interval),
            transactions: OpenTransactions::default(),
            digest: Digest::new(),
            parity: keeps_parity.then(Parity::default),
            created_wall_ms,
        })
    }

    /// Appends a batch.
    pub(super) fn push(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), CompactError> {
        let position = self.written + self.buffer.len() as u64;
        if position + batch.len() as u64 > SEGMENT_BYTES_MAX {
            return Err(CompactError::TooLarge);
        }
        self.index.push(header, position);
        let change = self.transactions.observe(header, Marker::of(header, batch));
        if let Some(aborted) = change.aborted(header.producer_id) {
            self.index.aborted.push(aborted);
        }
        self.digest.update(batch);
        if let Some(parity) = &mut self.parity {
            parity.add(batch);
        }
        self.buffer.extend_from_slice(batch);
        if self.buffer.len() >= WRITE_BYTES {
            self.write()?;
        }
        Ok(())
    }

    fn write(&mut self) -> io::Result<()> {
        let bytes = [IoSlice::new(&self.buffer)];
        self.file.write_all_vectored_at(&bytes, self.written)?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        if self.written - self.synced >= SYNC_BYTES {
            self.file.sync_data()?;
            self.synced = self.written;
        }
        Ok(())
    }

    /// Makes the segment durable under its final name. `dedupe` is the producer state at the
    /// segment's end. With `None`, the state is rebuilt from the batches.
    pub(super) fn finish(
        &mut self,
        tools: &Tools,
        dedupe: Option<ProducerState>,
    ) -> io::Result<Finished> {
        if !self.buffer.is_empty() {
            self.write()?;
        }
        if !planted(Bug::RenameBeforeSync) {
            self.file.sync_all()?;
        }

        let dedupe = match dedupe {
            Some(dedupe) => dedupe,
            None => self.replay(tools)?,
        };

        // The digest has seen every byte, so no chunk is missing.
        let chunks = self.digest.chunks().unwrap_or_default();
        let digest = digest_of_chunks(&chunks);
        let end = self.spec.end.unwrap_or(self.spec.base);
        let (min_timestamp, max_timestamp) = self.index.time_range();
        let header = Header {
            labelled: Labelled::NotYet,
            segment: self.spec.id,
            base: self.spec.base,
            end,
            epoch: self.spec.epoch,
            compacted_from: self.spec.compacted_from,
            bytes: self.written,
            min_timestamp,
            max_timestamp,
            created_wall_ms: self.created_wall_ms,
            digest,
        };

        let mut index_file = index_file::encode(&header, &chunks, &self.index, &dedupe);
        if let Some(parity) = self.parity.take() {
            let parity = parity.into_bytes();
            index_file = index_file::with_parity(&index_file, &parity).map_err(io::Error::other)?;
        }

        let index_path = self.path.with_extension(paths::INDEX);
        let dir = self.path.parent().unwrap_or(&self.path);
        // An index file that outlives the temporary name in a crash looks like a lost segment.
        self.fs.sync_dir(dir)?;
        self.fs.write_atomic(&index_path, &index_file)?;
        let temporary = self.path.with_added_extension(paths::TEMPORARY);
        self.fs.rename(&temporary, &self.path)?;
        if !planted(Bug::NoSyncOfCompactedName) {
            self.fs.sync_dir(dir)?;
        }

        Ok(Finished {
            bytes: self.written,
            digest,
        })
    }

    fn replay(&self, tools: &Tools) -> io::Result<ProducerState> {
        let mut dedupe = ProducerState::new(expiry_ms(&tools.options));
        let options = ScanOptions {
            rule: BatchRule::of(&self.spec),
            limit: self.written,
            stop_at: self.spec.end,
            wall_ms: tools.env.wall_ms(),
            decompressed_bytes_max: tools.options.decompressed_bytes_max,
        };
        let start = Scan::new(self.spec.base, tools.options.index_interval_bytes);
        scan(&*self.file, &options, start, &mut dedupe)?;
        Ok(dedupe)
    }

    /// Deletes the partial output. Files that cannot be deleted are removed when the partition is
    /// opened.
    pub(super) fn abandon(self) {
        // The temporary file is deleted last, since an index file alone looks like a lost segment.
        let temporary = self.path.with_added_extension(paths::TEMPORARY);
        let dir = self.path.parent().unwrap_or(&self.path);
        let _ = delete_segments(&*self.fs, dir, std::slice::from_ref(&self.path));
        let _ = self.fs.remove_file(&temporary);
    }
}
