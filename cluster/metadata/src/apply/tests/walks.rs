//! Random walks of several brokers through one partition: what of the invariants metadata alone can
//! keep (I-SEAL-4, 9, 10, 12), and that a walk finds by itself when a rule is off that keeps them.

use super::{
    cluster::{Cluster, ID, Restart, id},
    tier::{DISABLE, ENABLE},
    *,
};
use crate::{
    NO_END,
    command::{RemoveCopy, SegmentCopy, TierChange},
    invariants::{check_chain, check_change, check_tier, check_tier_change},
    rules::{Rule, without},
};

const WALKS: u64 = 2000;
const STEPS: usize = 60;

/// SplitMix64: a walk is its seed.
struct Dice(u64);

impl Dice {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    fn broker(&mut self) -> i32 {
        self.below(4) as i32 + 1
    }
}

struct Walk {
    cluster: Cluster,
    dice: Dice,
    /// Data losses so far.
    losses: usize,
    /// How many there were when a segment was opened, and, later, when it was sealed.
    since: BTreeMap<SegmentId, usize>,
}

impl Walk {
    fn new(seed: u64) -> Self {
        let mut walk = Self {
            cluster: Cluster::two_of_three(),
            dice: Dice(seed),
            losses: 0,
            since: BTreeMap::new(),
        };
        walk.note_segments(&BTreeMap::new());
        walk
    }

    fn run(&mut self) -> Result<(), String> {
        for _ in 0..STEPS {
            let before = self.segments();
            self.step();
            self.note_segments(&before);
            self.check(&before)?;
        }
        Ok(())
    }

    /// With tiering. I-SEAL-9 is left out: a segment has its copies again only some time after a rewind.
    fn run_tiered(&mut self) -> Result<(), String> {
        self.cluster.enable_tiering();
        for _ in 0..3 * STEPS {
            let was = self.cluster.record().clone();
            match self.dice.below(3) {
                0 => self.tier_step(),
                _ => self.step(),
            }
            let now = self.cluster.record();
            check_chain(&now.segments)?;
            check_tier(now)?;
            check_tier_change(&was, now)?;
            check_epoch_ends(&was, now)?;
        }
        Ok(())
    }

    fn tier_step(&mut self) {
        let cluster = &mut self.cluster;
        let (place, count) = (self.dice.below(3) as usize, 1 + self.dice.below(2) as usize);
        let record = cluster.record();
        let base = record
            .segments
            .get(place)
            .map_or(Offset::ZERO, |it| it.base);
        let untiered = record.untiered().take(count).map(|it| it.id).collect();
        let _ = match self.dice.below(32) {
            0..12 => cluster.change_tier(TierChange::Append(untiered)),
            12..14 => cluster.change_tier(TierChange::Append(cluster.ids(place, count))),
            14..17 => cluster.change_tier(TierChange::Rewind(base)),
            17 => cluster.change_tier(TierChange::Keep),
            18 => cluster.configure(&DISABLE),
            19..22 => cluster.configure(&[ENABLE]),
            22 => {
                let log_start = cluster.record().log_start.plus(count as i64);
                cluster.set_log_start(log_start.min(cluster.open().base).0);
                return;
            }
            23 => cluster.log.apply(&Command::DeleteSegments {
                partition: ID,
                segments: cluster.ids(0, count),
                log_start: Offset::ZERO,
            }),
            _ => cluster.drop_local(count),
        };
    }

    fn segments(&self) -> BTreeMap<SegmentId, SegmentRecord> {
        let chain = self.cluster.log.chain(ID).into_iter();
        chain.map(|segment| (segment.id, segment)).collect()
    }

