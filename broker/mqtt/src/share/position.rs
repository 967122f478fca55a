//! A copy of a shared subscription's position, from which an operator's count of its backlog
//! starts.
//!
//! A coordinator does not load a group until a member connects. The position of such a group comes
//! from its stored checkpoint.

use std::sync::Arc;

use mainstem_broker_core::share::Progress;

use super::coordinator::{Coordinator, CoordinatorTerm};
use crate::delivery::InProgress;

pub(crate) struct GroupPosition {
    /// The progress in each partition that the group has followed, sorted by partition.
    pub(crate) partitions: Vec<Progress>,
    pub(crate) in_progress: InProgress,
    /// The number of connected members.
    pub(crate) online: usize,
}

impl Coordinator {
    /// Returns the first `limit` names of the cluster's shared subscriptions, in order.
    pub(crate) fn stored_names(&self, limit: usize) -> Vec<Arc<str>> {
        self.registry.names(limit)
    }

    /// Counts the persistent sessions that subscribe to a group and are not connected.
    pub(crate) fn offline_members(&self, name: &str) -> usize {
        let group = self.groups.lock().get(name).cloned();
        let mut online = Vec::new();
        if let Some(group) = group {
            let state = group.state.lock();
            online.extend(state.members.iter().map(|member| member.client_id.clone()));
        }
        self.registry.count_subscribers_beyond(name, &online)
    }

    /// Returns the position of a group, or `None` unless this node coordinates the group.
    pub(crate) fn position(&self, name: &str) -> Option<GroupPosition> {
        CoordinatorTerm::of(self, name)?;
        self.running_position(name)
            .or_else(|| self.stored_position(name))
    }

    fn running_position(&self, name: &str) -> Option<GroupPosition> {
        let group = self.groups.lock().get(name)?.clone();
        let state = &mut *group.state.lock();
        if !state.exists {
            return None;
        }
        state.skip_passed();
        Some(GroupPosition {
            partitions: state.ledger.progress(),
            in_progress: state.in_progress.clone(),
            online: state.members.len(),
        })
    }

    fn stored_position(&self, name: &str) -> Option<GroupPosition> {
        let records = self.registry.records(name, |_, _| true);
        let (partitions, in_progress) = match records.into_iter().next() {
            Some(record) => (record.value.partitions, record.value.in_progress),
            None => (self.registry.starts(name)?, InProgress::default()),
        };
        Some(GroupPosition {
            partitions,
            in_progress,
            online: 0,
        })
    }
}
