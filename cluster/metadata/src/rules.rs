//! The rules of the seal protocol, and a switch for each, for tests only.
//!
//! A fault case is a test that passes with its rule and fails without it. The switches exist only
//! with debug assertions. In the release profile every check is the constant `true`, and compiles
//! to nothing. Switches are per thread, so a test that turns a rule off runs on one thread.

/// Declares each rule as `NAME = Id`. Code uses the name. The variant is the rule's id in
/// `docs/internals/replication.md`, which also lists the fault cases of each rule.
macro_rules! rules {
    ($($(#[$doc:meta])+ $name:ident = $id:ident,)+) => {
        /// A rule, or the part of a rule that one fault case is about.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum Rule {
            $($(#[$doc])+ $id,)+
        }

        impl Rule {
            $($(#[$doc])+ pub const $name: Self = Self::$id;)+
        }
    };
}

rules! {
    /// A repeated or late registration changes nothing; a restart is noticed.
    REGISTER_ONCE_PER_START = R1,
    /// A restart is intact only with a proof, for the expected incarnation.
    INTACT_NEEDS_PROOF = R2,
    /// An intact restart keeps ISR, ELR and complete entries.
    INTACT_KEEPS_ENTRIES = R3,
    /// An unclean restart leaves the ISR.
    UNCLEAN_LEAVES_ISR = R4Isr,
    /// An unclean restart leaves the ELR.
    UNCLEAN_LEAVES_ELR = R4Elr,
    /// An unclean restart leaves the complete lists.
    UNCLEAN_LOSES_COPIES = R4Complete,
    /// The segments that a restarted leader led are sealed.
    LEADER_RESTART_SEALS = R5,
    /// A restarted broker acts only on an image that has its registration.
    ACT_ON_CURRENT_IMAGE = R6,
    /// Every change of a segment increments the version.
    CHANGE_RAISES_VERSION = R7,
    /// Only the leader appends, in its current incarnation, and while neither frozen nor fenced.
    ONLY_LEADER_APPENDS = R8,
    /// A follower appends only at its log end, only under the followed epoch, and never once
    /// fenced.
    FOLLOW_AT_LOG_END = R9,
    /// Acks count for one incarnation only.
    ACKS_PER_INCARNATION = R10,
    /// The acknowledged log end is the synced one, with `flush=always`.
    ACK_AFTER_SYNC = R11,
    /// The high watermark needs the confirmed members.
    HW_NEEDS_CONFIRMED = R12Confirmed,
    /// The high watermark needs the proposed members.
    HW_NEEDS_PROPOSED = R12Proposed,
    /// Only confirmed members count towards `min_insync`.
    ONLY_CONFIRMED_COUNT = R12Size,
    /// The high watermark does not advance below `min_insync`.
    HW_NEEDS_MIN_INSYNC = R12Min,
    /// `min_insync` comes from the segment record.
    MIN_INSYNC_FROM_IMAGE = R13Image,
    /// Lowering `min_insync` empties the ELR.
    LOWER_MIN_EMPTIES_ELR = R13Lower,
    /// A new leader starts with its high watermark at the base.
    HW_STARTS_AT_BASE = R14,
    /// A proposal is applied only at its version.
    ISR_CHANGE_AT_VERSION = R15Version,
    /// A proposal is applied only if its incarnations are current.
    ISR_MEMBERS_CURRENT = R15Incarnation,
    /// A follower joins the ISR only if it has everything below the high watermark.
    JOIN_ISR_AT_HW = R16,
    /// An unanswered proposal stays pending.
    UNANSWERED_STAYS_PENDING = R17Pending,
    /// A transient rejection counts as no response.
    TRANSIENT_STAYS_PENDING = R17Passing,
    /// A permanent rejection ends the proposal.
    REJECTION_ENDS_PROPOSAL = R18,
    /// A member that leaves an ISR that is or becomes too small joins the ELR.
    SMALL_ISR_FILLS_ELR = R19Join,
    /// An ISR that is large enough empties the ELR.
    LARGE_ISR_EMPTIES_ELR = R19Empty,
    /// The controller never evicts the leader.
    NEVER_EVICT_LEADER = R20,
    /// `Sealing` begins at one version, and voids earlier proposals.
    BEGIN_SEAL_AT_VERSION = R21,
    /// An ISR member that has answered a fence stops appending and acknowledging.
    FENCE_STOPS_ISR = R22Isr,
    /// An ELR member that has answered a fence stops appending and acknowledging.
    FENCE_STOPS_ELR = R22Elr,
    /// The old leader may answer a fence.
    OLD_LEADER_MAY_ANSWER = R23Leader,
    /// Replicas outside the ISR and the ELR may answer a fence.
    OUTSIDERS_MAY_ANSWER = R23Outside,
    /// Copying does not change a certificate.
    COPY_KEEPS_CERTIFICATE = R24,
    /// The end is the highest offset that enough brokers hold.
    END_IS_HIGHEST_HELD = R25,
    /// The segment is `Sealing`, at the version of the command.
    COMMIT_SEAL_AT_VERSION = R26a,
    /// The complete brokers have answered in their current incarnation.
    ANSWERS_ARE_CURRENT = R26b,
    /// An eligible member has certified the end.
    END_IS_CERTIFIED = R26c,
    /// There are enough complete brokers.
    SEAL_NEEDS_MIN_COPIES = R26d,
    /// The next ISR is large enough.
    NEXT_ISR_LARGE_ENOUGH = R26eMin,
    /// No member of the next ISR is declared lost.
    NEXT_ISR_NOT_LOST = R26eLost,
    /// The next segment begins at the end, with the next epoch.
    NEXT_BEGINS_AT_END = R27,
    /// A planned seal waits for the high watermark.
    ROLL_AWAITS_HW = R28Watermark,
    /// A planned seal needs an ISR that is large enough.
    ROLL_NEEDS_MIN_INSYNC = R28Min,
    /// A planned seal freezes the segment only after a majority of the voters has answered.
    ROLL_NEEDS_QUORUM = R28Quorum,
    /// A planned seal is applied only at its version.
    ROLL_AT_VERSION = R29,
    /// A leader stays frozen while the outcome is unknown.
    FROZEN_WHILE_UNKNOWN = R30,
    /// A broker that learns of a seal truncates its log to the end.
    TRUNCATE_TO_SEALED_END = R33,
    /// A stale incarnation adds no copy.
    STALE_ADDS_NO_COPY = R34,
    /// A good copy leaves only while enough others remain.
    KEEP_ENOUGH_COPIES = R35,
    /// An unclean recovery waits for every broker that lost data.
    RECOVERY_AWAITS_LOST = R36,
    /// The segment after an unclean recovery begins above all used offsets.
    RECOVERY_SKIPS_OFFSETS = R37,
    /// A broker is not declared lost while its session is alive.
    LOST_ONLY_IF_FENCED = R38,
    /// A segment leaves the brokers only after its upload is committed.
    DROP_ONLY_IF_TIERED = R40,
    /// An election waits for the voters to store their votes.
    ELECTION_AWAITS_DISKS = R52,
    /// A leader's heartbeats go on while it writes to a slow disk.
    HEARTBEATS_OUTLAST_WRITES = R53,
}

#[cfg(debug_assertions)]
mod choice {
    use std::cell::Cell;

    use super::Rule;

    const _: () = assert!((Rule::HEARTBEATS_OUTLAST_WRITES as u8) < u64::BITS as u8);

    thread_local! {
        static OFF: Cell<u64> = const { Cell::new(0) };
    }

    /// Switches `rules` off, and all other rules on, for this thread until the guard is dropped.
    #[must_use]
    #[inline(never)] // `scripts/check-test-switches` looks for the symbol.
    pub fn without(rules: &[Rule]) -> Without {
        let before = OFF.get();
        OFF.set(rules.iter().fold(0, |off, rule| off | 1 << *rule as u8));
        Without { before }
    }

    /// A guard that restores the previous switches when dropped.
    #[derive(Debug)]
    pub struct Without {
        before: u64,
    }

    impl Drop for Without {
        fn drop(&mut self) {
            OFF.set(self.before);
        }
    }

    impl Rule {
        /// Returns whether the rule is switched on.
        pub fn holds(self) -> bool {
            OFF.get() & (1 << self as u8) == 0
        }
    }
}

#[cfg(debug_assertions)]
pub use choice::{Without, without};

#[cfg(not(debug_assertions))]
impl Rule {
    /// Returns `true`, because this build has no switches.
    pub const fn holds(self) -> bool {
        true
    }
}
