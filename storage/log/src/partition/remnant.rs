//! Reads the part of a sealed segment that a replica has, when the replica never received the whole
//! segment. This remnant is read only once no complete copy is left anywhere. Every replica of a
//! segment is a prefix of one log, so the remnant's batches are the segment's batches.

use std::{io, path::Path, sync::Arc};

use mainstem_env::{File, OpenMode};
use mainstem_record::{Batches, Marker, Offset, SegmentId};

use super::{
    Partition, Sought, TimeFound, Tools, chain, copies::lacking, copy::copy_path, find_in_batch,
    read::Chunk, reader,
};
use crate::{
    error::{PartitionError, ReadError},
    integrity::damage::DamageKind,
    producer_state::{
        aborted::{AbortedTransaction, retain_in},
        transactions::OpenTransactions,
    },
    segment::{
        Segment,
        index::Index,
        scan::{BatchReader, BatchRule, SEEK_WINDOW_BYTES, WINDOW_BYTES, read_range},
    },
};

/// The valid batches at the start of a segment's file, if any. Cheap to clone.
#[derive(Clone)]
pub struct Remnant {
    tools: Tools,
    end: Offset,
    prefix: Option<Arc<Prefix>>,
}

struct Prefix {
    file: Arc<dyn File>,
    rule: BatchRule,
    index: Index,
    bytes: u64,
    end: Offset,
    aborted: Vec<AbortedTransaction>,
}

impl Partition {
    /// Opens the local part of sealed segment `id`, which is not held. The segment is listed in
    /// [`crate::Log::damages`] until copied or deleted.
    ///
    /// # Errors
    /// As [`Partition::check_copy`].
    pub async fn remnant(&self, id: SegmentId) -> Result<Remnant, PartitionError> {
        let shared = &self.inner.shared;
        let tools = &self.inner.tools;
        let segment = lacking(shared, id)?;

        let with = tools.clone();
        let of = segment.clone();
        let longest = chain::blocking(&self.inner, move || {
            let own = Prefix::scan(&with, &of, &of.path)?;
            let copied = Prefix::scan(&with, &of, &copy_path(&of.path))?;
            Ok(own
                .into_iter()
                .chain(copied)
                .max_by_key(|prefix| prefix.end))
        });
        let prefix = longest.await?.map(Arc::new);

        let kind = match prefix {
            Some(_) => DamageKind::Short,
            None => DamageKind::Missing,
        };
        tools.damages.note(shared.id, &lacking(shared, id)?, kind);
        Ok(Remnant {
            tools: tools.clone(),
            end: prefix.as_ref().map_or(segment.base, |prefix| prefix.end),
            prefix,
        })
    }
}

// === impl Remnant ===

impl Remnant {
    /// Returns the offset after the remnant's last batch.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Reads whole batches, beginning with the batch that holds `from`: at least one batch, and
    /// otherwise at most `bytes_max` bytes. Returns `None` at or above the remnant's end. A
    /// transaction that does not end in the remnant counts as aborted, because the outcome or some
    /// records may be lost.
    ///
    /// # Errors
    /// [`ReadError::Io`], also if the file has changed since the remnant was opened.
    pub async fn read(&self, from: Offset, bytes_max: usize) -> Result<Option<Chunk>, ReadError> {
        if from >= self.end {
            return Ok(None);
        }
        let Some(prefix) = self.prefix.clone() else {
            return Ok(None);
        };

        let read = move || {
            prefix
                .read(from, bytes_max)
                .map_err(|error| ReadError::Io(error.kind()))
        };
        reader::blocking(&self.tools, read).await.map(Some)
    }

    /// As [`Partition::find_in_segment`].
    ///
    /// # Errors
    /// As [`Remnant::read`].
    pub async fn find(&self, from: Offset, sought: Sought) -> Result<TimeFound, ReadError> {
        let Some(prefix) = self.prefix.clone() else {
            return Ok(None);
        };
        let limit = self.tools.options.decompressed_bytes_max;
        let find = move || {
            prefix
                .find(from, sought, limit)
                .map_err(|error| ReadError::Io(error.kind()))
        };
        reader::blocking(&self.tools, find).await
    }
}

impl std::fmt::Debug for Remnant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Remnant").finish_non_exhaustive()
    }
}

// === impl Prefix ===

impl Prefix {
    /// Scans the valid batches at the start of the file. Returns `None` if the file does not exist.
    /// Blocks.
    fn scan(tools: &Tools, segment: &Segment, path: &Path) -> io::Result<Option<Self>> {
        let file = match tools.env.fs.open(path, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };

        let rule = BatchRule::of(&segment.spec());
        let mut index = Index::new(segment.base, tools.options.index_interval_bytes);
        let mut bytes = 0;
        let mut end = segment.base;
        let mut open = OpenTransactions::default();
        let mut aborted = Vec::new();

        let mut batches = BatchReader::new(&*file, file.len()?, WINDOW_BYTES);
        while let Ok(header) = batches.header(bytes)?
            && rule.check(&header, end).is_ok()
            && Some(header.next_offset()) <= segment.end()
            && let Ok(batch) = batches.batch(bytes, &header)?
        {
            let change = open.observe(&header, Marker::of(&header, batch));
            aborted.extend(change.aborted(header.producer_id));
            index.push(&header, bytes);
            bytes += header.size_bytes() as u64;
            end = header.next_offset();
        }
        aborted.extend(open.abandon());

        Ok(Some(Self {
            file,
            rule,
            index,
            bytes,
            end,
            aborted,
        }))
    }

    /// Reads whole batches from the batch that holds `from` on. Blocks.
    fn read(&self, from: Offset, bytes_max: usize) -> io::Result<Chunk> {
        let mut batches = BatchReader::new(&*self.file, self.bytes, SEEK_WINDOW_BYTES);
        let (mut position, _) = self.index.by_offset(from.max(self.index.base()));
        let first = loop {
            let header = batches.header(position)?.map_err(io::Error::other)?;
            if header.last_offset() >= from {
                break header;
            }
            position += header.size_bytes() as u64;
        };
        let stop = position.saturating_add(bytes_max.max(first.size_bytes()) as u64);
        let bytes = read_range(&*self.file, position, stop.min(self.bytes))?;
        let (length, next) = reader::whole_batches(&bytes, self.rule, first.base_offset, self.end);
        if length == 0 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut chunk = Chunk::of_file(&bytes, length, next);
        chunk.aborted.clone_from(&self.aborted);
        retain_in(&mut chunk.aborted, &chunk.batches);
        Ok(chunk)
    }

    /// Searches the records at or above `from` by timestamp. Blocks.
    fn find(&self, from: Offset, sought: Sought, limit: usize) -> io::Result<TimeFound> {
        let mut next = from;
        let mut best: TimeFound = None;
        while next < self.end {
            let chunk = self.read(next, WINDOW_BYTES)?;
            next = chunk.next;
            for (_, batch) in chunk.batches.into_iter().flat_map(Batches::new).flatten() {
                let found = find_in_batch(&batch, sought, from..self.end, limit);
                match (found.ok_or(io::ErrorKind::InvalidData)?, sought) {
                    (found @ Some(_), Sought::AtLeast(_) | Sought::ArrivedSince(_)) => {
                        return Ok(found);
                    }
                    (found, _) if found.map(|record| record.1) > best.map(|record| record.1) => {
                        best = found
                    }
                    _ => {}
                }
            }
        }
        Ok(best)
    }
}
