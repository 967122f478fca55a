//! Rewrites the store of a stopped node, so that the node is the only voter after a lost majority.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{CommittedLeaderId, EntryPayload, Membership};

use super::{
    Entry, LogId, NodeId, QuorumNode, Vote, from_bytes, log_store::get,
    state_machine::AppliedState, to_bytes,
};
use crate::{
    apply::void_eligibility,
    command::{Command, Envelope},
    error::StoreError,
    image::Image,
    snapshot,
    store::{Durability, Key, Store},
};

/// The number of bytes of entries to read at a time.
const READ_BYTES: usize = 4 * 1024 * 1024;
/// The distance that the term jumps. A lost node that returns has a lower term, and cannot depose
/// the leader.
const TERM_JUMP: u64 = 1 << 20;

/// The state of a store with the whole log applied, committed or not, because the lost nodes may
/// have committed any entry.
pub(crate) struct Replayed {
    state: AppliedState,
    term: u64,
}

// === impl Replayed ===

impl Replayed {
    pub(crate) fn of(store: &dyn Store) -> Result<Self, StoreError> {
        let mut state = AppliedState::load(store)?;
        loop {
            let next = state.applied.map_or(0, |id| id.index + 1);
            let entries = store.read(next, u64::MAX, READ_BYTES)?;
            if entries.is_empty() {
                break;
            }
            for (_, bytes) in entries {
                state.apply(from_bytes("log entry", &bytes)?);
            }
        }
        let vote: Option<Vote> = get(store, Key::Vote, "vote")?;
        let term = vote.map_or(0, |vote| vote.leader_id.term);
        Ok(Self { state, term })
    }

    pub(crate) fn image(&self) -> &Image {
        &self.state.image
    }

    /// The term and the index of the last entry.
    pub(crate) fn last_entry(&self) -> (u64, u64) {
        let last = self.state.applied;
        last.map_or((0, 0), |id| (id.leader_id.term, id.index))
    }

    pub(crate) fn nodes(&self) -> BTreeMap<NodeId, QuorumNode> {
        let nodes = self.state.membership.nodes();
        nodes.map(|(id, node)| (*id, node.clone())).collect()
    }

    /// Returns the sets of voters. There are two sets during a membership change.
    pub(crate) fn voters(&self) -> &[BTreeSet<NodeId>] {
        self.state.membership.membership().get_joint_config()
    }

    /// Replaces the log, in one write, with a snapshot in which the members are `kept`, `node` is
    /// the only voter, `commands` are applied and no replica is eligible. A snapshot is used
    /// because no command voids eligibility, and because nodes of every release can read a
    /// snapshot.
    pub(crate) fn force(
        &self,
        store: &dyn Store,
        node: NodeId,
        kept: &BTreeSet<NodeId>,
        commands: Vec<Command>,
    ) -> Result<(), StoreError> {
        let term = self.term + TERM_JUMP;
        let mut nodes = self.nodes();
        nodes.retain(|id, _| kept.contains(id));
        let membership = Membership::new(vec![BTreeSet::from([node])], nodes);
        let commands = commands.into_iter().map(Envelope::new);
        let payloads = [EntryPayload::Membership(membership)]
            .into_iter()
            .chain(commands.map(EntryPayload::Normal));

        let mut state = self.state.clone();
        let mut last = LogId::default();
        for (index, payload) in (self.last_entry().1 + 1..).zip(payloads) {
            let log_id = LogId::new(CommittedLeaderId::new(term, node), index);
            state.apply(Entry { log_id, payload });
            last = log_id;
        }
        void_eligibility(&mut state.image);

        // A log must not be ahead of its vote.
        let vote = to_bytes("vote", &Vote::new(term, node))?;
        store.put(Key::Vote, &vote, Durability::Synced)?;
        let meta = to_bytes("snapshot metadata", &state.snapshot_meta())?;
        store.put_snapshot(&meta, &snapshot::encode(&state.image)?)?;
        // If the process crashes before this purge, Raft itself purges a log that ends below the
        // snapshot.
        store.purge(last.index, &to_bytes("purged log id", &last)?)
    }
}
