//! Reports the partitions whose fail-over waits because all their live replicas have crashed (R47).
//!
//! Such a wait lasts minutes, and all running nodes are healthy meanwhile. Only an operator can end
//! the wait sooner, so the report names the brokers to start.

use std::collections::BTreeSet;

use mainstem_metadata::{Image, SegmentRecord, SegmentState};
use mainstem_record::BrokerId;

/// Returns the offline brokers that the seal of `segment` waits for because no verified replica has
/// certified the end (R47).
fn awaited_by(image: &Image, segment: &SegmentRecord) -> Vec<BrokerId> {
    if segment.state != SegmentState::Sealing {
        return Vec::new();
    }
    let is_offline = |id: &BrokerId| image.brokers.get(id).is_some_and(|broker| broker.fenced);
    let eligible = segment.isr.iter().chain(&segment.elr);
    let (offline, live): (Vec<_>, Vec<_>) =
        eligible.map(|member| member.broker).partition(is_offline);
    if !live.is_empty() && live.iter().all(|id| segment.unverified.contains(id)) {
        offline
    } else {
        Vec::new()
    }
}

/// Returns the line for [`crate::Core::degraded`], or `None` if no partition waits.
pub(crate) fn describe_wait(image: &Image) -> Option<String> {
    // A cluster whose brokers are all online is spared the visit of every partition.
    let is_any_offline = image
        .brokers
        .values()
        .any(|broker| broker.fenced && !broker.removed);
    if !is_any_offline {
        return None;
    }

    let mut partitions = 0;
    let mut awaited = BTreeSet::new();
    for segment in image
        .partitions()
        .filter_map(|(_, _, record)| record.active())
    {
        let offline = awaited_by(image, segment);
        if !offline.is_empty() {
            partitions += 1;
            awaited.extend(offline);
        }
    }

    let nodes: Vec<String> = awaited.iter().map(|id| format!("node {id}")).collect();
    (partitions > 0).then(|| {
        format!(
            "partitions: {partitions} without a leader, because their live replicas have crashed; \
             start {}, or they continue behind a gap after unclean.recovery.timeout.ms",
            nodes.join(" and ")
        )
    })
}
