//! Counts the records and bytes that enter and leave each topic at this node.

use std::sync::atomic::{AtomicU64, Ordering};

use dashmap::DashMap;
use mainstem_admin_types::operator::TopicRates;
use mainstem_record::TopicId;
use rustc_hash::FxBuildHasher;

#[derive(Debug, Default)]
struct TopicCounters {
    records_out: AtomicU64,
    bytes_out: AtomicU64,
    rates: TopicRates,
}

/// The traffic counters and rates of all topics. Readers count sent records here. The task that
/// refreshes the gauges takes those counts, reads the append counts from the log, and stores the
/// rates.
#[derive(Debug, Default)]
pub struct TopicTraffic(DashMap<TopicId, TopicCounters, FxBuildHasher>);

impl TopicTraffic {
    /// Counts records that are sent to a client.
    pub fn sent(&self, topic: TopicId, records: u64, bytes: u64) {
        let flow = self
            .0
            .get(&topic)
            .unwrap_or_else(|| self.0.entry(topic).or_default().downgrade());
        flow.records_out.fetch_add(records, Ordering::Relaxed);
        flow.bytes_out.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Passes to `keep` the records and bytes that were sent of each topic since the last call. A
    /// topic for which `keep` returns `false` is removed.
    pub fn take_sent(&self, mut keep: impl FnMut(TopicId, u64, u64) -> bool) {
        self.0.retain(|topic, flow| {
            let records = std::mem::take(flow.records_out.get_mut());
            keep(*topic, records, std::mem::take(flow.bytes_out.get_mut()))
        });
    }

    /// Stores the rates that [`TopicTraffic::rates`] returns.
    pub fn set_rates(&self, topic: TopicId, rates: TopicRates) {
        self.0.entry(topic).or_default().rates = rates;
    }

    /// Returns a topic's rates over about the last minute.
    pub fn rates(&self, topic: TopicId) -> TopicRates {
        self.0
            .get(&topic)
            .map(|flow| flow.rates)
            .unwrap_or_default()
    }
}
