//! Open segments that no longer fit the brokers that there are: which should be sealed, by whom, and
//! where the next ones go.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_metadata::{
    AssignmentAction, AssignmentChange, BeginSeal, Command, DiskFault, FeatureLevel, Image,
    PartitionRecord, SealReason, SegmentRecord, SegmentState, Topic,
};
use mainstem_record::{BrokerId, Member, PartitionId, SegmentId};

use crate::{
    machine::{
        Balancing, Segment, balance, is_live,
        placement::{Ask, Healthy, has_enough_sound, is_stranded, place, racks_of, spread},
    },
    wire::RollOrder,
};

/// Orders to roll of one answer to a heartbeat.
const ROLLS_PER_ANSWER: usize = 256;
/// Changes of one command.
const CHANGES_PER_COMMAND: usize = 512;
/// The pause between two looks.
const PAUSE: Duration = Duration::from_secs(1);
/// Brokers must have come and gone no more for so long before segments are made to use them.
const SETTLED_AFTER: Duration = Duration::from_secs(2);
/// A segment that was to be rolled is asked for again after this.
const ROLL_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// What the controller knows of the brokers at one look.
pub(crate) struct Brokers<'a> {
    /// Who may hold new segments.
    pub(crate) healthy: &'a Healthy,
    /// Whether all of those have opened what they hold.
    pub(crate) are_ready: bool,
    /// Those that have been offline for `replica.away.max.ms`.
    pub(crate) overdue: BTreeSet<BrokerId>,
    /// Whether a topic is compacted.
    pub(crate) is_compacted: &'a dyn Fn(&Topic) -> bool,
}

/// What one controller knows of them.
pub(crate) struct Moves {
    balancing: Balancing,
    /// Who was healthy at the last tick, and since when it is the same.
    healthy: BTreeSet<Member>,
    settled: Duration,
    looked: Duration,
    /// When the cluster was last found to be balanced.
    balanced: Duration,
    /// Segments that their leaders are to roll.
    rolls: BTreeMap<BrokerId, BTreeMap<PartitionId, RollOrder>>,
    /// Those that were told and are still open, and when.
    ordered: BTreeMap<PartitionId, (SegmentId, Duration)>,
}

// === impl Moves ===

impl Moves {
    pub(crate) fn new(balancing: Balancing, now: Duration) -> Self {
        Self {
            balancing,
            healthy: BTreeSet::new(),
            settled: now,
            looked: now,
            balanced: now,
            rolls: BTreeMap::new(),
            ordered: BTreeMap::new(),
        }
    }

    /// Looks, if it is time to, and returns what to propose. Segments that take nothing any more are
    /// sealed by the controller, all others by their leaders.
    pub(crate) fn look(
        &mut self,
        image: &Image,
        brokers: &Brokers<'_>,
        now: Duration,
    ) -> Vec<Command> {
        if !self.healthy.iter().eq(brokers.healthy.keys()) {
            self.healthy = brokers.healthy.keys().copied().collect();
            self.settled = now;
        }
        if now < self.looked.saturating_add(PAUSE) {
            return Vec::new();
        }
        self.looked = now;
        self.rolls.clear();
        let mut not_rolled = BTreeSet::new();
        self.ordered.retain(|id, (segment, at)| {
            let open = image.partition(*id).and_then(|record| record.active());
            let is_open = open.is_some_and(|it| it.id == *segment);
            let is_late = now >= at.saturating_add(ROLL_AGAIN_AFTER);
            if is_open && is_late {
                not_rolled.insert(*id);
            }
            is_open && !is_late
        });
        let mut seals = stranded(image, brokers.healthy);
        seals.extend(held_up_by_disks(image, brokers.healthy, &not_rolled));
        let seals = seals.chunks(CHANGES_PER_COMMAND);
        let mut commands: Vec<Command> = seals
            .map(|seals| Command::BeginSeal {
                seals: seals.to_vec(),
                reason: SealReason::Requested,
            })
            .collect();
        if now >= self.settled.saturating_add(SETTLED_AFTER) {
            self.order_repairs(image, brokers);
        }
        // A plan counts on the one before having been carried out.
        let is_quiet = self.rolls.is_empty() && self.ordered.is_empty() && brokers.are_ready;
        let since = self.settled.max(self.balanced);
        if is_quiet && has_placed_orders(image) && now >= since + self.balancing.interval {
            commands.extend(self.balance(image, brokers, now));
        }
        commands
    }

