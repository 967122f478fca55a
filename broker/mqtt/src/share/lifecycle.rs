//! The lifecycle of a group at the coordinator. The group is loaded or created, admits members,
//! writes checkpoints, and is removed when it has no member, connected or not.
//!
//! I-SHARE-2: a member is admitted only once a checkpoint that names the member's node is durable.
//! So the next coordinator finds the group, starts at or below every unacknowledged record, and
//! keeps the group until that node's members have joined again.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::Arc,
    time::Duration,
};

use mainstem_broker_core::{
    ErrorCode,
    coordinator::{Batch, KeyValue, StateLog},
    share::{Ledger, LedgerViolation, Progress},
};
use mainstem_record::{Member as Node, Offset};

use super::{
    coordinator::Coordinator,
    group::{Group, GroupState},
    name::filter_of,
    protocol::Event,
    records::{Checkpoint, GroupRecordKind},
    registry::{GroupRecord, GroupRegistry},
    takes,
};
use crate::limits::{RETRY_PAUSE, SHARE_OPEN_WAIT, SHARE_OUTSTANDING_MAX, SHARE_SWEEP_INTERVAL};

/// The task that loads one shared subscription at the coordinator, admits members, writes
/// checkpoints and finally removes the group.
struct Lifecycle<'a> {
    coordinator: &'a Arc<Coordinator>,
    group: &'a Arc<Group>,
    registry: &'a GroupRegistry,
    is_loaded: bool,
    /// The kinds of the shared subscription's records that may exist in `__mqtt_sessions`, and that
    /// the next checkpoint must replace or delete.
    stored: BTreeSet<GroupRecordKind>,
    /// The members' nodes that the shared subscription's stored checkpoint is sure to name. Only
    /// members at these nodes may be admitted without a new checkpoint.
    stored_nodes: BTreeSet<Node>,
    /// The offset of `__mqtt_sessions` below which the shared subscription's stored records are
    /// merged into the group's ledger.
    merged_to: Offset,
    /// The node's monotonic time at which the shared subscription's next checkpoint is due. `None`
    /// while no change is waiting.
    checkpoint_at: Option<Duration>,
    /// True once the members have been told to join again because of the current hand-over.
    has_dismissed: bool,
}

/// Runs a shared subscription at the coordinator, with its membership, checkpoints and log reads,
/// until the group ends.
pub(super) async fn run(coordinator: Arc<Coordinator>, group: Arc<Group>) {
    let lifecycle = Lifecycle {
        coordinator: &coordinator,
        group: &group,
        registry: &coordinator.registry,
        is_loaded: false,
        stored: BTreeSet::new(),
        stored_nodes: BTreeSet::new(),
        merged_to: Offset::ZERO,
        checkpoint_at: None,
        has_dismissed: false,
    };
    tokio::select! {
        biased;
        () = group.ended.cancelled() => {}
        () = lifecycle.run() => {}
        () = group.catch_up() => {}
    }
    group.end_if(&coordinator, |_| true);
    group.unfollow(&coordinator.trie);
}

// === impl Lifecycle ===

