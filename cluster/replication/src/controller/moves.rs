//! Finds open segments whose placement no longer fits the available brokers, and decides who seals
//! each one and where the next segment goes.
//!
//! The controller orders a roll if the open segment:
//!
//! - has fewer replicas than the replication factor, and more brokers are available;
//! - has more replicas than both the replication factor and min_insync;
//! - lacks an assigned broker that is available;
//! - could be in more racks, has no assignment, and all its replicas are available;
//! - is on a decommissioning or removed broker, and min_insync brokers are available;
//! - is on a broker that has a disk fault or is sidelined, and min_insync other brokers are sound;
//! - is on a broker that is lost, or offline for `replica.away.max.ms`, and a spare is available.
//!
//! While a broker is still opening its partitions, only segments with a replica that is unavailable
//! or has a fault are moved.
//!
//! Balancing begins when no roll order is outstanding, all available brokers are ready, and
//! `leader.imbalance.check.interval.seconds` have passed since those brokers changed or the cluster
//! was last balanced. Replicas and preferred leaders are not moved while a broker is unavailable
//! but expected back.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_metadata::{
    AssignmentAction, AssignmentChange, BeginSeal, Broker, Command, DiskFault, Image,
    PartitionRecord, SealReason, SegmentRecord, SegmentState, Sideline, Topic,
};
use mainstem_record::{BrokerId, Member, PartitionId, SegmentId};

use crate::{
    machine::{
        Balancing, Segment, balance, is_live,
        placement::{
            Ask, Healthy, has_enough_sound, is_stranded, place, racks_of, sound_needed, spread,
        },
    },
    wire::RollOrder,
};

/// The maximum number of roll orders in one heartbeat answer.
const ROLLS_PER_ANSWER: usize = 256;
/// The maximum number of repairs that one check plans for one leader. The next check plans anew, and
/// the leader's heartbeats fetch fewer than these until then.
const REPAIRS_PER_LEADER: usize = 4 * ROLLS_PER_ANSWER;
/// The maximum number of entries in one command.
const CHANGES_PER_COMMAND: usize = 512;
/// The pause between two checks.
const PAUSE: Duration = Duration::from_secs(1);
/// The time for which the set of healthy brokers must be unchanged before segments are moved to fit
/// that set.
const SETTLED_AFTER: Duration = Duration::from_secs(2);
/// The delay before a roll order that was not carried out is repeated.
const ROLL_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// The divisor of the balancing interval after an empty broker has joined. The interval waits for a
/// restarted broker to stay up, and an empty broker only has to wait for those that join with it.
const FILLING_SPEEDUP: u32 = 10;
/// The number of brokers that must hold replicas before an empty broker is filled early. A smaller
/// cluster first raises the replication factors of its topics.
const FILLING_HOLDERS_MIN: usize = 3;

/// The state of the brokers at one check.
pub(crate) struct BrokerStates<'a> {
    /// The brokers that may hold new segments.
    pub(crate) healthy: &'a Healthy,
    /// True if all healthy brokers have opened their partitions.
    pub(crate) are_ready: bool,
    /// The brokers that have been offline for `replica.away.max.ms`.
    pub(crate) overdue: BTreeSet<BrokerId>,
    /// Returns whether a topic is compacted.
    pub(crate) is_compacted: &'a dyn Fn(&Topic) -> bool,
}

/// One controller's state for moving and balancing open segments.
pub(crate) struct Moves {
    balancing: Balancing,
    /// The healthy brokers at the last tick. `settled` is the time of the set's last change.
    healthy: BTreeSet<Member>,
    settled: Duration,
    looked: Duration,
    /// The time at which the cluster was last found to be balanced.
    balanced: Duration,
    /// True from the arrival of an empty broker until the cluster is found to be balanced.
    is_filling: bool,
    /// The roll orders that are not yet delivered, by leader.
    rolls: BTreeMap<BrokerId, BTreeMap<PartitionId, RollOrder>>,
    /// The segments whose roll order was delivered and that are still open, with the time of
    /// delivery.
    ordered: BTreeMap<PartitionId, (SegmentId, Duration)>,
    /// The conditions under which all partitions were last checked. `None` if the next check must
    /// visit all of them.
    checked_under: Option<Conditions>,
    /// The partitions that have changed since the last check, or for which that check found work.
    unchecked: BTreeSet<PartitionId>,
    /// The version of the image that the last plan found balanced, under the same conditions.
    balanced_image: Option<u64>,
}