    fn order_repairs(&mut self, image: &Image, brokers: &Brokers<'_>) {
        let mut loads = brokers.healthy.clone();
        let healthy: BTreeSet<BrokerId> = loads.keys().map(|it| it.broker).collect();
        let sound: BTreeSet<BrokerId> = sound(brokers.healthy).collect();
        let [among_all, among_sound] = [&healthy, &sound].map(|healthy| Fit {
            image,
            racks: racks_of(image, healthy.iter().copied()),
            healthy,
            overdue: &brokers.overdue,
        });
        for (id, topic, record) in image.partitions() {
            // A roll begins with an fsync on the leader.
            let can_roll =
                |it: &&SegmentRecord| image.disk_fault(it.leader) != Some(DiskFault::Stalled);
            let Some(open) = record.active().filter(can_roll) else {
                continue;
            };
            let fit = match has_enough_sound(brokers.healthy, open.min_insync_count()) {
                true => &among_sound,
                false => &among_all,
            };
            if !fit.is_misplaced((topic, record), open) {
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
            let replicas = placed.replicas.iter().map(|it| it.broker);
            let replicas = replicas.filter(|_| has_placed_orders(image));
            self.order(image, id, (replicas.collect(), None));
        }
    }

    /// One step towards balance: replicas first, then preferred leaders, then leaders.
    fn balance(&mut self, image: &Image, brokers: &Brokers<'_>, now: Duration) -> Vec<Command> {
        let healthy: Vec<BrokerId> = sound(brokers.healthy).collect();
        // What is planned around a broker that is about to return would be undone then.
        let mut staying = image.brokers.values().filter(|it| it.stays());
        let is_whole =
            staying.all(|it| healthy.contains(&it.id) || brokers.overdue.contains(&it.id));
        if is_whole && self.balancing.replicas && healthy.len() > 1 {
            for (id, replicas) in balance::replica_moves(image, &healthy, brokers.is_compacted) {
                self.order(image, id, (replicas, None));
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
                self.order(image, id, (Vec::new(), Some(leader)));
            }
        }
        match self.rolls.values().map(BTreeMap::len).sum::<usize>() {
            0 => self.balanced = now,
            partitions => tracing::info!(partitions, "rebalancing partitions"),
        }
        Vec::new()
    }

    fn order(
        &mut self,
        image: &Image,
        partition: PartitionId,
        (replicas, leader): (Vec<BrokerId>, Option<BrokerId>),
    ) {
        let open = image.partition(partition).and_then(|it| it.active());
        let Some(open) = open.filter(|_| !self.ordered.contains_key(&partition)) else {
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

    /// What the leader of these segments is told with the answer to its heartbeat.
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

/// Whether every node reads orders that say where the next segment goes.
fn has_placed_orders(image: &Image) -> bool {
    image.feature_level >= FeatureLevel::V2
}

/// The segments that their leaders may not roll, and other brokers could go on with.
fn stranded(image: &Image, healthy: &Healthy) -> Vec<BeginSeal> {
    let seals = image.partitions().filter_map(|(partition, _, record)| {
        let open = record.active()?;
        // Cheap, and nearly all end here. A leader that had not heard of a fence may have taken the
        // fenced one back.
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

/// The segments that cannot be rolled because of a disk fault, and that the brokers without one can seal
/// alone, if need be with recruits (R23). Unless the leader has failed or stalled, a roll is tried first: the
/// segment is sealed only if it has `not_rolled`.
fn held_up_by_disks(
    image: &Image,
    healthy: &Healthy,
    not_rolled: &BTreeSet<PartitionId>,
) -> Vec<BeginSeal> {
    if healthy.values().all(|it| !it.has_disk_fault) {
        return Vec::new();
    }
    let is_sound = |it: &&Member| healthy.get(*it).is_some_and(|it| !it.has_disk_fault);
    let seals = image.partitions().filter_map(|(partition, _, record)| {
        let open = record.active()?;
        let is_held_up = match image.disk_fault(open.leader) {
            Some(DiskFault::Failed | DiskFault::Stalled) => true,
            Some(DiskFault::Full) => not_rolled.contains(&partition),
            // A roll waits for a follower that the ISR cannot do without.
            None => {
                not_rolled.contains(&partition)
                    && open
                        .replicas
                        .iter()
                        .any(|it| image.disk_fault(*it).is_some())
                    && open.isr.iter().filter(is_sound).count() < open.min_insync_count()
            }
        };
        let is_due = is_held_up
            && open.state == SegmentState::Active
            && open.isr.iter().chain(&open.elr).any(|it| is_sound(&it))
            && has_enough_sound(healthy, open.min_insync_count());
        is_due.then_some(BeginSeal {
            partition,
            segment: open.id,
            version: open.version,
        })
    });
    seals.collect()
}

/// The healthy brokers without a disk fault.
fn sound(healthy: &Healthy) -> impl Iterator<Item = BrokerId> {
    let sound = healthy.iter().filter(|(_, load)| !load.has_disk_fault);
    sound.map(|(member, _)| member.broker)
}

/// What open segments are measured against.
struct Fit<'a> {
    image: &'a Image,
    healthy: &'a BTreeSet<BrokerId>,
    /// In how many racks those are.
    racks: usize,
    overdue: &'a BTreeSet<BrokerId>,
}

impl Fit<'_> {
    /// Whether a roll would give the partition better replicas.
    fn is_misplaced(
        &self,
        (topic, record): (&Topic, &PartitionRecord),
        open: &SegmentRecord,
    ) -> bool {
        let (replicas, wanted) = (&open.replicas, record.replication_factor(topic));
        if open.state != SegmentState::Active {
            return false;
        }
        if replicas.len() < wanted.min(self.healthy.len()) {
            return true;
        }
        if !has_placed_orders(self.image) {
            return false;
        }
        let is_spare = |id: &BrokerId| self.healthy.contains(id) && !replicas.contains(id);
        if replicas.len() > wanted.max(open.min_insync_count())
            || record.assigned().iter().any(is_spare)
        {
            return true;
        }
        let unhealthy = replicas.iter().filter(|id| !self.healthy.contains(id));
        let mut unhealthy = unhealthy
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
            let has_fault = broker.is_available() && broker.disk.fault.is_some();
            is_leaving || has_fault || (is_gone && self.healthy.iter().any(is_spare))
        })
    }
}
