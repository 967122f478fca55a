//! Creates the parity of sealed segments, and repairs corruption from the parity.

use std::{
    io::{self, IoSlice},
    sync::{Arc, atomic::Ordering},
};

use mainstem_env::{File, Fs, OpenMode};

use super::{SEALED_BYTES_PER_SECOND, pause};
use crate::{
    directory::paths,
    integrity::{
        bad_sectors,
        digest::{CHUNK_BYTES, chunk_count, chunk_range},
        parity::{Outcome, Parity, restore},
    },
    log::Log,
    partition::{Partition, Tools, shared::SharedPartition},
    segment::{
        Redundancy, Segment,
        index_file::{self, INDEX_FILE_BYTES_MAX},
        scan::read_range,
    },
};

/// The number of chunks that are read between pauses.
const SLICE_CHUNKS: u64 = 4;

/// The most block repairs of one partition in one incarnation. A disk that needs more does not
/// retain what is written.
const REPAIRS_MAX: u32 = 100;

/// The file of a sealed segment, with the size, chunk digests and parity from the index file.
struct SealedFile {
    file: Arc<dyn File>,
    bytes: u64,
    chunks: Vec<u128>,
    parity: Option<Vec<u8>>,
}

/// The running computation of a segment's parity.
struct ParityBuilder {
    segment: Arc<Segment>,
    source: SealedFile,
    parity: Parity,
    /// The number of the next chunk to read.
    next: u64,
}

impl Log {
    /// Creates parity for each sealed segment that should have parity
    /// ([`crate::Partition::keep_parity`]) and has none. Returns the number of such segments. The
    /// log also does this by itself.
    pub async fn make_parities(&self) -> usize {
        self.make_parities_in(&self.partitions()).await
    }

    pub(super) async fn make_parities_in(&self, partitions: &[Partition]) -> usize {
        let tools = self.tools();
        let mut made = 0;
        for partition in partitions {
            let shared = partition.shared();
            if !shared.keeps_parity() {
                continue;
            }

            let without: Vec<Arc<Segment>> = {
                let chain = shared.chain.read();
                let is_without = |segment: &&Arc<Segment>| {
                    let is_sealed = segment.end().is_some() && segment.held;
                    is_sealed && segment.redundancy() == Redundancy::Unknown
                };
                chain.iter().filter(is_without).cloned().collect()
            };
            for segment in without {
                if !self.is_open() {
                    return made;
                }

                let mut made_it = make(tools, &segment).await;
                // The parity is stored in the index file, so that file must be valid.
                let lacks_index =
                    made_it.is_err() || segment.redundancy() == Redundancy::Unrepairable;
                if lacks_index && partition.rebuild_index(&segment).await {
                    made_it = make(tools, &segment).await;
                }

                match made_it {
                    Ok(is_new) => made += usize::from(is_new),
                    Err(_) if !self.is_open() || segment.is_dropped() => {}
                    Err(error) => {
                        tracing::warn!(
                            partition = %segment.partition, %error, path = %segment.path.display(),
                            "failed to create parity for a sealed segment: corruption cannot be repaired locally"
                        );
                        segment.set_redundancy(Redundancy::Unrepairable);
                    }
                }
            }
        }
        made
    }
}

/// Creates a segment's parity. Returns false if the parity exists or the segment is already
/// corrupt.
async fn make(tools: &Tools, segment: &Arc<Segment>) -> io::Result<bool> {
    let fs = tools.env.fs.clone();
    let of = segment.clone();
    let Some(mut making) = blocking(tools, move || ParityBuilder::open(&*fs, of)).await? else {
        return Ok(false);
    };
    loop {
        let Some(further) = blocking(tools, move || making.slice()).await? else {
            return Ok(false);
        };
        making = further;
        if making.next == chunk_count(making.source.bytes) {
            break;
        }
        let read = SLICE_CHUNKS * CHUNK_BYTES;
        tools.env.sleep(pause(read, SEALED_BYTES_PER_SECOND)).await;
    }
    let fs = tools.env.fs.clone();
    blocking(tools, move || making.store(&*fs)).await?;
    Ok(true)
}

async fn blocking<T: Send + 'static>(
    tools: &Tools,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = tools.env.blocking("log-parity", work).await;
    done.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
}

/// Tries to restore one corrupt block of a sealed segment from parity. Returns true if the failed
/// read is worth retrying. `repairs` is [`SharedPartition::repairs`] from before that read.
pub(crate) async fn repair_segment(
    tools: &Tools,
    shared: &SharedPartition,
    segment: &Arc<Segment>,
    repairs: u32,
) -> bool {
    if !shared.keeps_parity() || segment.end().is_none() {
        return false;
    }

    let _turn = shared.repair_lock.lock().await;
    if shared.repairs() != repairs {
        return true;
    }
    if segment.redundancy() == Redundancy::Unrepairable || repairs >= REPAIRS_MAX {
        return false;
    }

    let fs = tools.env.fs.clone();
    let of = segment.clone();
    match blocking(tools, move || repair_file(&*fs, &of)).await {
        Ok(RepairOutcome::Done) => {
            shared.note_repair();
            segment.corruption_logged.store(false, Ordering::Relaxed);
            tools.metrics.repaired_blocks.inc();
            tools.damages.clear(shared.id, segment);
            true
        }
        // The first occurrence counts as a transient error. If the read fails again, the data was
        // already corrupt when the digest was computed.
        Ok(RepairOutcome::Needless) if segment.redundancy() != Redundancy::Suspect => {
            shared.note_repair();
            segment.set_redundancy(Redundancy::Suspect);
            true
        }
        Ok(RepairOutcome::Needless | RepairOutcome::Impossible) => {
            segment.set_redundancy(Redundancy::Unrepairable);
            false
        }
        Ok(RepairOutcome::NoParity) => false,
        Err(error) => {
            tracing::error!(
                partition = %segment.partition, %error, path = %segment.path.display(),
                "failed to repair a corrupt segment from parity"
            );
            false
        }
    }
}

