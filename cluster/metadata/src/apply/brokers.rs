//! Applies the commands that change a broker's incarnation (R1-R5), change its session (R19-R21) or
//! declare the broker lost (R38).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_record::{
    BrokerId, Incarnation, Member, Offset, PartitionId, SegmentId, TopicId, UNCLEAN_GAP,
};

use super::{HOST_BYTES_MAX, LISTENERS_MAX, PEER_BYTES_MAX, isr, partition_mut};
use crate::{
    FeatureLevel,
    command::{Applied, ApplyError, Command},
    image::{
        Broker, BrokerAttributes, DiskState, Endpoint, Image, SegmentFlush, SegmentRecord,
        SegmentState, Sideline,
    },
    rules::Rule,
};

/// The data that a broker provably kept from its previous incarnation (R2).
#[derive(Clone, Copy, Debug)]
struct RestartProof {
    /// True if the broker kept every record that it acknowledged.
    intact: bool,
    /// True if the broker kept every record that it synced.
    synced: bool,
}

/// Applies [`Command::RegisterBroker`].
pub(super) fn register(image: &mut Image, command: &Command) -> Result<Applied, ApplyError> {
    let Command::RegisterBroker {
        broker: id,
        directory_id,
        expected,
        listeners,
        peer,
        roles,
        intact,
        directory_life,
        request,
    } = command
    else {
        // The caller has matched the variant. The command is passed whole because it has many
        // fields.
        return Err(ApplyError::InvalidCount);
    };

    let before = image.brokers.get(id);
    if roles.gateway || image.gateway(*id).is_some() {
        return Err(ApplyError::RoleConflict { node: *id });
    }

    let current = before.map(|broker| broker.incarnation);
    if let Some(before) = before
        && is_repeated(before, command)
    {
        return Ok(Applied::Registered {
            incarnation: before.incarnation,
        });
    }
    if current != *expected && Rule::REGISTER_ONCE_PER_START.holds() {
        return Err(ApplyError::StaleIncarnation { current });
    }

    if before.is_some_and(|broker| broker.removed && broker.directory_id == *directory_id) {
        return Err(ApplyError::Removed { node: *id });
    }
    check_addresses(*id, listeners, peer.as_deref())?;

    // Two nodes that run on copies of one data directory would both claim the same replicas.
    let owner = image
        .brokers
        .values()
        .find(|broker| broker.directory_id == *directory_id);
    if let Some(owner) = owner.filter(|owner| owner.id != *id) {
        return Err(ApplyError::DirectoryTaken { owner: owner.id });
    }

    let proof = before.map_or(RestartProof::NONE, |before| {
        RestartProof::of(
            before,
            before.directory_id == *directory_id,
            *intact,
            *directory_life,
        )
    });

    let last = current.map_or(image.incarnation_floor, |current| current.0);
    let incarnation = Incarnation(last.saturating_add(1));
    let broker = Broker {
        id: *id,
        incarnation,
        directory_id: *directory_id,
        listeners: listeners.clone(),
        peer: peer.clone(),
        roles: *roles,
        fenced: false,
        draining: false,
        lost: false,
        request: *request,
        decommissioning: before.is_some_and(|broker| broker.decommissioning && !broker.lost),
        removed: false,
        attributes: before
            .map(|broker| broker.attributes.clone())
            .unwrap_or_default(),
        disk: DiskState {
            fault: None,
            // Without the previous value, the disk would count as empty until the broker's first
            // report, and would attract replicas from equally full disks.
            free_percent: before
                .filter(|broker| broker.directory_id == *directory_id)
                .and_then(|broker| broker.disk.free_percent),
        },
        held_topics: BTreeSet::new(),
        holds_quiet: false,
        sideline: None,
    };
    image.brokers.insert(*id, broker);

    let now = Member::new(*id, incarnation);
    let may_be_short = directory_life.is_some() && image.feature_level >= FeatureLevel::V3;
    for_each_segment(image, |segment| {
        let mut after = names(segment, *id).then(|| restarted(segment, now, proof))??;
        // The broker is unverified only if it is still in the ISR or the ELR (R46).
        if may_be_short && after.is_eligible(*id) {
            unverify(&mut after, *id);
        } else if segment.is_eligible(*id) && !after.is_eligible(*id) {
            after.unverified.retain(|broker| broker != id);
        }
        Some(after)
    });

    Ok(Applied::Registered { incarnation })
}