/// All that a partition's placement is judged by, besides the partition and the healthy brokers.
#[derive(PartialEq)]
struct Conditions {
    brokers: Vec<Broker>,
    overdue: BTreeSet<BrokerId>,
}

/// A partition that a check visits.
type Checked<'a> = (PartitionId, &'a Topic, &'a PartitionRecord);

// === impl Moves ===

impl Moves {
    pub(crate) fn new(balancing: Balancing, now: Duration) -> Self {
        Self {
            balancing,
            healthy: BTreeSet::new(),
            settled: now,
            looked: now,
            balanced: now,
            is_filling: false,
            rolls: BTreeMap::new(),
            ordered: BTreeMap::new(),
            checked_under: None,
            unchecked: BTreeSet::new(),
            balanced_image: None,
        }
    }

    /// Marks a partition whose record has changed for the next check.
    pub(crate) fn changed(&mut self, id: PartitionId) {
        self.unchecked.insert(id);
    }

    /// Checks the open segments if a check is due, and returns the commands to propose. The
    /// controller seals the segments that can no longer accept writes, and the leaders roll all
    /// others.
    pub(crate) fn look(
        &mut self,
        image: &Image,
        brokers: &BrokerStates<'_>,
        now: Duration,
    ) -> Vec<Command> {
        if !self.healthy.iter().eq(brokers.healthy.keys()) {
            self.healthy = brokers.healthy.keys().copied().collect();
            self.settled = now;
            self.checked_under = None;
            let holders = brokers.healthy.values().filter(|load| load.replicas > 0);
            self.is_filling = (FILLING_HOLDERS_MIN..self.healthy.len()).contains(&holders.count());
        }

        if now < self.looked.saturating_add(PAUSE) {
            return Vec::new();
        }
        self.looked = now;

        self.rolls.clear();
        let mut not_rolled = BTreeSet::new();
        self.ordered.retain(|id, (segment, at)| {
            let open = image.partition(*id).and_then(|record| record.active());
            let is_open = open.is_some_and(|open| open.id == *segment);
            let is_late = now >= at.saturating_add(ROLL_AGAIN_AFTER);
            if is_open && is_late {
                not_rolled.insert(*id);
            }
            is_open && !is_late
        });
        let mut commands = self.find_repairs(image, brokers, &not_rolled, now);

        // A balancing plan assumes that the previous plan has been carried out.
        let is_quiet = self.rolls.is_empty() && self.ordered.is_empty() && brokers.are_ready;
        let since = self.settled.max(self.balanced);
        let wait = if self.is_filling {
            self.balancing.interval / FILLING_SPEEDUP
        } else {
            self.balancing.interval
        };
        if is_quiet && now >= since + wait {
            commands.extend(self.balance(image, brokers, now));
        }

        commands
    }

    /// Returns the commands that seal segments, and orders the rolls of misplaced segments.
    fn find_repairs(
        &mut self,
        image: &Image,
        brokers: &BrokerStates<'_>,
        not_rolled: &BTreeSet<PartitionId>,
        now: Duration,
    ) -> Vec<Command> {
        self.unchecked.extend(not_rolled);
        let partitions = self.take_unchecked(image, brokers);

        let mut seals = stranded(image, &partitions, brokers.healthy);
        seals.extend(held_up_by_faults(
            image,
            &partitions,
            brokers.healthy,
            not_rolled,
        ));
        // A proposal may be lost.
        self.unchecked
            .extend(seals.iter().map(|seal| seal.partition));

        if now >= self.settled.saturating_add(SETTLED_AFTER) {
            self.order_repairs(image, &partitions, brokers);
        } else {
            self.checked_under = None;
        }

        seals
            .chunks(CHANGES_PER_COMMAND)
            .map(|seals| Command::BeginSeal {
                seals: seals.to_vec(),
                reason: SealReason::Requested,
            })
            .collect()
    }

