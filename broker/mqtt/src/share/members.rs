//! The members' side of shared subscriptions: this node's members, and the links to the
//! coordinators.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use mainstem_broker_core::{Core, coordinator::StateLog};
use mainstem_broker_mqtt_base::PublishError;
use mainstem_record::{BrokerId, Offset, PartitionId, PartitionIndex};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use super::{
    member::{CoordinatorLink, Member},
    name::SharedFilter,
    protocol::{Event, JoinId, Request},
    transport,
};
use crate::{
    limits::{SHARE_ANSWER_WAIT, SHARE_JOIN_WAIT, SHARE_REJOIN_PAUSE, SHARE_RESUME_WAIT},
    session::{
        records::Take,
        state::{SessionEntry, subscription::Subscription},
        store::Sessions,
    },
};

/// The memberships in shared subscriptions of this node's connected sessions, and the channels to
/// the groups' coordinators.
pub(crate) struct Members {
    pub(super) core: Arc<Core>,
    sessions: Arc<Sessions>,
    table: Mutex<MemberTable>,
    /// Wakes the task that reconnects shared subscription members to their coordinators.
    rejoin: Notify,
    /// The in-process channel to the shared subscriptions that this node itself coordinates.
    pub(super) local: Arc<CoordinatorLink>,
    /// Held while the requests of this node's members to its own shared subscriptions are handled,
    /// so that the requests stay in order.
    pub(super) local_order: Mutex<()>,
}

#[derive(Default)]
struct MemberTable {
    /// The shared subscription members that have not left, by session number and group name.
    active: BTreeMap<(u64, Arc<str>), Arc<Member>>,
    /// The shared subscription members that have lost their coordinator and have to join again, by
    /// member number.
    waiting: BTreeMap<u64, Weak<Member>>,
    /// The channels to the other nodes that coordinate shared subscriptions with members here.
    links: BTreeMap<BrokerId, Arc<CoordinatorLink>>,
}

/// Returns the node that coordinates the shared subscription `name`, or `None` if the group has no
/// coordinator.
fn coordinator_of(sessions: &Sessions, name: &str) -> Option<BrokerId> {
    let store = &sessions.store;
    store.coordinator(store.partition_of(name.as_bytes()))
}

/// Waits until the coordinators have admitted all of the shared subscription `members`, and returns
/// whether that happened within `limit`.
async fn all_joined(core: &Core, members: Vec<watch::Receiver<bool>>, limit: Duration) -> bool {
    if members.is_empty() {
        return true;
    }
    let waiting = async {
        for mut is_joined in members {
            // The wait fails only if the member is gone, and then there is nothing to wait for.
            let _ = is_joined.wait_for(|is_joined| *is_joined).await;
        }
    };
    Box::pin(core.env.timeout(limit, waiting)).await.is_ok()
}

// === impl Members ===

impl Members {
    pub(super) fn new(sessions: &Arc<Sessions>) -> Self {
        Self {
            core: sessions.core.clone(),
            sessions: sessions.clone(),
            table: Mutex::default(),
            rejoin: Notify::new(),
            local: Arc::new(CoordinatorLink::new(sessions.core.node_id())),
            local_order: Mutex::default(),
        }
    }

    /// Adds a connected session to the group of a subscription, or updates the options of an
    /// existing member.
    pub(crate) fn join(self: &Arc<Self>, entry: &Arc<SessionEntry>, asked: &Subscription) {
        let Some(group) = &asked.group else { return };
        let key = (entry.number, group.name.clone());
        let window = entry.state.lock().inbox().window_rule();
        let mut table = self.table.lock();
        if let Some(member) = table.active.get(&key) {
            return member.set_options(asked.options);
        }
        let member = Arc::new(Member::new(
            &self.core,
            self.sessions.next_number(),
            Arc::<SessionEntry>::downgrade(entry),
            entry.client_id.clone(),
            group.clone(),
            asked.options,
            window,
        ));
        self.route(&mut table, &member);
        table.active.insert(key, member);
    }

    /// Waits until a subscribing session has joined the shared subscriptions among `added`. Fails
    /// transiently after a timeout.
    pub(crate) async fn subscribed(
        &self,
        entry: &SessionEntry,
        added: &[Arc<Subscription>],
    ) -> Result<(), PublishError> {
        let groups = added.iter().filter_map(|each| each.group.as_ref());
        let watch = |group: &Arc<SharedFilter>| {
            let table = self.table.lock();
            let member = table.active.get(&(entry.number, group.name.clone()))?;
            Some(member.is_joined.subscribe())
        };
        let watches = groups.filter_map(watch).collect();
        let unavailable = || PublishError::Transient("the share group has no coordinator".into());
        let is_joined = all_joined(&self.core, watches, SHARE_JOIN_WAIT).await;
        is_joined.then_some(()).ok_or_else(unavailable)
    }

