//! Applies the commands that seal a segment and open the next one (R26-R29, R36, R37, R47).

use std::{collections::BTreeSet, ops::Range};

use mainstem_record::{
    BrokerId, LeaderEpoch, Member, Offset, PartitionId, TimestampMs, UNCLEAN_GAP,
};

use super::{
    ANSWERS_MAX, REPLICAS_MAX,
    brokers::check_incarnation,
    find_partition,
    isr::{bump, check_distinct, check_state, check_version, current_incarnation, open_segment},
    partition_mut,
};
use crate::{
    FeatureLevel,
    command::{
        Answer, ApplyError, CommitSeal, NextSegment, Opened, SealAndOpen, SealAndOpenSingle,
    },
    image::{Complete, Image, PartitionRecord, SegmentFlush, SegmentRecord, SegmentState},
    rules::Rule,
};

/// The validated values with which an open segment is sealed.
struct SealedEnd {
    end: Offset,
    bytes: u64,
    max_timestamp: TimestampMs,
    stored_ms: Option<i64>,
    digest: Option<[u8; 16]>,
    complete: Vec<Complete>,
    lossy: bool,
}

/// Applies one entry of [`Command::SealAndOpen`](crate::Command::SealAndOpen).
pub(super) fn seal_and_open(image: &mut Image, seal: &SealAndOpen) -> Result<Opened, ApplyError> {
    let partition = find_partition(image, seal.partition)?;
    let segment = open_segment(partition, seal.segment)?;
    check_version(segment, seal.version, Rule::ROLL_AT_VERSION)?;
    if Rule::ROLL_AT_VERSION.holds() {
        check_state(segment, SegmentState::Active)?;
    }

    let have = segment.isr.len();
    let need = segment.min_insync_count();
    if have < need && Rule::ROLL_NEEDS_MIN_INSYNC.holds() {
        return Err(ApplyError::TooFewMembers { have, need });
    }

    let mut complete = Vec::with_capacity(have);
    for member in &segment.isr {
        complete.push(current_incarnation(image, *member, Rule::ROLL_AT_VERSION)?);
    }
    let ending = SealedEnd {
        end: seal.end,
        bytes: seal.bytes,
        max_timestamp: seal.max_timestamp,
        stored_ms: seal.stored_ms,
        digest: seal.digest,
        complete: completed(&complete, &seal.durable),
        lossy: false,
    };

    let next = next_segment(image, seal.partition, segment, &seal.next)?;
    end(image, seal.partition, ending, next)
}

/// Applies one entry of [`Command::CommitSeal`](crate::Command::CommitSeal).
pub(super) fn commit(image: &mut Image, commit: &CommitSeal) -> Result<Opened, ApplyError> {
    let partition = find_partition(image, commit.partition)?;
    let segment = check_sealing(partition, commit)?;
    let complete = check_complete(image, segment, commit)?;
    if !is_certified(image, segment, commit) && Rule::END_IS_CERTIFIED.holds() {
        return Err(ApplyError::NotCertified);
    }
    let next = next_segment(image, commit.partition, segment, &commit.next)?;
    end(
        image,
        commit.partition,
        ending(commit, &complete, false),
        next,
    )
}

/// Returns whether a current member of the ISR or the ELR has answered with a certificate at or
/// below the proposed end (R26 (c)).
fn is_certified(image: &Image, segment: &SegmentRecord, commit: &CommitSeal) -> bool {
    segment.isr.iter().chain(&segment.elr).any(|member| {
        image.is_current(*member)
            && find_answer(commit, *member).is_some_and(|answer| answer.certificate <= commit.end)
    })
}

