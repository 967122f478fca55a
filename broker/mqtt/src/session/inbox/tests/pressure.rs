//! A session holds what its client takes, and a lack of memory only delays it.

use super::{
    Step::{Append, Follow, Press, Read, Relieve, Send, Stall, Take, Wait},
    *,
};

const ROOMY: QueueLimits = QueueLimits {
    messages: 1000,
    bytes: 8 << 20,
    lag: 8,
};

fn budget(bytes: usize) -> Arc<DeliveryBudget> {
    Arc::new(DeliveryBudget::new(&Memory::new(bytes), usize::MAX))
}

fn run(world: &mut World, steps: &[Step]) {
    steps.iter().for_each(|step| world.apply(*step));
}

/// Returns the most that a session queues for a client that takes `window` messages at a time.
fn most_queued(window: u8) -> usize {
    let limits = QueueLimits {
        lag: i64::MAX,
        ..ROOMY
    };
    let mut world = World::within(limits, budget(1 << 30), |_| 16_000);
    world.inbox.acknowledge();
    run(
        &mut world,
        &[Append(255), Append(255), Follow(255), Follow(255)],
    );
    let mut most = 0;
    for _ in 0..5 {
        run(&mut world, &[Read(16); 20]);
        most = most.max(world.inbox.queued());
        run(&mut world, &[Take(window), Send]);
    }
    most
}

#[test]
fn a_session_reads_ahead_by_what_its_client_takes() {
    let (slow, fast) = (most_queued(1), most_queued(200));
    assert!(slow < 32 && fast > 64, "{slow} and {fast}");
}

#[test]
fn an_idle_holder_gives_its_memory_back_and_is_woken() {
    let mut world = World::within(ROOMY, budget(8 << 20), |_| 16_000);
    run(&mut world, &[Read(1), Append(6), Follow(6), Relieve]);
    assert_eq!(world.inbox.queued(), 6);
    world.apply(Press(5));
    assert!(world.budget.needs_relief() && world.inbox.relieve());
    assert!(world.budget.share.used() - world.others.bytes() < 1000);

    // With a closed window, it reads again only once memory is free.
    run(&mut world, &[Take(0), Read(6), Wait]);
    assert_eq!(world.inbox.queued(), 0);
    world.apply(Press(0));
    assert!(world.budget.needs_relief() && world.inbox.relieve());
    run(&mut world, &[Take(0), Read(6)]);
    assert_eq!(world.inbox.queued(), 6);
}

#[test]
fn pressure_sheds_nothing_and_meets_no_limit() {
    let mut world = World::within(ROOMY, budget(1 << 20), |_| 3000);
    world.inbox.limit_backlog(BacklogLimits {
        messages: Some(2),
        ..BacklogLimits::default()
    });
    run(
        &mut world,
        &[Read(1), Take(3), Press(9), Append(60), Follow(60)],
    );
    world.inbox.ask(3);
    assert!(!world.inbox.is_too_slow());
    assert_eq!(world.inbox.trim_backlog(0, || Timeline::at(0)), 0);
    assert!(world.inbox.read_for_backlog(|| Duration::ZERO).is_none());
    world.finish();
    world.apply(Take(3));
    assert!(!world.inbox.is_excused());
    world.taken.sort_unstable();
    assert_eq!(world.taken, Vec::from_iter(0..60));
}

#[test]
fn clients_that_do_not_read_get_few_large_messages_and_hold_up_no_reader() {
    let budget = budget(1 << 20);
    let start = |has_read| {
        let mut world = World::within(ROOMY, budget.clone(), |_| 300_000);
        if has_read {
            world.inbox.acknowledge();
        }
        run(&mut world, &[Take(1), Read(1), Append(1), Follow(1)]);
        run(&mut world, &[Take(1), Wait, Read(1), Take(1)]);
        world
    };
    let (mut first, mut second) = (start(false), start(false));
    first.apply(Stall);
    assert_eq!((first.taken.len(), second.taken.len()), (1, 0));
    assert_eq!(start(true).taken, [0]);
    drop(first);
    run(&mut second, &[Wait, Read(1), Take(1)]);
    assert_eq!(second.taken, [0]);
}
