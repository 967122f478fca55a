//! Translates a partition's record in the image into the specification that the log is opened with.

use mainstem_log::{Commit, PartitionSpec, Role, SegmentSpec};
use mainstem_metadata::{Image, PartitionRecord, SegmentRecord, SegmentState};
use mainstem_record::{BrokerId, Member, PartitionId};

/// Whether `broker` is to hold anything of a partition.
pub(super) fn is_hosted(record: &PartitionRecord, broker: BrokerId) -> bool {
    record
        .segments
        .iter()
        .any(|segment| segment.replicas.contains(&broker))
}

/// Returns the log's specification of a segment. `held` says whether this node holds the segment.
pub(super) fn segment_spec(segment: &SegmentRecord, held: bool) -> SegmentSpec {
    let is_compacted = segment.compaction.is_some();
    SegmentSpec {
        id: segment.id,
        base: segment.base,
        epoch: segment.epoch,
        end: segment.end,
        compacted_from: is_compacted.then(|| segment.first_epoch()),
        held,
    }
}

/// Returns whether this node holds a segment when the log opens. Every replica holds an open
/// segment. A sealed segment is held only if this incarnation is listed as complete (R3, R34), and
/// any other local file of a sealed segment is not read until it is verified.
pub(super) fn is_held(image: &Image, segment: &SegmentRecord, me: Member) -> bool {
    if segment.state.is_open() {
        return segment.replicas.contains(&me.broker);
    }
    segment.complete.iter().any(|copy| copy.member() == me) && image.is_current(me)
}

/// Returns the log's role for the open segment `segment`. `fenced` is true if the state machine has
/// stopped.
pub(super) fn role_in(segment: &SegmentRecord, me: Member, fenced: bool) -> Role {
    let holds = segment.replicas.contains(&me.broker);
    if segment.state != SegmentState::Active || !holds || fenced {
        return Role::Fenced;
    }
    if segment.leader_member() == me {
        return Role::Leader(commit_of(segment));
    }
    // Another incarnation of this broker leads the segment, which is about to be sealed (R5).
    if segment.leader == me.broker {
        return Role::Fenced;
    }
    Role::Follower
}

/// Returns who decides which records are committed. The log decides by itself if there is no other
/// replica.
pub(super) fn commit_of(segment: &SegmentRecord) -> Commit {
    match segment.replicas.len() {
        0 | 1 => Commit::Own,
        _ => Commit::External,
    }
}

/// Whether other brokers or the store have the last sealed records, and with them the producer state.
pub(super) fn follows_remote_segment(image: &Image, record: &PartitionRecord, me: Member) -> bool {
    let has_records = |sealed: &&SegmentRecord| sealed.end.is_some_and(|end| end > sealed.base);
    let last = record.segments.iter().rev().find(has_records);
    let Some(last) = last else {
        return record.tiered_range().is_some();
    };
    let mut holders = last.complete.iter().map(|copy| copy.member());
    let is_remote = holders.any(|holder| holder.broker != me.broker && image.is_current(holder));
    is_remote || record.is_tiered(last)
}

/// Returns the specification that a partition's log is opened with.
pub(super) fn partition_spec(
    image: &Image,
    id: PartitionId,
    record: &PartitionRecord,
    me: Member,
    settings: mainstem_log::PartitionSettings,
    recruited: bool,
) -> PartitionSpec {
    let segments = record.segments.iter().map(|segment| {
        let recruit = recruited && segment.state.is_open();
        segment_spec(segment, recruit || is_held(image, segment, me))
    });
    let role = match record.active().map(|open| role_in(open, me, false)) {
        // `Host::take_role` sets the leader's role once the log is open. The log rejects that role
        // while it lacks the producer state at the segment's base, because it would treat
        // duplicates as new records.
        None | Some(Role::Leader(Commit::External)) => Role::Fenced,
        Some(Role::Leader(Commit::Own)) if follows_remote_segment(image, record, me) => {
            Role::Fenced
        }
        Some(role) => role,
    };
    PartitionSpec {
        id,
        name: image.partition_name(id),
        log_start: record.log_start,
        tier_end: record.tier_end(),
        segments: segments.collect(),
        settings,
        role,
    }
}
