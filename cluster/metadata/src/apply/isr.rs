//! Applies the commands that change the in-sync replicas (ISR) and the eligible replicas (ELR) of
//! active segments (R7, R13, R15, R18-R21).

use std::collections::BTreeSet;

use mainstem_record::{BrokerId, Member, PartitionId, SegmentId};

use super::{brokers::check_incarnation, find_partition, partition_mut};
use crate::{
    command::{AlterIsr, ApplyError, BeginSeal, EvictReplica},
    image::{Image, PartitionRecord, SegmentRecord, SegmentState},
    rules::Rule,
};

/// Applies one entry of [`Command::AlterIsr`](crate::Command::AlterIsr).
pub(super) fn alter(image: &mut Image, change: &AlterIsr) -> Result<u32, ApplyError> {
    let partition = find_partition(image, change.partition)?;
    let segment = open_segment(partition, change.segment)?;
    check_version(segment, change.version, Rule::ISR_CHANGE_AT_VERSION)?;
    check_state(segment, SegmentState::Active)?;
    check_distinct(&change.isr)?;

    let mut isr = Vec::with_capacity(change.isr.len());
    for member in &change.isr {
        if !segment.replicas.contains(&member.broker) {
            return Err(ApplyError::NotReplica {
                broker: member.broker,
            });
        }
        isr.push(current_incarnation(
            image,
            *member,
            Rule::ISR_MEMBERS_CURRENT,
        )?);
    }

    let leader = segment.leader_member();
    if !isr.contains(&leader) {
        return Err(ApplyError::LeaderNotInSync { leader });
    }

    let segment = open_mut(image, change.partition)?;
    // The leader has verified that each added member has reached the high watermark (R46). A
    // proposal of an unchanged ISR verifies all members.
    let joins = |member: &&Member| !segment.isr.contains(member);
    let is_same = isr.len() == segment.isr.len() && !isr.iter().any(|member| joins(&member));
    let verified: Vec<BrokerId> = isr
        .iter()
        .filter(|member| is_same || joins(member))
        .map(|member| member.broker)
        .collect();
    segment
        .unverified
        .retain(|broker| !verified.contains(broker));

    set(segment, isr);
    Ok(segment.version)
}

/// Applies one entry of [`Command::EvictReplicas`](crate::Command::EvictReplicas).
pub(super) fn evict(image: &mut Image, eviction: &EvictReplica) -> Result<u32, ApplyError> {
    let partition = find_partition(image, eviction.partition)?;
    let segment = open_segment(partition, eviction.segment)?;
    check_version(segment, eviction.version, Rule::ISR_CHANGE_AT_VERSION)?;
    check_state(segment, SegmentState::Active)?;
    let member = eviction.member;
    if !segment.isr.contains(&member) {
        return Err(ApplyError::NotInSync { member });
    }
    let leader = segment.leader_member();
    if leader == member && Rule::NEVER_EVICT_LEADER.holds() {
        return Err(ApplyError::LeaderNotInSync { leader });
    }
    let left = without(&segment.isr, member.broker).unwrap_or_default();
    let segment = open_mut(image, eviction.partition)?;
    set(segment, left);
    Ok(segment.version)
}

/// Applies one entry of [`Command::BeginSeal`](crate::Command::BeginSeal).
pub(super) fn begin_seal(image: &mut Image, seal: &BeginSeal) -> Result<u32, ApplyError> {
    let partition = find_partition(image, seal.partition)?;
    let segment = open_segment(partition, seal.segment)?;
    check_version(segment, seal.version, Rule::BEGIN_SEAL_AT_VERSION)?;
    check_state(segment, SegmentState::Active)?;
    let segment = open_mut(image, seal.partition)?;
    *segment = sealing(segment);
    Ok(segment.version)
}

/// Returns a copy of the segment in the state `Sealing`.
pub(super) fn sealing(segment: &SegmentRecord) -> SegmentRecord {
    let mut after = segment.clone();
    after.state = SegmentState::Sealing;
    bump(&mut after);
    after
}

/// Increments the segment's version (R7).
pub(super) fn bump(segment: &mut SegmentRecord) {
    if Rule::CHANGE_RAISES_VERSION.holds() {
        segment.version = segment.version.saturating_add(1);
    }
}

