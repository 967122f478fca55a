//! Detects a cluster that has given up nodes and cannot serve with the remaining ones, so that
//! brokers report themselves as not ready.

use mainstem_metadata::{Image, SegmentRecord, SegmentState};

/// Returns the reason why no client can be served, with advice for the operator. That is the case
/// if a partition of an internal topic, or every other partition, lacks brokers or awaits an
/// unclean recovery. The text names no topic, because anyone may read `/readyz`.
pub(crate) fn unready_because(image: &Image) -> Option<String> {
    if !image.brokers.values().any(|broker| broker.lost) {
        return None;
    }

    let have = image
        .brokers
        .values()
        .filter(|broker| broker.roles.broker && !broker.lost)
        .count();
    let is_stranded = |open: &&SegmentRecord| {
        let is_unclean = open.isr.is_empty() && open.elr.is_empty();
        open.state == SegmentState::Sealing && (is_unclean || have < open.min_insync_count())
    };

    let mut stranded = Vec::new();
    let mut is_internal = false;
    let mut serves_any = false;
    for (_, topic, record) in image.partitions() {
        let open = record.active().filter(is_stranded);
        is_internal |= topic.internal && open.is_some();
        serves_any |= !topic.internal && open.is_none();
        stranded.extend(open);
    }

    if serves_any && !is_internal {
        return None;
    }

    let need = stranded.iter().map(|open| open.min_insync_count()).max()?;

    let mut awaited = stranded
        .iter()
        .flat_map(|open| &open.lost)
        .map(|member| member.broker);
    let advice = match awaited.find(|id| image.brokers.get(id).is_some_and(|broker| broker.fenced))
    {
        Some(id) => format!("start broker {id}, or give it up with `mainstem cluster remove {id}`"),
        None if have < need => format!(
            "min.insync.replicas needs {need} brokers and the cluster has {have}; start new brokers \
             with empty data directories"
        ),
        None => "their recovery is in progress".to_owned(),
    };

    let count = stranded.len();
    Some(format!("{count} partition(s) have no leader: {advice}"))
}