    /// Most steps are legal; what is refused must change nothing, which is checked elsewhere.
    fn step(&mut self) {
        let broker = self.dice.broker();
        match self.dice.below(12) {
            0 | 1 => self.restart(broker),
            2 => {
                let member = self.cluster.now(broker);
                let _ = self.cluster.log.apply(&Command::FenceBroker { member });
            }
            3 => {
                let member = self.cluster.now(broker);
                let _ = self.cluster.log.apply(&Command::UnfenceBroker { member });
            }
            4 => {
                if self.dice.below(4) == 0 && self.cluster.declare_lost(broker).is_ok() {
                    self.losses += 1;
                }
            }
            5 | 6 => self.alter(),
            7 => {
                let _ = self.cluster.evict(broker);
            }
            8 => {
                let version = self.cluster.open().version;
                let _ = self.cluster.begin_seal_at(version);
            }
            9 => self.planned(),
            10 => self.commit(),
            _ => self.copy(broker),
        }
    }

    fn restart(&mut self, broker: i32) {
        let how = match self.dice.below(6) {
            0 => Restart::SameDirectory,
            1 => Restart::OtherDirectory,
            _ => Restart::Intact,
        };
        let was_lost = self.cluster.log.image.brokers.get(&id(broker));
        let was_lost = was_lost.is_some_and(|broker| broker.lost);
        let registered = self.cluster.restart(broker, how);
        if registered.is_ok() && how != Restart::Intact && !was_lost {
            self.losses += 1;
        }
    }

    fn alter(&mut self) {
        let mut isr = vec![self.cluster.open().leader_member()];
        for broker in self.cluster.open().replicas.clone() {
            if broker != isr[0].broker && self.dice.below(2) == 0 {
                isr.push(self.cluster.now(broker.0));
            }
        }
        let _ = self.cluster.alter(isr);
    }

    fn planned(&mut self) {
        let end = self.cluster.open().base.0 + self.dice.below(3) as i64;
        let mut seal = self.cluster.planned(end);
        seal.durable.clear();
        seal.next = self.next();
        let _ = self.cluster.apply_planned(seal);
    }

    /// A commit, and if nobody may certify it an unclean recovery.
    fn commit(&mut self) {
        let base = self.cluster.open().base.0;
        let leo = |dice: &mut Dice| base + dice.below(3) as i64;
        let all = [1, 2, 3, 4].map(|broker| (broker, leo(&mut self.dice)));
        let end = leo(&mut self.dice);
        let answers = all.map(|(broker, certificate)| {
            let copied = if self.dice.below(3) == 0 {
                certificate
            } else {
                end
            };
            (broker, certificate, copied.min(end).max(base))
        });
        let mut commit = self.cluster.commit(end, answers);
        let heard = self.dice.below(16);
        let is_heard = |broker: BrokerId| heard >> (broker.0 - 1) & 1 == 0;
        commit
            .answers
            .retain(|answer| is_heard(answer.member.broker));
        commit.complete.retain(|member| is_heard(member.broker));
        commit.next = self.next();
        if self.cluster.apply_commit(commit.clone()).is_err() {
            let _ = self.cluster.recover(commit);
        }
    }

    fn next(&mut self) -> crate::command::NextSegment {
        let first = self.dice.below(4) as i32;
        let [a, b, c] = [0, 1, 2].map(|step| (first + step) % 4 + 1);
        let mut next = self.cluster.next([a, b, c]);
        next.isr.truncate(1 + self.dice.below(3) as usize);
        next
    }

    fn copy(&mut self, broker: i32) {
        let sealed = self.cluster.sealed();
        let (segment, digest) = (sealed.id, sealed.digest);
        let member = self.cluster.now(broker);
        let command = if self.dice.below(2) == 0 {
            let corrupt = false;
            let copies = vec![RemoveCopy {
                partition: ID,
                segment,
                member,
                corrupt,
            }];
            Command::RemoveComplete { copies }
        } else {
            let copies = vec![SegmentCopy {
                partition: ID,
                segment,
                member,
                digest,
                observed: None,
            }];
            Command::AddComplete { copies }
        };
        let _ = self.cluster.log.apply(&command);
    }

    fn note_segments(&mut self, before: &BTreeMap<SegmentId, SegmentRecord>) {
        for (id, segment) in self.segments() {
            let is_new = before.get(&id).is_none_or(|was| was.state != segment.state);
            if is_new && segment.state != SegmentState::Sealing {
                self.since.insert(id, self.losses);
            }
        }
    }