/// Checks the id and the addresses that a node registers with.
pub(super) fn check_addresses(
    id: BrokerId,
    listeners: &BTreeMap<String, Endpoint>,
    peer: Option<&str>,
) -> Result<(), ApplyError> {
    let is_legal = |text: &str| !text.is_empty() && text.len() <= HOST_BYTES_MAX;
    let is_peer = |text: &str| !text.is_empty() && text.len() <= PEER_BYTES_MAX;
    if id.0 < 0
        || listeners.len() > LISTENERS_MAX
        || !listeners
            .iter()
            .all(|(name, at)| is_legal(name) && is_legal(&at.host))
        || !peer.is_none_or(is_peer)
    {
        return Err(ApplyError::InvalidEntries);
    }
    Ok(())
}

/// Returns whether `command` repeats the registration that created the broker's current
/// incarnation.
fn is_repeated(before: &Broker, command: &Command) -> bool {
    let Command::RegisterBroker {
        directory_id,
        request,
        ..
    } = command
    else {
        return false;
    };
    !request.is_nil()
        && before.request == *request
        && before.directory_id == *directory_id
        && !before.lost
        && Rule::REGISTER_ONCE_PER_START.holds()
}

impl RestartProof {
    /// The proof of a broker that may have lost everything.
    const NONE: Self = Self {
        intact: false,
        synced: false,
    };

    /// Returns the proof that a registration gives about the previous incarnation, `before`.
    fn of(
        before: &Broker,
        same_directory: bool,
        intact: Option<Incarnation>,
        directory_life: Option<Incarnation>,
    ) -> Self {
        if !same_directory || before.lost {
            return Self::NONE;
        }
        // Builds before format 3 stored no proofs, and assumed that all data was kept.
        let proves = |claimed: Option<Incarnation>| {
            before.request.is_nil()
                || claimed == Some(before.incarnation)
                || !Rule::INTACT_NEEDS_PROOF.holds()
        };
        let intact = proves(intact);
        Self {
            intact,
            synced: intact || proves(directory_life),
        }
    }

    /// Returns whether the broker kept every record that it acknowledged in segments with the flush
    /// policy `flush`.
    fn covers(self, flush: SegmentFlush) -> bool {
        self.intact || (self.synced && flush == SegmentFlush::Always)
    }
}

fn unverify(segment: &mut SegmentRecord, broker: BrokerId) {
    if !segment.unverified.contains(&broker) {
        segment.unverified.push(broker);
    }
}

/// Returns whether `broker` leads the open segment, or is in the segment's ISR, ELR, lost set or
/// complete copies.
fn names(segment: &SegmentRecord, broker: BrokerId) -> bool {
    let mut members = segment.isr.iter().chain(&segment.elr).chain(&segment.lost);
    (segment.state.is_open() && segment.leader == broker)
        || members.any(|member| member.broker == broker)
        || segment.complete.iter().any(|copy| copy.broker == broker)
}

/// Returns the segment after a broker has restarted as `now`, or `None` if the segment is
/// unchanged.
fn restarted(segment: &SegmentRecord, now: Member, proof: RestartProof) -> Option<SegmentRecord> {
    if segment.state.is_open() {
        return restarted_open(segment, now, proof);
    }
    let index = segment
        .complete
        .iter()
        .position(|copy| copy.broker == now.broker)?;
    let mut after = segment.clone();
    let copy = after.complete.get_mut(index)?;
    let is_kept = (proof.covers(segment.flush) && Rule::INTACT_KEEPS_ENTRIES.holds())
        || (proof.synced && copy.durable)
        || !Rule::UNCLEAN_LOSES_COPIES.holds();
    if is_kept {
        copy.incarnation = now.incarnation;
    } else {
        after.complete.remove(index);
    }
    Some(after)
}

