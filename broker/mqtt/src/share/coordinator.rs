//! The coordinator's side of shared subscriptions: the groups that this node coordinates, and the
//! nodes that have members in those groups.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use mainstem_broker_core::{
    Core,
    coordinator::{ReplayRecord, StateLog},
    share::MemberId,
};
use mainstem_broker_follower::StartAt;
use mainstem_env::{MemoryLease, MemoryShare};
use mainstem_metadata::{Image, Topic};
use mainstem_record::{LeaderEpoch, Member as Node, PartitionIndex, TopicId};
use parking_lot::Mutex;

use super::{
    assign::Consumer,
    following::GroupTrie,
    group::Group,
    handover::Departures,
    metrics::ShareMetrics,
    name::SharedFilter,
    outbox::Outbox,
    protocol::{Event, JoinId, Request},
    registry::GroupRegistry,
    takes::PendingTake,
};
use crate::{
    delivery::Deliverer,
    limits::{SHARE_PEER_BYTES_MAX, SHARE_SWEEP_INTERVAL, SHARED_SUBSCRIPTIONS_MAX},
    rules::Rules,
    session::{inbox::budget::is_tight, store::Sessions},
    starts::StartFinder,
};

/// Runs the shared subscriptions that this node coordinates, and serves their members at all nodes.
pub(crate) struct Coordinator {
    pub(super) core: Arc<Core>,
    pub(super) sessions: Arc<Sessions>,
    pub(super) delivery: Arc<Deliverer>,
    pub(super) starts: Arc<StartFinder>,
    /// The security rules, used to count the records that the ACLs let no member of a shared
    /// subscription read. `None` if security is off.
    pub(super) rules: Option<Arc<Rules>>,
    /// The topic filters of the shared subscriptions that this node coordinates and that currently
    /// read the log.
    pub(super) trie: Arc<GroupTrie>,
    /// The stored state of all shared subscriptions in the cluster, from `__mqtt_sessions`.
    pub(super) registry: GroupRegistry,
    pub(super) metrics: ShareMetrics,
    /// The shared subscriptions that this node currently runs, by name. No listed group has ended.
    pub(super) groups: Mutex<BTreeMap<Arc<str>, Arc<Group>>>,
    pub(super) departures: Departures,
    /// The coordinator's channel to the shared subscription members that are connected to this same
    /// node.
    pub(super) local: Arc<Peer>,
}

/// The period for which this node leads a shared subscription's partition of `__mqtt_sessions`, and
/// so coordinates the group. The group ends at this node with the term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CoordinatorTerm {
    pub(super) index: PartitionIndex,
    /// The epoch since which this node has led the partition.
    since: LeaderEpoch,
}

/// A node that has members in this coordinator's shared subscriptions, with the queue of events for
/// that node. A peer lasts as long as the node's stream.
pub(super) struct Peer {
    pub(super) node: Node,
    pub(super) outbox: Outbox<Event>,
    /// The bytes of the shared subscription records that this coordinator has assigned to members
    /// at one node, and has not yet sent to that node.
    queued_bytes: AtomicUsize,
    queued_bytes_max: usize,
    lease: Mutex<MemoryLease>,
    members: Mutex<BTreeMap<JoinId, (Arc<Group>, MemberId)>>,
}

// === impl Coordinator ===

impl Coordinator {
    pub(super) fn new(
        sessions: &Arc<Sessions>,
        starts: &Arc<StartFinder>,
        trie: Arc<GroupTrie>,
    ) -> Result<Self, prometheus::Error> {
        let core = &sessions.core;
        Ok(Self {
            core: core.clone(),
            sessions: sessions.clone(),
            delivery: starts.delivery.clone(),
            starts: starts.clone(),
            rules: sessions.rules.clone(),
            trie,
            registry: GroupRegistry::new(sessions.store.clone()),
            metrics: ShareMetrics::new(&core.registry)?,
            groups: Mutex::default(),
            departures: Departures::default(),
            local: Arc::new(Peer::new(core.me(), &starts.delivery.memory)),
        })
    }

    pub(super) fn len(&self) -> usize {
        self.groups.lock().len()
    }

    pub(super) fn all(&self) -> Vec<Arc<Group>> {
        self.groups.lock().values().cloned().collect()
    }

    /// Wakes the task of the shared subscription `name`, whose stored records have changed.
    pub(super) fn wake(&self, name: &str) {
        if let Some(group) = self.groups.lock().get(name) {
            group.changed.notify_one();
        }
    }