/// Replaces the ISR of an active segment, and updates the ELR to match (R19).
pub(super) fn set(segment: &mut SegmentRecord, isr: Vec<Member>) {
    if isr.len() < segment.min_insync_count() {
        if Rule::SMALL_ISR_FILLS_ELR.holds() {
            let leavers = segment.isr.iter().filter(|member| !isr.contains(member));
            segment.elr.extend(leavers);
        }
    } else {
        if Rule::LARGE_ISR_EMPTIES_ELR.holds() {
            segment.elr.clear();
        }
        segment.lost.clear();
    }
    let has_stayed = |member: &Member| isr.iter().any(|stayed| stayed.broker == member.broker);
    segment.elr.retain(|member| !has_stayed(member));
    segment.isr = isr;
    forget_ineligible(segment);
    bump(segment);
}

/// Removes the brokers that have left both the ISR and the ELR of an active segment from the
/// unverified set, so that no seal waits for such a broker (R46).
fn forget_ineligible(segment: &mut SegmentRecord) {
    let mut unverified = std::mem::take(&mut segment.unverified);
    unverified.retain(|broker| segment.is_eligible(*broker));
    segment.unverified = unverified;
}

/// Returns `members` without `broker`, or `None` if `broker` is not a member.
pub(super) fn without(members: &[Member], broker: BrokerId) -> Option<Vec<Member>> {
    let left: Vec<Member> = members
        .iter()
        .copied()
        .filter(|member| member.broker != broker)
        .collect();
    (left.len() < members.len()).then_some(left)
}

/// Changes the `min_insync` of an open segment (R13).
pub(super) fn set_min_insync(segment: &mut SegmentRecord, min_insync: i16) {
    let is_lower = min_insync < segment.min_insync;
    segment.min_insync = min_insync;
    if segment.state == SegmentState::Active && is_lower {
        if Rule::LOWER_MIN_EMPTIES_ELR.holds() {
            segment.elr.clear();
            forget_ineligible(segment);
        }
        if segment.isr.len() >= segment.min_insync_count() {
            segment.lost.clear();
        }
    }
    bump(segment);
}

/// Returns the partition's open segment, or an error if the open segment is not `id`.
pub(super) fn open_segment(
    partition: &PartitionRecord,
    id: SegmentId,
) -> Result<&SegmentRecord, ApplyError> {
    let open = partition.active();
    let current = open.map(|open| open.id);
    open.filter(|open| open.id == id)
        .ok_or(ApplyError::StaleSegment { current })
}

pub(super) fn open_mut(
    image: &mut Image,
    id: PartitionId,
) -> Result<&mut SegmentRecord, ApplyError> {
    let last = partition_mut(image, id)?.segments.back_mut();
    last.ok_or(ApplyError::UnknownPartition)
}

/// Checks that the segment still has the version that the proposer saw.
pub(super) fn check_version(
    segment: &SegmentRecord,
    version: u32,
    rule: Rule,
) -> Result<(), ApplyError> {
    if segment.version != version && rule.holds() {
        return Err(ApplyError::StaleVersion {
            current: segment.version,
        });
    }
    Ok(())
}

pub(super) fn check_state(segment: &SegmentRecord, state: SegmentState) -> Result<(), ApplyError> {
    if segment.state == state {
        return Ok(());
    }
    Err(ApplyError::WrongState {
        state: segment.state,
    })
}

/// Checks that no broker is named twice.
pub(super) fn check_distinct(members: &[Member]) -> Result<(), ApplyError> {
    let brokers: BTreeSet<BrokerId> = members.iter().map(|member| member.broker).collect();
    if brokers.len() < members.len() {
        return Err(ApplyError::InvalidMembers);
    }
    Ok(())
}

/// Returns `member` if it is the broker's current incarnation, and an error otherwise. If `rule` is
/// switched off, returns the current incarnation instead of the error.
pub(super) fn current_incarnation(
    image: &Image,
    member: Member,
    rule: Rule,
) -> Result<Member, ApplyError> {
    match check_incarnation(image, member) {
        Ok(_) => Ok(member),
        Err(rejected) if rule.holds() => Err(rejected),
        Err(rejected) => image.member(member.broker).ok_or(rejected),
    }
}
