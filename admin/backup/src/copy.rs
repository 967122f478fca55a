//! Copies a partition into packs, reusing the packs of earlier backups where possible.
//!
//! A pack holds one segment that the backup builds itself, without an index. The segment's id is
//! the pack's id XOR a **tag**, which identifies the source: a compacted segment, or offsets that
//! were never compacted. The records of either source never change, so a later backup reuses the
//! pack as long as the partition has the same tag at those offsets.
//!
//! A partition is therefore sent again from where compaction or repacking has rewritten it, or
//! where a transaction was open. Small packs are merged.

use std::{
    cmp::Ordering,
    ops::Range,
    sync::{
        Arc,
        atomic::{self, AtomicBool},
    },
};

use bytes::Bytes;
use mainstem_broker_core::Core;
use mainstem_log::{CHUNK_BYTES, SegmentHasher};
use mainstem_metadata::{Image, PartitionRecord, SegmentRecord};
use mainstem_record::{
    BatchHeader, LeaderEpoch, Offset, PartitionId, SegmentId, TimestampMs, stamp, stamp_committed,
};
use mainstem_replication::Throttle;
use mainstem_tier::{
    Entry, Key, Kind, Listing, Manifest, ObjectError, Origin, Part, Store, TopicDescription,
};
use uuid::Uuid;

use super::{
    BackupError,
    cut::PartitionCut,
    jobs::Job,
    newest_image,
    source::{Lookup, Source},
};

/// The size at which a pack, which is one object of a partition's backed-up batches, is full. A
/// pack is built in memory.
const PACK_BYTES: usize = 32 << 20;
/// The maximum number of offsets in one backup object (pack), and in a gap between two packs that a
/// restore joins. A segment can span twice as many.
pub(super) const PACK_OFFSETS_MAX: i64 = (1 << 31) - 1;
/// The number of data objects (packs) that a backup uploads for a partition before writing a
/// manifest that lists them. An interrupted backup resumes from that manifest.
const PACKS_PER_MANIFEST: usize = 4;

/// The source tag of a backup object (pack) whose offsets were never compacted. The tag is mixed
/// into the pack's segment id, and tells a later backup whether the pack can be reused.
const UNCOMPACTED: u128 = 0;
/// The source tag of a backup object (pack) that later backups must not reuse, because the pack may
/// lack a transaction that commits later.
const PROVISIONAL: u128 = u128::MAX;
/// The source tag of a backup object (pack) that begins after corrupt records, in offsets that were
/// never compacted. The tag makes each later backup check whether the corrupt records have been
/// repaired.
const BEHIND_CORRUPT: u128 = u128::MAX - 1;

/// Copies the records of partitions to the backup's object store, during one pass over all
/// partitions.
pub(super) struct Copier<'a> {
    pub(super) core: &'a Arc<Core>,
    pub(super) data: &'a dyn Store,
    pub(super) throttle: &'a Throttle,
    pub(super) job: &'a Job,
    /// Set once this backup attempt has uploaded an object with records (a pack).
    pub(super) has_packs: &'a AtomicBool,
    /// The cluster metadata from before the backup chose its end offsets, against which later
    /// compactions are detected.
    pub(super) before: &'a Image,
    /// True in the backup's first pass over the partitions, which alone replaces the outdated
    /// objects of earlier backups. A later pass keeps the first pass's objects, regardless of
    /// compaction since.
    pub(super) is_first_round: bool,
}

/// The result of copying one partition's records into a backup.
pub(super) struct Copied {
    pub(super) id: PartitionId,
    /// The key of the manifest that lists the partition's objects in the backup. `None` if the
    /// partition has no records.
    pub(super) manifest: Option<Key>,
    pub(super) packs: usize,
    pub(super) bytes: u64,
    /// True if the backup must be repeated with later end offsets, because the topic was deleted,
    /// or a compaction may have removed an uncopied record in favour of one beyond the backup's
    /// end.
    pub(super) needs_later_cut: bool,
    /// The offset ranges that were left out because the records are corrupt.
    pub(super) corrupt: Vec<Range<Offset>>,
}

/// A backup object that is being filled in memory with consecutive batches of one partition.
struct Pack {
    tag: u128,
    base: Offset,
    end: Offset,
    /// The leader epoch that is stamped on the batches of this backup object. Like a segment, each
    /// such object has a distinct epoch.
    epoch: LeaderEpoch,
    max_timestamp: TimestampMs,
    batches: Vec<u8>,
}

