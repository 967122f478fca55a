//! A follower is offered every record once and in order, and keeps no state where it is at the tail.

use std::{ops::Range, time::Duration};

use mainstem_metadata::Image;
use mainstem_record::PartitionIndex;
use proptest::prelude::*;
use uuid::Uuid;

use super::*;
use crate::TopicTails;

const PARTITIONS: usize = 3;
const TOPIC: TopicId = TopicId(Uuid::nil());

struct At(i64);

impl Record for At {
    fn offset(&self) -> Offset {
        Offset(self.0)
    }

    fn is_at_most_once(&self) -> bool {
        false
    }
}

pub(crate) fn partition(index: usize) -> PartitionId {
    let index = PartitionIndex(i32::try_from(index).unwrap());
    PartitionId {
        topic: TOPIC,
        index,
    }
}

/// Two of three records match.
fn matching(range: Range<Offset>) -> impl Iterator<Item = At> {
    (range.start.0..range.end.0)
        .filter(|offset| offset % 3 != 0)
        .map(At)
}

fn from_parked(_: PartitionId, parked: Option<Offset>, _: StartAt) -> Option<Begin> {
    Some(Begin {
        next: parked.unwrap_or(Offset::ZERO),
        online_from: Offset::ZERO,
    })
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// The reader of a tail announces so many records, and matches them if the subscriber is listed.
    Begin(usize, i64),
    /// It pushes them to an owner with so much room.
    Push(usize, usize),
    Finish(usize),
    Request,
    /// The answer to the last request covers so many offsets, and the owner has so much room.
    Answer(i64, usize),
    FallBehind,
    Reconnect,
    /// Like `Reconnect`, by joining all tails in one pass.
    ResumeAll,
    /// One more partition can be read.
    Open,
}

fn step() -> impl Strategy<Value = Step> {
    let index = || 0..PARTITIONS;
    prop_oneof![
        4 => (index(), 1i64..6).prop_map(|(index, count)| Step::Begin(index, count)),
        4 => (index(), 0usize..5).prop_map(|(index, room)| Step::Push(index, room)),
        4 => index().prop_map(Step::Finish),
        3 => Just(Step::Request),
        3 => (1i64..9, 0usize..5).prop_map(|(count, room)| Step::Answer(count, room)),
        1 => Just(Step::FallBehind),
        1 => Just(Step::Reconnect),
        2 => Just(Step::ResumeAll),
        1 => Just(Step::Open),
    ]
}

struct World {
    follower: LogFollower,
    tails: Vec<Arc<TailPosition>>,
    open: usize,
    /// For each partition, whether the present round is still to be pushed.
    is_unpushed: Vec<bool>,
    request: Option<ReadRequest>,
    taken: Vec<Vec<i64>>,
}

impl World {
    fn new() -> Self {
        let tail = |index| Arc::new(TailPosition::new(partition(index), Offset::ZERO));
        let mut world = Self {
            follower: LogFollower::new(i64::MAX),
            tails: (0..PARTITIONS).map(tail).collect(),
            open: 1,
            is_unpushed: vec![false; PARTITIONS],
            request: None,
            taken: vec![Vec::new(); PARTITIONS],
        };
        world.follow();
        world
    }

    fn topic_tails(&self, open: usize) -> Arc<TopicTails> {
        let tails = self.tails.iter().enumerate();
        let tails = tails.map(|(index, tail)| (index < open).then(|| tail.clone()));
        Arc::new(TopicTails::new(TOPIC, tails.collect(), ()))
    }

    fn follow(&mut self) {
        let tails = self.topic_tails(self.open);
        self.follower.follow(&tails, StartAt::Resumed, from_parked);
        self.follower.next_read(&Image::default(), Duration::ZERO);
    }