    /// Makes each shared subscription of this node start reading those of the Kafka `topics` that
    /// its filter may match.
    pub(crate) fn follow_topics(&self, image: &Image, topics: &[(Arc<Topic>, StartAt)]) {
        for group in self.all() {
            for (topic, start) in topics {
                group.follow_topic(image, topic, *start);
            }
        }
    }

    /// Makes this node's shared subscriptions stop reading the Kafka topics for which `keep`
    /// returns false.
    pub(crate) fn retain_topics(&self, image: &Image, keep: impl Fn(TopicId) -> bool) {
        for group in self.all() {
            group.retain_topics(image, &keep);
        }
    }

    /// Applies the requests that shared subscription members at the node `peer` have sent to this
    /// coordinator.
    pub(super) fn handle(self: &Arc<Self>, peer: &Arc<Peer>, all: Vec<(JoinId, Request)>) {
        for (id, request) in all {
            let known = match &request {
                Request::Join {
                    group,
                    client_id,
                    room,
                } => {
                    let member = MemberId(self.sessions.next_number());
                    let consumer = Consumer::new(member, peer.clone(), id, client_id, *room);
                    match self.join(group, consumer) {
                        Some(group) => _ = peer.members.lock().insert(id, (group, member)),
                        None => peer.outbox.push(id, Event::Ended),
                    }
                    continue;
                }
                Request::Take {
                    take,
                    client_id,
                    held,
                } => {
                    let mut taking = None;
                    if let Some((join_id, records)) = held {
                        let known = peer.members.lock().get(join_id).cloned();
                        if let Some((group, member)) = known {
                            if group.state.lock().takes.are_left_to(member, records) {
                                peer.outbox.push(id, Event::Taken(true));
                                continue;
                            }
                            taking = Some((member, records.clone()));
                        }
                    }

                    let question = PendingTake {
                        asker: (peer.clone(), id),
                        client_id: client_id.clone(),
                        token: take.token,
                        held: taking,
                        answer: None,
                    };
                    self.ask(&take.group, question);
                    continue;
                }
                Request::Close => peer.members.lock().remove(&id),
                _ => peer.members.lock().get(&id).cloned(),
            };

            if let Some((group, member)) = known {
                group.handle(self, member, request);
            }
        }
    }

    /// Adds a member to the shared subscription `name`, starting the group if needed. Returns
    /// `None` unless this node is the group's coordinator.
    fn join(self: &Arc<Self>, name: &Arc<str>, consumer: Consumer) -> Option<Arc<Group>> {
        let term = CoordinatorTerm::of(self, name)?;
        if self.sessions.is_closing() {
            return None;
        }
        let mut groups = self.groups.lock();
        let start = || Group::start(self, name.clone(), term);
        let group = groups.entry(name.clone()).or_insert_with(start);
        // A group of an earlier term is about to end, and takes no member.
        group.term.holds(self).then(|| {
            group.add_member(consumer);
            group.clone()
        })
    }

    /// Passes a session's request for QoS 2 messages to the shared subscription `name`, if this
    /// node is the group's coordinator.
    fn ask(self: &Arc<Self>, name: &Arc<str>, question: PendingTake) {
        let Some(term) = CoordinatorTerm::of(self, name) else {
            return;
        };
        let mut groups = self.groups.lock();
        let start = || Group::start(self, name.clone(), term);
        let group = groups.entry(name.clone()).or_insert_with(start);
        if group.term.holds(self) {
            group.state.lock().takes.asked.push(question);
            group.changed.notify_one();
        }
    }

    /// Ends the shared subscriptions that this node no longer coordinates, removes groups without
    /// members, and updates the metrics. Never returns. `joining` counts this node's members that
    /// no coordinator has admitted.
    pub(super) async fn run(self: &Arc<Self>, joining: impl Fn() -> usize) {
        let sweeping = async {
            loop {
                self.core.env.sleep_until_tick(SHARE_SWEEP_INTERVAL).await;
                self.load_abandoned();
                self.measure();
                if is_tight(&self.delivery.memory) {
                    for group in self.all() {
                        group.state.lock().prefetched = None;
                    }
                }
                self.metrics.joining.set(joining() as i64);
            }
        };
        tokio::join!(sweeping, self.follow_terms());
    }

    async fn follow_terms(&self) {
        let mut changes = self.core.metadata.changes();
        let mut seen = None;
        while changes.changed().await.is_ok() {
            let present = Some(self.registry.store.led());
            if present == seen {
                continue;
            }
            seen = present;
            for group in self.all() {
                group.check_term(self);
            }
        }
    }

