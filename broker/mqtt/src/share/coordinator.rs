//! The groups that this node coordinates, and the nodes whose members are in them.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use mainstem_broker_core::{coordinator::StateLog, share::MemberId};
use mainstem_broker_follower::StartAt;
use mainstem_metadata::{Image, Topic};
use mainstem_record::{LeaderEpoch, Member as Node, PartitionIndex, TopicId};
use parking_lot::Mutex;

use super::{
    Group,
    assign::Consumer,
    is_cluster_wide,
    protocol::{Event, JoinId, Request},
    takes::Question,
    transport::Outbox,
};
use crate::{
    hub::Hub,
    limits::{SHARE_PEER_BYTES_MAX, SHARE_SWEEP_INTERVAL},
};

/// The groups that this node coordinates.
pub(crate) struct Coordinator {
    /// Those that are loaded, by name. None of them has ended.
    pub(super) groups: Mutex<BTreeMap<Arc<str>, Arc<Group>>>,
    /// This node's own members.
    pub(super) local: Arc<Peer>,
}

/// By what right this node coordinates a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Term {
    /// Below feature level 2: for its own members.
    Node,
    /// It has led this partition of `__mqtt_sessions` since this epoch.
    Leader(PartitionIndex, LeaderEpoch),
}

/// A node with members, for as long as its link lasts.
pub(super) struct Peer {
    pub(super) node: Node,
    pub(super) outbox: Outbox<Event>,
    /// The bytes of the records that are assigned to its members and not yet sent.
    queued_bytes: AtomicUsize,
    members: Mutex<BTreeMap<JoinId, (Arc<Group>, MemberId)>>,
}

// === impl Coordinator ===