fn restarted_open(
    segment: &SegmentRecord,
    now: Member,
    proof: RestartProof,
) -> Option<SegmentRecord> {
    let mut after = segment.clone();
    let covered = proof.covers(segment.flush);
    let keeps =
        |rule: Rule| (covered && Rule::INTACT_KEEPS_ENTRIES.holds()) || (!covered && !rule.holds());

    let was_isr = moved(&mut after.isr, now, keeps(Rule::UNCLEAN_LEAVES_ISR));
    let was_elr = moved(&mut after.elr, now, keeps(Rule::UNCLEAN_LEAVES_ELR));
    let has_left = (was_isr.is_some() && !keeps(Rule::UNCLEAN_LEAVES_ISR))
        || (was_elr.is_some() && !keeps(Rule::UNCLEAN_LEAVES_ELR));

    // The lost set records the incarnation whose data is gone. A later recovery asks the broker's
    // current incarnation.
    if has_left
        && let Some(gone) = was_isr.or(was_elr)
        && after.isr.len() < after.min_insync_count()
        && !after.lost.iter().any(|lost| lost.broker == gone.broker)
    {
        after.lost.push(gone);
    }

    if segment.leader == now.broker && segment.state == SegmentState::Active {
        if Rule::LEADER_RESTART_SEALS.holds() {
            after.state = SegmentState::Sealing;
        } else {
            after.leader_incarnation = now.incarnation;
        }
    }

    if after == *segment {
        return None;
    }
    isr::bump(&mut after);
    Some(after)
}

/// Updates the broker's entry to the incarnation `now` if `keep` is set, and removes the entry
/// otherwise. Returns the previous entry.
fn moved(members: &mut Vec<Member>, now: Member, keep: bool) -> Option<Member> {
    let index = members
        .iter()
        .position(|member| member.broker == now.broker)?;
    let was = members[index];
    if keep {
        members[index] = now;
    } else {
        members.remove(index);
    }
    Some(was)
}

/// Applies [`Command::ReportLoss`], which treats the broker's restart as unclean for one segment.
pub(super) fn report_loss(
    image: &mut Image,
    member: Member,
    partition: PartitionId,
    segment: SegmentId,
) -> Result<Applied, ApplyError> {
    check_incarnation(image, member)?;
    let open = partition_mut(image, partition)?.segments.back_mut();
    if let Some(open) = open.filter(|open| open.id == segment && open.state.is_open())
        && let Some(after) = restarted_open(open, member, RestartProof::NONE)
    {
        *open = after;
        open.unverified.retain(|broker| *broker != member.broker);
    }
    Ok(Applied::BrokerChanged)
}

/// Applies [`Command::FenceBroker`].
pub(super) fn fence(image: &mut Image, member: Member) -> Result<Applied, ApplyError> {
    check_incarnation(image, member)?;
    set_broker(image, member.broker, |broker| broker.fenced = true);
    if image.gateway(member.broker).is_some() {
        return Ok(Applied::BrokerChanged);
    }
    for_each_segment(image, |segment| {
        if segment.state != SegmentState::Active {
            return None;
        }
        if segment.leader == member.broker {
            return Some(isr::sealing(segment));
        }
        let left = isr::without(&segment.isr, member.broker)?;
        let mut after = segment.clone();
        isr::set(&mut after, left);
        Some(after)
    });
    Ok(Applied::BrokerChanged)
}

/// Applies [`Command::UnfenceBroker`].
pub(super) fn unfence(image: &mut Image, member: Member) -> Result<Applied, ApplyError> {
    check_incarnation(image, member)?;
    set_broker(image, member.broker, |broker| broker.fenced = false);
    Ok(Applied::BrokerChanged)
}

/// Applies [`Command::DrainBroker`].
pub(super) fn drain(image: &mut Image, member: Member) -> Result<Applied, ApplyError> {
    check_incarnation(image, member)?;
    set_broker(image, member.broker, |broker| broker.draining = true);
    Ok(Applied::BrokerChanged)
}

/// Applies [`Command::SetBrokerAttributes`].
pub(super) fn set_attributes(
    image: &mut Image,
    member: Member,
    attributes: &BrokerAttributes,
) -> Result<Applied, ApplyError> {
    check_incarnation(image, member)?;
    let mut texts = attributes.mqtt.iter().flat_map(|(name, at)| [name, at]);
    let is_legal = |text: &String| (1..=PEER_BYTES_MAX).contains(&text.len());
    if attributes.mqtt.len() > LISTENERS_MAX
        || !texts.all(is_legal)
        || !attributes.rack.iter().all(is_legal)
    {
        return Err(ApplyError::InvalidEntries);
    }
    set_broker(image, member.broker, |broker| {
        broker.attributes = attributes.clone()
    });
    Ok(Applied::BrokerChanged)
}