/// Applies one entry of [`Command::UncleanRecover`](crate::Command::UncleanRecover).
pub(super) fn recover(image: &mut Image, recovery: &CommitSeal) -> Result<Opened, ApplyError> {
    let partition = find_partition(image, recovery.partition)?;
    let segment = check_sealing(partition, recovery)?;
    // An unverified replica's certificate stops the high watermark, but may be below the high
    // watermark (R47).
    let is_unverified = !segment.unverified.is_empty() && is_certified(image, segment, recovery);
    if Rule::RECOVERY_AWAITS_LOST.holds() && !is_unverified {
        check_nobody_decides(image, segment, recovery)?;
    }

    let complete = check_complete(image, segment, recovery)?;
    let largest = recovery.answers.iter().map(|answer| answer.leo).max();
    if !is_unverified && largest.is_some_and(|largest| largest != recovery.end) {
        return Err(ApplyError::InvalidRange);
    }

    let mut next = next_segment(image, recovery.partition, segment, &recovery.next)?;
    if Rule::RECOVERY_SKIPS_OFFSETS.holds() {
        // The base jumps over the offset floor in whole steps, which lets replicas recognise the
        // gap (R45).
        let below_floor = image
            .offset_floor
            .map_or(0, |floor| floor.0 - segment.base.0);
        let steps = (below_floor.max(1) - 1) / UNCLEAN_GAP + 1;
        next.base = segment.base.plus(steps.saturating_mul(UNCLEAN_GAP));
    }
    if image.feature_level >= FeatureLevel::V3 {
        // The epoch must not be below an epoch that a lost majority may have used (R45).
        next.epoch = next.epoch.max(image.epoch_floors.shared());
    }

    end(
        image,
        recovery.partition,
        ending(recovery, &complete, true),
        next,
    )
}

/// Applies one entry of [`Command::SealAndOpenSingle`](crate::Command::SealAndOpenSingle).
pub(super) fn single(image: &mut Image, seal: &SealAndOpenSingle) -> Result<Opened, ApplyError> {
    let partition = find_partition(image, seal.partition)?;
    let segment = open_segment(partition, seal.segment)?;
    check_version(segment, seal.version, Rule::ROLL_AT_VERSION)?;
    if !segment.replicas.contains(&seal.leader) {
        return Err(ApplyError::NotReplica {
            broker: seal.leader,
        });
    }

    let leader = Member::new(seal.leader, seal.leader_incarnation);
    let next = NextSegment {
        id: seal.next,
        replicas: vec![seal.leader],
        isr: vec![leader],
        leader,
        flush: SegmentFlush::Os,
    };
    let ending = SealedEnd {
        end: seal.end,
        bytes: seal.bytes,
        max_timestamp: seal.max_timestamp,
        stored_ms: None,
        digest: seal.digest,
        complete: completed(&[leader], &[leader]),
        lossy: false,
    };

    let next = next_segment(image, seal.partition, segment, &next)?;
    end(image, seal.partition, ending, next)
}

/// Checks that the segment is `Sealing` at the command's version (R26a), and that the answers and
/// complete copies are distinct and within the limit.
fn check_sealing<'a>(
    partition: &'a PartitionRecord,
    commit: &CommitSeal,
) -> Result<&'a SegmentRecord, ApplyError> {
    let segment = match partition.active() {
        // Without the rule, the command applies to the open segment even if it names a sealed one.
        Some(open) if !Rule::COMMIT_SEAL_AT_VERSION.holds() => open,
        _ => open_segment(partition, commit.segment)?,
    };
    check_version(segment, commit.version, Rule::COMMIT_SEAL_AT_VERSION)?;
    if Rule::COMMIT_SEAL_AT_VERSION.holds() {
        check_state(segment, SegmentState::Sealing)?;
    }
    let answered: Vec<Member> = commit.answers.iter().map(|answer| answer.member).collect();
    if answered.len() > ANSWERS_MAX || commit.complete.len() > ANSWERS_MAX {
        return Err(ApplyError::InvalidMembers);
    }
    check_distinct(&answered)?;
    check_distinct(&commit.complete)?;
    Ok(segment)
}

/// Returns the members that hold the whole segment. Each must have answered in its current
/// incarnation (R26b), and there must be enough of them (R26d).
fn check_complete(
    image: &Image,
    segment: &SegmentRecord,
    commit: &CommitSeal,
) -> Result<Vec<Member>, ApplyError> {
    let mut complete = Vec::with_capacity(commit.complete.len());
    for member in &commit.complete {
        let has_answered =
            find_answer(commit, *member).is_some_and(|answer| answer.leo >= commit.end);
        if !has_answered && Rule::ANSWERS_ARE_CURRENT.holds() {
            return Err(ApplyError::NotAnswered { member: *member });
        }
        complete.push(current_incarnation(
            image,
            *member,
            Rule::ANSWERS_ARE_CURRENT,
        )?);
    }
    let have = complete.len();
    let need = segment.min_insync_count();
    if have < need && Rule::SEAL_NEEDS_MIN_COPIES.holds() {
        return Err(ApplyError::TooFewMembers { have, need });
    }
    Ok(complete)
}

