//! The members at this node, and their links to the coordinators.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use mainstem_broker_core::{coordinator::StateLog, share::Outcome};
use mainstem_record::{BrokerId, Offset, PartitionId, PartitionIndex};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use super::{
    Member, ShareGroup, is_cluster_wide,
    protocol::{Event, JoinId, Request},
    transport::{self, Outbox},
};
use crate::{
    PublishError,
    hub::Hub,
    limits::{SHARE_ANSWER_WAIT, SHARE_JOIN_WAIT, SHARE_REJOIN_PAUSE, SHARE_RESUME_WAIT},
    session::{SessionEntry, Subscription, records::Take},
};

/// The members at this node.
pub(crate) struct Members {
    table: Mutex<Table>,
    /// Wakes the task that routes waiting members.
    rejoin: Notify,
    /// The link to this node's own groups.
    pub(super) local: Arc<Link>,
    /// Held while the requests of `local` are handled.
    pub(super) local_order: Mutex<()>,
}

#[derive(Default)]
struct Table {
    /// Those that have not left, by the number of their session and the name of their group.
    active: BTreeMap<(u64, Arc<str>), Arc<Member>>,
    /// Those that have to join again, by number.
    waiting: BTreeMap<u64, Weak<Member>>,
    /// The links to other nodes.
    links: BTreeMap<BrokerId, Arc<Link>>,
}

/// The way to the groups that one node coordinates.
pub(super) struct Link {
    pub(super) node: BrokerId,
    pub(super) outbox: Outbox<Request>,
    pub(super) members: Mutex<BTreeMap<JoinId, Weak<Member>>>,
    /// The takes that wait for their answers.
    takes: Mutex<BTreeMap<JoinId, oneshot::Sender<bool>>>,
}

/// The node that coordinates a group for this node's members, if one does.
fn coordinator_of(hub: &Hub, name: &str) -> Option<BrokerId> {
    let store = &hub.shares.registry.store;
    match is_cluster_wide(hub) {
        true => store.coordinator(store.partition_of(name.as_bytes())),
        false => Some(hub.core.node_id()),
    }
}

/// Whether all members have joined within `limit`.
async fn all_joined(hub: &Hub, members: Vec<watch::Receiver<bool>>, limit: Duration) -> bool {
    if members.is_empty() {
        return true;
    }
    let waiting = async {
        for mut is_joined in members {
            // It fails only if the member is gone, and then there is nothing to wait for.
            let _ = is_joined.wait_for(|is_joined| *is_joined).await;
        }
    };
    Box::pin(hub.core.env.timeout(limit, waiting)).await.is_ok()
}

// === impl Members ===

impl Members {
    pub(super) fn new(me: BrokerId) -> Self {
        Self {
            table: Mutex::default(),
            rejoin: Notify::new(),
            local: Arc::new(Link::new(me)),
            local_order: Mutex::default(),
        }
    }

    /// Adds a connected session to the group of a subscription, or updates its options there.
    pub(crate) fn join(&self, hub: &Arc<Hub>, entry: &Arc<SessionEntry>, asked: &Subscription) {
        let Some(group) = &asked.group else { return };
        let key = (entry.number, group.name.clone());
        let window = entry.state.lock().inbox.window();
        let mut table = self.table.lock();
        if let Some(member) = table.active.get(&key) {
            return member.set_options(asked.options);
        }
        let member = Arc::new(Member::new(
            hub,
            entry,
            group.clone(),
            asked.options,
            window,
        ));
        self.route(hub, &mut table, &member);
        table.active.insert(key, member);
    }

    /// Waits until a session that subscribes has joined the groups among `added`.
    pub(crate) async fn subscribed(
        &self,
        hub: &Hub,
        entry: &SessionEntry,
        added: &[Arc<Subscription>],
    ) -> Result<(), PublishError> {
        let groups = added.iter().filter_map(|each| each.group.as_ref());
        let watch = |group: &Arc<ShareGroup>| {
            let table = self.table.lock();
            let member = table.active.get(&(entry.number, group.name.clone()))?;
            Some(member.is_joined.subscribe())
        };
        let watches = groups.filter_map(watch).collect();
        let unavailable = || PublishError::Transient("the share group has no coordinator".into());
        let is_joined = all_joined(hub, watches, SHARE_JOIN_WAIT).await;
        is_joined.then_some(()).ok_or_else(unavailable)
    }

