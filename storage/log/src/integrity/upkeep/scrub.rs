//! The scrub rereads sealed segments and compares each chunk with its digest, so that bit rot is
//! found before a reader needs the data.
//!
//! ```text
//! "MSSB"  version u32  last pass i64  topic 16  index i32  base i64  crc32c u32
//! ```
//! The file `scrub` records when the last complete pass ended, in milliseconds since the Unix
//! epoch, and the partition and base offset of the segment after which an interrupted pass resumes.
//! Partitions are visited in id order. If the file is missing or corrupt, a new pass begins.

use std::{io, ops::Range, path::PathBuf, sync::Arc};

use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId, fields::Fields};
use parking_lot::Mutex;
use uuid::Uuid;

use super::{pause, repair::repair_segment};
use crate::{
    directory::paths,
    error::LogError,
    event::LogEvent,
    integrity::{
        damage::DamageKind,
        digest::{CHUNK_BYTES, chunk_is, chunk_range},
    },
    log::Log,
    partition::Partition,
    segment::{
        Segment,
        index_file::{self, Contents, INDEX_FILE_BYTES_MAX},
    },
    verify::damaged_batches,
};

pub(crate) const MAGIC: [u8; 4] = *b"MSSB";
pub(crate) const VERSION: u32 = 1;

/// The largest state file that is read.
const FILE_BYTES_MAX: usize = 4096;

/// The number of scrubbed bytes after which the progress is saved.
const SAVE_BYTES: u64 = 1 << 30;

/// The progress of the scrub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct ScrubProgress {
    /// The time at which the last complete pass ended, or 0 if none has.
    passed_wall_ms: i64,
    /// The last segment that the current pass has checked. `None` between passes.
    after: Option<(PartitionId, Offset)>,
}

/// The state of the scrub of one log.
#[derive(Debug)]
pub(crate) struct ScrubState {
    path: PathBuf,
    place: Mutex<ScrubProgress>,
}

/// One segment that is being checked.
struct SegmentScrub {
    segment: Arc<Segment>,
    file: Arc<dyn File>,
    contents: Contents,
    chunks: Vec<u128>,
}

// === impl ScrubState ===

impl ScrubState {
    /// Loads the saved progress, or starts from scratch if the file is unreadable. Blocks.
    pub(crate) fn load(fs: &dyn Fs, path: PathBuf) -> Self {
        let bytes = fs.read(&path, FILE_BYTES_MAX).unwrap_or_default();
        let place = Mutex::new(decode(&bytes).unwrap_or_default());
        Self { path, place }
    }

    /// Returns true if the current pass has already checked the segment.
    fn is_behind(&self, id: PartitionId, base: Offset) -> bool {
        let after = self.place.lock().after;
        after.is_some_and(|after| (id, base) <= after)
    }

    fn save(&self, fs: &dyn Fs) {
        let bytes = encode(&self.place.lock());
        if let Err(error) = fs.write_atomic(&self.path, &bytes) {
            tracing::warn!(%error, path = %self.path.display(), "failed to save scrub progress");
        }
    }
}

fn encode(place: &ScrubProgress) -> Vec<u8> {
    let nowhere = PartitionId {
        topic: TopicId(Uuid::nil()),
        index: PartitionIndex(-1),
    };
    let (id, base) = place.after.unwrap_or((nowhere, Offset(-1)));
    let mut out = Vec::with_capacity(48);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&place.passed_wall_ms.to_le_bytes());
    out.extend_from_slice(id.topic.0.as_bytes());
    out.extend_from_slice(&id.index.0.to_le_bytes());
    out.extend_from_slice(&base.0.to_le_bytes());
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

fn decode(file: &[u8]) -> Option<ScrubProgress> {
    let (body, crc) = file.split_last_chunk::<4>()?;
    let mut fields = Fields(body);
    let is_ours = crc32c::crc32c(body) == u32::from_le_bytes(*crc)
        && fields.take()? == MAGIC
        && fields.u32()? == VERSION;
    if !is_ours {
        return None;
    }
    let passed_wall_ms = fields.i64()?;
    let id = PartitionId {
        topic: TopicId(Uuid::from_bytes(fields.take()?)),
        index: PartitionIndex(fields.i32()?),
    };
    let after = Some((id, Offset(fields.i64()?))).filter(|(_, base)| base.0 >= 0);
    Some(ScrubProgress {
        passed_wall_ms,
        after,
    })
}