impl Lifecycle<'_> {
    async fn run(mut self) {
        let env = &self.coordinator.core.env;
        let group = self.group;
        loop {
            match Box::pin(self.step()).await {
                Ok(ControlFlow::Break(())) => return,
                Ok(ControlFlow::Continue(None)) => group.changed.notified().await,
                Ok(ControlFlow::Continue(Some(limit))) => {
                    let _ = env.timeout(limit, group.changed.notified()).await;
                }
                Err(code) => {
                    let group = &group.name;
                    let reason = code.name();
                    tracing::debug!(%group, reason, "failed to update shared subscription; retrying");
                    env.sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Does the shared subscription's pending work once: loading, answering requests for QoS 2
    /// messages, admitting members and checkpointing. `Break` means that the group has ended, and
    /// `Continue` carries the longest time that the loop may wait for a change.
    async fn step(&mut self) -> Result<ControlFlow<(), Option<Duration>>, ErrorCode> {
        let coordinator = self.coordinator;
        let group = self.group;
        if !group.term.holds(coordinator) {
            return Ok(ControlFlow::Break(()));
        }

        if !self.is_loaded {
            self.load().await?;
        } else {
            // A restore can bring the positions that a release before 0.2.0 has stored.
            let is_new =
                |kind, offset| kind != GroupRecordKind::Checkpoint && offset >= self.merged_to;
            self.merge(self.registry.records(&group.name, is_new));
        }

        self.answer_takes().await?;
        if coordinator.is_departing(group) {
            return self.park().await.map(|()| ControlFlow::Continue(None));
        }

        self.has_dismissed = false;
        let mut is_settled = self.forget_gone_nodes();
        if group.state.lock().members.is_empty() {
            group.unfollow(&coordinator.trie);
            is_settled &= self.remove_if_vacant().await;
        }

        let (exists, has_joining) = {
            let state = group.state.lock();
            (state.exists, !state.joining.is_empty())
        };
        if has_joining {
            self.admit(exists).await?;
        } else if !exists {
            self.delete_records().await?;
            let is_idle =
                |state: &GroupState| state.joining.is_empty() && state.takes.asked.is_empty();
            if group.end_if(coordinator, is_idle) {
                return Ok(ControlFlow::Break(()));
            }
        }

        group.skip_unwanted(coordinator).await;
        let wait = self.checkpoint_when_due().await?;
        is_settled &= group.state.lock().ledger.keeping().is_empty();
        let look_again = (!is_settled).then_some(SHARE_SWEEP_INTERVAL);
        Ok(ControlFlow::Continue(
            wait.into_iter().chain(look_again).min(),
        ))
    }

    async fn load(&mut self) -> Result<(), ErrorCode> {
        let registry = self.registry;
        let name = &self.group.name;
        let index = self.group.term.index;
        let owners = &self.coordinator.sessions.owners;

        // Uncommitted records of earlier leaders will be committed, so they count.
        let partitions = &self.coordinator.core.partitions;
        let partition = partitions.partition(registry.store.partition_id(index))?;
        owners.wait_applied(index, partition.ends().log_end).await?;
        drop(partition);

        let has_records = !registry.records(name, |_, _| true).is_empty();
        if !has_records && !registry.has_caught_up() {
            // A partition without a leader must not keep all groups from starting.
            let _ = registry.catch_up(owners).await;
        }

        self.merge(registry.records(name, |_, _| true));

        let state = &mut *self.group.state.lock();
        if !state.exists
            && let Some(starts) = registry.starts(name)
        {
            state.ledger = Ledger::new(&starts, SHARE_OUTSTANDING_MAX);
            state.exists = true;
        }
        if let Some(value) = registry.takes(name)
            && state
                .takes
                .restore(&value, self.coordinator.core.env.now())
                .is_none()
        {
            tracing::error!(group = %name, "failed to decode the takes of a shared subscription");
        }

        if !state.expected.is_empty() {
            self.coordinator.metrics.failovers.inc();
            tracing::warn!(
                group = %name,
                "resumed shared subscription from its checkpoint; QoS 1 messages may repeat"
            );
        }

        let image = self.coordinator.core.image();
        let exists = |partition| image.partition(partition).is_some();
        state.ledger.retain_partitions(exists);
        self.is_loaded = true;
        Ok(())
    }

    /// Merges stored checkpoints of the shared subscription into the ledger, so that delivery
    /// restarts at or below the position of each.
    fn merge(&mut self, records: Vec<GroupRecord>) {
        let state = &mut *self.group.state.lock();
        for GroupRecord {
            kind,
            offset,
            value,
        } in records
        {
            self.stored.insert(kind);
            self.merged_to = self.merged_to.max(offset.next());
            for node in value.nodes {
                state.expect(self.coordinator, node);
            }
            state.is_dirty |= kind != GroupRecordKind::Checkpoint;

            // A position that is merged with another one is no longer exact.
            let handover = if state.exists { None } else { value.handover };
            state.parking.set(handover);
            if !std::mem::replace(&mut state.exists, true) {
                state.ledger = Ledger::new(&value.partitions, SHARE_OUTSTANDING_MAX);
                state.in_progress = value.in_progress;
                continue;
            }

            let starts: BTreeMap<_, _> = value
                .partitions
                .iter()
                .map(|progress| (progress.partition, progress.start()))
                .collect();
            for partition in state.ledger.partitions().collect::<Vec<_>>() {
                state.fall_behind(partition);
                let start = starts.get(&partition).copied();
                state
                    .ledger
                    .rewind(partition, start.unwrap_or(Offset::ZERO));
            }
            self.group.resume(state);
        }
    }

    /// Answers all waiting requests of sessions for the shared subscription's QoS 2 messages, after
    /// one checkpoint. That write also proves that no other node coordinates the group by now.
    async fn answer_takes(&mut self) -> Result<(), ErrorCode> {
        let group = self.group;
        let registry = self.registry;
        let now = self.coordinator.core.env.now();
        if group.state.lock().takes.asked.is_empty() {
            return Ok(());
        }

        let (decided, exists) = {
            // A checkpoint and the takes that go with it must describe the same moment.
            let _order = group.writing.lock().await;
            let state = &mut *group.state.lock();
            let is_subscriber = |client: &str| registry.has_subscriber(&group.name, client);
            state.takes.expire(now, is_subscriber);
            let decided = state.takes.decide(&mut state.ledger, now);
            group.resume(state);
            (decided, state.exists)
        };

        if exists {
            self.checkpoint().await?;
        } else {
            self.stored.insert(GroupRecordKind::Checkpoint);
            self.delete_records().await?;
        }

        for (mut question, is_taken) in decided {
            question.answer = Some(is_taken);
            drop(question);
        }
        Ok(())
    }

    /// Takes the next step towards a hand-over (I-SHARE-4): dismisses the members, and stores the
    /// exact position once the last one has closed its membership.
    async fn park(&mut self) -> Result<(), ErrorCode> {
        let group = self.group;
        {
            let state = group.state.lock();
            if !std::mem::replace(&mut self.has_dismissed, true) {
                for member in state.members.iter() {
                    member.send(Event::Ended);
                }
            }
            if !state.members.is_empty() {
                return Ok(());
            }
        }
        group.park(self.coordinator);
        if group.needs_checkpoint() {
            self.checkpoint().await?;
        }
        group.state.lock().parking.release_waiters();
        Ok(())
    }

    /// Stops keeping the shared subscription for the members of nodes that have restarted or stayed
    /// away. Returns whether no expected node is left.
    fn forget_gone_nodes(&self) -> bool {
        let image = self.coordinator.core.image();
        let now = self.coordinator.core.env.now();
        let state = &mut *self.group.state.lock();
        let before = state.expected.len();
        state.expected.retain(|node, deadline| {
            // This node's image may not have that incarnation yet.
            let known = image.member(node.broker);
            now < *deadline && known.is_none_or(|known| known.incarnation <= node.incarnation)
        });
        state.is_dirty |= state.expected.len() < before;
        state.expected.is_empty()
    }

    /// Forgets the position of a group that has neither connected nor persistent members. Returns
    /// `false` if that cannot be decided now.
    async fn remove_if_vacant(&self) -> bool {
        let registry = self.registry;
        let name = &self.group.name;
        let (may_be_vacant, has_joining) = {
            let state = self.group.state.lock();
            (
                state.exists && state.expected.is_empty(),
                !state.joining.is_empty(),
            )
        };
        // A subscription that is deleted later wakes the group, but a new member cannot wait for that.
        if !may_be_vacant || (!has_joining && registry.has_subscribers(name)) {
            return true;
        }

        // The last change of a subscription may not be applied here yet.
        if registry
            .catch_up(&self.coordinator.sessions.owners)
            .await
            .is_err()
        {
            return false;
        }

        if !registry.has_subscribers(name) {
            let state = &mut *self.group.state.lock();
            let empty = Ledger::new(&[], SHARE_OUTSTANDING_MAX);
            state.takes.removed = Some(std::mem::replace(&mut state.ledger, empty));
            state.exists = false;
            state.parking.set(None);
        }
        true
    }

    /// Admits the members that wait to join the shared subscription. A group that does not exist
    /// yet begins at the present ends of the log.
    async fn admit(&mut self, exists: bool) -> Result<(), ErrorCode> {
        let coordinator = self.coordinator;
        let group = self.group;
        if exists {
            self.open_partitions().await;
        } else {
            let new = Box::pin(
                coordinator
                    .starts
                    .find(&coordinator.core.image(), filter_of(&group.name)),
            )
            .await
            .map_err(|_| ErrorCode::LeaderNotAvailable)?;
            let starts: Vec<_> = new
                .offsets
                .iter()
                .map(|(id, at)| Progress::at(*id, *at))
                .collect();
            let state = &mut *group.state.lock();
            state.ledger = Ledger::new(&starts, SHARE_OUTSTANDING_MAX);
            state.in_progress = new.in_progress;
            (state.exists, state.is_new) = (true, true);
            self.stored_nodes.clear();
        }

        let now_ms = coordinator.core.env.wall_ms();
        if group.state.lock().parking.end(now_ms) {
            // I-SHARE-4: no member is admitted before the next checkpoint.
            self.stored_nodes.clear();
        }
        let is_stored = group
            .state
            .lock()
            .joining
            .iter()
            .all(|member| self.stored_nodes.contains(&member.peer.node));
        if !is_stored {
            self.checkpoint().await?;
        }

        group.follow(&coordinator.trie);
        let state = &mut *group.state.lock();
        for member in std::mem::take(&mut state.joining) {
            if self.stored_nodes.contains(&member.peer.node) {
                state.expected.remove(&member.peer.node);
                member.send(Event::Joined);
                state.members.insert(member);
                state.release_kept();
            } else {
                state.joining.push(member);
            }
        }
        group.resume(state);
        Ok(())
    }

    /// Waits briefly for partitions without a local replica to open, so that QoS 0 messages
    /// published after the member has joined lie above the known ends.
    async fn open_partitions(&self) {
        let partitions: Vec<_> = match &*self.group.state.lock() {
            state if state.is_following => return,
            state => state.ledger.partitions().collect(),
        };
        let core = &self.coordinator.core;
        let opening = async {
            for partition in partitions {
                let _ = core.routing.reader_when_open(partition).await;
            }
        };
        let _ = core.env.timeout(SHARE_OPEN_WAIT, opening).await;
    }

    /// Writes a checkpoint of the shared subscription if one is due. Returns the time until the
    /// next checkpoint, if there are unwritten changes.
    async fn checkpoint_when_due(&mut self) -> Result<Option<Duration>, ErrorCode> {
        if !self.group.needs_checkpoint() {
            return Ok(None);
        }
        let now = self.coordinator.core.env.now();
        let interval =
            Duration::from_millis(self.coordinator.core.config.mqtt.cursor_checkpoint_ms);
        let at = *self.checkpoint_at.get_or_insert(now + interval);
        if now < at {
            return Ok(Some(at - now));
        }
        self.checkpoint().await.map(|()| None)
    }

    /// Writes a checkpoint, which replaces the group's other records, and waits until the
    /// checkpoint is durable.
    async fn checkpoint(&mut self) -> Result<(), ErrorCode> {
        let coordinator = self.coordinator;
        let group = self.group;
        let order = group.writing.lock().await;
        let discard = |violation| group.discard(coordinator, violation);
        let checkpoint = group.snapshot().map_err(discard)?;

        let kind = GroupRecordKind::Checkpoint;
        self.stored.insert(kind);
        self.stored_nodes
            .retain(|node| checkpoint.nodes.contains(node));
        let value = |of: GroupRecordKind| (of == kind).then(|| checkpoint.encode());
        let checkpoints = self.stored.iter().map(|of| group.record(*of, value(*of)));
        let records = checkpoints.chain(group.state.lock().takes.record(&group.name));
        let appended = group.append(coordinator, records.collect()).await;
        drop(order);

        if let Err(code) = async { appended?.await }.await {
            group.state.lock().is_dirty = true;
            return Err(code);
        }

        self.checkpoint_at = None;
        self.stored = BTreeSet::from([kind]);
        self.stored_nodes = checkpoint.nodes.into_iter().collect();
        Ok(())
    }

    async fn delete_records(&mut self) -> Result<(), ErrorCode> {
        let group = self.group;
        let mut records: Vec<_> = self
            .stored
            .iter()
            .map(|kind| group.record(*kind, None))
            .collect();
        if !records.is_empty() {
            let may_have_takes = group.state.lock().takes.record(&group.name).is_some();
            if may_have_takes || self.registry.takes(&group.name).is_some() {
                let key = takes::key(&group.name);
                records.push(KeyValue { key, value: None });
            }
            group.append(self.coordinator, records).await?.await?;
            self.stored.clear();
        }
        Ok(())
    }
}

// === impl Group ===

impl Group {
    fn needs_checkpoint(&self) -> bool {
        let state = self.state.lock();
        state.exists && state.is_dirty
    }

    /// Builds a checkpoint of the shared subscription: the progress in each partition, the nodes
    /// with members, and the open transactions. The group then counts as unchanged.
    fn snapshot(&self) -> Result<Checkpoint, LedgerViolation> {
        let state = &mut *self.state.lock();
        state.skip_passed();
        state.is_dirty = false;
        let members = state.members.iter().chain(&state.joining);
        let nodes = members.map(|member| member.peer.node);
        let nodes: BTreeSet<_> = nodes.chain(state.expected.keys().copied()).collect();
        let partitions = state.ledger.progress();
        state.ledger.check_progress(&partitions)?;
        state.in_progress = state.in_progress.unpassed(|id| {
            let at = partitions.binary_search_by_key(&id, |progress| progress.partition);
            Some(at.map_or(Offset(i64::MAX), |at| partitions[at].start()))
        });
        Ok(Checkpoint {
            nodes: nodes.into_iter().collect(),
            partitions,
            in_progress: state.in_progress.clone(),
            handover: state.parking.to_store(),
        })
    }

    /// Ends a shared subscription whose ledger has failed its check, and returns the error of the
    /// write. The members join again, which loads the stored checkpoint as after a failover.
    fn discard(&self, coordinator: &Coordinator, violation: LedgerViolation) -> ErrorCode {
        tracing::error!(
            group = %self.name,
            %violation,
            "shared subscription position violates an invariant; reloading the stored position"
        );
        coordinator.core.violations.share.record(&violation);
        self.end_if(coordinator, |_| true);
        ErrorCode::NotCoordinator
    }

    fn record(&self, kind: GroupRecordKind, value: Option<bytes::Bytes>) -> KeyValue {
        let key = kind.key(&self.name);
        KeyValue { key, value }
    }

    /// Enqueues a shared subscription's records for `__mqtt_sessions`. The coordinator appends only
    /// while it still leads the group's partition. The returned future waits until the records are
    /// durable.
    async fn append(
        &self,
        coordinator: &Coordinator,
        records: Vec<KeyValue>,
    ) -> Result<mainstem_env::BoxFuture<'static, Result<(), ErrorCode>>, ErrorCode> {
        if !self.term.holds(coordinator) {
            return Err(ErrorCode::NotCoordinator);
        }

        let store = &coordinator.registry.store;
        let enqueued = store
            .enqueue(self.term.index, Batch::Plain(records))
            .await?;
        Ok(Box::pin(async { enqueued.await.map(drop) }))
    }

    /// Enqueues a last checkpoint of the shared subscription as the node stops, without which the
    /// next coordinator would repeat more messages.
    pub(super) async fn checkpoint_at_close(&self, coordinator: &Coordinator) {
        let _order = self.writing.lock().await;
        let discard = |violation| self.discard(coordinator, violation);
        if self.needs_checkpoint()
            && let Ok(checkpoint) = self.snapshot().map_err(discard)
        {
            let record = self.record(GroupRecordKind::Checkpoint, Some(checkpoint.encode()));
            let takes = self.state.lock().takes.record(&self.name);
            let records = [record].into_iter().chain(takes).collect();
            let _ = self.append(coordinator, records).await;
        }
    }
}
