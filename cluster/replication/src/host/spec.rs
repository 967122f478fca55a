//! What the log is told of a partition, as an image has it.

use mainstem_log::{Commit, PartitionSpec, Role, SegmentSpec};
use mainstem_metadata::{Image, PartitionRecord, SegmentRecord, SegmentState};
use mainstem_record::{BrokerId, Member, PartitionId};

/// Whether `broker` is to hold anything of a partition.
pub(super) fn is_hosted(record: &PartitionRecord, broker: BrokerId) -> bool {
    let mut segments = record.segments.iter();
    segments.any(|segment| segment.replicas.contains(&broker))
}

/// What the log is told of a segment that is, or is not, to be had here.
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

/// Whether a segment is to be had here when the log opens: an open one by its replicas, a sealed one
/// if this life has all of it for certain (R3, R34). What else is there of a sealed one is not read
/// before it is verified.
pub(super) fn is_held(image: &Image, segment: &SegmentRecord, me: Member) -> bool {
    if segment.state.is_open() {
        return segment.replicas.contains(&me.broker);
    }
    let mut complete = segment.complete.iter();
    complete.any(|copy| copy.member() == me) && image.is_current(me)
}

/// The role of the log while the open segment is as `segment`; `fenced` for a machine that has
/// stopped.
pub(super) fn role_in(segment: &SegmentRecord, me: Member, fenced: bool) -> Role {
    let holds = segment.replicas.contains(&me.broker);
    if segment.state != SegmentState::Active || !holds || fenced {
        return Role::Fenced;
    }
    if segment.leader_member() == me {
        return Role::Leader(commit_of(segment));
    }
    // Led by another life of this broker: it is about to be sealed (R5).
    if segment.leader == me.broker {
        return Role::Fenced;
    }
    Role::Follower
}

/// Who decides what is committed: the log itself where no other replica can be in sync.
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
    let is_remote = holders.any(|it| it.broker != me.broker && image.is_current(it));
    is_remote || record.is_tiered(last)
}

/// What a log is opened with.
pub(super) fn partition_spec(
    image: &Image,
    (id, record): (PartitionId, &PartitionRecord),
    me: Member,
    (settings, recruited): (mainstem_log::PartitionSettings, bool),
) -> PartitionSpec {
    let segments = record.segments.iter().map(|segment| {
        let recruit = recruited && segment.state.is_open();
        segment_spec(segment, recruit || is_held(image, segment, me))
    });
    let role = match record.active().map(|open| role_in(open, me, false)) {
        // It takes up its role when the log is open, which refuses that as long as it does not know what
        // came before the segment: it would take repeats for new (`Host::take_role`).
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
