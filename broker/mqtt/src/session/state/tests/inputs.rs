//! Generates the runs of a persistent session that gets messages.

use std::sync::LazyLock;

use mainstem_broker_mapping::QoS;
use proptest::prelude::*;

use super::{
    fixtures::{Record, Services, TOPICS},
    model::Source,
    queueing::ReadOutcome,
    sending::TakeOutcome,
    storing::Connection,
    subscribing::RetainedJoin,
    world::World,
};

static SERVICES: LazyLock<Services> = LazyLock::new(Services::start);

/// Each variant stands for the method of [`World`] with the same name.
#[derive(Debug, Clone)]
enum Input {
    Append(usize, Vec<Record>),
    Dispatch(usize),
    Press(usize),
    Tick,
    Connect(Connection),
    Disconnect,
    Crash,
    Checkpoint,
    Violate,
    Subscribe(Source, RetainedJoin),
    Unsubscribe(Source),
    DeleteTopic(usize),
    SkipTopic(usize),
    FinishRead(ReadOutcome),
    PauseWalk,
    Assign(QoS),
    WithdrawShared {
        is_denied: bool,
    },
    Broadcast,
    Poll {
        is_denied: bool,
    },
    Send {
        discards_first: bool,
        take: TakeOutcome,
    },
    Acknowledge(usize),
    Stall,
    CallLate,
}

fn one_of<T: Clone + std::fmt::Debug + 'static>(all: &'static [T]) -> impl Strategy<Value = T> {
    prop::sample::select(all)
}

fn rarely() -> impl Strategy<Value = bool> {
    prop::bool::weighted(0.1)
}

prop_compose! {
    fn record()(
        qos in one_of(&[QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce]),
        bytes in one_of(&[10_usize, 10, 10, 10, 3000, 50_000, 300_000]),
        is_expired in rarely(),
    ) -> Record {
        Record { qos, bytes, is_expired }
    }
}

prop_compose! {
    fn connection()(
        window in 1..6_u16,
        backlog_max in prop::option::weighted(0.2, 1..6_usize),
        is_wide in any::<bool>(),
        are_takes_granted in any::<bool>(),
        loses_first_flight in rarely(),
    ) -> Connection {
        Connection { window, backlog_max, is_wide, are_takes_granted, loses_first_flight }
    }
}

fn input() -> impl Strategy<Value = Input> {
    let source = || one_of(&[Source::Plain(0), Source::Plain(1), Source::Replay]);
    let join = one_of(&[
        RetainedJoin::Unwanted,
        RetainedJoin::InTime,
        RetainedJoin::Late,
    ]);
    let take = one_of(&[
        TakeOutcome::Granted,
        TakeOutcome::Rejected,
        TakeOutcome::Unanswered,
    ]);
    let append = (0..TOPICS, prop::collection::vec(record(), 1..5));
    let send = (rarely(), take);
    prop_oneof![
        12 => append.prop_map(|(topic, records)| Input::Append(topic, records)),
        12 => (0..TOPICS).prop_map(Input::Dispatch),
        3 => (0..10_usize).prop_map(Input::Press),
        6 => Just(Input::Tick),
        3 => connection().prop_map(Input::Connect),
        1 => Just(Input::Disconnect),
        1 => Just(Input::Crash),
        6 => Just(Input::Checkpoint),
        1 => Just(Input::Violate),
        8 => (source(), join).prop_map(|(source, join)| Input::Subscribe(source, join)),
        2 => source().prop_map(Input::Unsubscribe),
        1 => (0..TOPICS).prop_map(Input::DeleteTopic),
        1 => (0..TOPICS).prop_map(Input::SkipTopic),
        14 => (1..6_i64).prop_map(|count| Input::FinishRead(ReadOutcome::Records(count))),
        3 => one_of(&[ReadOutcome::Failed, ReadOutcome::Gap]).prop_map(Input::FinishRead),
        1 => Just(Input::PauseWalk),
        4 => one_of(&[QoS::AtLeastOnce, QoS::ExactlyOnce]).prop_map(Input::Assign),
        1 => any::<bool>().prop_map(|is_denied| Input::WithdrawShared { is_denied }),
        1 => Just(Input::Broadcast),
        20 => rarely().prop_map(|is_denied| Input::Poll { is_denied }),
        20 => send.prop_map(|(discards_first, take)| Input::Send { discards_first, take }),
        12 => (0..3_usize).prop_map(Input::Acknowledge),
        4 => Just(Input::Stall),
        2 => Just(Input::CallLate),
    ]
}

fn apply(world: &mut World<'_>, input: Input) {
    match input {
        Input::Append(topic, records) => world.append(topic, records),
        Input::Dispatch(topic) => world.dispatch(topic),
        Input::Press(eighths) => world.press(eighths),
        Input::Tick => world.tick(),
        Input::Connect(connection) => world.connect(connection),
        Input::Crash => world.crash(),
        Input::CallLate => world.call_late(),
        // The client returns soon, so that most inputs find a connection.
        Input::Poll { .. } if !world.state.is_online() => world.connect(world.connection),
        _ if !world.state.is_online() => {}
        Input::Disconnect => world.disconnect(),
        Input::Checkpoint => world.checkpoint(),
        Input::Violate => world.violate(),
        Input::Subscribe(source, join) => world.subscribe(source, join),
        Input::Unsubscribe(source) => world.unsubscribe(source),
        Input::DeleteTopic(topic) => world.delete_topic(topic),
        Input::SkipTopic(topic) => world.skip_topic(topic),
        Input::FinishRead(outcome) => world.finish_read(outcome),
        Input::PauseWalk => world.pause_walk(),
        Input::Assign(qos) => world.assign(qos),
        Input::WithdrawShared { is_denied } => world.withdraw_shared(is_denied),
        Input::Broadcast => world.broadcast(),
        Input::Poll { is_denied } => world.poll(is_denied),
        Input::Send {
            discards_first,
            take,
        } => world.send(discards_first, take),
        Input::Acknowledge(place) => world.acknowledge(place),
        Input::Stall => world.stall(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn no_order_of_inputs_loses_or_repeats_a_message_or_leaks_memory(
        first in connection(),
        stalled_max in one_of(&[0_usize, 60_000, 1 << 30]),
        inputs in prop::collection::vec(input().boxed(), 1..200),
    ) {
        let mut world = World::new(&SERVICES, first, stalled_max);
        world.import();
        world.connect(first);
        for input in inputs {
            apply(&mut world, input);
            world.check();
        }
        world.drain();
    }
}
