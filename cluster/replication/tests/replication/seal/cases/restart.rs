//! Identity and restart (F23 to F30, F34, F42, F46).

use mainstem_metadata::Rule;

use super::{A, B, Case, L, seal::exposed_one};
use crate::seal::world::{World, broker::Stop, message::Kind};

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(
            "F23",
            &[Rule::UNCLEAN_LEAVES_ELR],
            &[1, 5],
            short_elr_certifies,
        ),
        Case::new(
            "F24",
            &[Rule::UNCLEAN_LEAVES_ISR],
            &[1, 5],
            short_isr_certifies,
        ),
        Case::new(
            "F25",
            &[Rule::REGISTER_ONCE_PER_START],
            &[1, 5],
            incarnation_is_reused,
        )
        .keeps_incarnation(),
        Case::new(
            "F26",
            &[Rule::REGISTER_ONCE_PER_START],
            &[9],
            late_registration,
        )
        .min(1),
        Case::new(
            "F27",
            &[Rule::INTACT_KEEPS_ENTRIES],
            &[9],
            whole_isr_restarts,
        ),
        Case::new(
            "F28",
            &[Rule::ACKS_PER_INCARNATION],
            &[1, 5],
            old_ack_counts,
        ),
        Case::new(
            "F29",
            &[Rule::LEADER_RESTART_SEALS],
            &[6, 7],
            restarted_leader_leads,
        )
        .walk_breaks(&[6]),
        Case::new(
            "F30",
            &[Rule::LEADER_RESTART_SEALS],
            &[2, 6, 7],
            leader_reuses_offsets,
        )
        .walk_breaks(&[2, 7]),
        Case::new(
            "F34",
            &[Rule::UNCLEAN_LOSES_COPIES],
            &[3],
            complete_replica_crashes,
        ),
        Case::new("F42", &[Rule::ACK_AFTER_SYNC], &[5], ack_before_sync).always(),
        Case::new(
            "F46",
            &[Rule::INTACT_NEEDS_PROOF],
            &[1, 5],
            directory_is_rolled_back,
        )
        .always(),
    ]
}

const POWER: Stop = Stop::Power { kept: 0 };

/// An ELR member loses its tail, returns and certifies (F23).
fn short_elr_certifies(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.without(L, B);
    world.restarts(B, POWER);
}

/// An ISR member loses its tail, returns and certifies (F24).
fn short_isr_certifies(world: &mut World) {
    exposed_one(world);
    world.restarts(A, POWER);
}

/// A crashes uncleanly and returns under its old incarnation (F25).
fn incarnation_is_reused(world: &mut World) {
    exposed_one(world);
    world.restarts(A, POWER);
}

/// min_insync 1: an old unclean registration is delivered again after A has become the only
/// complete replica (F26).
fn late_registration(world: &mut World) {
    world.stop(A, POWER);
    world.start(A, 0);
    let register = world.held(Kind::Register);
    world.late(&register);
    world.arrives(Kind::Outcome);
    world.catch_up_all();
    exposed_one(world);
    world.expands(L, world.member(A));
    world.altered(L);
    world.seal_begins();
    let answers = [world.answers(A)];
    let member = [world.member(A)];
    world.commits(world.named(), (&answers, 1), &member, &member);
    world.late(&register);
}

/// L and A shut down cleanly and return to an empty ISR (F27).
fn whole_isr_restarts(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.stop(L, Stop::Clean);
    world.stop(A, Stop::Clean);
    world.returns(L, 0);
    world.returns(A, 0);
}

/// A acknowledges r, loses it and returns. The old acknowledgement counts for the new incarnation
/// (F28).
fn old_ack_counts(world: &mut World) {
    exposed_one(world);
    world.restarts(A, POWER);
    world.catch_up(L, 0);
    let segment = world.open().id;
    world.held(Kind::Append);
    let (epoch, member, leo) = world
        .replica(A, segment)
        .and_then(|replica| replica.follow())
        .expect("A follows");
    world.deliver(crate::seal::world::message::Message::Follow {
        to: L,
        segment,
        epoch,
        member,
        leo,
    });
    world.held(Kind::Append);
    world.expands(L, member);
    world.altered(L);
}

/// L restarts cleanly and keeps leading, with the hw back at the base (F29).
fn restarted_leader_leads(world: &mut World) {
    exposed_one(world);
    world.restarts(L, Stop::Clean);
}

/// L loses its tail, keeps leading, and reuses offsets that A holds (F30).
fn leader_reuses_offsets(world: &mut World) {
    exposed_one(world);
    world.restarts(L, POWER);
    world.append(L);
    world.check();
}

/// A complete replica crashes uncleanly and stays listed (F34).
fn complete_replica_crashes(world: &mut World) {
    exposed_one(world);
    world.freezes(L);
    world.arrives(Kind::SealAndOpen);
    world.catch_up_all();
    world.restarts(A, POWER);
}

/// `flush=always`: a replica acknowledges before it syncs, and loses power (F42).
fn ack_before_sync(world: &mut World) {
    world.append(L);
    world.pulls(A);
    world.pulls(B);
    let segment = world.open().id;
    for id in [A, L] {
        // Whoever syncs before it acks does so here.
        if Rule::ACK_AFTER_SYNC.holds() {
            world.sync(id, segment);
            world.sync(B, segment);
        }
    }
    world.arrives(Kind::Ack);
    world.restarts(A, POWER);
}

/// `flush=always`: A's directory is restored from an older copy. A returns as intact and certifies
/// (F46).
fn directory_is_rolled_back(world: &mut World) {
    world.back_up(A);
    world.restarts(A, Stop::Kill);
    world.catch_up(L, 0);
    world.append(L);
    let segment = world.open().id;
    world.sync(L, segment);
    for id in [A, B] {
        world.pulls(id);
        world.sync(id, segment);
        world.arrives(Kind::Ack);
    }
    assert_eq!(world.hw(L).map(|hw| hw.0), Some(1));
    world.restarts(A, Stop::Restored);
}