    /// Waits briefly for a reconnecting session to join its groups, so that the session gets the
    /// QoS 0 messages that follow the CONNACK.
    pub(crate) async fn resumed(&self, entry: &SessionEntry) {
        let watches = {
            let table = self.table.lock();
            let from = table.active.range((entry.number, Arc::default())..);
            let own = from.take_while(|((number, _), _)| *number == entry.number);
            own.map(|(_, member)| member.is_joined.subscribe())
                .collect()
        };
        all_joined(&self.core, watches, SHARE_RESUME_WAIT).await;
    }

    /// Stops new records of a group from going to a session. The session still settles the records
    /// that it holds.
    pub(crate) fn leave(&self, entry: &SessionEntry, group: &SharedFilter) {
        let key = (entry.number, group.name.clone());
        let mut table = self.table.lock();
        if let Some(member) = table.active.remove(&key) {
            table.waiting.remove(&member.number);
            member.leave();
        }
    }

    /// Returns the number of this node's shared subscription members that no coordinator has
    /// admitted yet.
    pub(super) fn joining(&self) -> usize {
        let table = self.table.lock();
        table
            .active
            .values()
            .filter(|member| !*member.is_joined.borrow())
            .count()
    }

    /// Returns the membership of the session `entry` in a group, unless the session has left.
    pub(super) fn get(&self, entry: &SessionEntry, group: &SharedFilter) -> Option<Arc<Member>> {
        let key = (entry.number, group.name.clone());
        self.table.lock().active.get(&key).cloned()
    }

    /// Applies the events that a shared subscription coordinator has sent to this node's members.
    pub(super) fn handle(&self, link: &CoordinatorLink, events: Vec<(JoinId, Event)>) {
        for (id, event) in events {
            let member = link.members.lock().get(&id).and_then(Weak::upgrade);
            let Some(member) = member else {
                let asker = link.takes.lock().remove(&id);
                if let (Some(asker), Event::Taken(is_taken)) = (asker, event) {
                    // The asking connection may have ended.
                    let _ = asker.send(is_taken);
                }
                continue;
            };

            match event {
                Event::Taken(_) => {}
                Event::Joined => member.confirm(id),
                Event::Ended => self.rejoin(&member, id),
                Event::Lift => self.lift_window(&member, id),
                Event::Delayed { delay_ms } => {
                    member.update_route(id, |route| route.delay_ms = delay_ms);
                }
                Event::Obstructs(obstructs) => {
                    member.note_obstruction(id, obstructs, self.core.env.now());
                }
                Event::Deliver { sequence, records } => match member.session.upgrade() {
                    Some(session) => session.receive(
                        &member,
                        self.sessions.rules.as_deref(),
                        id,
                        sequence,
                        records,
                    ),
                    // A delivery may outlive the session, and the group must not wait until the
                    // delivery is dropped.
                    None => _ = member.close_route(id),
                },
            }
        }
    }

    fn lift_window(&self, member: &Member, id: JoinId) {
        if let Some(session) = member.session.upgrade() {
            session.lift_window(self.core.env.now());
        }
        member.update_route(id, |route| route.is_narrowed = false);
    }

    /// Ends a member's attempt `id` to be in its shared subscription, and schedules another attempt
    /// after a pause.
    fn rejoin(&self, member: &Arc<Member>, id: JoinId) {
        if member.close_route(id) {
            let mut table = self.table.lock();
            table.waiting.insert(member.number, Arc::downgrade(member));
            self.rejoin.notify_one();
        }
    }

    fn route(self: &Arc<Self>, table: &mut MemberTable, member: &Arc<Member>) {
        let Some(link) = self.link_for(table, &member.group.name) else {
            table.waiting.insert(member.number, Arc::downgrade(member));
            return self.rejoin.notify_one();
        };
        member.join(link, JoinId(self.sessions.next_number()));
    }

    /// Returns the link to a group's coordinator, or `None` if the group has no coordinator.
    fn link_for(
        self: &Arc<Self>,
        table: &mut MemberTable,
        name: &str,
    ) -> Option<Arc<CoordinatorLink>> {
        Some(match coordinator_of(&self.sessions, name)? {
            node if node == self.local.node => self.local.clone(),
            node => {
                let open = || CoordinatorLink::open(self, node);
                table.links.entry(node).or_insert_with(open).clone()
            }
        })
    }

