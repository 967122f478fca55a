//! A session whose messages are evicted gets what it would have got with them.

use super::{
    Step::{Append, Follow, Read, Resubscribe, Send, Stall, Take},
    *,
};
use mainstem_env::Timeline;

fn after(steps: &[Step]) -> World {
    let mut world = World::new();
    steps.iter().for_each(|step| world.apply(*step));
    world
}

/// The offsets of all that is handed out, once the client reads again.
fn taken(mut world: World) -> Vec<i64> {
    world.finish();
    world.taken
}

/// Offsets 0 to 2 are queued by the dispatcher.
const QUEUED: [Step; 3] = [Read(1), Append(3), Follow(3)];

/// The session has read further than the dispatcher, so it is at the tail when its messages are evicted.
#[test]
fn qos_0_comes_from_the_dispatcher() {
    let ahead = [
        Append(5),
        Follow(5),
        Read(4),
        Take(2),
        Send,
        Append(2),
        Read(3),
    ];
    let live_again = [Stall, Take(1), Read(1), Take(1), Send, Read(1), Follow(2)];
    for last in [&[][..], &[Stall]] {
        let world = after(&[&ahead, &live_again, last].concat());
        assert_eq!(taken(world), [0, 1, 2, 3, 4, 5, 6]);
    }
}

#[test]
fn a_lower_qos_loses_nothing() {
    let lowered = [Take(1), Send, Stall, Resubscribe(QoS::AtMostOnce)];
    assert_eq!(taken(after(&[&QUEUED[..], &lowered].concat())), [0, 1, 2]);
}

#[test]
fn a_higher_qos_repeats_nothing() {
    let waiting = [Read(1), Append(2), Follow(2)];
    let passing = [Resubscribe(QoS::AtMostOnce), Append(1), Follow(1)];
    let mut world = after(&[waiting, passing].concat());
    let (passed, _) = world.inbox.take(0, usize::MAX, &Timeline::at(0));
    assert_eq!(passed.last().unwrap().token.offset, Offset(2));
    world.apply(Stall);
    world.apply(Resubscribe(QoS::ExactlyOnce));
    assert_eq!(taken(world), [1]);
}

#[test]
fn a_retained_message_stays_behind_older_ones() {
    let mut world = after(&[Read(1), Append(2), Follow(2)]);
    let mut retained = delivery(1);
    retained.token.origin = Origin::Retained(None);
    world.inbox.push(retained).unwrap();
    for step in [Append(1), Follow(1), Stall] {
        world.apply(step);
    }
    assert_eq!(world.inbox.queued(), 3);
    assert_eq!(taken(world), [0, 1, 1, 2]);
}

/// Its topic was closed to MQTT while offsets 3 to 5 were written.
#[test]
fn what_no_follower_had_stays_out() {
    for is_stalled_while_closed in [false, true] {
        let mut world = after(&QUEUED);
        world.inbox.follower_mut().forget(|_| false);
        world.apply(Append(3));
        world.apply(Follow(3));
        if is_stalled_while_closed {
            world.apply(Stall);
        }
        follow(&mut world.inbox, &world.position, 6, 6);
        world.apply(Stall);
        assert_eq!(taken(world), [0, 1, 2]);
    }
}

#[test]
fn a_read_that_began_before_does_not_overtake_evicted_messages() {
    let mut world = after(&[Read(1), Append(2), Follow(2), Append(2)]);
    world.inbox.follower_mut().fall_behind(partition());
    world.apply(Follow(2));
    let job = world.start_read().unwrap();
    world.inbox.stall();
    world.inbox.ask(1);
    world.finish_read(job, 2);
    assert_eq!(world.inbox.queued(), 0);
    assert_eq!(world.inbox.positions(), [(partition(), Offset(1))]);
    assert_eq!(taken(world), [0, 1, 2, 3]);
}

#[test]
fn a_record_that_the_log_has_lost_does_not_resolve_to_the_next_one() {
    let mut world = after(&[&QUEUED[..], &[Stall, Take(1)]].concat());
    let record = |offset| (partition(), Offset(offset));
    assert!(
        !world
            .inbox
            .reload(None, record(1), Some(delivery(1).message))
    );
    assert!(world.inbox.reload(None, record(0), None));
    assert_eq!(taken(world), [1, 2]);
}

#[test]
fn a_stall_does_not_make_a_session_too_slow() {
    let mut world = after(&QUEUED);
    world.position.begin(Offset(50));
    world.push_live(&mut vec![delivery(49)]);
    world.position.finish(Offset(50));
    world.apply(Stall);
    assert_eq!(world.inbox.queued(), 0);
    assert!(!world.inbox.is_too_slow());
}

#[test]
fn what_was_read_ahead_is_not_expected_live() {
    let mut world = after(&[Append(1), Follow(1), Append(2), Read(3)]);
    assert_eq!(world.inbox.live_starts()[&partition()], Offset(3));
    world.apply(Stall);
    assert_eq!(world.inbox.live_starts()[&partition()], Offset(3));
}

#[test]
fn stalled_sessions_share_the_budget_and_give_it_back() {
    let fill = |budget: &Arc<DeliveryBudget>| {
        let mut world = World::new();
        world.inbox.set_budget(budget.clone());
        for step in QUEUED.into_iter().chain([Stall]) {
            world.apply(step);
        }
        world
    };
    let budget = Arc::new(DeliveryBudget::new(
        Memory::unlimited(),
        4 * delivery(0).message.queued_bytes(),
    ));
    let (first, second) = (fill(&budget), fill(&budget));
    assert_eq!((first.inbox.queued(), second.inbox.queued()), (3, 0));
    drop(first);
    assert_eq!(fill(&budget).inbox.queued(), 3);
}
