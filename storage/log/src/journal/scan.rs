//! Finds the live records of a ring.

use std::{collections::BTreeMap, io};

use mainstem_env::File;

use super::{
    header::SLOTS,
    record::{self, BLOCK_BYTES, ENTRY_BYTES, Entry, HEAD_BYTES, Head},
};
use crate::planted::{Bug, planted};

/// The size of one read.
const WINDOW_BYTES: usize = 1 << 20;

/// A record with an intact head and intact entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FoundRecord {
    /// The record's byte position in the ring.
    pub(crate) position: u64,
    pub(crate) head: Head,
}

/// The live records of a ring.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Live {
    /// The records in write order.
    pub(crate) records: Vec<FoundRecord>,
    /// The sequence up to which all records were durable. Later records may be torn.
    pub(crate) durable: u64,
    /// The sequence after `records`, which no readable record has.
    pub(crate) end: u64,
    /// The readable records above `end`, in write order.
    pub(crate) beyond: Vec<FoundRecord>,
}

/// A durable record that can no longer be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hole {
    pub(crate) sequence: u64,
    /// The byte position at which the record must have begun. `None` without the preceding record.
    pub(crate) position: Option<u64>,
}

/// Returns all records of `ring` in the file, live or not, by sequence.
pub(crate) fn find(
    file: &dyn File,
    ring: u128,
    bytes: u64,
) -> io::Result<BTreeMap<u64, FoundRecord>> {
    let mut found = BTreeMap::new();
    let mut window = vec![0; WINDOW_BYTES.min(bytes as usize)];
    let mut start = SLOTS * BLOCK_BYTES as u64;
    while start < bytes {
        let length = (bytes - start).min(WINDOW_BYTES as u64) as usize;
        let (window, _) = window.split_at_mut(length);
        file.read_exact_at(window, start)?;
        // Check every block, since a record may begin among the remains of an overwritten record.
        for (at, block) in window.chunks(BLOCK_BYTES).enumerate() {
            let Some(head) = record::peek(block, ring) else {
                continue;
            };
            let position = start + (at * BLOCK_BYTES) as u64;
            if let Some((head, _)) = read(file, position, &head, bytes)? {
                found.insert(head.sequence, FoundRecord { position, head });
            }
        }
        start += length as u64;
    }
    Ok(found)
}

/// Reads the head and entries of the record at `position`. Returns `None` if the record is corrupt
/// or extends beyond the ring.
pub(crate) fn read(
    file: &dyn File,
    position: u64,
    head: &Head,
    bytes: u64,
) -> io::Result<Option<(Head, Vec<Entry>)>> {
    let blocks = record::blocks_of(head.entries, head.payload);
    if position + blocks * BLOCK_BYTES as u64 > bytes {
        return Ok(None);
    }
    let mut front = vec![0; HEAD_BYTES + head.entries * ENTRY_BYTES];
    file.read_exact_at(&mut front, position)?;
    Ok(record::decode(&front, head.ring))
}

/// Selects the live records: those from the newest record's trim point on, up to the first one that
/// is missing. Fails if that record was known to be durable.
pub(crate) fn live(mut found: BTreeMap<u64, FoundRecord>) -> Result<Live, Hole> {
    let Some(newest) = found.last_key_value().map(|(_, newest)| newest.head) else {
        return Ok(Live::default());
    };

    let durable = newest.durable;
    let mut records = Vec::new();
    let mut beyond = Vec::new();
    let mut expected = newest.trim.max(1);
    let mut position = None;
    for (sequence, found) in found.split_off(&expected) {
        if sequence > expected && (expected <= durable || !planted(Bug::ReplayPastGap)) {
            beyond.push(found);
            continue;
        }
        let blocks = record::blocks_of(found.head.entries, found.head.payload);
        position = Some(found.position + blocks * BLOCK_BYTES as u64);
        expected = sequence + 1;
        records.push(found);
    }

    if expected <= durable {
        return Err(Hole {
            sequence: expected,
            position,
        });
    }
    Ok(Live {
        records,
        durable,
        end: expected,
        beyond,
    })
}