/// Applies [`Command::SetDiskState`].
pub(super) fn set_disk(
    image: &mut Image,
    member: Member,
    disk: DiskState,
) -> Result<Applied, ApplyError> {
    check_incarnation(image, member)?;
    set_broker(image, member.broker, |broker| broker.disk = disk);
    Ok(Applied::BrokerChanged)
}

/// Applies [`Command::SetHeldTopics`].
pub(super) fn set_held_topics(
    image: &mut Image,
    member: Member,
    topics: &BTreeSet<TopicId>,
    holds_quiet: bool,
) -> Result<Applied, ApplyError> {
    check_incarnation(image, member)?;
    set_broker(image, member.broker, |broker| {
        broker.held_topics.clone_from(topics);
        broker.holds_quiet = holds_quiet;
    });
    Ok(Applied::BrokerChanged)
}

/// Applies [`Command::SetSideline`].
pub(super) fn set_sideline(
    image: &mut Image,
    member: Member,
    sideline: Option<Sideline>,
) -> Result<Applied, ApplyError> {
    check_incarnation(image, member)?;
    if sideline.is_some() && image.feature_level >= FeatureLevel::V9 {
        check_can_spare(image, member.broker)?;
    }

    set_broker(image, member.broker, |broker| broker.sideline = sideline);
    Ok(Applied::BrokerChanged)
}

/// Rejects a sidelining that would leave too few brokers in service. Fenced brokers count, because
/// one that has lost only the controller returns once the controller is sidelined.
fn check_can_spare(image: &Image, node: BrokerId) -> Result<(), ApplyError> {
    let in_service: Vec<BrokerId> = image
        .brokers
        .values()
        .filter(|broker| broker.can_take_over() && broker.sideline.is_none())
        .map(|broker| broker.id)
        .collect();
    if !in_service.contains(&node) {
        return Ok(());
    }

    let have = in_service.len() - 1;
    let need = image.brokers_needed();
    if have < need {
        return Err(ApplyError::TooFewMembers { have, need });
    }
    Ok(())
}

/// Applies [`Command::DeclareLost`], or [`Command::UnregisterBroker`] if `forget` is set.
pub(super) fn declare_lost(
    image: &mut Image,
    member: Member,
    forget: bool,
) -> Result<Applied, ApplyError> {
    let forgotten = |broker: &mut Broker| {
        broker.listeners.clear();
        broker.peer = None;
    };

    let known = image.brokers.get(&member.broker);
    if forget && known.is_some_and(|broker| broker.lost && broker.incarnation == member.incarnation)
    {
        // The broker is already lost, so no segment has to change.
        set_broker(image, member.broker, forgotten);
        let incarnation = member.incarnation;
        return Ok(Applied::DeclaredLost { incarnation });
    }

    let broker = check_incarnation(image, member)?;
    if broker.roles.gateway {
        return Err(ApplyError::RoleConflict { node: broker.id });
    }
    if !broker.fenced && Rule::LOST_ONLY_IF_FENCED.holds() {
        return Err(ApplyError::Alive { broker: broker.id });
    }

    let incarnation = Incarnation(member.incarnation.0.saturating_add(1));
    set_broker(image, member.broker, |broker| {
        broker.incarnation = incarnation;
        broker.lost = true;
        broker.fenced = true;
        if forget {
            forgotten(broker);
        }
    });

    let remembers = image.feature_level >= FeatureLevel::V3;
    for_each_segment(image, |segment| {
        let broker = member.broker;
        let mut after = names(segment, broker).then(|| without_lost_broker(segment, broker))??;
        if after.state != SegmentState::Sealing {
            after.unverified.retain(|other| *other != broker);
        } else if remembers && segment.is_eligible(broker) {
            // The seal continues without an answer from this broker (R46).
            unverify(&mut after, broker);
        }
        Some(after)
    });

    Ok(Applied::DeclaredLost { incarnation })
}

