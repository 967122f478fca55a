//! Unplanned and planned seals, and what is sealed (F01 to F11, F13, F35 to F41, F45).

use mainstem_metadata::{Command, Rule};

use super::{A, B, Case, L};
use crate::seal::world::{World, broker::Stop, message::Kind};

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(
            "F01",
            &[Rule::FENCE_STOPS_ISR],
            &[1],
            fenced_isr_member_acks,
        ),
        Case::new(
            "F02",
            &[Rule::FENCE_STOPS_ELR],
            &[1],
            fenced_elr_member_acks,
        ),
        Case::new(
            "F03",
            &[Rule::OLD_LEADER_MAY_ANSWER],
            &[11],
            old_leader_is_needed,
        ),
        Case::new(
            "F04",
            &[Rule::OUTSIDERS_MAY_ANSWER],
            &[11],
            outsider_is_needed,
        ),
        Case::new(
            "F05",
            &[Rule::ACKS_PER_INCARNATION, Rule::ANSWERS_ARE_CURRENT],
            &[1],
            restart_forgets_fence,
        ),
        Case::new(
            "F06",
            &[Rule::ACT_ON_CURRENT_IMAGE, Rule::ACKS_PER_INCARNATION],
            &[1],
            restart_on_stale_image,
        ),
        Case::new(
            "F07",
            &[Rule::ANSWERS_ARE_CURRENT],
            &[3],
            crash_after_answer,
        ),
        Case::new("F08", &[Rule::END_IS_CERTIFIED], &[1], outsider_certifies),
        Case::new(
            "F09",
            &[Rule::END_IS_CERTIFIED],
            &[1],
            end_below_certificates,
        ),
        Case::new("F10", &[Rule::NEXT_ISR_LARGE_ENOUGH], &[9], next_isr_of_one),
        Case::new(
            "F11",
            &[Rule::COMMIT_SEAL_AT_VERSION],
            &[1, 3],
            two_controllers_commit,
        ),
        Case::new("F13", &[Rule::ROLL_AT_VERSION], &[1], late_roll),
        Case::new(
            "F35",
            &[Rule::STALE_ADDS_NO_COPY],
            &[3],
            late_report_of_copy,
        ),
        Case::new(
            "F36",
            &[Rule::SEAL_NEEDS_MIN_COPIES],
            &[9],
            seal_with_one_copy,
        ),
        Case::new("F37", &[Rule::FROZEN_WHILE_UNKNOWN], &[1], roll_times_out),
        Case::new("F38", &[Rule::ROLL_AWAITS_HW], &[3], roll_before_hw),
        Case::new(
            "F39",
            &[Rule::ROLL_NEEDS_MIN_INSYNC],
            &[9],
            roll_with_isr_of_one,
        ),
        Case::new(
            "F40",
            &[Rule::RECOVERY_SKIPS_OFFSETS],
            &[2, 4],
            recovery_reuses_offsets,
        )
        .min(1),
        Case::new(
            "F41",
            &[Rule::TRUNCATE_TO_SEALED_END],
            &[11],
            records_beyond_end,
        ),
        Case::new(
            "F45",
            &[Rule::NEXT_ISR_NOT_LOST],
            &[9, 11],
            lost_broker_in_next_isr,
        ),
    ]
}

/// One record that everybody has, and that is exposed.
pub(super) fn exposed_one(world: &mut World) {
    world.append(L);
    world.pulls(A);
    world.pulls(B);
}

/// A has r. L and B respond to the fence without r. B goes on, appends r and acknowledges it. L's
/// hw passes r, and the seal ends below r (F01).
fn fenced_isr_member_acks(world: &mut World) {
    exposed_one(world);
    world.seal_begins();
    let answers = [world.answers(L), world.answers(B)];
    world.append(L);
    world.pulls(A);
    world.pulls(B);
    let next = [world.member(A), world.member(B)];
    let complete = [world.member(L), world.member(B)];
    world.commits(world.named(), (&answers, 1), &complete, &next);
}

