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

/// Shrink, then expand; a late duplicate of an AlterIsr is applied after hw moved.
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

/// Expand names A's old incarnation; A lost its tail; applied.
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

/// Expand of a follower below hw.
fn short_follower_joins(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.append(L);
    world.pulls(B);
    world.expands(L, world.member(A));
    world.altered(L);
}

/// Expand of B pending; hw advances without B; expand applied; B certifies.
fn hw_during_expansion(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.expands(L, world.member(B));
    world.append(L);
    world.pulls(A);
    world.altered(L);
}

/// Shrink to L pending; hw advances on L alone; seal instead.
fn hw_during_shrink(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.shrinks(L, A);
    world.append(L);
    world.check();
}

/// ISR {L}, expand of A pending; counted as two; hw advances; B in ELR certifies.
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

/// ISR {L} below min; hw advances; the others are in ELR.
fn hw_below_min_insync(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.without(L, B);
    world.append(L);
    world.check();
}

/// The same without ELR, and L loses its tail.
fn lone_leader_loses_tail(world: &mut World) {
    hw_below_min_insync(world);
    world.restarts(L, Stop::Power { kept: 0 });
}

/// ISR shrinks to L, which crashes uncleanly; A and B hold everything but nobody is eligible.
fn nobody_is_eligible(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.without(L, B);
    world.restarts(L, Stop::Power { kept: 0 });
}

/// B in ELR; ISR back at {L,A}; hw advances; B certifies.
fn stale_elr_certifies(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    world.without(L, B);
    world.expands(L, world.member(A));
    world.altered(L);
    world.append(L);
    world.pulls(A);
}

/// Expand of B times out, L forgets it, hw advances, the expand is applied.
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

/// The retry is refused because the first copy was applied; L takes that as final.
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

/// Expand of a stale incarnation is refused for ever, L keeps it pending.
fn expansion_stays_rejected(world: &mut World) {
    exposed_one(world);
    world.without(L, A);
    let old = world.member(A);
    world.restarts(A, Stop::Clean);
    world.expands(L, old);
    world.arrives(Kind::AlterIsr);
    world.arrives(Kind::Outcome);
}

/// min raised 1 -> 2 in the controller; L still counts by 1; the leaver is put in ELR; L commits
/// alone.
fn min_insync_is_raised(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.alters_min(2);
    world.catch_up(L, 0);
    world.without(L, A);
    world.append(L);
    world.check();
}

/// min lowered 2 -> 1 with A in ELR; L commits alone; A certifies.
fn min_insync_is_lowered(world: &mut World) {
    exposed_one(world);
    world.without(L, B);
    world.without(L, A);
    world.alters_min(1);
    world.catch_up(L, 0);
    world.append(L);
    world.check();
}
