//! Summarises the MQTT topics of a partition's recent records in a few bits. A sketch can prove
//! that a filter matches none of those records, far more cheaply than a look-up in the log's index.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

use mainstem_broker_core::Core;
use mainstem_log::Chunk;
use mainstem_metadata::mqtt_routes::RouteTable;
use mainstem_record::{Batches, Offset, PartitionId, murmur2, records};
use parking_lot::Mutex;

/// The number of depths that are told apart. Deeper levels share the last one.
const DEPTHS: usize = 6;

/// A set of topic levels, as one bit for the hash of each level at its depth. A depth that holds
/// the ids of many devices fills up, and leaves the other depths useful.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Levels([u128; DEPTHS]);

/// The sketch of one partition. It costs the dispatcher nothing until a session enables it.
#[derive(Default)]
pub(super) struct Sketch(OnceLock<Mutex<Option<Covered>>>);

/// The present content of a sketch.
struct Covered {
    /// The routes by which the records got their MQTT topics.
    routes: Arc<RouteTable>,
    summary: Summary,
}

/// The levels of all records in a range of offsets. A copy stays true while the routes last.
#[derive(Clone)]
pub(super) struct Summary {
    pub(super) range: Range<Offset>,
    levels: Levels,
}

// === impl Levels ===

impl Levels {
    /// Returns the literal levels of a filter, or `None` if it has only wildcards.
    pub(crate) fn of_filter(filter: &str) -> Option<Self> {
        let mut levels = Self::default();
        levels.add(filter.as_bytes());
        (levels != Self::default()).then_some(levels)
    }

    /// Returns the levels of all topics that the records may have, or `None` if one is unreadable.
    fn of_chunk(core: &Core, id: PartitionId, chunk: &Chunk) -> Option<Self> {
        let mut levels = Self::default();
        let mut indexer = core.log.selector().indexer(id)?;
        let bytes_max = core.config.storage.decompressed_batch_bytes_max;
        for batch in chunk.batches.iter().cloned().flat_map(Batches::new) {
            let (header, bytes) = batch.ok()?;
            for record in records(&bytes, bytes_max).ok()?.iter() {
                indexer.labels(&header, &record.ok()?, &mut |topic| levels.add(topic));
            }
        }
        Some(levels)
    }

    fn add(&mut self, name: &[u8]) {
        for (depth, level) in name.split(|byte| *byte == b'/').enumerate() {
            if level != b"+" && level != b"#" {
                self.0[depth.min(DEPTHS - 1)] |= 1 << (murmur2(level).cast_unsigned() % u128::BITS);
            }
        }
    }

    fn contains(&self, other: &Self) -> bool {
        let mut pairs = self.0.iter().zip(other.0);
        pairs.all(|(own, other)| own & other == other)
    }
}

// === impl Sketch ===

impl Sketch {
    pub(super) fn enable(&self) {
        self.0.get_or_init(Mutex::default);
    }

    /// Adds a chunk that has all records from the offset `from` on. Of two ranges that do not
    /// touch, the later one stays.
    pub(super) fn add(&self, core: &Core, id: PartitionId, from: Offset, chunk: &Chunk) {
        let Some(covered) = self.0.get() else {
            return;
        };
        let routes = core.image().mqtt_routes.clone();
        let Some(mut levels) = Levels::of_chunk(core, id, chunk) else {
            return;
        };

        let mut range = from..chunk.next;
        let mut covered = covered.lock();
        if let Some(known) = covered
            .as_ref()
            .filter(|known| Arc::ptr_eq(&known.routes, &routes))
            .map(|known| &known.summary)
        {
            if range.end < known.range.start {
                return;
            }
            if range.start <= known.range.end {
                range = range.start.min(known.range.start)..range.end.max(known.range.end);
                levels.0 = std::array::from_fn(|depth| levels.0[depth] | known.levels.0[depth]);
            }
        }

        let summary = Summary { range, levels };
        *covered = Some(Covered { routes, summary });
    }

    /// Returns a copy of the sketch's content, if it has one for these routes.
    pub(super) fn summary(&self, routes: &Arc<RouteTable>) -> Option<Summary> {
        let covered = self.0.get()?.lock();
        let known = covered.as_ref()?;
        Arc::ptr_eq(&known.routes, routes).then(|| known.summary.clone())
    }
}

// === impl Summary ===

impl Summary {
    /// Whether it is certain that no record in `range` has all levels of one of the `filters`.
    pub(super) fn has_none(&self, range: &Range<Offset>, filters: &[Levels]) -> bool {
        self.range.start <= range.start
            && range.end <= self.range.end
            && !filters.iter().any(|filter| self.levels.contains(filter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_rules_out_only_other_topics_within_its_range() {
        let summary = Summary {
            range: Offset(10)..Offset(20),
            levels: Levels::of_filter("plant/pump-1/state").unwrap(),
        };
        let has_none = |start, end, filter| {
            let filters = [Levels::of_filter(filter).unwrap()];
            summary.has_none(&(Offset(start)..Offset(end)), &filters)
        };
        assert!(has_none(10, 20, "+/pump-2/cmd"));
        assert!(!has_none(10, 20, "+/pump-1/#"));
        assert!(!has_none(9, 20, "+/pump-2/cmd"));
        assert!(!has_none(10, 21, "+/pump-2/cmd"));
    }
}