/// The same with A and B in the ELR, asked but not fenced, while L has not yet learned that its
/// shrink was applied (F02).
fn fenced_elr_member_acks(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.shrinks(L, A);
    world.arrives(Kind::AlterIsr);
    world.seal_begins();
    let answers = [world.answers(A), world.answers(B)];
    world.append(L);
    world.pulls(A);
    let complete = [world.member(A), world.member(B)];
    world.commits(world.named(), (&answers, 1), &complete, &complete);
}

/// L restarts cleanly and is needed as the second copy, but may not respond (F03).
fn old_leader_is_needed(world: &mut World) {
    exposed_one(world);
    world.stop(B, Stop::Clean);
    world.gone.insert(B);
    world.restarts(L, Stop::Clean);
}

/// The ISR is {L, A} and L dies. B, outside the ISR, may not copy the tail (F04).
fn outsider_is_needed(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.append(L);
    world.pulls(A);
    world.stop(L, Stop::Kill);
    world.gone.insert(L);
}

/// B responds, restarts cleanly without its fence, and acknowledges again. L counts that, and
/// CommitSeal uses the old response (F05).
fn restart_forgets_fence(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.seal_begins();
    let answers = [world.answers(B), world.answers(A)];
    let complete = [world.member(B), world.member(A)];
    world.restarts(B, Stop::Clean);
    world.append(L);
    world.pulls(B);
    let next = [world.member(A), world.member(B)];
    world.commits(world.named(), (&answers, 1), &complete, &next);
}

/// B responds, restarts on a stale image after CommitSeal, and acknowledges in the old segment. L
/// commits beyond E (F06).
fn restart_on_stale_image(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    let before = world.images.len();
    let old = world.open().id;
    world.seal_begins();
    let answers = [world.answers(B), world.answers(A)];
    let complete = [world.member(B), world.member(A)];
    world.commits(world.named(), (&answers, 1), &complete, &complete);
    world.append(L);
    world.stop(B, Stop::Clean);
    let behind = world.images.len() - before;
    world.returns(B, behind);
    world.pulls_in(B, old);
}

/// L responds, loses its tail in a crash, and returns. The seal lists it as complete from the old
/// response (F07).
fn crash_after_answer(world: &mut World) {
    exposed_one(world);
    world.seal_begins();
    let answers = [world.answers(L), world.answers(A)];
    world.restarts(L, Stop::Power { kept: 0 });
    let complete = [world.member(L), world.member(A)];
    world.commits(world.named(), (&answers, 1), &complete, &complete);
}

/// The ISR {L, A} has committed r. E is taken from B, which is in neither the ISR nor the ELR
/// (F08).
fn outsider_certifies(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.append(L);
    world.pulls(A);
    world.seal_begins();
    let answers = [world.answers(L), world.answers(B)];
    let complete = [world.member(L), world.member(B)];
    world.commits(world.named(), (&answers, 1), &complete, &complete);
}

/// E is chosen below every certificate (F09).
fn end_below_certificates(world: &mut World) {
    exposed_one(world);
    world.seal_begins();
    let answers = [world.answers(L), world.answers(A)];
    let complete = [world.member(L), world.member(A)];
    world.commits(world.named(), (&answers, 0), &complete, &complete);
}

/// Two of three brokers die during the seal. The next segment opens with an ISR of one (F10).
fn next_isr_of_one(world: &mut World) {
    exposed_one(world);
    world.seal_begins();
    let answers = [world.answers(B), world.answers(A)];
    let complete = [world.member(B), world.member(A)];
    world.stop(L, Stop::Kill);
    world.stop(B, Stop::Kill);
    let next = [world.member(A)];
    world.commits(world.named(), (&answers, 1), &complete, &next);
}