    /// Gives a session that reconnects a moment to join its groups, so that it gets the QoS 0 messages
    /// that follow its CONNACK.
    pub(crate) async fn resumed(&self, hub: &Hub, entry: &SessionEntry) {
        let watches = {
            let table = self.table.lock();
            let from = table.active.range((entry.number, Arc::default())..);
            let own = from.take_while(|((number, _), _)| *number == entry.number);
            own.map(|(_, member)| member.is_joined.subscribe())
                .collect()
        };
        all_joined(hub, watches, SHARE_RESUME_WAIT).await;
    }

    /// A session gets no new records of a group. It still settles those that it has.
    pub(crate) fn leave(&self, entry: &SessionEntry, group: &ShareGroup) {
        let key = (entry.number, group.name.clone());
        let mut table = self.table.lock();
        if let Some(member) = table.active.remove(&key) {
            table.waiting.remove(&member.number);
            member.leave();
        }
    }

    /// The number of members that no coordinator has admitted.
    pub(super) fn joining(&self) -> usize {
        let table = self.table.lock();
        let members = table.active.values();
        members.filter(|member| !*member.is_joined.borrow()).count()
    }

    /// Applies the events that have come by a link.
    pub(super) fn handle(&self, hub: &Hub, link: &Link, events: Vec<(JoinId, Event)>) {
        for (id, event) in events {
            let member = link.members.lock().get(&id).and_then(Weak::upgrade);
            let Some(member) = member else {
                let asker = link.takes.lock().remove(&id);
                if let (Some(asker), Event::Taken(is_taken)) = (asker, event) {
                    // Its connection may have ended.
                    let _ = asker.send(is_taken);
                }
                continue;
            };
            match event {
                Event::Taken(_) => {}
                Event::Joined => member.confirm(id),
                Event::Ended => self.rejoin(&member, id),
                Event::Deliver { sequence, records } => {
                    member.receive(hub, (id, sequence), records)
                }
            }
        }
    }

    /// Gives up the route `id` of a member, which joins again after a pause.
    fn rejoin(&self, member: &Arc<Member>, id: JoinId) {
        if member.close_route(id) {
            let mut table = self.table.lock();
            table.waiting.insert(member.number, Arc::downgrade(member));
            self.rejoin.notify_one();
        }
    }

    fn route(&self, hub: &Arc<Hub>, table: &mut Table, member: &Arc<Member>) {
        let Some(link) = self.link_for(hub, table, &member.group.name) else {
            table.waiting.insert(member.number, Arc::downgrade(member));
            return self.rejoin.notify_one();
        };
        member.join(link, JoinId(hub.next_number()));
    }

    /// The link to the coordinator of a group, if it has one.
    fn link_for(&self, hub: &Arc<Hub>, table: &mut Table, name: &str) -> Option<Arc<Link>> {
        Some(match coordinator_of(hub, name)? {
            node if node == self.local.node => self.local.clone(),
            node => {
                let open = || Link::open(hub, node);
                table.links.entry(node).or_insert_with(open).clone()
            }
        })
    }

    /// Takes `records` from the group of `member` for its session (`takes.rs`). Returns whether they are
    /// the session's, or `None` if no coordinator says.
    pub(crate) async fn take(
        &self,
        hub: &Arc<Hub>,
        (take, client_id): (&Take, &Arc<str>),
        (member, records): (&Arc<Member>, Vec<(PartitionId, Offset)>),
    ) -> Option<bool> {
        let Some((link, id)) = member.link() else {
            return Some(false);
        };
        let is_taken = match link.ask(hub, (take, client_id), Some((id, records))).await {
            Some(is_taken) => is_taken,
            None => self.resolve(hub, (take, client_id)).await?,
        };
        if !is_taken {
            // The group assigns all that the member holds again, in order.
            self.rejoin(member, id);
        }
        Some(is_taken)
    }