fn tag_of(entry: &Entry) -> u128 {
    entry.id.0.as_u128() ^ entry.pack.id.as_u128()
}

/// Whether compaction may have removed records of a segment. Repacking removes none.
fn is_cleaned(segment: &SegmentRecord) -> bool {
    segment
        .compaction
        .as_ref()
        .is_some_and(|compaction| compaction.clean_end > segment.base)
}

fn tag_at(record: Option<&PartitionRecord>, offset: Offset) -> u128 {
    let segment = record.and_then(|record| {
        // An empty segment has the same base offset as the next segment, so the search finds the
        // last match.
        let order = |segment: &SegmentRecord| segment.base.cmp(&offset).then(Ordering::Less);
        let (Ok(later) | Err(later)) = record.segments.binary_search_by(order);
        record.segments.get(later.checked_sub(1)?)
    });
    let compacted = segment.filter(|segment| is_cleaned(segment));
    compacted.map_or(UNCOMPACTED, |segment| segment.id.0.as_u128())
}

/// Returns the number of small objects (packs) at the end of a partition's backup to merge by
/// copying their records again. Like the carry in a binary counter, merging keeps the number of
/// small packs logarithmic in the number of backups.
fn small_at_end(entries: &[Entry]) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    for entry in entries.iter().rev() {
        let is_small = entry.bytes < PACK_BYTES as u64 / 2 && tag_of(entry) == UNCOMPACTED;
        if !is_small || (count > 0 && entry.bytes > 2 * bytes) {
            break;
        }
        (count, bytes) = (count + 1, bytes + entry.bytes);
    }
    if count > 1 { count } else { 0 }
}

// === impl Pack ===

impl Pack {
    fn new(tag: u128, first: &BatchHeader, previous: Option<&Entry>) -> Self {
        let lowest = previous.map_or(LeaderEpoch(0), |entry| entry.epoch.next());
        Self {
            tag,
            base: first.base_offset,
            end: first.base_offset,
            epoch: first.leader_epoch.max(lowest),
            max_timestamp: TimestampMs::NONE,
            batches: Vec::new(),
        }
    }

    fn takes(&self, tag: u128, header: &BatchHeader) -> bool {
        tag == self.tag
            && self.batches.len() + header.size_bytes() <= PACK_BYTES
            && header.next_offset().0 - self.base.0 <= PACK_OFFSETS_MAX
    }

    fn push(&mut self, header: &BatchHeader, bytes: &[u8]) {
        let at = self.batches.len();
        self.batches.extend_from_slice(bytes);
        let batch = self.batches.get_mut(at..).unwrap_or_default();
        stamp(batch, header.base_offset, self.epoch);
        if header.attributes.is_transactional() {
            stamp_committed(batch);
        }
        self.end = header.next_offset();
        self.max_timestamp = self.max_timestamp.max(header.max_timestamp);
    }
}

// === impl Copier ===

