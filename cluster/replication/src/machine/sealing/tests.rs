use std::sync::Arc;

use mainstem_metadata::{
    BeginSeal, Command, DiskFault, DiskState, FeatureLevel, NewSegment, SealReason, SegmentFlush,
    TopicOrigin, apply,
};
use mainstem_record::{Incarnation, PartitionIndex, TopicId};
use uuid::Uuid;

use super::*;
use crate::machine::placement::Load;

fn member(broker: i32) -> Member {
    Member::new(BrokerId(broker), Incarnation(1))
}

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

const PARTITION: PartitionId = PartitionId {
    topic: TopicId(Uuid::from_u128(1)),
    index: PartitionIndex(0),
};

/// Three brokers, one segment of all three, led by the first, `Sealing`; min_insync 2.
fn image() -> Arc<Image> {
    let mut image = Image::default();
    let segment = SegmentId(Uuid::from_u128(9));
    let register = |broker: i32| Command::RegisterBroker {
        broker: BrokerId(broker),
        directory_id: Uuid::from_u128(u128::try_from(broker).expect("positive")),
        expected: None,
        listeners: Default::default(),
        peer: None,
        roles: Default::default(),
        intact: None,
        directory_life: None,
        request: Uuid::from_u128(100 + u128::try_from(broker).expect("positive")),
    };
    let mut commands: Vec<Command> = (1..=4).map(register).collect();
    commands.push(Command::CreateTopic {
        id: PARTITION.topic,
        name: "t".to_owned(),
        internal: false,
        origin: TopicOrigin::Admin,
        replication_factor: 3,
        configs: [("min.insync.replicas".to_owned(), "2".to_owned())].into(),
        partitions: vec![NewSegment {
            id: segment,
            replicas: [1, 2, 3].map(BrokerId).into(),
            leader: Some(BrokerId(1)),
            flush: SegmentFlush::Os,
        }],
        leader: BrokerId(1),
    });
    commands.push(Command::BeginSeal {
        seals: vec![BeginSeal {
            partition: PARTITION,
            segment,
            version: 0,
        }],
        reason: SealReason::Requested,
    });
    for (index, command) in (1..).zip(&commands) {
        apply(&mut image, index, command).expect("legal");
    }
    Arc::new(image)
}

/// A controller to which these brokers live.
struct Driver {
    sealing: Sealing,
    image: Arc<Image>,
    live: BTreeSet<Member>,
}

impl Driver {
    fn new(live: &[i32]) -> Self {
        let image = image();
        let sealing = Sealing::new(&image, PARTITION, Timers::default());
        Self {
            sealing: sealing.expect("it is Sealing"),
            image,
            live: live.iter().copied().map(member).collect(),
        }
    }

    fn member(&self, broker: i32) -> Member {
        self.image.member(BrokerId(broker)).expect("registered")
    }

    fn apply(&mut self, command: &Command) {
        let image = Arc::make_mut(&mut self.image);
        let index = image.version + 1;
        apply(image, index, command).expect("legal");
    }

    /// The broker returns with an intact directory.
    fn restart(&mut self, broker: i32, is_clean: bool) {
        let before = Some(self.member(broker).incarnation);
        self.restart_with(broker, before, before.filter(|_| !is_clean));
    }

    fn restart_with(
        &mut self,
        broker: i32,
        intact: Option<Incarnation>,
        directory_life: Option<Incarnation>,
    ) {
        let level = FeatureLevel::FLOOR;
        self.apply(&Command::SetFeatureLevel { level, at_ms: None });
        let known = self.image.brokers.get(&BrokerId(broker));
        let known = known.expect("registered").clone();
        self.apply(&Command::RegisterBroker {
            broker: known.id,
            directory_id: known.directory_id,
            expected: Some(known.incarnation),
            listeners: Default::default(),
            peer: None,
            roles: Default::default(),
            intact,
            directory_life,
            request: Uuid::from_u128(known.request.as_u128() + 100),
        });
        self.live.insert(self.member(broker));
    }