    fn check(&self, before: &BTreeMap<SegmentId, SegmentRecord>) -> Result<(), String> {
        let chain = self.cluster.log.chain(ID);
        check_chain(&chain)?;
        for segment in &chain {
            self.check_holders(segment)?;
            before
                .get(&segment.id)
                .map_or(Ok(()), |was| check_change(was, segment))?;
        }
        Ok(())
    }

    /// I-SEAL-9.
    fn check_holders(&self, segment: &SegmentRecord) -> Result<(), String> {
        let image = &self.cluster.log.image;
        let holders = if segment.state.is_open() {
            image.current(&segment.isr).count() + image.current(&segment.elr).count()
        } else {
            let copies = segment.complete.iter();
            copies
                .filter(|copy| image.is_current(copy.member()))
                .count()
        };
        let lost = self.losses - self.since.get(&segment.id).copied().unwrap_or(0);
        if holders + lost < segment.min_insync_count() {
            return Err(format!(
                "I-SEAL-9: {holders} after {lost} losses: {segment:?}"
            ));
        }
        Ok(())
    }
}

/// While the log start stands still and nothing is lost, every epoch keeps its end.
fn check_epoch_ends(was: &PartitionRecord, now: &PartitionRecord) -> Result<(), String> {
    if was.log_start != now.log_start || was.active() != now.active() {
        return Ok(());
    }
    let end = |record: &PartitionRecord, epoch| {
        let end = record.end_of_epoch(LeaderEpoch(epoch)).map(|(_, end)| end);
        end.unwrap_or(NO_END)
    };
    let has_moved = |epoch: &i32| {
        let before = end(was, *epoch);
        before > was.log_start && before != end(now, *epoch)
    };
    match (0..=was.epoch().0).find(has_moved) {
        Some(epoch) => Err(format!(
            "epoch {epoch} ends elsewhere: {was:?} became {now:?}"
        )),
        None => Ok(()),
    }
}

#[test]
fn tiered_walks_keep_the_invariants_unless_segments_are_dropped_early() {
    let (mut dropped, mut holes) = (0, 0);
    for seed in 0..WALKS / 2 {
        let mut walk = Walk::new(seed);
        walk.run_tiered()
            .unwrap_or_else(|broken| panic!("seed {seed}: {broken}"));
        let record = walk.cluster.record();
        dropped += usize::from(record.log_start < record.local_start());
        holes += record.tiered_holes().count();
    }
    assert!(
        dropped > 50 && holes > 5,
        "{dropped} dropped, {holes} holes"
    );
    let _off = without(&[Rule::DROP_ONLY_IF_TIERED]);
    assert!((0..WALKS).any(|seed| Walk::new(seed).run_tiered().is_err()));
}

#[test]
fn walks_keep_the_invariants() {
    let (mut sealed, mut lossy) = (0, 0);
    for seed in 0..WALKS {
        let mut walk = Walk::new(seed);
        walk.run()
            .unwrap_or_else(|broken| panic!("seed {seed}: {broken}"));
        let chain = walk.cluster.log.chain(ID);
        sealed += chain.len() - 1;
        lossy += chain.iter().filter(|segment| segment.lossy).count();
    }
    assert!(
        sealed > 1000 && lossy > 25,
        "{sealed} seals, {lossy} of them lossy"
    );
}

#[test]
fn walks_find_what_each_rule_keeps() {
    for rule in [
        Rule::INTACT_KEEPS_ENTRIES,
        Rule::CHANGE_RAISES_VERSION,
        Rule::SMALL_ISR_FILLS_ELR,
        Rule::SEAL_NEEDS_MIN_COPIES,
        Rule::NEXT_ISR_LARGE_ENOUGH,
        Rule::ROLL_NEEDS_MIN_INSYNC,
        Rule::KEEP_ENOUGH_COPIES,
        Rule::RECOVERY_SKIPS_OFFSETS,
    ] {
        let _off = without(&[rule]);
        let found = (0..WALKS).any(|seed| Walk::new(seed).run().is_err());
        assert!(found, "{rule:?} off");
    }
}