/// The result of a repair.
enum RepairOutcome {
    Done,
    /// The file matches its digests.
    Needless,
    /// More is corrupt than the parity can restore.
    Impossible,
    /// The segment has no parity yet.
    NoParity,
}

fn repair_file(fs: &dyn Fs, segment: &Segment) -> io::Result<RepairOutcome> {
    let opened = {
        // The lock ensures that the index file and the batches belong to this segment, and not to a
        // replacement.
        let _names = segment.names.lock();
        if segment.is_dropped() {
            None
        } else {
            SealedFile::open(fs, segment, OpenMode::ReadWrite)?
        }
    };
    let Some(SealedFile {
        file,
        bytes,
        chunks,
        parity: Some(parity),
    }) = opened
    else {
        return Ok(RepairOutcome::NoParity);
    };

    let restored = match restore(&*file, bytes, &chunks, &parity)? {
        Outcome::One(restored) => restored,
        Outcome::Whole => return Ok(RepairOutcome::Needless),
        Outcome::TooMuch => return Ok(RepairOutcome::Impossible),
    };

    file.write_all_vectored_at(&[IoSlice::new(&restored.bytes)], restored.position)?;
    file.sync_data()?;
    tracing::warn!(
        partition = %segment.partition, path = %segment.path.display(),
        position = restored.position, bytes = restored.bytes.len(),
        "repaired a corrupt sealed segment from parity: check the disk"
    );
    Ok(RepairOutcome::Done)
}

// === impl SealedFile ===

impl SealedFile {
    /// Returns `None` if the index file is corrupt or belongs to another segment.
    fn open(fs: &dyn Fs, segment: &Segment, mode: OpenMode) -> io::Result<Option<Self>> {
        let path = segment.path.with_extension(paths::INDEX);
        let index = fs.read(&path, INDEX_FILE_BYTES_MAX)?;
        let Ok(contents) = index_file::decode(&index, 1, i64::MAX) else {
            return Ok(None);
        };

        let header = &contents.header;
        let is_ours = header.segment == segment.id && header.bytes == segment.state.read().bytes;
        if !is_ours {
            return Ok(None);
        }

        let (Some(chunks), Ok(parity)) = (contents.digest.chunks(), index_file::parity(&index))
        else {
            return Ok(None);
        };

        let file = match mode {
            // The block to restore may lie in an unreadable sector.
            OpenMode::ReadWrite => bad_sectors::open(fs, &segment.partition, &segment.path, mode)?,
            _ => fs.open(&segment.path, mode)?,
        };
        Ok(Some(Self {
            file,
            bytes: header.bytes,
            chunks,
            parity: parity.map(<[u8]>::to_vec),
        }))
    }
}

// === impl ParityBuilder ===

impl ParityBuilder {
    /// Returns `None` if the parity exists already or cannot be created.
    fn open(fs: &dyn Fs, segment: Arc<Segment>) -> io::Result<Option<Self>> {
        let Some(source) = SealedFile::open(fs, &segment, OpenMode::Read)? else {
            segment.set_redundancy(Redundancy::Unrepairable);
            return Ok(None);
        };
        if source.parity.is_some() {
            segment.set_redundancy(Redundancy::Parity);
            return Ok(None);
        }
        Ok(Some(Self {
            segment,
            source,
            parity: Parity::default(),
            next: 0,
        }))
    }

    /// Adds a few chunks to the parity. Returns `None` if a chunk is corrupt, which is left to
    /// readers to report.
    fn slice(mut self) -> io::Result<Option<Self>> {
        let SealedFile {
            file,
            bytes,
            chunks,
            ..
        } = &self.source;
        let until = chunk_count(*bytes).min(self.next + SLICE_CHUNKS);
        for (number, digest) in (0..until).zip(chunks).skip(self.next as usize) {
            let range = chunk_range(number, *bytes);
            let chunk = read_range(&**file, range.start, range.end)?;
            if twox_hash::XxHash3_128::oneshot(&chunk) != *digest {
                self.segment.set_redundancy(Redundancy::Unrepairable);
                return Ok(None);
            }
            self.parity.add(&chunk);
        }
        self.next = until;
        Ok(Some(self))
    }

    /// Rewrites the index file with the parity.
    fn store(self, fs: &dyn Fs) -> io::Result<()> {
        let parity = self.parity.into_bytes();
        self.segment
            .replace_index(fs, |index| index_file::with_parity(index, &parity))?;
        self.segment.set_redundancy(Redundancy::Parity);
        Ok(())
    }
}