/// Checks that every replica that could certify the segment's end has restarted without its data or
/// was declared lost (R36).
fn check_nobody_decides(
    image: &Image,
    segment: &SegmentRecord,
    recovery: &CommitSeal,
) -> Result<(), ApplyError> {
    let eligible = image
        .current(&segment.isr)
        .chain(image.current(&segment.elr));
    if let Some(member) = eligible.into_iter().next() {
        return Err(ApplyError::StillEligible { member });
    }
    for lost in &segment.lost {
        let now = image.member(lost.broker);
        if now.and_then(|now| find_answer(recovery, now)).is_none() {
            return Err(ApplyError::LostNotAnswered {
                broker: lost.broker,
            });
        }
    }
    // An answer counts only if it comes from the broker's current incarnation.
    for answer in &recovery.answers {
        check_incarnation(image, answer.member)?;
    }
    Ok(())
}

fn find_answer(commit: &CommitSeal, member: Member) -> Option<&Answer> {
    let of_any_incarnation = !Rule::ANSWERS_ARE_CURRENT.holds();
    commit.answers.iter().find(|answer| {
        answer.member == member || (of_any_incarnation && answer.member.broker == member.broker)
    })
}

fn completed(members: &[Member], durable: &[Member]) -> Vec<Complete> {
    let complete = members.iter().map(|member| Complete {
        broker: member.broker,
        incarnation: member.incarnation,
        durable: durable.contains(member),
        corrupt: false,
    });
    complete.collect()
}

fn ending(commit: &CommitSeal, complete: &[Member], lossy: bool) -> SealedEnd {
    SealedEnd {
        end: commit.end,
        bytes: commit.bytes,
        max_timestamp: commit.max_timestamp,
        stored_ms: commit.stored_ms,
        digest: commit.digest,
        complete: completed(complete, &commit.durable),
        lossy,
    }
}

/// Builds the segment that follows `open`, whose ISR must be large enough and whose replicas must
/// not be declared lost (R26e). The caller sets the base offset.
fn next_segment(
    image: &Image,
    id: PartitionId,
    open: &SegmentRecord,
    next: &NextSegment,
) -> Result<SegmentRecord, ApplyError> {
    let partition = find_partition(image, id)?;
    if open.epoch == LeaderEpoch(i32::MAX) {
        return Err(ApplyError::InvalidRange);
    }
    if partition.segments.iter().any(|known| known.id == next.id) {
        return Err(ApplyError::SegmentIdTaken { id: next.id });
    }

    check_replicas(image, &next.replicas)?;
    check_distinct(&next.isr)?;
    for member in &next.isr {
        if !next.replicas.contains(&member.broker) {
            return Err(ApplyError::NotReplica {
                broker: member.broker,
            });
        }
        match check_incarnation(image, *member) {
            Err(ApplyError::DeclaredLost { .. }) if !Rule::NEXT_ISR_NOT_LOST.holds() => {}
            checked => checked.map(|_| ())?,
        }
    }

    let leader = next.leader;
    if !next.isr.contains(&leader) {
        return Err(ApplyError::LeaderNotInSync { leader });
    }
    let broker = image.brokers.get(&leader.broker);
    if broker.is_some_and(|broker| broker.fenced && !broker.lost) {
        return Err(ApplyError::Fenced {
            broker: leader.broker,
        });
    }

    let topic = image
        .topic_by_id(id.topic)
        .ok_or(ApplyError::UnknownTopic)?;
    let record = SegmentRecord {
        min_insync: topic.min_insync(&image.broker_configs),
        ..opened(next, open.epoch.next())
    };
    let have = next.isr.len();
    let need = record.min_insync_count();
    if have < need && Rule::NEXT_ISR_LARGE_ENOUGH.holds() {
        return Err(ApplyError::TooFewMembers { have, need });
    }

    Ok(record)
}

/// Returns an empty active segment at offset 0.
pub(super) fn opened(next: &NextSegment, epoch: LeaderEpoch) -> SegmentRecord {
    SegmentRecord {
        id: next.id,
        base: Offset::ZERO,
        end: None,
        epoch,
        version: 0,
        state: SegmentState::Active,
        leader: next.leader.broker,
        leader_incarnation: next.leader.incarnation,
        replicas: next.replicas.clone(),
        isr: next.isr.clone(),
        elr: vec![],
        lost: vec![],
        unverified: vec![],
        flush: next.flush,
        reserved_end: None,
        complete: vec![],
        lossy: false,
        min_insync: 1,
        bytes: 0,
        max_timestamp: TimestampMs::NONE,
        stored_ms: None,
        digest: None,
        compaction: None,
    }
}

