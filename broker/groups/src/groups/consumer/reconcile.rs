//! Reconciliation. A change of subscriptions raises the group epoch, a new group epoch yields a new
//! target assignment, and each member then moves towards its target.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_config::Assignor;
use mainstem_record::PartitionId;

use super::{
    ConsumerGroup, Context,
    assignor::{self, Input, Subscriber},
    simple,
    state::{Member, MemberAssignment, OwnedPartitions, Progress, since, sorted},
};

const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

#[cfg(test)]
thread_local! {
    /// A planted bug: partitions count as released as soon as the owner is told to revoke them.
    pub(crate) static IGNORES_REVOCATIONS: std::cell::Cell<bool> =
        const { std::cell::Cell::new(false) };
}

// === impl ConsumerGroup ===

impl ConsumerGroup {
    /// Raises the group epoch if the target `is_outdated`, or a subscribed topic has changed.
    pub(super) fn refresh(&mut self, context: &Context, is_outdated: bool) {
        let version = Some(context.catalog.version());
        if !is_outdated && self.catalog_version == version {
            return;
        }
        self.catalog_version = version;
        let topics_hash = self.topics_hash(context);
        if !is_outdated && topics_hash == self.state.topics_hash {
            return;
        }
        let state = Arc::make_mut(&mut self.state);
        state.epoch = state.epoch.saturating_add(1);
        state.topics_hash = topics_hash;
        let used: BTreeSet<&str> = state
            .members
            .values()
            .map(|member| &*member.profile.regex)
            .collect();
        state.regexes.retain(|regex, _| used.contains(&**regex));
        self.regex_stamps.retain(|regex, _| used.contains(&**regex));
        self.out.rebalances += 1;
    }

    /// Hashes the ids and partition counts of the subscribed topics. Returns 0 if no subscribed
    /// topic exists.
    fn topics_hash(&self, context: &Context) -> i64 {
        let hashes = self
            .state
            .subscribed_topics()
            .into_iter()
            .filter_map(|name| {
                let view = context.catalog.topic(name)?;
                let bytes = view
                    .id
                    .0
                    .into_bytes()
                    .into_iter()
                    .chain(view.partitions.to_be_bytes());
                let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
                Some(bytes.fold(FNV_OFFSET, step))
            });
        let step = |all: u64, hash: u64| (all.rotate_left(29) ^ hash).wrapping_mul(FNV_PRIME);
        hashes.fold(0, step).cast_signed()
    }

    /// The assignor that most members prefer.
    pub(super) fn assignor(&self, context: &Context) -> Assignor {
        let mut votes = BTreeMap::<Assignor, usize>::new();
        let members = self.state.members.values();
        for assignor in members.filter_map(|member| member.profile.assignor) {
            *votes.entry(assignor).or_default() += 1;
        }
        let winner = votes.into_iter().min_by_key(|(_, count)| Reverse(*count));
        winner.map_or(context.assignor, |(assignor, _)| assignor)
    }

    fn compute_target(&mut self, context: &Context) {
        let state = &*self.state;
        let mut input = Input::default();
        let mut known = BTreeMap::new();
        for member in state.members.values() {
            let profile = &*member.profile;
            let subscription = *known.entry(profile.subscription()).or_insert_with(|| {
                let names = state.topics_of(profile);
                let views = names.filter_map(|name| context.catalog.topic(name));
                let topics = views.map(|view| (view.id, view.partitions)).collect();
                input.subscriptions.push(sorted(topics));
                input.subscriptions.len() - 1
            });
            input.members.push(Subscriber {
                subscription,
                instance_id: profile.instance_id.as_deref(),
                previous: &member.target,
            });
        }

        let targets = if state.is_share {
            simple::assign(&input)
        } else {
            assignor::assign(self.assignor(context), &input)
        };

        let state = self.edit();
        state.assignment_epoch = state.epoch;
        for (member, target) in state.members.values_mut().zip(targets) {
            if *member.target != target {
                member.target = Arc::new(target);
            }
        }
    }