/// Two controllers commit different ends (F11).
fn two_controllers_commit(world: &mut World) {
    exposed_one(world);
    world.append(L);
    world.takes(A, world.open().id);
    world.seal_begins();
    let named = world.named();
    let [l, a, b] = [world.answers(L), world.answers(A), world.answers(B)];
    let ends_at_two = [world.member(L), world.member(A)];
    let ends_at_one = [world.member(L), world.member(B)];
    world.commits(named, (&[l, a, b], 1), &ends_at_one, &ends_at_one);
    world.commits(named, (&[l, a, b], 2), &ends_at_two, &ends_at_two);
}

/// SealAndOpen is delayed. The version moves, L resumes and commits more, and then the command is
/// applied (F13).
fn late_roll(world: &mut World) {
    exposed_one(world);
    world.freezes(L);
    let seal = world.held(Kind::SealAndOpen);
    assert!(!seal.is_empty());
    world.evicts(B);
    world.catch_up(L, 0);
    world.append(L);
    world.pulls(A);
    world.late(&seal);
}

/// A copies a sealed segment and loses it. Its AddComplete arrives late (F35).
fn late_report_of_copy(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.freezes(L);
    world.arrives(Kind::SealAndOpen);
    world.catch_up_all();
    world.broker_ticks(A);
    let add = world.held(Kind::AddComplete);
    assert!(!add.is_empty());
    world.restarts(A, Stop::Power { kept: 0 });
    world.late(&add);
}

/// L responds and dies uncleanly. The seal lists only L (F36).
fn seal_with_one_copy(world: &mut World) {
    exposed_one(world);
    world.seal_begins();
    let answers = [world.answers(L)];
    let complete = [world.member(L)];
    world.stop(L, Stop::Power { kept: 0 });
    let next = [world.member(A), world.member(B)];
    world.commits(world.named(), (&answers, 1), &complete, &next);
    world.returns(L, 0);
}

/// SealAndOpen times out. L resumes and commits more, and then the command is applied (F37).
fn roll_times_out(world: &mut World) {
    exposed_one(world);
    world.freezes(L);
    let seal = world.held(Kind::SealAndOpen);
    assert!(!seal.is_empty());
    world.leader_waits(L);
    world.append(L);
    world.pulls(A);
    world.pulls(B);
    world.late(&seal);
}

/// SealAndOpen is proposed before the hw has reached E (F38).
fn roll_before_hw(world: &mut World) {
    exposed_one(world);
    world.append(L);
    world.pulls(A);
    world.freezes(L);
    world.arrives(Kind::SealAndOpen);
}

/// SealAndOpen with the ISR {L}. L loses its tail, although A and B had everything (F39).
fn roll_with_isr_of_one(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.without(L, B);
    world.freezes(L);
    world.arrives(Kind::SealAndOpen);
    world.restarts(L, Stop::Power { kept: 0 });
}

/// min_insync 1: after a lossy seal the next base is E, and L appends at an offset that was already
/// read (F40).
fn recovery_reuses_offsets(world: &mut World) {
    world.append(L);
    world.without(L, A);
    world.without(L, B);
    assert_eq!(world.hw(L).map(|hw| hw.0), Some(1));
    world.restarts(L, Stop::Power { kept: 0 });
}

/// A holds records beyond E and never truncates them (F41).
fn records_beyond_end(world: &mut World) {
    exposed_one(world);
    world.append(L);
    world.takes(A, world.open().id);
    world.seal_begins();
    let answers = [world.answers(L), world.answers(B)];
    let complete = [world.member(L), world.member(B)];
    world.commits(world.named(), (&answers, 1), &complete, &complete);
}

/// L is declared lost while alive. CommitSeal puts it in the next ISR before it has registered
/// again (F45).
fn lost_broker_in_next_isr(world: &mut World) {
    exposed_one(world);
    let member = world.member(L);
    for command in [
        Command::FenceBroker { member },
        Command::DeclareLost { member },
    ] {
        world.apply(&command).expect("L is away");
    }
    let answers = [world.answers(A), world.answers(B)];
    let complete = [world.member(A), world.member(B)];
    let next = [world.member(A), world.member(L)];
    world.commits(world.named(), (&answers, 1), &complete, &next);
}