    /// Brokers 2 and 3 have restarted after a crash, and hold 95 records. The leader is away.
    fn after_a_crash() -> Self {
        let mut driver = Self::new(&[]);
        for broker in [2, 3] {
            driver.restart(broker, false);
            driver.answer(broker, 95, 95, ms(0));
        }
        driver
    }

    /// All replicas have restarted after a crash. The leader's damaged log had synced 100 records.
    fn with_a_damaged_leader() -> Self {
        let mut driver = Self::new(&[]);
        for broker in [1, 2, 3] {
            driver.restart(broker, false);
        }
        driver.answer(1, 100, 0, ms(0));
        driver
    }

    fn recovered_end(&mut self, now: Duration) -> Option<i64> {
        self.tick(now).into_iter().find_map(|effect| match effect {
            SealingEffect::Recover(decision) => Some(decision.end.0),
            _ => None,
        })
    }

    fn answer(&mut self, broker: i32, certificate: i64, leo: i64, now: Duration) {
        let answer = FenceAnswer {
            segment: self.sealing.segment().id,
            member: self.member(broker),
            version: self.sealing.segment().version,
            certificate: Offset(certificate),
            leo: Offset(leo),
        };
        self.sealing.answer(answer, now);
    }

    fn tick(&mut self, now: Duration) -> Vec<SealingEffect> {
        let healthy = self.live.iter().map(|it| (*it, Load::default())).collect();
        let view = View {
            image: &self.image,
            live: &self.live,
            healthy: &healthy,
            replicas: 3,
            spread: 0,
        };
        self.sealing.tick(view, now)
    }

    fn end(&mut self, now: Duration) -> Option<(i64, Vec<Member>)> {
        self.tick(now).into_iter().find_map(|effect| match effect {
            SealingEffect::Commit(decision) => Some((decision.end.0, decision.complete)),
            _ => None,
        })
    }
}

#[test]
fn fail_over_fences_copies_and_commits() {
    let mut driver = Driver::new(&[2, 3]);
    let fences = driver.tick(ms(0));
    let fence = |broker| SealingEffect::Fence { to: member(broker) };
    assert_eq!(fences, [fence(2), fence(3)]);
    driver.answer(2, 98, 98, ms(1));
    assert_eq!(driver.tick(ms(1)), [], "the others get a moment to answer");
    driver.answer(3, 95, 95, ms(2));
    let copy = SealingEffect::CopyTail {
        from: member(2),
        to: member(3),
        at: Offset(95),
    };
    assert_eq!(driver.tick(ms(2)), [copy]);
    driver.answer(3, 95, 98, ms(3));
    assert_eq!(driver.end(ms(3)), Some((98, vec![member(2), member(3)])));
}

#[test]
fn who_answered_and_is_away_since_is_not_waited_for() {
    let mut driver = Driver::new(&[1, 2, 3]);
    driver.answer(1, 100, 100, ms(0));
    driver.answer(2, 98, 98, ms(1));
    driver.answer(3, 98, 98, ms(1));
    driver.live.remove(&member(1));
    let both = vec![member(1), member(2), member(3)];
    assert_eq!(driver.end(ms(2)), Some((98, both)));
}

#[test]
fn a_smaller_end_is_taken_after_the_wait_for_copies_but_never_an_uncertified_one() {
    let timers = Timers::default();
    let mut driver = Driver::new(&[1, 2, 3]);
    driver.answer(1, 100, 100, ms(0));
    driver.answer(2, 98, 98, ms(0));
    driver.answer(3, 95, 95, ms(0));
    assert_eq!(driver.end(ms(1)), None);
    let late = ms(1) + timers.copy_wait;
    assert_eq!(driver.end(late), Some((98, vec![member(1), member(2)])));

    // Only who holds more than enough of them do may certify.
    let mut driver = Driver::new(&[1, 4]);
    driver.tick(ms(0));
    driver.answer(1, 100, 100, ms(0));
    driver.answer(4, 0, 0, ms(0));
    assert_eq!(driver.end(ms(1)), None);
    assert_eq!(driver.end(ms(1) + timers.copy_wait), None);
    assert_eq!(driver.sealing.wait(), Wait::Copies);
}

