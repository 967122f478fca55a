//! Reports the records that replay drops, and marks the partitions that may have lost some.
//!
//! Replay ends at the first record that is missing or torn. After a power cut, neither that record
//! nor a later one was acknowledged. But corruption looks the same, and then all of them were, so
//! their offsets must not be used again. An intact record among them is taken as a sign of that. A
//! damaged last record alone is not, because it is the usual result of a power cut.
//!
//! Only the log's owner can leave a gap, once it opens the partition. So each partition of the shard
//! gets an empty file as a **mark**, before the ring is emptied. The mark outlasts any number of
//! crashes, and recovery removes it when the partition has been opened.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
};

use mainstem_env::{Fs, OpenMode};
use mainstem_record::PartitionId;

use super::{
    file::RingFile,
    replay::pieces_of,
    scan::{self, Live},
};
use crate::{directory::paths, log::shard_number};

/// The records of a ring that are not replayed, as far as their heads are readable.
pub(super) struct DroppedRecords {
    pub(super) path: PathBuf,
    /// The sequence of the first record that is missing or torn.
    first_sequence: u64,
    last_sequence: u64,
    /// The number of intact records that have payload. A record of notes shows no loss: it is
    /// written alone, and so states that every acknowledged record before it is durable.
    intact: usize,
    /// The partitions that the ring names, in dropped or in replayed records.
    partitions: BTreeSet<PartitionId>,
}

impl DroppedRecords {
    /// Reads the records after the first `replayed` live ones, which name `partitions`. Returns
    /// `None` if there is no such record. Blocks.
    pub(super) fn find(
        ring: &RingFile,
        live: &Live,
        replayed: usize,
        mut partitions: BTreeSet<PartitionId>,
    ) -> io::Result<Option<Self>> {
        let dropped = live.records.iter().skip(replayed).chain(&live.beyond);
        let Some(last) = dropped.clone().next_back() else {
            return Ok(None);
        };

        let mut intact = 0;
        for found in dropped {
            let record = scan::read(&*ring.file, found.position, &found.head, ring.header.bytes)?;
            let Some((head, entries)) = record else {
                continue;
            };

            let mut is_intact = true;
            for piece in pieces_of(&ring.file, found.position, entries) {
                partitions.insert(piece.entry.partition);
                is_intact &= piece.is_good()?;
            }
            if is_intact && head.payload > 0 {
                intact += 1;
            }
        }

        let torn = live.records.get(replayed);
        Ok(Some(Self {
            path: ring.path.clone(),
            first_sequence: torn.map_or(live.end, |torn| torn.head.sequence),
            last_sequence: last.head.sequence,
            intact,
            partitions,
        }))
    }

    pub(super) fn report(&self) {
        tracing::warn!(
            path = %self.path.display(),
            first_sequence = self.first_sequence,
            records = self.last_sequence - self.first_sequence + 1,
            intact = self.intact,
            "dropping journal records from a torn or corrupt one on; they were not acknowledged, \
             unless the disk has corrupted the first"
        );
    }

    /// Durably marks the partitions of `shard`, if an intact record is dropped. The log in `dir` now
    /// has `shards` shards. Blocks.
    pub(super) fn mark_partitions(
        &self,
        fs: &dyn Fs,
        dir: &Path,
        shard: usize,
        shards: usize,
    ) -> io::Result<()> {
        if self.intact == 0 {
            return Ok(());
        }

        // An unreadable record may name any partition of the shard. If the number of shards has
        // changed, that is any partition at all.
        let is_of_shard = |id: &PartitionId| shard_number(*id, shards) == shard;
        let are_shards_unchanged = self.partitions.iter().all(is_of_shard);

        for id in stored_partitions(fs, dir)? {
            if are_shards_unchanged && !is_of_shard(&id) {
                continue;
            }

            let partition_dir = paths::partition(dir, id);
            let mark = partition_dir.join(paths::JOURNAL_DROPPED);
            fs.open(&mark, OpenMode::Create)?.sync_all()?;
            fs.sync_dir(&partition_dir)?;
        }
        Ok(())
    }
}

/// Returns the partitions that have a directory.
fn stored_partitions(fs: &dyn Fs, dir: &Path) -> io::Result<Vec<PartitionId>> {
    let mut found = Vec::new();
    for topic_entry in fs.read_dir(&paths::partitions(dir))? {
        let topic = match paths::parse_topic(&topic_entry.name) {
            Ok(topic) if topic_entry.is_dir => topic,
            _ => continue,
        };

        for entry in fs.read_dir(&paths::topic(dir, topic))? {
            if let Ok(index) = paths::parse_index(&entry.name)
                && entry.is_dir
            {
                found.push(PartitionId { topic, index });
            }
        }
    }
    Ok(found)
}