impl Coordinator {
    pub(super) fn new(me: Node) -> Self {
        Self {
            groups: Mutex::default(),
            local: Arc::new(Peer::new(me)),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.groups.lock().len()
    }

    pub(super) fn all(&self) -> Vec<Arc<Group>> {
        self.groups.lock().values().cloned().collect()
    }

    /// The records of a group have changed.
    pub(super) fn wake(&self, name: &str) {
        if let Some(group) = self.groups.lock().get(name) {
            group.changed.notify_one();
        }
    }

    /// Makes the groups follow those of `topics` that they want and do not follow yet.
    pub(crate) fn follow_topics(&self, image: &Image, topics: &[(Arc<Topic>, StartAt)]) {
        for group in self.all() {
            for (topic, start) in topics {
                group.follow_topic(image, topic, *start);
            }
        }
    }

    /// Makes the groups stop following the topics that `keep` rejects.
    pub(crate) fn retain_topics(&self, image: &Image, keep: impl Fn(TopicId) -> bool) {
        for group in self.all() {
            group.retain_topics(image, &keep);
        }
    }

    /// Applies the requests that have come from a node.
    pub(super) fn handle(&self, hub: &Arc<Hub>, peer: &Arc<Peer>, all: Vec<(JoinId, Request)>) {
        for (id, request) in all {
            let known = match &request {
                Request::Join {
                    group,
                    client_id,
                    room,
                } => {
                    let member = MemberId(hub.next_number());
                    let consumer = Consumer::new(member, (peer.clone(), id), client_id, *room);
                    match self.join(hub, group, consumer) {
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
                    let question = Question {
                        asker: (peer.clone(), id),
                        client_id: client_id.clone(),
                        token: take.token,
                        held: taking,
                        answer: None,
                    };
                    self.ask(hub, &take.group, question);
                    continue;
                }
                Request::Close => peer.members.lock().remove(&id),
                _ => peer.members.lock().get(&id).cloned(),
            };
            if let Some((group, member)) = known {
                group.handle(hub, member, request);
            }
        }
    }

    /// Adds a member to its group, if this node is the one to coordinate it.
    fn join(&self, hub: &Arc<Hub>, name: &Arc<str>, consumer: Consumer) -> Option<Arc<Group>> {
        let term = Term::of(hub, name)?;
        let is_local = Arc::ptr_eq(&consumer.peer, &self.local);
        if hub.is_closing() || (term == Term::Node && !is_local) {
            return None;
        }
        let mut groups = self.groups.lock();
        let start = || Group::start(hub, name.clone(), term);
        let group = groups.entry(name.clone()).or_insert_with(start);
        // One of an earlier term is about to end.
        group.term.holds(hub).then(|| {
            group.add_member(consumer);
            group.clone()
        })
    }

    /// Passes a take to its group, if this node is the one to coordinate it.
    fn ask(&self, hub: &Arc<Hub>, name: &Arc<str>, question: Question) {
        let Some(term @ Term::Leader(..)) = Term::of(hub, name) else {
            return;
        };
        let mut groups = self.groups.lock();
        let start = || Group::start(hub, name.clone(), term);
        let group = groups.entry(name.clone()).or_insert_with(start);
        if group.term.holds(hub) {
            group.state.lock().takes.asked.push(question);
            group.changed.notify_one();
        }
    }

    /// Ends groups with their terms, removes those without members, and updates the metrics. Never
    /// returns.
    pub(super) async fn run(&self, hub: &Arc<Hub>) {
        let sweeping = async {
            loop {
                hub.core.env.sleep(SHARE_SWEEP_INTERVAL).await;
                self.load_abandoned(hub);
                self.measure(hub);
            }
        };
        tokio::join!(sweeping, self.follow_terms(hub));
    }

    async fn follow_terms(&self, hub: &Hub) {
        let mut changes = hub.core.metadata.changes();
        let mut seen = None;
        while changes.changed().await.is_ok() {
            let present = Some((is_cluster_wide(hub), hub.shares.registry.store.led()));
            if present == seen {
                continue;
            }
            seen = present;
            for group in self.all() {
                group.check_term(hub);
            }
        }
    }

    /// Loads the stored groups that have no persistent member; each ends unless it has other members.
    fn load_abandoned(&self, hub: &Arc<Hub>) {
        for name in hub.shares.registry.without_subscribers() {
            let is_loaded = self.groups.lock().contains_key(&name);
            if !is_loaded && let Some(term @ Term::Leader(..)) = Term::of(hub, &name) {
                let start = || Group::start(hub, name.clone(), term);
                self.groups.lock().entry(name.clone()).or_insert_with(start);
            }
        }
    }

    fn measure(&self, hub: &Hub) {
        let (mut groups, mut members, mut unacknowledged, mut lag) = (0, 0, 0, 0);
        for group in self.all() {
            let state = group.state.lock();
            groups += i64::from(!state.members.is_empty());
            members += state.members.len();
            unacknowledged += state.ledger.in_flight();
            lag += state.lag();
        }
        let metrics = &hub.shares.metrics;
        metrics.groups.set(groups);
        metrics.members.set(members as i64);
        metrics.unacknowledged.set(unacknowledged as i64);
        metrics.lag.set(lag);
        metrics.joining.set(hub.shares.members.joining() as i64);
    }
}

// === impl Term ===

impl Term {
    /// The term in which this node would coordinate a group from here on.
    fn of(hub: &Hub, name: &str) -> Option<Self> {
        if !is_cluster_wide(hub) {
            return Some(Self::Node);
        }
        let store = &hub.shares.registry.store;
        let index = store.partition_of(name.as_bytes());
        let epoch = hub
            .core
            .image()
            .partition(store.partition_id(index))?
            .epoch();
        Some(Self::Leader(index, epoch)).filter(|term| term.holds(hub))
    }

    pub(super) fn holds(self, hub: &Hub) -> bool {
        match self {
            Self::Node => !is_cluster_wide(hub),
            Self::Leader(index, since) => hub.shares.registry.store.leads_since(index, since),
        }
    }
}

// === impl Peer ===

impl Peer {
    pub(super) fn new(node: Node) -> Self {
        Self {
            node,
            outbox: Outbox::new(),
            queued_bytes: AtomicUsize::new(0),
            members: Mutex::default(),
        }
    }

    /// Whether more records may be assigned to its members.
    pub(super) fn has_room(&self) -> bool {
        self.queued_bytes.load(Ordering::SeqCst) < SHARE_PEER_BYTES_MAX
    }

    /// Counts a record that will be put into the outbox.
    pub(super) fn reserve(&self, bytes: usize) {
        self.queued_bytes.fetch_add(bytes, Ordering::SeqCst);
    }

    /// Records of so many bytes have left the outbox.
    pub(super) fn sent(&self, bytes: usize) {
        if self.queued_bytes.fetch_sub(bytes, Ordering::SeqCst) >= SHARE_PEER_BYTES_MAX {
            let members: Vec<_> = self.members.lock().values().cloned().collect();
            for (group, _) in members {
                group.resume(&mut group.state.lock());
            }
        }
    }

    /// Its link has ended.
    pub(super) fn lose(&self, hub: &Hub) {
        let members = std::mem::take(&mut *self.members.lock());
        for (group, member) in members.into_values() {
            group.handle(hub, member, Request::Close);
        }
    }
}