#[test]
fn replicas_that_may_be_short_hear_the_other_eligible_ones() {
    let mut driver = Driver::after_a_crash();
    assert_eq!(driver.tick(ms(1)), []);
    assert_eq!(driver.sealing.wait(), Wait::Unverified);
    driver.restart(1, false);
    driver.answer(1, 100, 100, ms(2));
    let late = Timers::default().unclean_timeout;
    assert_eq!(driver.recovered_end(late), None);
    assert_eq!(driver.sealing.wait(), Wait::Copies);
    driver.answer(2, 95, 100, late);
    assert_eq!(driver.end(late).map(|(end, _)| end), Some(100));
}

#[test]
fn a_seal_without_the_other_eligible_replicas_is_an_unclean_recovery() {
    let late = Timers::default().unclean_timeout;
    assert_eq!(Driver::after_a_crash().recovered_end(late), Some(95));

    let mut driver = Driver::after_a_crash();
    driver.apply(&Command::FenceBroker { member: member(1) });
    driver.apply(&Command::DeclareLost { member: member(1) });
    assert_eq!(driver.recovered_end(ms(1)), Some(95));
}

#[test]
fn a_damaged_log_that_no_replica_reaches_is_not_waited_for() {
    let mut driver = Driver::with_a_damaged_leader();
    driver.answer(2, 95, 95, ms(0));
    driver.answer(3, 95, 95, ms(0));
    assert_eq!(
        driver.recovered_end(Timers::default().answer_wait),
        Some(95)
    );
}

#[test]
fn a_damaged_log_is_waited_for_while_that_can_save_a_record_or_the_gap() {
    type Change = fn(&mut Driver);
    let cases: [(&str, Change); 7] = [
        ("a replica has not answered", |_| {}),
        ("a replica has answered and gone offline", |driver| {
            driver.answer(3, 95, 95, ms(0));
            driver.live.remove(&driver.member(3));
        }),
        ("a replica outside the ISR has not answered", |driver| {
            driver.restart_with(3, None, None);
        }),
        ("a longer log outside the ISR is not copied yet", |driver| {
            driver.restart_with(3, None, None);
            driver.answer(3, 98, 98, ms(0));
        }),
        ("a witness has the whole damaged log", |driver| {
            driver.answer(3, 100, 100, ms(0));
            driver.answer(2, 95, 100, ms(0));
        }),
        ("the damaged log's broker has restarted", |driver| {
            driver.answer(3, 95, 95, ms(0));
            driver.restart(1, false);
        }),
        ("the trash cannot take the damaged log", |driver| {
            driver.answer(3, 95, 95, ms(0));
            driver.apply(&Command::SetDiskState {
                member: driver.member(1),
                disk: DiskState {
                    fault: Some(DiskFault::Full),
                    free_percent: None,
                },
            });
        }),
    ];

    let timers = Timers::default();
    for (case, change) in cases {
        let mut driver = Driver::with_a_damaged_leader();
        // The spare broker has a copy, so the seal lacks no holder.
        driver.live.insert(member(4));
        driver.answer(4, 0, 95, ms(0));
        driver.answer(2, 95, 95, ms(0));
        change(&mut driver);

        for now in [timers.answer_wait, timers.unclean_timeout - ms(1)] {
            assert_eq!(driver.recovered_end(now), None, "{case}");
        }
        assert_eq!(driver.sealing.wait(), Wait::Unverified, "{case}");
    }
}

#[test]
fn a_damaged_log_does_not_wait_for_a_broker_that_was_declared_lost() {
    let mut driver = Driver::with_a_damaged_leader();
    driver.live.insert(member(4));
    driver.answer(2, 95, 95, ms(0));
    driver.answer(4, 0, 95, ms(0));

    let member = driver.member(3);
    driver.apply(&Command::FenceBroker { member });
    driver.apply(&Command::DeclareLost { member });
    assert_eq!(
        driver.recovered_end(Timers::default().answer_wait),
        Some(95)
    );
}