    /// Asks the shared subscription of `member` to give the QoS 2 messages `records` to the
    /// member's session alone (`takes.rs`). Returns whether the session got the records, or `None`
    /// if no coordinator answers.
    pub(crate) async fn take(
        self: &Arc<Self>,
        take: &Take,
        client_id: &Arc<str>,
        member: &Arc<Member>,
        records: Vec<(PartitionId, Offset)>,
    ) -> Option<bool> {
        let Some((link, id)) = member.link() else {
            return Some(false);
        };
        let is_taken = match link.ask(self, take, client_id, Some((id, records))).await {
            Some(is_taken) => is_taken,
            None => self.resolve(take, client_id).await?,
        };
        if !is_taken {
            // After a rejoin, the group assigns all records that the member held again, in order.
            self.rejoin(member, id);
        }
        Some(is_taken)
    }

    /// Asks a shared subscription whether a session's earlier request for QoS 2 messages succeeded,
    /// because the answer has not arrived. A request that has not succeeded by then never will.
    /// Returns `None` if no coordinator answers.
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        take: &Take,
        client_id: &Arc<str>,
    ) -> Option<bool> {
        let env = &self.core.env;
        let deadline = env.now() + SHARE_JOIN_WAIT;
        while env.now() < deadline && !self.sessions.is_closing() && !self.core.stop.is_cancelled()
        {
            let link = self.link_for(&mut self.table.lock(), &take.group);
            if let Some(link) = link
                && let Some(is_taken) = link.ask(self, take, client_id, None).await
            {
                return Some(is_taken);
            }
            env.sleep(SHARE_REJOIN_PAUSE).await;
        }
        None
    }

    /// Reconnects the shared subscription members that have lost their coordinator. Never returns.
    pub(super) async fn run(self: &Arc<Self>) {
        let retrying = async {
            loop {
                self.rejoin.notified().await;
                self.core.env.sleep(SHARE_REJOIN_PAUSE).await;
                let mut table = self.table.lock();
                let waiting = std::mem::take(&mut table.waiting);
                for member in waiting.values().filter_map(Weak::upgrade) {
                    self.route(&mut table, &member);
                }
            }
        };
        tokio::join!(retrying, self.follow_coordinators());
    }

    /// Moves members away from a node that was replaced as coordinator and may not know that yet.
    async fn follow_coordinators(&self) {
        let store = &self.sessions.store;
        let mut changes = self.core.metadata.changes();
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
                // This node's own groups end the memberships themselves, after any handover.
                if let Some((node, id)) = member.coordinator()
                    && node != self.local.node
                    && coordinator_of(&self.sessions, &member.group.name)
                        .is_some_and(|present| present != node)
                {
                    self.rejoin(&member, id);
                }
            }
        }
    }

    fn lose(&self, link: &CoordinatorLink) {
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

// === impl CoordinatorLink ===

impl CoordinatorLink {
    /// Opens the channel to the shared subscriptions that another node coordinates. Requests wait
    /// in the outbox until the stream is open.
    fn open(members: &Arc<Members>, node: BrokerId) -> Arc<Self> {
        let link = Arc::new(Self::new(node));
        let owner = members.clone();
        let running = link.clone();
        members.core.spawn("mqtt share link", async move {
            tokio::select! {
                biased;
                () = owner.core.stop.cancelled() => return,
                _ = transport::run_link(&owner, &running) => {}
            }
            tracing::debug!(%node, "lost the stream to a shared subscription coordinator");
            owner.lose(&running);
        });
        link
    }

    /// Sends a session's request for QoS 2 messages ([`Request::Take`]) to the shared
    /// subscription's coordinator. Returns whether the session got the messages, or `None` if no
    /// answer arrives in time.
    async fn ask(
        &self,
        members: &Members,
        take: &Take,
        client_id: &Arc<str>,
        held: Option<(JoinId, Vec<(PartitionId, Offset)>)>,
    ) -> Option<bool> {
        let id = JoinId(members.sessions.next_number());
        let (asker, answer) = oneshot::channel();
        self.takes.lock().insert(id, asker);
        let request = Request::Take {
            take: take.clone(),
            client_id: client_id.clone(),
            held,
        };
        self.outbox.push(id, request);
        let answer = members.core.env.timeout(SHARE_ANSWER_WAIT, answer).await;
        answer.ok()?.ok()
    }
}