    /// Whether a take has succeeded whose answer has not come; if not, it never will. `None` if no
    /// coordinator says.
    pub(crate) async fn resolve(&self, hub: &Arc<Hub>, take: (&Take, &Arc<str>)) -> Option<bool> {
        let env = &hub.core.env;
        let deadline = env.now() + SHARE_JOIN_WAIT;
        while env.now() < deadline && !hub.is_closing() && !hub.core.stop.is_cancelled() {
            let link = self.link_for(hub, &mut self.table.lock(), &take.0.group);
            if let Some(link) = link
                && let Some(is_taken) = link.ask(hub, take, None).await
            {
                return Some(is_taken);
            }
            env.sleep(SHARE_REJOIN_PAUSE).await;
        }
        None
    }

    /// Routes the members that have lost their coordinator. Never returns.
    pub(super) async fn run(&self, hub: &Arc<Hub>) {
        let retrying = async {
            loop {
                self.rejoin.notified().await;
                hub.core.env.sleep(SHARE_REJOIN_PAUSE).await;
                let mut table = self.table.lock();
                let waiting = std::mem::take(&mut table.waiting);
                for member in waiting.values().filter_map(Weak::upgrade) {
                    self.route(hub, &mut table, &member);
                }
            }
        };
        tokio::join!(retrying, self.follow_coordinators(hub));
    }

    /// Moves members away from a node that was replaced as their coordinator and may not know it.
    async fn follow_coordinators(&self, hub: &Hub) {
        let store = &hub.shares.registry.store;
        let mut changes = hub.core.metadata.changes();
        let mut seen = Vec::new();
        while changes.changed().await.is_ok() {
            let indexes = (0..store.partition_count()).map(PartitionIndex);
            let leaders: Vec<_> = indexes.map(|index| store.coordinator(index)).collect();
            if leaders == seen {
                continue;
            }
            seen = leaders;
            let members: Vec<_> = self.table.lock().active.values().cloned().collect();
            for member in members {
                // This node's own groups end their memberships themselves, after any handover.
                if let Some((node, id)) = member.coordinator()
                    && node != self.local.node
                    && coordinator_of(hub, &member.group.name)
                        .is_some_and(|present| present != node)
                {
                    self.rejoin(&member, id);
                }
            }
        }
    }

    fn lose(&self, link: &Link) {
        self.table.lock().links.remove(&link.node);
        link.takes.lock().clear();
        let members = std::mem::take(&mut *link.members.lock());
        for (id, member) in members {
            if let Some(member) = member.upgrade() {
                self.rejoin(&member, id);
            }
        }
    }
}

// === impl Link ===

impl Link {
    fn new(node: BrokerId) -> Self {
        Self {
            node,
            outbox: Outbox::new(),
            members: Mutex::default(),
            takes: Mutex::default(),
        }
    }

    /// A link to another node. Requests wait in it until its stream is open.
    fn open(hub: &Arc<Hub>, node: BrokerId) -> Arc<Self> {
        let link = Arc::new(Self::new(node));
        let (owner, running) = (hub.clone(), link.clone());
        hub.core.spawn("mqtt share link", async move {
            tokio::select! {
                biased;
                () = owner.core.stop.cancelled() => return,
                _ = transport::run_link(&owner, &running) => {}
            }
            tracing::debug!(%node, "lost the stream to a share group coordinator");
            owner.shares.members.lose(&running);
        });
        link
    }

    /// Sends one [`Request::Take`]. `None` if it gets no answer.
    async fn ask(
        &self,
        hub: &Hub,
        (take, client_id): (&Take, &Arc<str>),
        held: Option<(JoinId, Vec<(PartitionId, Offset)>)>,
    ) -> Option<bool> {
        let (id, (asker, answer)) = (JoinId(hub.next_number()), oneshot::channel());
        self.takes.lock().insert(id, asker);
        let request = Request::Take {
            take: take.clone(),
            client_id: client_id.clone(),
            held,
        };
        self.outbox.push(id, request);
        let answer = hub.core.env.timeout(SHARE_ANSWER_WAIT, answer).await;
        answer.ok()?.ok()
    }

    /// Reports on a record, in the same request as the report before it if that still waits.
    pub(super) fn settle(&self, id: JoinId, outcome: Outcome, record: (PartitionId, Offset)) {
        if let Some((last, Request::Settle(same, records))) = self.outbox.waiting.lock().last_mut()
            && (*last, *same) == (id, outcome)
        {
            return records.push(record);
        }
        self.outbox.push(id, Request::Settle(outcome, vec![record]));
    }
}