    /// Loads the stored groups that have no persistent member. Each such group then ends, unless it
    /// has connected members.
    fn load_abandoned(self: &Arc<Self>) {
        for name in self.registry.without_subscribers() {
            let is_loaded = self.groups.lock().contains_key(&name);
            if !is_loaded && let Some(term) = CoordinatorTerm::of(self, &name) {
                let start = || Group::start(self, name.clone(), term);
                self.groups.lock().entry(name.clone()).or_insert_with(start);
            }
        }
    }

    fn measure(&self) {
        let mut groups = 0;
        let mut members = 0;
        let mut unacknowledged = 0;
        let mut lag = 0;
        for group in self.all() {
            let state = group.state.lock();
            groups += i64::from(!state.members.is_empty());
            members += state.members.len();
            unacknowledged += state.ledger.in_flight();
            lag += state.lag();
        }
        let metrics = &self.metrics;
        metrics.groups.set(groups);
        metrics.members.set(members as i64);
        metrics.unacknowledged.set(unacknowledged as i64);
        metrics.lag.set(lag);
    }

    /// Applies a committed record of `__mqtt_sessions` to the stored state of shared subscriptions,
    /// and wakes the group that it concerns.
    pub(crate) fn apply(&self, record: &ReplayRecord<'_>) {
        if let Some(name) = self.registry.apply(record) {
            self.wake(name);
        }
    }

    /// Whether a client may subscribe to a group, because the group exists or there is room for
    /// another.
    pub(crate) fn has_room_for(&self, group: &SharedFilter) -> bool {
        self.registry.len().max(self.len()) < SHARED_SUBSCRIPTIONS_MAX
            || self.registry.contains(&group.name)
    }
}

// === impl CoordinatorTerm ===

impl CoordinatorTerm {
    /// Returns the term in which this node would coordinate the shared subscription `name` from now
    /// on, or `None` if another node is the coordinator.
    pub(super) fn of(coordinator: &Coordinator, name: &str) -> Option<Self> {
        let store = &coordinator.registry.store;
        let index = store.partition_of(name.as_bytes());
        let since = coordinator
            .core
            .image()
            .partition(store.partition_id(index))?
            .epoch();
        Some(Self { index, since }).filter(|term| term.holds(coordinator))
    }

    pub(super) fn holds(self, coordinator: &Coordinator) -> bool {
        let store = &coordinator.registry.store;
        store.leads_since(self.index, self.since)
    }
}

// === impl Peer ===

impl Peer {
    pub(super) fn new(node: Node, share: &MemoryShare) -> Self {
        Self {
            node,
            outbox: Outbox::new(),
            queued_bytes: AtomicUsize::new(0),
            queued_bytes_max: (share.bytes_max() / 8).clamp(1, SHARE_PEER_BYTES_MAX),
            lease: Mutex::new(share.lease()),
            members: Mutex::default(),
        }
    }

    /// Whether more shared subscription records may be assigned to this node's members, because the
    /// bytes waiting to be sent there are below the limit.
    pub(super) fn has_room(&self) -> bool {
        self.queued_bytes.load(Ordering::SeqCst) < self.queued_bytes_max
    }

    /// Adds the `bytes` of a newly assigned shared subscription record to the total that waits to
    /// be sent to the members' node.
    pub(super) fn reserve(&self, bytes: usize) {
        self.queued_bytes.fetch_add(bytes, Ordering::SeqCst);
    }

    /// Charges the records that wait to be sent to the node's budget of memory.
    pub(super) fn charge(&self) {
        let mut lease = self.lease.lock();
        lease.set(self.queued_bytes.load(Ordering::SeqCst));
    }

    /// Notes that shared subscription records of `bytes` have been sent to the members' node, and
    /// resumes the groups if that node's queue was full.
    pub(super) fn sent(&self, bytes: usize) {
        let former = self.queued_bytes.fetch_sub(bytes, Ordering::SeqCst);
        self.charge();
        if former >= self.queued_bytes_max {
            let members: Vec<_> = self.members.lock().values().cloned().collect();
            for (group, _) in members {
                group.resume(&mut group.state.lock());
            }
        }
    }

    /// Closes all memberships in shared subscriptions of a node whose stream has ended, which
    /// releases the members' records.
    pub(super) fn lose(&self, coordinator: &Coordinator) {
        let members = std::mem::take(&mut *self.members.lock());
        for (group, member) in members.into_values() {
            group.handle(coordinator, member, Request::Close);
        }
    }
}