    /// Moves a member towards its target. `owned` lists the partitions that the member reports, in
    /// ascending order. Without a report, the member may still own every partition that is assigned
    /// or pending revocation.
    pub(super) fn reconcile(&mut self, context: &Context, id: &str, owned: Option<&[PartitionId]>) {
        let is_due = |at| context.now.saturating_sub(at) >= context.assignment_interval;
        if self.state.epoch > self.state.assignment_epoch && self.assigned_at.is_none_or(is_due) {
            self.assigned_at = Some(context.now);
            self.compute_target(context);
        }

        let Some(member) = self.state.members.get(id) else {
            return;
        };
        let owns_any = |held: &OwnedPartitions| {
            let is_owned = |id| owned.is_none_or(|owned| owned.binary_search(id).is_ok());
            held.iter().any(|(id, _)| is_owned(id))
        };

        let current = &*member.current;
        let next = match current.progress {
            Progress::Stable if current.epoch == self.state.assignment_epoch => return,
            Progress::Unrevoked if owns_any(&current.revoking) => {
                self.without_unsubscribed(context, member)
            }
            _ => {
                let is_kept =
                    |(id, _): &&(PartitionId, i32)| member.target.binary_search(id).is_ok();
                let (assigned, revoking): (OwnedPartitions, OwnedPartitions) =
                    current.assigned.iter().partition(is_kept);
                if owns_any(&revoking) {
                    MemberAssignment {
                        epoch: current.epoch,
                        previous_epoch: current.epoch,
                        progress: Progress::Unrevoked,
                        assigned,
                        revoking,
                    }
                } else {
                    self.advanced(id, member, assigned)
                }
            }
        };

        self.set_current(id, next);
    }

    /// Returns the assignment of a member that is still revoking, with the partitions of
    /// unsubscribed topics added to the revocation.
    fn without_unsubscribed(&self, context: &Context, member: &Member) -> MemberAssignment {
        let names = self.state.topics_of(&member.profile);
        let views = names.filter_map(|name| context.catalog.topic(name));
        let subscribed: BTreeSet<_> = views.map(|view| view.id).collect();

        let mut next = MemberAssignment::clone(&member.current);
        let is_dropped = |(id, _): &mut (PartitionId, i32)| !subscribed.contains(&id.topic);
        next.revoking
            .extend(next.assigned.extract_if(.., is_dropped));
        next.revoking.sort_unstable();
        next
    }

    /// Returns the assignment of a member that has nothing to revoke. The member enters the
    /// target's epoch and gains the free partitions.
    fn advanced(
        &self,
        id: &str,
        member: &Member,
        mut assigned: OwnedPartitions,
    ) -> MemberAssignment {
        let epoch = self.state.assignment_epoch;
        let (free, is_complete) = self.free_partitions(id, member);
        assigned.extend(free.into_iter().map(|partition| (partition, epoch)));
        MemberAssignment {
            epoch,
            previous_epoch: if member.current.epoch == epoch {
                member.current.previous_epoch
            } else {
                member.current.epoch
            },
            progress: if is_complete {
                Progress::Stable
            } else {
                Progress::Unreleased
            },
            assigned: sorted(assigned),
            revoking: Vec::new(),
        }
    }

    /// Returns the target partitions that a member lacks and that no other member holds, and
    /// whether these complete the member's target.
    pub(super) fn free_partitions(&self, id: &str, member: &Member) -> (Vec<PartitionId>, bool) {
        let target = member.target.iter().copied();
        let mut lacking: BTreeSet<PartitionId> = target
            .filter(|partition| since(&member.current.assigned, *partition).is_none())
            .collect();
        let count = lacking.len();
        for (other_id, other) in &self.state.members {
            if lacking.is_empty() || self.is_share() {
                break;
            }
            #[cfg(test)]
            if IGNORES_REVOCATIONS.get() && other.current.progress == Progress::Unrevoked {
                continue;
            }
            if **other_id != *id {
                for (partition, _) in other.current.assigned.iter().chain(&other.current.revoking) {
                    lacking.remove(partition);
                }
            }
        }
        let is_complete = lacking.len() == count;
        (lacking.into_iter().collect(), is_complete)
    }

    pub(super) fn set_current(&mut self, id: &str, current: MemberAssignment) {
        if self
            .state
            .members
            .get(id)
            .is_some_and(|member| *member.current != current)
            && let Some(member) = self.edit().members.get_mut(id)
        {
            member.current = Arc::new(current);
        }
    }
}
