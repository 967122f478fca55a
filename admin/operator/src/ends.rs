//! Fetches the start and end offsets of many partitions, with one batched request to each leader.

use std::collections::BTreeMap;

use mainstem_admin_types::operator::Origin;
use mainstem_broker_core::{leader_of, query::fanout};
use mainstem_record::{BrokerId, Offset, PartitionId, TimestampMs};
use serde::{Deserialize, Serialize};

use super::{
    Operator,
    rpc::{Answer, Request},
    topics::sealed_bytes,
};

/// The maximum number of partitions whose end offsets are requested from a leader at once. The
/// response must fit in one call between nodes.
const REQUEST_PARTITIONS_MAX: usize = 50_000;

/// The offsets of a partition, as reported by the leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Bounds {
    pub(super) start: Offset,
    /// The last stable offset.
    pub(super) stable: Offset,
    /// The high watermark.
    pub(super) end: Offset,
    /// The size of one copy of the partition's segments on brokers.
    pub(super) bytes: u64,
}

/// The start and end offsets of partitions, as reported by the leaders. A partition is missing if
/// there is no leader, or the leader did not respond.
pub(super) type Ends = BTreeMap<PartitionId, Bounds>;

impl Bounds {
    /// Converts `origin`, such as earliest or latest, to an offset within the partition, for a
    /// reader that stops at `end`. Returns `None` for a time, which needs a search.
    pub(super) fn place(&self, origin: Origin, end: Offset) -> Option<Offset> {
        match origin {
            Origin::Earliest => Some(self.start),
            Origin::Latest => Some(end),
            Origin::Offset(offset) => Some(Offset(offset).min(end).max(self.start)),
            Origin::TimeMs(_) => None,
        }
    }
}

impl Operator {
    pub(super) async fn ends(&self, partitions: Vec<PartitionId>) -> Ends {
        let image = self.core().image();
        let mut by_leader = BTreeMap::<BrokerId, Vec<PartitionId>>::new();
        for id in partitions {
            let record = image.partition(id);
            if let Some(leader) = record.and_then(|record| leader_of(&image, record)) {
                by_leader.entry(leader).or_default().push(id);
            }
        }
        let mut requests = Vec::new();
        for (leader, led) in by_leader {
            for part in led.chunks(REQUEST_PARTITIONS_MAX) {
                requests.push((leader, Request::Ends(part.to_vec())));
            }
        }
        let answers = fanout::ask_each(&self.0, requests).await.answered;
        let found = answers.into_iter().flat_map(|(_, answer)| match answer {
            Answer::Ends(ends) => ends,
            _ => Vec::new(),
        });
        found.collect()
    }

    /// Converts `origin` to an offset within a partition, for a reader that stops at `end`. A time
    /// is looked up at the leader. Returns `None` if that lookup fails.
    pub(super) async fn locate(
        &self,
        id: PartitionId,
        bounds: Bounds,
        origin: Origin,
        end: Offset,
    ) -> Option<Offset> {
        let Origin::TimeMs(time_ms) = origin else {
            return bounds.place(origin, end);
        };
        if bounds.start >= end {
            return Some(end);
        }
        let found = self
            .core()
            .routing
            .leader_offset_at(id, TimestampMs(time_ms));
        bounds.place(Origin::Offset(Box::pin(found).await?.0), end)
    }

    /// As [`Self::locate`], for the first stable record that has arrived at `time_ms` or later.
    pub(super) async fn locate_arrival(
        &self,
        id: PartitionId,
        bounds: Bounds,
        time_ms: i64,
    ) -> Option<Offset> {
        if bounds.start >= bounds.stable {
            return Some(bounds.stable);
        }
        let found = self
            .core()
            .routing
            .leader_arrived_since(id, TimestampMs(time_ms));
        bounds.place(Origin::Offset(found.await?.0), bounds.stable)
    }

    pub(super) fn led_ends(&self, partitions: Vec<PartitionId>) -> Vec<(PartitionId, Bounds)> {
        let core = self.core();
        let image = self.core().image();
        let bounds = |id| {
            let led = core.partitions.led(id).ok()?;
            let ends = led.ends();
            let record = image.partition(id)?;
            // The log start may lie in a gap before the chain.
            let start = record
                .tiered_range()
                .map_or_else(|| record.local_start(), |range| range.start)
                .max(ends.log_start);
            // The estimate is exact when counted from the base of a segment.
            let active = record.active().map(|open| open.base);
            let active_bytes = active.map_or(0, |base| led.estimate_bytes(base, ends.log_end));
            let stable = record.shown_end(ends.stable_end.max(start));
            let bounds = Bounds {
                start: start.min(stable),
                stable,
                end: record.shown_end(ends.committed_end.max(start)),
                bytes: sealed_bytes(record) + active_bytes,
            };
            Some((id, bounds))
        };
        partitions.into_iter().filter_map(bounds).collect()
    }
}