impl Log {
    /// Returns true if a pass is in progress, or the last pass ended at least one interval ago.
    pub(crate) fn scrub_is_due(&self) -> bool {
        let options = &self.tools().options;
        let place = *self.scrub_state().place.lock();
        // A pass under a clock that was far ahead must not postpone the next pass.
        let age_ms = (self.tools().env.wall_ms() - place.passed_wall_ms).abs();
        let interval_ms = i64::try_from(options.scrub_interval.as_millis()).unwrap_or(i64::MAX);
        options.scrub_bytes_per_second > 0 && (place.after.is_some() || age_ms >= interval_ms)
    }

    /// Scrubs all sealed segments once, resuming an interrupted pass. Returns the number of corrupt
    /// chunks plus the number of newly missing segment files.
    ///
    /// Each finding is logged, counted and reported as [`LogEvent::SegmentDamaged`]. Reads of the
    /// corrupt range fail with [`crate::ReadError::Damaged`], and the rest is still served. The log
    /// also scrubs by itself (see [`crate::LogOptions::scrub_interval`]).
    pub async fn scrub(&self) -> usize {
        let tools = self.tools();
        let state = self.scrub_state();
        if !self.is_open() {
            return 0;
        }

        let mut damaged = self.find_missing_files().await;
        let mut unsaved = 0;
        let mut partitions = self.partitions();
        partitions.sort_unstable_by_key(|partition| partition.id());
        for partition in partitions {
            let id = partition.id();
            let sealed: Vec<Arc<Segment>> = {
                let chain = partition.shared().chain.read();
                chain
                    .iter()
                    .filter(|s| s.end().is_some() && s.held)
                    .cloned()
                    .collect()
            };

            for segment in sealed {
                if state.is_behind(id, segment.base) {
                    continue;
                }
                let Some(found) = self.scrub_segment(&partition, &segment).await else {
                    return damaged;
                };
                damaged += found;

                state.place.lock().after = Some((id, segment.base));
                unsaved += segment.state.read().bytes;
                if unsaved > SAVE_BYTES {
                    unsaved = 0;
                    self.save_scrub().await;
                }
            }
        }

        *state.place.lock() = ScrubProgress {
            passed_wall_ms: tools.env.wall_ms(),
            after: None,
        };
        self.save_scrub().await;
        tools.metrics.scrub_passes.inc();
        damaged
    }

    async fn save_scrub(&self) {
        let fs = self.tools().env.fs.clone();
        let state = self.scrub_state().clone();
        let env = &self.tools().env;
        // `None` means that the process is ending. The pass then resumes from an earlier point.
        let _ = env.blocking("log-scrub", move || state.save(&*fs)).await;
    }

    /// Scrubs one segment. Returns the number of corrupt chunks, or `None` if the log is closing.
    async fn scrub_segment(&self, partition: &Partition, segment: &Arc<Segment>) -> Option<usize> {
        let tools = self.tools();
        let shared = partition.shared();
        let id = shared.id;

        let open = || {
            let fs = tools.env.fs.clone();
            let segment = segment.clone();
            let interval = tools.options.index_interval_bytes;
            let open = move || SegmentScrub::open(&*fs, segment, interval);
            tools.env.blocking("log-scrub", open)
        };
        let mut opened = open().await?;
        if opened.is_err() && partition.rebuild_index(segment).await {
            opened = open().await?;
        }

        let mut check = match opened {
            Ok(check) => check,
            Err(error) => {
                // The segment was dropped, is missing or has no valid index file. Other checks
                // report that.
                tracing::debug!(
                    partition = %segment.partition, %error, path = %segment.path.display(),
                    "scrub skipped a segment"
                );
                return Some(0);
            }
        };

        let mut damaged = 0;
        let mut is_whole = true;
        for number in 0..check.chunks.len() {
            if !self.is_open() {
                return None;
            }
            if segment.is_dropped() {
                is_whole = false;
                break;
            }

            let repairs = shared.repairs();
            let (checked, is_good) = tools
                .env
                .blocking("log-scrub", move || {
                    let is_good = check.chunk(number);
                    (check, is_good)
                })
                .await?;
            check = checked;

            match is_good {
                Ok(true) => {}
                _ if repair_segment(tools, shared, segment, repairs).await => {}
                Ok(false) => {
                    damaged += 1;
                    check = self.report(id, check, number).await?;
                }
                Err(error) => {
                    is_whole = false;
                    tracing::error!(
                        partition = %segment.partition, %error, path = %segment.path.display(),
                        "scrub failed to read a segment"
                    );
                    tools.metrics.scrub_unreadable.inc();
                }
            }

            let bytes = check.chunk_bytes(number);
            tools.metrics.scrub_bytes.inc_by(bytes);
            let rate = tools.options.scrub_bytes_per_second;
            if rate > 0 {
                tools.env.sleep(pause(bytes, rate)).await;
            }
        }

        if damaged == 0 && is_whole {
            tools.damages.clear(id, segment);
        }
        Some(damaged)
    }

