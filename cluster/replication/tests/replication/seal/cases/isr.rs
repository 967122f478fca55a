//! ISR changes and the high watermark (F12, F14 to F22, F31 to F33, F43, F44).

use mainstem_metadata::Rule;

use super::{A, B, Case, L, seal::exposed_one};
use crate::seal::world::{World, broker::Stop, message::Kind};

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(
            "F12",
            &[Rule::ISR_CHANGE_AT_VERSION],
            &[1, 5],
            late_isr_change,
        ),
        Case::new(
            "F14",
            &[Rule::ISR_MEMBERS_CURRENT],
            &[1, 5, 9],
            old_incarnation_joins,
        ),
        Case::new(
            "F15",
            &[Rule::JOIN_ISR_AT_HW],
            &[1, 5],
            short_follower_joins,
        ),
        Case::new(
            "F16",
            &[Rule::HW_NEEDS_PROPOSED],
            &[1, 5],
            hw_during_expansion,
        ),
        Case::new(
            "F17",
            &[Rule::HW_NEEDS_CONFIRMED],
            &[1, 5],
            hw_during_shrink,
        ),
        Case::new(
            "F18",
            &[Rule::ONLY_CONFIRMED_COUNT],
            &[1, 5],
            proposed_member_counts,
        ),
        Case::new(
            "F19",
            &[Rule::HW_NEEDS_MIN_INSYNC],
            &[1, 5],
            hw_below_min_insync,
        ),
        // In a walk F21, which needs less, is found first.
        Case::new(
            "F20",
            &[Rule::HW_NEEDS_MIN_INSYNC, Rule::SMALL_ISR_FILLS_ELR],
            &[1, 9],
            lone_leader_loses_tail,
        )
        .walk_breaks(&[1]),
        Case::new(
            "F21",
            &[Rule::SMALL_ISR_FILLS_ELR],
            &[9],
            nobody_is_eligible,
        ),
        Case::new(
            "F22",
            &[Rule::LARGE_ISR_EMPTIES_ELR],
            &[1, 5],
            stale_elr_certifies,
        ),
        Case::new(
            "F31",
            &[Rule::UNANSWERED_STAYS_PENDING],
            &[1, 5],
            expansion_times_out,
        ),
        Case::new(
            "F32",
            &[Rule::TRANSIENT_STAYS_PENDING],
            &[1, 5],
            retry_is_rejected,
        ),
        Case::new(
            "F33",
            &[Rule::REJECTION_ENDS_PROPOSAL],
            &[11],
            expansion_stays_rejected,
        ),
        Case::new(
            "F43",
            &[Rule::MIN_INSYNC_FROM_IMAGE],
            &[1, 5],
            min_insync_is_raised,
        )
        .min(1),
        Case::new(
            "F44",
            &[Rule::LOWER_MIN_EMPTIES_ELR],
            &[1, 5],
            min_insync_is_lowered,
        ),
    ]
}

/// The ISR shrinks, then expands. A late duplicate of an AlterIsr is applied after the hw has moved
/// (F12).
fn late_isr_change(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.expands(L, world.member(A));
    let expand = world.held(Kind::AlterIsr);
    world.late(&expand);
    world.catch_up(L, 0);
    world.without(L, A);
    world.append(L);
    world.pulls(B);
    world.late(&expand);
}

/// An expansion names A's old incarnation, and is applied after A has lost its tail (F14).
fn old_incarnation_joins(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.append(L);
    world.pulls(A);
    world.pulls(B);
    world.expands(L, world.member(A));
    let expand = world.held(Kind::AlterIsr);
    world.restarts(A, Stop::Power { kept: 0 });
    world.late(&expand);
    world.catch_up(L, 0);
}

/// A follower below the hw is added to the ISR (F15).
fn short_follower_joins(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.append(L);
    world.pulls(B);
    world.expands(L, world.member(A));
    world.altered(L);
}

/// An expansion by B is pending, and the hw advances without B. The expansion is applied, and B
/// certifies (F16).
fn hw_during_expansion(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.expands(L, world.member(B));
    world.append(L);
    world.pulls(A);
    world.altered(L);
}

/// A shrink to {L} is pending, and the hw advances on L alone. A seal is applied instead of the
/// shrink (F17).
fn hw_during_shrink(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.shrinks(L, A);
    world.append(L);
    world.check();
}

/// The ISR is {L}, and a pending expansion by A counts as a second member. The hw advances, and B,
/// in the ELR, certifies (F18).
fn proposed_member_counts(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.without(L, B);
    world.append(L);
    world.pulls(A);
    world.expands(L, world.member(A));
    world.append(L);
    world.pulls(A);
}

/// The ISR is {L}, below min_insync, and the hw advances while the others are in the ELR (F19).
fn hw_below_min_insync(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.without(L, B);
    world.append(L);
    world.check();
}

/// The same without an ELR, and L loses its tail (F20).
fn lone_leader_loses_tail(world: &mut World) {
    hw_below_min_insync(world);
    world.restarts(L, Stop::Power { kept: 0 });
}

/// The ISR shrinks to {L}, which crashes uncleanly. A and B hold everything, but neither is
/// eligible (F21).
fn nobody_is_eligible(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.without(L, B);
    world.restarts(L, Stop::Power { kept: 0 });
}

/// B stays in the ELR after the ISR is back at {L, A}. The hw advances, and B certifies (F22).
fn stale_elr_certifies(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.without(L, B);
    world.expands(L, world.member(A));
    world.altered(L);
    world.append(L);
    world.pulls(A);
}

/// An expansion by B times out and L forgets it. The hw advances, and the expansion is applied
/// (F31).
fn expansion_times_out(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.expands(L, world.member(B));
    let expand = world.held(Kind::AlterIsr);
    world.append(L);
    world.now += world.timers.stall_max;
    world.pulls(A);
    world.leader_waits(L);
    world.held(Kind::AlterIsr);
    world.pulls(A);
    world.late(&expand);
}

/// A retry is rejected because the first copy was applied, and L treats the rejection as permanent
/// (F32).
fn retry_is_rejected(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.expands(L, world.member(B));
    let expand = world.held(Kind::AlterIsr);
    world.late(&expand);
    world.held(Kind::Outcome);
    world.late(&expand);
    world.arrives(Kind::Outcome);
    world.append(L);
    world.pulls(A);
}

/// An expansion by a stale incarnation is rejected forever, and L keeps it pending (F33).
fn expansion_stays_rejected(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    let old = world.member(A);
    world.restarts(A, Stop::Clean);
    world.expands(L, old);
    world.arrives(Kind::AlterIsr);
    world.arrives(Kind::Outcome);
}

/// min_insync is raised from 1 to 2, but L still counts by 1. A follower leaves for the ELR, and L
/// commits alone (F43).
fn min_insync_is_raised(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.alters_min(2);
    world.catch_up(L, 0);
    world.without(L, A);
    world.append(L);
    world.check();
}

/// min_insync is lowered from 2 to 1 with A in the ELR. L commits alone, and A certifies (F44).
fn min_insync_is_lowered(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.without(L, A);
    world.alters_min(1);
    world.catch_up(L, 0);
    world.append(L);
    world.check();
}