    fn apply(&mut self, step: Step) {
        let image = Image::default();
        let taken = &mut self.taken;
        let mut take = |index: usize, room: &mut usize, record: At| {
            taken[index].extend((*room > 0).then_some(record.0));
            std::mem::replace(room, room.saturating_sub(1)) > 0
        };
        match step {
            Step::Begin(index, count) if self.tails[index].begun() == self.tails[index].done() => {
                let tail = &self.tails[index];
                tail.begin(Offset(tail.done().0 + count));
                self.is_unpushed[index] = true;
            }
            Step::Push(index, mut room) if std::mem::take(&mut self.is_unpushed[index]) => {
                let tail = &self.tails[index];
                let records = matching(tail.done()..tail.begun());
                let take = |record, _| take(index, &mut room, record);
                self.follower.push(&image, tail, records, take);
            }
            Step::Finish(index) if !self.is_unpushed[index] => {
                self.tails[index].finish(self.tails[index].begun());
                self.follower.shrink();
            }
            Step::Request => {
                if let NextRead::Read(request) = self.follower.next_read(&image, Duration::ZERO) {
                    self.request = Some(request);
                }
            }
            Step::Answer(count, mut room) => {
                let Some(request) = self.request else { return };
                let index = usize::try_from(request.partition.index.0).unwrap();
                let range = request.from..Offset(request.from.0 + count);
                let records = matching(range.clone());
                let take = |record, _| take(index, &mut room, record);
                self.follower
                    .read(&image, request.partition, range, records, take);
            }
            Step::FallBehind => self.follower.fall_behind_everywhere(),
            Step::Reconnect | Step::ResumeAll => {
                self.follower.park(|_| false);
                // The rounds in progress were matched while the subscriber was not listed.
                self.is_unpushed.fill(false);
                if matches!(step, Step::ResumeAll) {
                    let all = Arc::new(SharedTails::new(vec![self.topic_tails(self.open)]));
                    let has_none = |_, range| matching(range).next().is_none();
                    assert!(self.follower.resume_all(&all, has_none));
                }
                self.follow();
            }
            Step::Open => {
                self.open = (self.open + 1).min(PARTITIONS);
                self.follow();
            }
            Step::Begin(..) | Step::Push(..) | Step::Finish(_) => {}
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1024))]

    /// I-MQTT-1.
    #[test]
    fn exactly_the_records_below_the_position_have_been_taken(
        steps in prop::collection::vec(step(), 1..200)
    ) {
        let mut world = World::new();
        for step in steps {
            world.apply(step);
            let ids = (0..PARTITIONS).map(partition);
            let each = ids.filter_map(|id| Some((id, world.follower.position(id)?)));
            prop_assert_eq!(world.follower.positions(), each.collect::<Vec<_>>());
            for (index, taken) in world.taken.iter().enumerate() {
                let position = world.follower.position(partition(index)).unwrap_or(Offset::ZERO);
                let expected = matching(Offset::ZERO..position).map(|record| record.0);
                prop_assert_eq!(taken, &expected.collect::<Vec<_>>());
            }
        }
    }
}

#[test]
fn a_follower_at_the_tails_keeps_no_cursor() {
    let mut world = World::new();
    for step in [
        Step::Begin(1, 5),
        Step::Push(1, 9),
        Step::Finish(1),
        Step::Open,
        Step::Open,
        Step::Request,
        Step::Answer(5, 9),
        Step::Begin(0, 5),
        Step::Push(0, 9),
        Step::Finish(0),
    ] {
        world.apply(step);
    }
    assert_eq!(world.taken, [vec![1, 2, 4], vec![1, 2, 4], vec![]]);
    assert_eq!(world.follower.positions().len(), PARTITIONS);
    assert!(world.follower.cursors.is_empty());
}

#[test]
fn older_tails_and_a_stopped_reader_change_nothing() {
    let mut world = World::new();
    world.apply(Step::Open);
    let older = world.topic_tails(1);
    world.follower.follow(&older, StartAt::Left, from_parked);
    assert_eq!(
        world.follower.deferred().collect::<Vec<_>>(),
        [partition(2)]
    );

    let stopped = TailPosition::new(partition(0), Offset::ZERO);
    let image = Image::default();
    let pushed = world.follower.push(&image, &stopped, [At(1)], |_, _| true);
    assert_eq!(pushed, None);
}

#[test]
fn a_paused_partition_leaves_its_turns_to_the_others() {
    let mut world = World::new();
    world.apply(Step::Open);
    for index in [0, 1] {
        world.apply(Step::Begin(index, 5));
        world.apply(Step::Push(index, 0));
    }
    let (image, follower) = (Image::default(), &mut world.follower);
    let until = Duration::from_secs(1);
    follower.pause(partition(0), until);
    for _ in 0..2 {
        let next = follower.next_read(&image, Duration::ZERO);
        assert!(matches!(next, NextRead::Read(read) if read.partition == partition(1)));
    }
    follower.pause(partition(1), Duration::MAX);
    let next = follower.next_read(&image, Duration::ZERO);
    assert_eq!(next, NextRead::Wait(Some(until)));
}

/// A shared subscription marks all below the returned offset as done.
#[test]
fn only_a_follower_at_the_tail_falls_behind() {
    let mut world = World::new();
    world.follower.park_at(partition(1), Offset(7));
    assert_eq!(world.follower.fall_behind(partition(1)), None);
    assert_eq!(world.follower.fall_behind(partition(0)), Some(Offset(0)));
    assert_eq!(world.follower.fall_behind(partition(0)), None);
}

/// A session that has crashed right after its SUBSCRIBE has no stored position.
#[test]
fn a_change_of_the_routes_waits_for_a_resumed_partition_without_a_position() {
    let mut follower = LogFollower::new(i64::MAX);
    let unreadable = Arc::new(TopicTails::new(TOPIC, vec![None], ()));
    follower.follow(&unreadable, StartAt::Resumed, from_parked);
    assert_eq!(follower.unread(partition(0)), Some(Offset::ZERO..NO_END));
}