impl Copier<'_> {
    /// Copies one partition into the backup up to the end `cut`, reusing the objects of earlier
    /// backups where possible. `listing` lists the partition's existing objects in the store.
    pub(super) async fn partition(
        &self,
        id: PartitionId,
        cut: &PartitionCut,
        listing: Listing,
    ) -> Result<Copied, BackupError> {
        let record = self.before.partition(id).map(|record| &**record);
        let newest = self.newest(&listing).await?;
        let mut entries = newest
            .as_ref()
            .map_or_else(Vec::new, |found| found.2.clone());
        self.keep_reusable(&mut entries, record, cut, &listing);

        if self.is_first_round {
            Box::pin(self.drop_small_if_sound(id, cut, &mut entries)).await?;
        }
        while self.is_first_round
            && let Some(last) = entries.last()
            && !Box::pin(self.is_in_log(id, cut, last)).await?
        {
            entries.pop();
        }
        let mut corrupt = Box::pin(self.still_corrupt(id, cut, &mut entries)).await?;

        let from = entries.last().map_or(Offset::ZERO, |entry| entry.end);
        let mut seq = listing
            .objects
            .keys()
            .next_back()
            .map_or(1, |key| key.seq + 1);
        let mut source = Source::open(self.core, id, cut, from).await?;
        let mut filling: Option<Pack> = None;
        let mut ranges_passed = 0;

        while let Some(batches) = source.next_batches().await? {
            for (header, bytes) in batches {
                let passed = source
                    .corrupt
                    .partition_point(|range| range.start < header.base_offset);
                let follows_corrupt = std::mem::replace(&mut ranges_passed, passed) < passed;
                let tag = match tag_at(record, header.last_offset()) {
                    _ if header.base_offset >= cut.stable => PROVISIONAL,
                    UNCOMPACTED if follows_corrupt => BEHIND_CORRUPT,
                    _ if follows_corrupt => PROVISIONAL,
                    tag => tag,
                };

                if let Some(full) = filling.take_if(|pack| !pack.takes(tag, &header)) {
                    entries.push(self.put_pack(id, seq, full).await?);
                    if entries.len().is_multiple_of(PACKS_PER_MANIFEST) {
                        self.put_manifest(id, seq, &entries, Offset::ZERO).await?;
                        seq += 1;
                    }
                }
                let pack = filling.get_or_insert_with(|| Pack::new(tag, &header, entries.last()));
                pack.push(&header, &bytes);
            }
        }
        if let Some(last) = filling {
            entries.push(self.put_pack(id, seq, last).await?);
        }

        let image = if from < cut.end() {
            newest_image(self.core).await?
        } else {
            self.core.image()
        };
        let log_start = image
            .partition(id)
            .map_or(Offset::ZERO, |record| record.log_start);
        entries.retain(|entry| entry.end > log_start);
        let manifest = match newest {
            // A manifest that has become empty is still written, or a later round would reuse the
            // packs that this round has dropped.
            None if entries.is_empty() => None,
            Some((key, start, known)) if start == log_start && known == entries => Some(key),
            _ => Some(self.put_manifest(id, seq, &entries, log_start).await?),
        };

        let is_disturbed = image.partition(id).is_none_or(|now| {
            let mut compacted = now.segments.iter().filter(|segment| is_cleaned(segment));
            compacted.any(|segment| {
                segment.end > Some(from.max(segment.base))
                    && tag_at(record, segment.base) != segment.id.0.as_u128()
            })
        });

        corrupt.extend(source.corrupt);
        self.job.update(|status| status.done += 1);
        Ok(Copied {
            id,
            manifest: if entries.is_empty() { None } else { manifest },
            packs: entries.len(),
            bytes: entries.iter().map(|entry| entry.bytes).sum(),
            needs_later_cut: is_disturbed && from < cut.end(),
            corrupt,
        })
    }

    /// Loads a partition's newest manifest from the backup store, even of an unfinished backup.
    /// Returns the manifest's key, the log start and the listed objects, or `None` if there is no
    /// sound manifest.
    async fn newest(
        &self,
        listing: &Listing,
    ) -> Result<Option<(Key, Offset, Vec<Entry>)>, BackupError> {
        let Some(key) = listing.newest_manifests().pop() else {
            return Ok(None);
        };
        let load = async {
            let manifest = Manifest::load(self.data, key, None).await?;
            let entries = manifest.all_entries(self.data).await?;
            Ok::<_, ObjectError>((key, manifest.log_start(), entries))
        };
        match load.await {
            Ok(found) => Ok(Some(found)),
            Err(ObjectError::Damaged { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Trims `entries`, a partition's objects from earlier backups, to those that this backup can
    /// reuse: from the log start up to the first object that must be copied again.
    fn keep_reusable(
        &self,
        entries: &mut Vec<Entry>,
        record: Option<&PartitionRecord>,
        cut: &PartitionCut,
        listing: &Listing,
    ) {
        let log_start = record.map_or(Offset::ZERO, |record| record.log_start);
        let end = cut.end();
        entries.retain(|entry| entry.end > log_start);
        let is_reusable = |entry: &&Entry| {
            let bounds = [entry.base.max(log_start), entry.end.plus(-1)];
            let tag = Some(tag_of(entry)).filter(|tag| *tag != BEHIND_CORRUPT);
            let is_current = bounds
                .iter()
                .all(|offset| tag_at(record, *offset) == tag.unwrap_or(UNCOMPACTED));
            listing.objects.get(&entry.pack) == Some(&entry.pack_range().end)
                && entry.end <= end
                && tag_of(entry) != PROVISIONAL
                && (is_current || !self.is_first_round)
        };
        let count = entries.iter().take_while(is_reusable).count();
        entries.truncate(count);
    }

    /// Drops the small objects at the end of a partition's earlier backup from `entries`, so that
    /// their records are copied again and merged with new ones. The objects are kept if there are
    /// no new records, or if the same records have become corrupt in the log.
    async fn drop_small_if_sound(
        &self,
        id: PartitionId,
        cut: &PartitionCut,
        entries: &mut Vec<Entry>,
    ) -> Result<(), BackupError> {
        let kept = entries.len() - small_at_end(entries);
        let Some((first, last)) = entries.get(kept).zip(entries.last()) else {
            return Ok(());
        };
        let offsets = first.base..last.end;
        if offsets.end < cut.stable
            && Source::probe(self.core, id, cut, offsets)
                .await?
                .0
                .is_empty()
        {
            entries.truncate(kept);
        }
        Ok(())
    }

    /// Returns the offset ranges between a partition's reused backup objects that are still corrupt
    /// in the log. If a range has been repaired, all objects from that range on are dropped from
    /// `entries` and copied again.
    async fn still_corrupt(
        &self,
        id: PartitionId,
        cut: &PartitionCut,
        entries: &mut Vec<Entry>,
    ) -> Result<Vec<Range<Offset>>, BackupError> {
        let mut corrupt = Vec::new();
        let mut previous_end = Offset::ZERO;
        for (index, entry) in entries.iter().enumerate() {
            if tag_of(entry) == BEHIND_CORRUPT {
                let gap = previous_end..entry.base;
                let (ranges, has_records) = Source::probe(self.core, id, cut, gap).await?;
                if has_records {
                    entries.truncate(index);
                    break;
                }
                corrupt.extend(ranges);
            }
            previous_end = entry.end;
        }
        Ok(corrupt)
    }

    /// Whether the partition's log still has the last batch of the backup object `entry`, so that
    /// the object may be reused. An unclean recovery may have lost the batch, or a rollback to a
    /// snapshot may have put other records at the same offsets.
    async fn is_in_log(
        &self,
        id: PartitionId,
        cut: &PartitionCut,
        entry: &Entry,
    ) -> Result<bool, BackupError> {
        let found = Source::batch_at(self.core, id, cut, entry.end.plus(-1)).await?;
        let (header, bytes) = match found {
            Lookup::Found(batch) => batch,
            // The pack may be the last sound copy.
            Lookup::Corrupt => return Ok(true),
            Lookup::Absent => return Ok(false),
        };
        let mut expected = Pack::new(UNCOMPACTED, &header, None);
        expected.epoch = entry.epoch;
        expected.push(&header, &bytes);
        let key = entry.pack.to_string();
        let end = entry.log_range().end;
        let range = end.saturating_sub(bytes.len() as u64)..end;
        let stored = self.data.get(&key, range).await?;
        Ok(stored == expected.batches)
    }

    async fn put_pack(&self, id: PartitionId, seq: u64, pack: Pack) -> Result<Entry, BackupError> {
        let env = &self.core.env;
        let key = Key::random(env, id, seq, Kind::Pack);
        let batches = Bytes::from(pack.batches);
        let hashed = batches.clone();
        let hash = move || {
            let mut hasher = SegmentHasher::default();
            hasher.update(&hashed);
            hasher.finish()
        };
        let digest = env.blocking("backup-pack", hash).await;

        let entry = Entry {
            id: SegmentId(Uuid::from_u128(key.id.as_u128() ^ pack.tag)),
            base: pack.base,
            end: pack.end,
            epoch: pack.epoch,
            max_timestamp: pack.max_timestamp,
            newest_ms: pack.max_timestamp.0,
            pack: key,
            position: 0,
            bytes: batches.len() as u64,
            digest: digest.ok_or(BackupError::Stopping)?,
            index: Part::of(&[]),
            dictionary: Part::of(&[]),
        };

        let mut upload = self.data.upload(&key.to_string()).await?;
        upload.write(entry.header()).await?;
        for piece in batches.chunks(CHUNK_BYTES as usize) {
            self.throttle.take(piece.len()).await;
            upload.write(batches.slice_ref(piece)).await?;
            self.job.update(|status| status.bytes += piece.len() as u64);
        }
        upload.finish().await?;

        self.has_packs.store(true, atomic::Ordering::Relaxed);
        Ok(entry)
    }

    async fn put_manifest(
        &self,
        id: PartitionId,
        seq: u64,
        entries: &[Entry],
        log_start: Offset,
    ) -> Result<Key, BackupError> {
        let mut manifest = Manifest::new(id, TopicDescription::default());
        manifest.trim(log_start, self.data).await?;
        if let Some(last) = entries.last() {
            manifest.append(entries, last.end, last.epoch)?;
        }
        let written = manifest.write(&self.core.env, self.data, seq, Origin::default());
        Ok(written.await?.key)
    }
}