#[test]
fn a_spare_takes_the_place_of_damaged_logs_once_every_replica_is_heard() {
    let timers = Timers::default();
    let recruit = SealingEffect::Fence { to: member(4) };
    let mut driver = Driver::with_a_damaged_leader();
    driver.live.insert(member(4));
    driver.answer(2, 95, 95, ms(0));
    assert!(!driver.tick(ms(0)).contains(&recruit));

    driver.answer(3, 100, 0, ms(1));
    assert!(driver.tick(ms(1)).contains(&recruit));
    driver.answer(4, 0, 95, ms(2));
    assert_eq!(driver.recovered_end(timers.answer_wait), Some(95));
}

#[test]
fn a_replica_out_of_sync_that_holds_more_than_those_in_sync_causes_a_gap() {
    let timers = Timers::default();
    let start = || {
        let mut driver = Driver::new(&[]);
        driver.restart(1, false);
        driver.restart(2, false);
        // Without proof of its data, broker 3 leaves the ISR.
        driver.restart_with(3, None, None);
        driver.answer(1, 90, 90, ms(0));
        driver.answer(2, 90, 90, ms(0));
        assert_eq!(driver.end(timers.answer_wait), None, "broker 3 lives");
        driver
    };
    assert_eq!(start().end(timers.copy_wait).map(|(end, _)| end), Some(90));

    let mut driver = start();
    driver.answer(3, 90, 90, ms(300));
    assert_eq!(driver.end(ms(300)).map(|(end, _)| end), Some(90));

    let mut driver = start();
    driver.answer(3, 95, 95, ms(300));
    driver.answer(1, 90, 95, ms(300));
    assert_eq!(driver.recovered_end(ms(300)), Some(95));
}

#[test]
fn a_replica_that_never_restarted_or_stopped_cleanly_waits_for_nobody() {
    for restarts in [false, true] {
        let mut driver = Driver::new(&[3]);
        driver.restart(2, false);
        if restarts {
            driver.restart(3, true);
        }
        driver.answer(2, 98, 98, ms(0));
        driver.answer(3, 98, 98, ms(0));
        assert_eq!(driver.end(ms(0)).map(|(end, _)| end), Some(98));
    }
}

#[test]
fn a_spare_is_recruited_only_where_too_few_replicas_live() {
    let fence = |broker| SealingEffect::Fence { to: member(broker) };
    let mut driver = Driver::new(&[2, 3, 4]);
    assert_eq!(driver.tick(ms(0)), [fence(2), fence(3)]);
    let mut driver = Driver::new(&[2, 4]);
    assert_eq!(driver.tick(ms(0)), [fence(2), fence(4)]);
}

#[test]
fn what_has_no_answer_is_asked_again() {
    let mut driver = Driver::new(&[2, 3]);
    let first = driver.tick(ms(0));
    assert_eq!(driver.tick(ms(1)), []);
    assert_eq!(driver.tick(Timers::default().retry), first);
}

#[test]
fn who_could_not_copy_is_asked_again_after_a_while() {
    let mut driver = Driver::new(&[2, 3]);
    driver.answer(2, 98, 98, ms(0));
    driver.answer(3, 95, 95, ms(0));
    let copy = |at| SealingEffect::CopyTail {
        from: member(2),
        to: member(3),
        at: Offset(at),
    };
    assert_eq!(driver.tick(ms(0)), [copy(95)]);
    driver.answer(3, 95, 95, ms(1));
    assert_eq!(driver.tick(ms(1)), [], "nothing came of it");
    let again = Timers::default().retry;
    assert_eq!(driver.tick(again), [copy(95)]);
    driver.answer(3, 95, 96, again);
    assert_eq!(
        driver.tick(again),
        [copy(96)],
        "it goes on where it stopped"
    );
}