/// Checks that the replicas are distinct, registered brokers that are not declared lost.
pub(super) fn check_replicas(image: &Image, replicas: &[BrokerId]) -> Result<(), ApplyError> {
    let distinct: BTreeSet<BrokerId> = replicas.iter().copied().collect();
    if replicas.is_empty() || replicas.len() > REPLICAS_MAX || distinct.len() < replicas.len() {
        let asked = i16::try_from(replicas.len()).unwrap_or(i16::MAX);
        return Err(ApplyError::InvalidReplicationFactor { asked });
    }

    for broker in replicas {
        let known = image
            .brokers
            .get(broker)
            .filter(|node| !node.roles.gateway)
            .ok_or(ApplyError::UnknownBroker { broker: *broker })?;
        if known.lost && Rule::NEXT_ISR_NOT_LOST.holds() {
            return Err(ApplyError::DeclaredLost { broker: *broker });
        }
    }
    Ok(())
}

/// Seals the open segment and opens `next`, either at the sealed end or at the base that an unclean
/// recovery has chosen.
fn end(
    image: &mut Image,
    id: PartitionId,
    ending: SealedEnd,
    mut next: SegmentRecord,
) -> Result<Opened, ApplyError> {
    let partition = find_partition(image, id)?;
    let open = partition
        .active()
        .ok_or(ApplyError::StaleSegment { current: None })?;
    let has_room = open.base <= Offset(i64::MAX - UNCLEAN_GAP);
    if ending.end < open.base || !has_room || ending.end > open.base.plus(UNCLEAN_GAP) {
        return Err(ApplyError::InvalidRange);
    }

    next.base = next.base.max(ending.end).max(partition.log_start);
    let base = open.base;
    // A consumer below the log start is reset, by default to the end, and would skip new records.
    let keeps_log_start = image.feature_level >= FeatureLevel::V3;

    let leads_on = image.feature_level >= FeatureLevel::V5
        && next.leader_member() == open.leader_member()
        && !ending.lossy;
    let led_since = leads_on.then_some(partition.led_since.unwrap_or(open.epoch));

    let partition = partition_mut(image, id)?;
    partition.led_since = led_since;
    if let Some(restored) = &mut partition.restored
        && let Some(raised) = restored.raised_base.take()
        && next.base == restored.base
    {
        (next.base, restored.base) = (raised, raised);
    }

    // An unclean recovery can end a segment before the reserved offsets that it has skipped.
    let is_kept = |gap: &Range<Offset>| gap.start < base || gap.end <= ending.end;
    partition.restore_gaps.retain(is_kept);
    partition.power_cut_gap.take_if(|gap| !is_kept(gap));
    if ending.end < partition.log_start {
        // The lost records and all earlier records were already deleted.
        partition.segments = crate::Chain::default();
    } else if let Some(last) = partition.segments.back_mut() {
        if last.base == ending.end {
            partition.segments.pop_back();
            // The lost records followed the previous segment.
            if let Some(before) = partition.segments.back_mut() {
                before.lossy |= ending.lossy;
            }
        } else {
            seal(last, ending);
        }
    }

    if partition.segments.is_empty() {
        if partition.tiered_range().is_none() {
            if !keeps_log_start {
                partition.log_start = next.base;
            }
        } else if next.base > base {
            partition.record_hole(base, &next);
        }
    }

    let opened = Opened {
        partition: id,
        segment: next.id,
        base: next.base,
        epoch: next.epoch,
        version: next.version,
    };
    partition.segments.push_back(next);
    Ok(opened)
}

fn seal(segment: &mut SegmentRecord, ending: SealedEnd) {
    segment.state = SegmentState::Sealed;
    segment.end = Some(ending.end);
    segment.bytes = ending.bytes;
    segment.max_timestamp = ending.max_timestamp;
    segment.stored_ms = ending.stored_ms;
    segment.digest = ending.digest;
    segment.lossy = ending.lossy;
    let recruited = ending.complete.iter().map(|copy| copy.broker);
    let recruited: Vec<BrokerId> = recruited
        .filter(|broker| !segment.replicas.contains(broker))
        .collect();
    segment.replicas.extend(recruited);
    segment.complete = ending.complete;
    segment.isr.clear();
    segment.elr.clear();
    segment.unverified.clear();
    segment.reserved_end = None;
    if !ending.lossy {
        segment.lost.clear();
    }
    bump(segment);
}
