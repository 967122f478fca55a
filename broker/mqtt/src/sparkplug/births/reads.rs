//! Reads Sparkplug records from one partition through the index of MQTT topics, within a budget.

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, Range},
};

use mainstem_broker_core::Isolation;
use mainstem_broker_mapping::sparkplug::MESSAGES;
use mainstem_broker_mqtt_base::scan::inspect;
use mainstem_log::{LabelFilters, Read};
use mainstem_record::{Offset, PartitionId};
use mainstem_sparkplug::Topic;

use crate::{limits::FOLLOW_READ_BYTES, sparkplug::SparkplugRecord, starts::StartFinder};

/// The most bytes that one stage of a search reads from the log and keeps in memory, together.
pub(super) const SEARCH_BYTES_MAX: usize = 128 << 20;
/// The offsets that the first step back covers, and the factor by which each step grows.
pub(super) const FIRST_STEP: i64 = 4096;
pub(super) const STEP_GROWTH: i64 = 8;
/// The most senders that are looked up by name. For more, the records of all senders are read.
pub(super) const NAMED_SENDERS_MAX: usize = 256;

/// Returns the filter of all messages from the edge node of `topic`.
pub(super) fn node_filter(topic: &Topic<'_>) -> String {
    format!("spBv1.0/{}/+/{}/#", topic.group, topic.node)
}

/// Each method returns `None` if a read fails or the budget is spent.
pub(super) struct SparkplugReader<'a> {
    pub(super) parts: &'a StartFinder,
    pub(super) id: PartitionId,
    pub(super) bytes_left: usize,
}

impl SparkplugReader<'_> {
    pub(super) fn spend(&mut self, bytes: usize) -> Option<()> {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        (!self.is_spent()).then_some(())
    }

    pub(super) fn is_spent(&self) -> bool {
        self.bytes_left == 0
    }

    pub(super) fn log_start(&self) -> Option<Offset> {
        Some(
            self.parts
                .core
                .routing
                .reader(self.id)
                .ok()?
                .ends()
                .log_start,
        )
    }

    /// Returns the records among `offsets` whose topics pass `filters` and `is_wanted`, in order.
    pub(super) async fn read(
        &mut self,
        mut offsets: Range<Offset>,
        filters: &LabelFilters,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Option<Vec<SparkplugRecord>> {
        let mut records = Vec::new();
        while !offsets.is_empty() {
            records.extend(self.read_next(&mut offsets, filters, &is_wanted).await?);
        }
        Some(records)
    }

    /// Like [`Self::read`], but reads only one chunk, and advances the start of `offsets` beyond it.
    pub(super) async fn read_next(
        &mut self,
        offsets: &mut Range<Offset>,
        filters: &LabelFilters,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Option<Vec<SparkplugRecord>> {
        let parts = self.parts;
        let reader = parts.core.routing.reader(self.id).ok()?;
        let image = parts.core.image();
        let scan = parts.delivery.scan_in(&image, self.id)?;
        let read = Read {
            from: offsets.start,
            bytes_max: FOLLOW_READ_BYTES,
            at_least_one_batch: true,
            end: offsets.end,
        };
        let is_replica_behind = reader.ends().stable_end < offsets.end;
        let reading = reader.read_matching(filters, read, Isolation::ReadCommitted);
        let chunk = reading.await.ok()?;
        let mut records = Vec::new();
        let mut bytes = chunk.bytes;
        inspect(
            &scan,
            &chunk,
            offsets.start,
            &mut String::new(),
            |scanned| {
                if scanned.offset >= offsets.end || bytes > self.bytes_left {
                    return ControlFlow::Break(());
                }
                if is_wanted(scanned.topic) {
                    let record = SparkplugRecord::of(self.id, scanned);
                    bytes += size_of_val(&record) + record.topic.len() + record.payload.len();
                    records.push(record);
                }
                ControlFlow::Continue(())
            },
        );
        self.spend(bytes)?;

        offsets.start = if chunk.next > offsets.start {
            chunk.next.min(offsets.end)
        } else if is_replica_behind {
            return None;
        } else {
            // A read that does not advance has found no batch among the offsets.
            offsets.end
        };
        tokio::task::yield_now().await;
        Some(records)
    }

    /// Like [`Self::read_next`], for all messages of some edge nodes. Each key of `nodes` is a [`node_filter`].
    pub(super) async fn read_next_of_nodes<T>(
        &mut self,
        offsets: &mut Range<Offset>,
        nodes: &BTreeMap<String, T>,
    ) -> Option<Vec<SparkplugRecord>> {
        let filters = if nodes.len() <= NAMED_SENDERS_MAX {
            LabelFilters::new(nodes.keys().map(String::as_str))
        } else {
            LabelFilters::new([MESSAGES])
        };
        let is_wanted = |name: &str| {
            Topic::parse(name).is_some_and(|topic| nodes.contains_key(&node_filter(&topic)))
        };
        self.read_next(offsets, &filters, is_wanted).await
    }

    /// Whether neither a gap nor the disk share has taken a record among `offsets`.
    pub(super) fn has_all(&self, offsets: Range<Offset>) -> bool {
        let image = self.parts.core.image();
        // The count is only an upper bound for a part of a thinned range.
        let is_thinned = image.partition(self.id).is_none_or(|record| {
            let mut ranges = record.thinned.iter().map(|thinned| &thinned.offsets);
            ranges.any(|range| range.start < offsets.end && offsets.start < range.end)
        });
        let count = offsets.end.0 - offsets.start.0;
        !is_thinned && image.count_offsets(self.id, offsets) == count
    }
}