    /// Logs and reports the offsets of the corrupt batches in a corrupt chunk.
    async fn report(
        &self,
        id: PartitionId,
        check: SegmentScrub,
        number: usize,
    ) -> Option<SegmentScrub> {
        let tools = self.tools();
        let (check, found) = tools
            .env
            .blocking("log-scrub", move || {
                let found = check.damage(number);
                (check, found)
            })
            .await?;

        let segment = &check.segment;
        // The file of a segment that has left the chain is kept for a while.
        let is_in_chain = |partition: Partition| partition.shared().has_segment(segment.id);
        if segment.is_dropped() || !self.partition(id).is_some_and(is_in_chain) {
            return Some(check);
        }

        let position = number as u64 * CHUNK_BYTES;
        let (base, end) = found.unwrap_or((check.contents.header.base, check.contents.header.end));
        tracing::error!(
            partition = %segment.partition, path = %segment.path.display(), position, base = base.0,
            end = end.0,
            "sealed segment is corrupt"
        );

        tools.metrics.scrub_damaged.inc();
        tools.damages.note(id, segment, DamageKind::Damaged);
        self.send_event(LogEvent::SegmentDamaged {
            partition: id,
            segment: segment.id,
            path: segment.path.clone(),
            position,
            offsets: (base, end),
        });
        Some(check)
    }
}

// === impl SegmentScrub ===

impl SegmentScrub {
    fn open(fs: &dyn Fs, segment: Arc<Segment>, interval: u32) -> Result<Self, LogError> {
        let io = LogError::io(&segment.path);
        let index_path = segment.path.with_extension(paths::INDEX);
        let opened = fs
            .open(&segment.path, OpenMode::Read)
            .and_then(|file| Ok((file, fs.read(&index_path, INDEX_FILE_BYTES_MAX)?)))
            .and_then(|(file, bytes)| {
                let decoded = index_file::decode(&bytes, interval, i64::MAX);
                Ok((file, decoded.map_err(io::Error::other)?))
            });
        let (file, contents) = opened.map_err(io)?;
        // The scrub reads each byte once, and must not evict other readers' pages from the page
        // cache.
        file.read_once();
        let chunks = contents.digest.chunks().unwrap_or_default();
        Ok(Self {
            segment,
            file,
            contents,
            chunks,
        })
    }

    fn chunk(&self, number: usize) -> io::Result<bool> {
        let digest = self.chunks.get(number).copied().unwrap_or_default();
        chunk_is(&*self.file, self.contents.header.bytes, number, digest)
    }

    fn range(&self, number: usize) -> Range<u64> {
        chunk_range(number as u64, self.contents.header.bytes)
    }

    fn chunk_bytes(&self, number: usize) -> u64 {
        let range = self.range(number);
        range.end - range.start
    }

    /// Returns the first offset of a chunk's corrupt batches, and the offset after the last one.
    fn damage(&self, number: usize) -> Option<(Offset, Offset)> {
        damaged_batches(&*self.file, &self.contents, self.range(number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_round_trips_and_damage_is_found() {
        let id = PartitionId {
            topic: TopicId(Uuid::from_u128(3)),
            index: PartitionIndex(4),
        };
        for after in [None, Some((id, Offset(9)))] {
            let place = ScrubProgress {
                passed_wall_ms: 77,
                after,
            };
            let file = encode(&place);
            assert_eq!(decode(&file), Some(place));
            for at in 0..file.len() {
                let mut bad = file.clone();
                bad[at] ^= 1;
                assert_eq!(decode(&bad), None);
            }
        }
    }
}
