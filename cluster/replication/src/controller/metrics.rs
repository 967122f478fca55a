//! Metrics of the controller. The gauges describe the whole cluster. Only the leader of the
//! metadata quorum sets them, and all other nodes report 0.

use std::collections::BTreeMap;

use mainstem_env::metric;
use mainstem_metadata::Sideline;
use mainstem_record::BrokerId;
use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

use super::{
    census::{Counts, Events},
    seals::{Cause, Sealed, Seals},
};
use crate::machine::sealing::Wait;

/// The histogram buckets in seconds, from 10 ms to a minute and a half.
const FAIL_OVER_BUCKETS: [f64; 14] = [
    0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0, 30.0, 90.0,
];

/// All nodes, each with the reason why it is sidelined, if it is.
pub(crate) type Sidelines = BTreeMap<BrokerId, Option<Sideline>>;

pub(crate) struct Metrics {
    active: IntGauge,
    fenced: IntGauge,
    leaderless: IntGauge,
    under_replicated: IntGauge,
    under_min_isr: IntGauge,
    waiting: IntGaugeVec,
    sidelined: IntGaugeVec,
    isr_changes: IntCounterVec,
    seals: IntCounterVec,
    lossy: IntCounter,
    fail_over: Histogram,
}

// === impl Metrics ===

impl Metrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            active: metric!(registry, IntGauge "mainstem_controller_active",
                "1 if this node is the active controller, otherwise 0"
            )?,
            fenced: metric!(registry, IntGauge "mainstem_cluster_fenced_brokers",
                "Fenced brokers: those whose session has ended"
            )?,
            leaderless: metric!(registry, IntGauge "mainstem_cluster_leaderless_partitions",
                "Offline partitions: those without a leader"
            )?,
            under_replicated: metric!(registry,
                IntGauge "mainstem_cluster_under_replicated_partitions",
                "Under-replicated partitions: those with fewer in-sync replicas than the \
                 replication factor"
            )?,
            under_min_isr: metric!(registry, IntGauge "mainstem_cluster_under_min_isr_partitions",
                "Partitions with fewer in-sync replicas than min.insync.replicas"
            )?,
            waiting: metric!(registry, IntGaugeVec "mainstem_controller_seals_waiting" ["for"],
                "Unplanned segment seals (leader fail-overs) in flight, by what they are waiting \
                 for"
            )?,
            sidelined: metric!(registry,
                IntGaugeVec "mainstem_cluster_sidelined" ["node", "reason", "evidence"],
                "1 while a node is sidelined for a `cut` or a `slow_disk`"
            )?,
            isr_changes: metric!(registry,
                IntCounterVec "mainstem_cluster_isr_changes_total" ["change"],
                "ISR changes: `shrink` or `expand`"
            )?,
            seals: metric!(registry, IntCounterVec "mainstem_controller_seals_total" ["cause"],
                "Completed segment seals, by cause; `planned` seals are started by the partition \
                 leader"
            )?,
            lossy: metric!(registry, IntCounter "mainstem_cluster_lossy_seals_total",
                "Unclean segment seals, which may have lost acknowledged records"
            )?,
            fail_over: metric!(registry, Histogram "mainstem_controller_fail_over_seconds",
                "Leader fail-over time, from the start of an unplanned seal until the next \
                 segment opens",
                buckets = FAIL_OVER_BUCKETS
            )?,
        })
    }

    pub(crate) fn shown(&self, counts: Counts, seals: &Seals) {
        self.active.set(1);
        self.count(counts);
        let waits = seals.waits();
        for wait in WAITS {
            let count = waits.get(&wait).copied().unwrap_or(0);
            let label = self.waiting.with_label_values(&[name_of_wait(wait)]);
            label.set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }

    /// Resets the gauges when this node stops being the controller.
    pub(crate) fn resigned(&self) {
        self.active.set(0);
        self.count(Counts::default());
        self.waiting.reset();
        self.sidelined.reset();
    }

    pub(crate) fn sidelined(&self, nodes: &Sidelines) {
        self.sidelined.reset();
        for (node, why) in nodes {
            let reason = why.as_ref().map_or("", Sideline::name);
            let evidence = why.as_ref().map(Sideline::to_string).unwrap_or_default();
            let labels = [&node.to_string(), reason, &evidence];
            let gauge = self.sidelined.with_label_values(&labels);
            gauge.set(i64::from(why.is_some()));
        }
    }

    fn count(&self, counts: Counts) {
        let set = |gauge: &IntGauge, count: u64| {
            gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        };
        set(&self.fenced, counts.fenced_brokers);
        set(&self.leaderless, counts.leaderless);
        set(&self.under_replicated, counts.under_replicated);
        set(&self.under_min_isr, counts.under_min_isr);
    }

    /// Adds the events that were seen in the images to the counters.
    pub(crate) fn happened(&self, events: Events) {
        let changes = [
            ("shrink", events.isr_shrinks),
            ("expand", events.isr_expansions),
        ];
        for (change, count) in changes {
            self.isr_changes.with_label_values(&[change]).inc_by(count);
        }
        let planned = self.seals.with_label_values(&["planned"]);
        planned.inc_by(events.planned_seals);
        self.lossy.inc_by(events.lossy_seals);
    }

    pub(crate) fn sealed(&self, sealed: &Sealed) {
        let cause = self.seals.with_label_values(&[name_of_cause(sealed.cause)]);
        cause.inc();
        self.fail_over.observe(sealed.took.as_secs_f64());
    }
}

const WAITS: [Wait; 6] = [
    Wait::Answers,
    Wait::Eligible,
    Wait::Unverified,
    Wait::Lost,
    Wait::Copies,
    Wait::Placement,
];

fn name_of_wait(wait: Wait) -> &'static str {
    match wait {
        Wait::Answers => "answers",
        Wait::Eligible => "eligible",
        Wait::Unverified => "unverified",
        Wait::Lost => "lost",
        Wait::Copies => "copies",
        Wait::Placement => "placement",
    }
}

fn name_of_cause(cause: Cause) -> &'static str {
    match cause {
        Cause::LeaderLost => "leader_lost",
        Cause::LeaderRestarted => "leader_restarted",
        Cause::LeaderDeclaredLost => "leader_declared_lost",
        Cause::Requested => "requested",
    }
}