    /// Returns the partitions that this check must visit, which are all of them if the conditions
    /// have changed.
    pub(super) fn take_unchecked<'a>(
        &mut self,
        image: &'a Image,
        brokers: &BrokerStates<'_>,
    ) -> Vec<Checked<'a>> {
        let ids = std::mem::take(&mut self.unchecked);
        let conditions = Some(Conditions {
            brokers: image.brokers.values().cloned().collect(),
            overdue: brokers.overdue.clone(),
        });

        if self.checked_under != conditions {
            self.checked_under = conditions;
            self.balanced_image = None;
            return image.partitions().collect();
        }

        let find = |id: PartitionId| {
            let topic = image.topic_by_id(id.topic)?;
            Some((id, &**topic, &**image.partition(id)?))
        };
        ids.into_iter().filter_map(find).collect()
    }

    fn order_repairs(
        &mut self,
        image: &Image,
        partitions: &[Checked<'_>],
        brokers: &BrokerStates<'_>,
    ) {
        let mut loads = brokers.healthy.clone();
        let healthy: BTreeSet<BrokerId> = loads.keys().map(|member| member.broker).collect();
        let sound: BTreeSet<BrokerId> = sound(brokers.healthy).collect();
        let [among_all, among_sound] = [&healthy, &sound].map(|healthy| PlacementTarget {
            image,
            racks: racks_of(image, healthy.iter().copied()),
            healthy,
            overdue: &brokers.overdue,
        });

        for &(id, topic, record) in partitions {
            // A roll begins with an fsync on the leader, and ends with a next leader that must reach
            // this one.
            let can_roll = |segment: &&SegmentRecord| {
                image.disk_fault(segment.leader) != Some(DiskFault::Stalled)
                    && !image
                        .sidelined(segment.leader)
                        .is_some_and(Sideline::is_cut)
            };
            let Some(open) = record.active().filter(can_roll) else {
                continue;
            };

            let fit = if has_enough_sound(brokers.healthy, open.min_insync_count()) {
                &among_sound
            } else {
                &among_all
            };
            if !fit.is_misplaced(topic, record, open) {
                continue;
            }

            // A partition is checked until it has moved.
            self.unchecked.insert(id);
            // A broker that is still opening its partitions follows none, and would hold up the
            // next segment's commits.
            if !brokers.are_ready && open.replicas.iter().all(|broker| sound.contains(broker)) {
                continue;
            }
            if self.rolls.get(&open.leader).map_or(0, BTreeMap::len) >= REPAIRS_PER_LEADER {
                continue;
            }

            let ask = Ask {
                replicas: record.replication_factor(topic),
                min_insync: open.min_insync_count(),
                assigned: record.assigned(),
                prefer: &open.replicas.iter().copied().collect(),
                leader: Some(open.leader),
                spread: spread(id),
            };
            let Some(placed) = place(&loads, &ask) else {
                continue;
            };
            for member in &placed.replicas {
                if let Some(load) = loads.get_mut(member) {
                    load.replicas += u32::from(!open.replicas.contains(&member.broker));
                }
            }

            let replicas = placed.replicas.iter().map(|member| member.broker).collect();
            self.order(image, id, replicas, None);
        }
    }

    /// Takes one step towards balance: replicas first, then preferred leaders, then leaders.
    fn balance(
        &mut self,
        image: &Image,
        brokers: &BrokerStates<'_>,
        now: Duration,
    ) -> Vec<Command> {
        if self.balanced_image == Some(image.version) {
            self.balanced = now;
            return Vec::new();
        }

        let healthy: Vec<BrokerId> = sound(brokers.healthy).collect();
        // A plan that leaves out a broker that is about to return would be undone after the return.
        let mut staying = image.brokers.values().filter(|broker| broker.stays());
        let is_whole = staying
            .all(|broker| healthy.contains(&broker.id) || brokers.overdue.contains(&broker.id));
        if is_whole && self.balancing.replicas && healthy.len() > 1 {
            for (id, replicas) in balance::replica_moves(image, &healthy, brokers.is_compacted) {
                self.order(image, id, replicas, None);
            }
        }
        if self.rolls.is_empty() && self.balancing.leaders {
            let preferences = is_whole.then(|| balance::preference_moves(image));
            let changes = preferences.into_iter().flatten();
            let changes: Vec<_> = changes
                .map(|(partition, broker)| AssignmentChange {
                    partition,
                    action: AssignmentAction::Prefer(broker),
                })
                .collect();
            if !changes.is_empty() {
                let changes = changes.chunks(CHANGES_PER_COMMAND).map(<[_]>::to_vec);
                let commands = changes.map(|changes| Command::AlterAssignments { changes });
                return commands.collect();
            }
            for (id, leader) in balance::leader_moves(image, is_whole) {
                self.order(image, id, Vec::new(), Some(leader));
            }
        }
        match self.rolls.values().map(BTreeMap::len).sum::<usize>() {
            0 => {
                self.balanced = now;
                self.balanced_image = Some(image.version);
                self.is_filling = false;
            }
            partitions => tracing::info!(partitions, "rebalancing partitions"),
        }
        Vec::new()
    }

    fn order(
        &mut self,
        image: &Image,
        partition: PartitionId,
        replicas: Vec<BrokerId>,
        leader: Option<BrokerId>,
    ) {
        if self.ordered.contains_key(&partition) {
            return;
        }
        let Some(open) = image
            .partition(partition)
            .and_then(|record| record.active())
        else {
            return;
        };

        let order = RollOrder {
            partition,
            segment: open.id,
            replicas,
            leader,
        };
        let rolls = self.rolls.entry(open.leader).or_default();
        rolls.insert(partition, order);
    }

    /// Removes and returns the roll orders for the answer to a heartbeat of `broker`.
    pub(crate) fn take_rolls(&mut self, broker: BrokerId, now: Duration) -> Vec<RollOrder> {
        let Some(rolls) = self.rolls.get_mut(&broker) else {
            return Vec::new();
        };
        let mut orders = Vec::new();
        while orders.len() < ROLLS_PER_ANSWER
            && let Some((partition, order)) = rolls.pop_first()
        {
            self.ordered.insert(partition, (order.segment, now));
            orders.push(order);
        }
        orders
    }
}