/// Returns the segment without the memberships and copies of a broker that was declared lost, or
/// `None` if the segment is unchanged.
fn without_lost_broker(segment: &SegmentRecord, broker: BrokerId) -> Option<SegmentRecord> {
    let mut after = segment.clone();
    if !segment.state.is_open() {
        after.complete.retain(|copy| copy.broker != broker);
        return (after != *segment).then_some(after);
    }
    for members in [&mut after.isr, &mut after.elr, &mut after.lost] {
        members.retain(|member| member.broker != broker);
    }
    if segment.leader == broker && segment.state == SegmentState::Active {
        after.state = SegmentState::Sealing;
    }
    if after == *segment {
        return None;
    }
    isr::bump(&mut after);
    Some(after)
}

/// The distance that offsets jump after a lost majority. The jump exceeds 250 unclean recoveries,
/// or 10^12 records. Offsets stay exact in JavaScript for 8,000 jumps.
const OFFSET_JUMP: i64 = 1 << 40;

/// Forces an unclean recovery of every open segment, which asks all remaining replicas (R45). After
/// a lost majority, no replica can certify where an open segment ended.
pub(crate) fn void_eligibility(image: &mut Image) {
    let brokers = image.brokers.clone();
    for_each_segment(image, |segment| {
        segment.state.is_open().then(|| {
            let replicas = segment.replicas.iter().filter_map(|id| brokers.get(id));
            let left = replicas.filter(|broker| !broker.lost);
            SegmentRecord {
                isr: Vec::new(),
                elr: Vec::new(),
                lost: left
                    .map(|broker| Member::new(broker.id, broker.incarnation))
                    .collect(),
                ..isr::sealing(segment)
            }
        })
    });

    // Clients ignore a leader whose epoch is below an epoch that the lost nodes advertised.
    let highest = image.partitions().map(|(.., record)| record.epoch()).max();
    if image.feature_level >= crate::FeatureLevel::V2
        && let Some(highest) = highest
    {
        image.epoch_floors.jump(highest);
    }

    if image.feature_level >= crate::FeatureLevel::V3 {
        let open = image
            .partitions()
            .filter_map(|(.., record)| record.active());
        let highest = open
            .map(|segment| segment.base)
            .chain(image.offset_floor)
            .max()
            .unwrap_or(Offset::ZERO);
        image.offset_floor = Some(highest.plus(OFFSET_JUMP - highest.0 % UNCLEAN_GAP));
    }
}

/// Returns the broker, or an error unless `member` is the current incarnation and is not lost.
pub(super) fn check_incarnation(image: &Image, member: Member) -> Result<&Broker, ApplyError> {
    let broker = image
        .brokers
        .get(&member.broker)
        .ok_or(ApplyError::UnknownBroker {
            broker: member.broker,
        })?;
    if broker.incarnation != member.incarnation {
        return Err(ApplyError::StaleIncarnation {
            current: Some(broker.incarnation),
        });
    }
    if broker.lost {
        return Err(ApplyError::DeclaredLost { broker: broker.id });
    }
    Ok(broker)
}

pub(super) fn set_broker(image: &mut Image, id: BrokerId, change: impl FnOnce(&mut Broker)) {
    if let Some(broker) = image.brokers.get_mut(&id) {
        change(broker);
    }
}

/// Replaces each segment for which `change` returns a new record. Only the changed topics and
/// partitions are copied.
pub(super) fn for_each_segment(
    image: &mut Image,
    change: impl Fn(&SegmentRecord) -> Option<SegmentRecord>,
) {
    let ids: Vec<TopicId> = image.topics.values().copied().collect();
    for id in ids {
        let Some(topic) = image.topics_by_id.get(&id) else {
            continue;
        };
        let mut changed = Vec::new();
        for (index, partition) in topic.partitions.iter().enumerate() {
            for (place, segment) in partition.segments.iter().enumerate() {
                changed.extend(change(segment).map(|after| (index, place, after)));
            }
        }
        if changed.is_empty() {
            continue;
        }
        let Ok(topic) = super::topic_mut(image, id) else {
            continue;
        };
        for (index, place, after) in changed {
            let partition = topic.partitions.get_mut(index).map(Arc::make_mut);
            if let Some(segment) = partition.and_then(|found| found.segments.get_mut(place)) {
                *segment = after;
            }
        }
    }
}