/// Returns seals for the segments that their leaders may not roll, and that other brokers could
/// continue.
fn stranded(image: &Image, partitions: &[Checked<'_>], healthy: &Healthy) -> Vec<BeginSeal> {
    let seals = partitions.iter().filter_map(|&(partition, _, record)| {
        let open = record.active()?;
        // This cheap check excludes nearly all segments. Only live members count, because a leader
        // that had not heard of a fence may have added the fenced broker again.
        let in_sync = open.isr.iter().filter(|member| is_live(image, **member));
        let is_short = in_sync.count() < open.min_insync_count();
        (is_short && is_stranded(&Segment::open(image, partition)?, healthy)).then_some(BeginSeal {
            partition,
            segment: open.id,
            version: open.version,
        })
    });
    seals.collect()
}

/// Returns seals for the segments that a broker's fault keeps from rolling, and that the brokers
/// without a fault can seal alone, with recruits if needed (R23). Unless the leader's disk has
/// failed or stalled, or a member is sidelined, a roll is tried first, and the segment is sealed
/// only if its partition is in `not_rolled`.
fn held_up_by_faults(
    image: &Image,
    partitions: &[Checked<'_>],
    healthy: &Healthy,
    not_rolled: &BTreeSet<PartitionId>,
) -> Vec<BeginSeal> {
    if healthy.values().all(|load| !load.has_disk_fault) {
        return Vec::new();
    }

    let is_sound = |member: &&Member| {
        healthy
            .get(*member)
            .is_some_and(|load| !load.has_disk_fault)
    };
    let seals = partitions.iter().filter_map(|&(partition, _, record)| {
        let open = record.active()?;
        let sound = open.isr.iter().filter(is_sound).count();

        // A leader removes a sidelined follower itself, if enough others are in sync.
        let is_obstacle = |member: &Member| {
            let needed = sound_needed(image, member.broker, open.min_insync_count());
            image.sidelined(member.broker).is_some()
                && (member.broker == open.leader || sound < needed)
        };
        let is_held_up = match image.disk_fault(open.leader) {
            _ if open.isr.iter().any(is_obstacle) => true,
            Some(DiskFault::Failed | DiskFault::Stalled) => true,
            Some(DiskFault::Full) => not_rolled.contains(&partition),
            // A roll waits for a faulty follower that the ISR cannot do without.
            None => {
                not_rolled.contains(&partition)
                    && open
                        .replicas
                        .iter()
                        .any(|replica| image.disk_fault(*replica).is_some())
                    && sound < open.min_insync_count()
            }
        };

        let is_due = is_held_up
            && open.state == SegmentState::Active
            && open
                .isr
                .iter()
                .chain(&open.elr)
                .any(|member| is_sound(&member))
            && has_enough_sound(healthy, open.min_insync_count());
        is_due.then_some(BeginSeal {
            partition,
            segment: open.id,
            version: open.version,
        })
    });
    seals.collect()
}

/// Returns the healthy brokers without a fault.
fn sound(healthy: &Healthy) -> impl Iterator<Item = BrokerId> {
    let sound = healthy.iter().filter(|(_, load)| !load.has_disk_fault);
    sound.map(|(member, _)| member.broker)
}

/// The set of brokers against which the placement of open segments is judged.
struct PlacementTarget<'a> {
    image: &'a Image,
    healthy: &'a BTreeSet<BrokerId>,
    /// The number of racks that the healthy brokers are in.
    racks: usize,
    overdue: &'a BTreeSet<BrokerId>,
}

impl PlacementTarget<'_> {
    /// Whether a roll would give the partition better replicas.
    fn is_misplaced(&self, topic: &Topic, record: &PartitionRecord, open: &SegmentRecord) -> bool {
        let replicas = &open.replicas;
        let wanted = record.replication_factor(topic);
        if open.state != SegmentState::Active {
            return false;
        }
        if replicas.len() < wanted.min(self.healthy.len()) {
            return true;
        }

        let is_spare = |id: &BrokerId| self.healthy.contains(id) && !replicas.contains(id);
        if replicas.len() > wanted.max(open.min_insync_count())
            || record.assigned().iter().any(is_spare)
        {
            return true;
        }

        let mut unhealthy = replicas
            .iter()
            .filter(|id| !self.healthy.contains(id))
            .filter_map(|id| self.image.brokers.get(id))
            .peekable();
        if unhealthy.peek().is_none() {
            return self.racks > 1
                && record.assignment.is_none()
                && racks_of(self.image, replicas.iter().copied()) < self.racks.min(replicas.len());
        }
        unhealthy.any(|broker| {
            let is_gone = broker.lost || self.overdue.contains(&broker.id);
            let is_leaving = broker.decommissioning || broker.removed;
            let has_fault = broker.is_available() && broker.has_fault();
            is_leaving || has_fault || (is_gone && self.healthy.iter().any(is_spare))
        })
    }
}
