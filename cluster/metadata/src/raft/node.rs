//! One Raft node, which starts and stops the log, proposes commands locally or through the leader,
//! and serves read barriers.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::join;
use mainstem_env::{BoxFuture, Env};
use mainstem_record::BrokerId;
use openraft::{
    Config, Raft, ServerState, SnapshotPolicy,
    error::{ClientWriteError, Fatal, InitializeError, RaftError},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{
    CheckedContent, LogId, Metrics, NodeId, PublishedImage, QuorumNode,
    doubt::RestartDoubt,
    election::{Election, RAFT_LEASE_MS},
    heartbeat::{Contacts, VoterAnswers, Yields},
    log_store::LogStore,
    network::{QuorumCallError, QuorumConnections, SNAPSHOT_CHUNK_MS, broker},
    runtime::EnvRaft,
    snapshots::IncomingSnapshot,
    state_machine::StateMachine,
    wire::Kind,
};
use crate::{
    FeatureLevel,
    command::{Applied, ApplyError, Command, Envelope},
    error::{MetadataError, ProposeError, StoreError, Unavailability},
    log::MetadataLog,
    quorum::{Leadership, QuorumStatus},
    service::MetadataHealth,
    store::{Store, on_store},
    transport::CallError,
};

/// The number of entries after which the image is stored as a snapshot, however small they are.
const SNAPSHOT_ENTRIES: u64 = 5_000;
/// The size of one snapshot chunk.
const SNAPSHOT_CHUNK_BYTES: u64 = 1024 * 1024;
/// The time that the start of a quorum of one waits for the leadership, which needs two synced
/// writes.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(30);
/// The timeout of a proposal from the first attempt on, if there are other voters.
pub(super) const PROPOSE_MAX: Duration = Duration::from_secs(5);
/// The time for which a proposal that no leader accepted is retried. An election takes less time.
const LEADERLESS_MAX: Duration = Duration::from_secs(2);
/// The pause before a proposal is retried, unless a leader appears earlier.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The timeout of an append, and of a leader's check that it still leads. The timeout covers a
/// round trip and two writes to a slow disk. Only one append to a node is in flight at a time.
const APPEND_MS_MAX: u64 = 3000;
/// The maximum size of an encoded command, which ensures that an entry fits into a message body.
const COMMAND_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The dependencies and settings of a Raft node.
pub(crate) struct RaftOptions {
    pub(crate) env: Env,
    pub(crate) node: NodeId,
    pub(crate) store: Arc<dyn Store>,
    /// The result of the store's consistency check.
    pub(crate) content: CheckedContent,
    pub(crate) published: Arc<PublishedImage>,
    pub(crate) links: QuorumConnections,
    /// The membership entry that this node advertises.
    pub(crate) me: QuorumNode,
    /// The number of voters that the quorum grows to automatically.
    pub(crate) voters_wanted: usize,
    /// The highest level that this node supports and allows.
    pub(crate) feature_level_max: FeatureLevel,
}

/// The action of a Raft node whose store is blank.
#[derive(Debug)]
pub(crate) enum RaftBootstrap {
    /// Initialise a quorum of one.
    Alone,
    /// Initialise a quorum of these voters, which have all promised to take part.
    Found(BTreeMap<NodeId, QuorumNode>),
    /// Wait until a leader sends the log.
    Wait,
}

/// The metadata log of this node.
pub(crate) struct RaftLog {
    pub(super) env: Env,
    pub(super) node: NodeId,
    pub(super) raft: EnvRaft,
    pub(super) store: Arc<dyn Store>,
    pub(super) log: LogStore,
    pub(super) links: QuorumConnections,
    pub(super) me: QuorumNode,
    pub(super) voters_wanted: usize,
    pub(super) feature_level_max: FeatureLevel,
    pub(super) election: Arc<Mutex<Election>>,
    /// The voting restrictions after a restart. `None` once this node leads or has caught up with a
    /// leader.
    pub(super) doubt: Mutex<Option<RestartDoubt>>,
    /// The last applied entry at the time when a leader's log was found to contradict the applied
    /// entries.
    pub(super) diverged_at: Mutex<Option<LogId>>,
    /// The advertised addresses of the members that have moved and cannot notify the quorum.
    pub(super) found_at: Mutex<BTreeMap<NodeId, String>>,
    /// The times at which the other members last answered a heartbeat.
    pub(super) contacts: Contacts,
    pub(super) voter_answers: VoterAnswers,
    pub(super) incoming: Mutex<IncomingSnapshot>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) published: Arc<PublishedImage>,
    /// The size of the snapshot that the node started from.
    pub(super) first_snapshot_bytes: usize,
    /// A lock that is held while a node is admitted or the feature level is raised, because each
    /// decision depends on the other.
    pub(super) admission: tokio::sync::Mutex<()>,
    /// A lock that is held through both steps of a membership change.
    pub(super) changing: tokio::sync::Mutex<()>,
    /// A lock that is held while a proposal waits in Raft's queue, or is written. Raft empties that
    /// queue before it looks at the followers' answers, so a stream of proposals that outruns the
    /// disk would keep all of them from committing.
    write_turn: Arc<tokio::sync::Mutex<()>>,
    pub(super) yields: Mutex<Yields>,
    pub(super) closing: AtomicBool,
    committed: Arc<AtomicU64>,
}

/// A leader's response to a forwarded proposal.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Proposed {
    /// The command was applied at this index, with this result.
    Applied(u64, Result<Applied, ApplyError>),
    /// The command was not appended, because the node does not lead, yields or is too busy. Holds
    /// the leader, if known.
    NotLeader(Option<NodeId>),
    /// The command may or may not be committed.
    OutcomeUnknown,
    /// The node's log has failed, and the outcome is unknown.
    Fatal,
}

/// The destination of a proposal.
enum ProposalRoute {
    Here,
    To(NodeId),
    Nowhere,
}

// === impl RaftLog ===

impl RaftLog {
    /// Starts a Raft node on a checked store. If this node is the only voter, waits until the node
    /// leads. Otherwise returns at once.
    pub(crate) async fn start(
        options: RaftOptions,
        begin: RaftBootstrap,
    ) -> Result<Arc<Self>, MetadataError> {
        let this = Self::open(options).await?;
        let begun = Box::pin(this.begin(begin)).await;
        if let Err(error) = begun {
            // The start's error matters more than a failure to close.
            let _ = this.close().await;
            return Err(error);
        }
        this.env.spawn("metadata-quorum", Arc::clone(&this).drive());
        Ok(this)
    }

    async fn open(options: RaftOptions) -> Result<Arc<Self>, MetadataError> {
        let RaftOptions {
            env,
            node,
            store,
            content,
            published,
            links,
            me,
            voters_wanted,
            feature_level_max,
        } = options;
        let committed = Arc::new(AtomicU64::new(0));
        let machine = StateMachine::new(
            env.clone(),
            Arc::clone(&store),
            Arc::clone(&published),
            *content.state,
            content.snapshot_covers,
        );
        let mut log = LogStore::new(
            env.clone(),
            Arc::clone(&store),
            Arc::clone(&committed),
            machine.snapshot_covers(),
        );
        *log.sizes() = content.sizes;

        let returns = links.transport().is_some() && log.resign(node).await.map_err(raft_failed)?;
        let config = Arc::new(config());
        let making = Raft::new(node, config, links.clone(), log.clone(), machine);
        let raft = EnvRaft::start(&env, making).await.map_err(raft_failed)?;
        let election = Election::new(env.now(), env.random_u64());
        let election = Arc::new(Mutex::new(election));
        Ok(Arc::new(Self {
            doubt: Mutex::new(returns.then(|| RestartDoubt::new(node, env.now()))),
            diverged_at: Mutex::default(),
            env,
            node,
            raft,
            store,
            log,
            links,
            me,
            voters_wanted,
            feature_level_max,
            election,
            found_at: Mutex::default(),
            contacts: Contacts::default(),
            voter_answers: VoterAnswers::default(),
            incoming: Mutex::default(),
            leadership: watch::Sender::new(Leadership::default()),
            published,
            first_snapshot_bytes: content.snapshot_bytes,
            admission: tokio::sync::Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            write_turn: Arc::default(),
            yields: Mutex::default(),
            closing: AtomicBool::new(false),
            committed,
        }))
    }

    async fn begin(&self, begin: RaftBootstrap) -> Result<(), MetadataError> {
        let founders = match begin {
            RaftBootstrap::Alone => BTreeMap::from([(self.node, self.me.clone())]),
            RaftBootstrap::Found(founders) => founders,
            RaftBootstrap::Wait => BTreeMap::new(),
        };
        let initialized = self.raft.call(|raft| raft.is_initialized()).await;
        if !founders.is_empty() && !initialized.map_err(raft_failed)? {
            match self.raft.call(|raft| raft.initialize(founders)).await {
                // Another founder was elected first, so the quorum already exists.
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
                Err(error) => return Err(raft_failed(error)),
            }
        }

        // The stored membership is known only once openraft has started.
        let state = self.raft.call(|raft| {
            raft.with_raft_state(|state| {
                let membership = state.membership_state.effective();
                let nodes = membership.membership().nodes().count();
                (membership.voter_ids().collect::<Vec<_>>(), nodes)
            })
        });
        let (voters, nodes) = state.await.map_err(raft_failed)?;

        if self.links.transport().is_none() && nodes > 1 {
            return Err(MetadataError::NoConnections { nodes });
        }
        if voters == [self.node] {
            return self.lead().await;
        }
        Ok(())
    }

    async fn lead(&self) -> Result<(), MetadataError> {
        self.raft.elect().await.map_err(raft_failed)?;
        let mut metrics = self.raft.metrics();
        let leads = metrics.wait_for(|metrics| {
            metrics.state == ServerState::Leader || metrics.running_state.is_err()
        });
        let running = match self.env.timeout(LEADER_WAIT_MAX, leads).await {
            Err(_) => return Err(MetadataError::NoLeader(LEADER_WAIT_MAX)),
            Ok(Err(closed)) => return Err(raft_failed(closed)),
            Ok(Ok(metrics)) => metrics.running_state.clone(),
        };
        running.map_err(raft_failed)
    }

    pub(super) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    fn route(&self) -> ProposalRoute {
        let metrics_watch = self.raft.metrics();
        let metrics = metrics_watch.borrow();
        match metrics.current_leader {
            Some(leader) if leader == self.node => {
                // A node without a transport writes locally in any case, so that the write reports
                // its own failure.
                if self.is_heard(&metrics) || self.links.transport().is_none() {
                    ProposalRoute::Here
                } else {
                    ProposalRoute::Nowhere
                }
            }
            Some(leader) => ProposalRoute::To(leader),
            None if self.links.transport().is_none() => ProposalRoute::Here,
            None => ProposalRoute::Nowhere,
        }
    }

    async fn write(&self, command: Command, term: Option<u64>) -> Result<Applied, ProposeError> {
        // An entry that a member cannot decode would stop that member's replication, even if the
        // command is then rejected.
        command.check_feature_level(self.published.image().feature_level)?;
        let envelope = Envelope::new(command);
        if self.links.transport().is_some() && is_too_large(&envelope) {
            return Err(ProposeError::Apply(ApplyError::InvalidCount));
        }

        let began = self.env.now();
        loop {
            if self.is_closing() {
                return Err(ProposeError::Unavailable(Unavailability::Closing));
            }

            let left = (began + PROPOSE_MAX).saturating_sub(self.env.now());
            let route = self.route();
            if let Some(term) = term
                && (matches!(route, ProposalRoute::To(_))
                    || self.raft.metrics().borrow().current_term != term)
            {
                let reason = Unavailability::NotLeader { leader: None };
                return Err(ProposeError::Unavailable(reason));
            }

            let proposed = match route {
                ProposalRoute::Here => self.write_here(envelope.clone(), left).await,
                ProposalRoute::To(leader) => self.forward(leader, &envelope, left).await,
                ProposalRoute::Nowhere => Proposed::NotLeader(None),
            };
            match proposed {
                Proposed::Applied(index, outcome) => {
                    self.applied(index, PROPOSE_MAX).await?;
                    return outcome.map_err(Into::into);
                }
                Proposed::NotLeader(leader) => {
                    let leader = leader.map(broker);
                    let waited = self.env.now().saturating_sub(began);
                    if self.links.transport().is_none() || waited >= LEADERLESS_MAX {
                        let reason = Unavailability::NotLeader { leader };
                        return Err(ProposeError::Unavailable(reason));
                    }
                    self.leader_changes(RETRY_PAUSE).await;
                }
                Proposed::OutcomeUnknown if self.is_closing() => {
                    return Err(ProposeError::Unavailable(Unavailability::Closing));
                }
                Proposed::OutcomeUnknown => {
                    return Err(ProposeError::Unavailable(Unavailability::OutcomeUnknown));
                }
                Proposed::Fatal => return Err(ProposeError::Fatal),
            }
        }
    }

    /// Commits a command as the leader.
    pub(super) async fn write_here(&self, envelope: Envelope, limit: Duration) -> Proposed {
        let alone = is_sole_voter(&self.raft.metrics().borrow(), self.node);
        let write = self.raft.call(|raft| raft.client_write(envelope));
        let written = if alone {
            write.await
        } else {
            let deadline = self.env.now() + limit;
            let turn = Arc::clone(&self.write_turn).lock_owned();
            let Ok(turn) = self.env.timeout(limit, turn).await else {
                return Proposed::NotLeader(None);
            };
            // Each append would keep the followers from electing another leader.
            if self.yields.lock().is_pausing(self.env.now()) {
                return Proposed::NotLeader(None);
            }

            // The first poll enqueues the write, and the end of its turn behind it.
            let end_turn = async { self.raft.in_loop(move || drop(turn)) };
            let left = deadline.saturating_sub(self.env.now());
            match self.env.timeout(left, join(write, end_turn)).await {
                Ok((written, ())) => written,
                Err(_) => return Proposed::OutcomeUnknown,
            }
        };

        match written {
            // Raft's own entries are never proposed here, so a command always has an outcome.
            Ok(response) => Proposed::Applied(
                response.log_id.index,
                response.data.0.unwrap_or(Ok(Applied::Barrier)),
            ),
            // The entry was never appended, or another leader's entries replaced it before the
            // commit.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Proposed::NotLeader(forward.leader_id)
            }
            Err(RaftError::Fatal(Fatal::Stopped)) => Proposed::OutcomeUnknown,
            Err(error) => {
                tracing::error!(%error, "metadata command failed");
                Proposed::Fatal
            }
        }
    }

    async fn forward(&self, leader: NodeId, envelope: &Envelope, limit: Duration) -> Proposed {
        let sent = self.links.call(leader, Kind::Propose, envelope, limit);
        match sent.await {
            // The leader's log has failed, not ours.
            Ok(Proposed::Fatal) => Proposed::OutcomeUnknown,
            Ok(proposed) => proposed,
            Err(error) => {
                tracing::debug!(
                    leader, %error,
                    "failed to forward proposal to the metadata leader"
                );
                match error {
                    QuorumCallError::Call(CallError::OutcomeUnknown) => Proposed::OutcomeUnknown,
                    QuorumCallError::Wire(_) => Proposed::OutcomeUnknown,
                    QuorumCallError::Call(_) | QuorumCallError::Alone => Proposed::NotLeader(None),
                }
            }
        }
    }

    /// Waits until this node has applied an entry.
    async fn applied(&self, index: u64, limit: Duration) -> Result<(), ProposeError> {
        let mut metrics = self.raft.metrics();
        let reached = metrics.wait_for(|metrics| {
            metrics.last_applied.is_some_and(|id| id.index >= index)
                || metrics.running_state.is_err()
        });
        let lost = ProposeError::Unavailable(Unavailability::OutcomeUnknown);
        match self.env.timeout(limit, reached).await {
            Ok(Ok(metrics)) if metrics.running_state.is_ok() => Ok(()),
            // This node has applied the entry before it failed, or another node has.
            Ok(_) if self.is_closing() => Err(ProposeError::Unavailable(Unavailability::Closing)),
            Ok(_) => Err(ProposeError::Fatal),
            Err(_) => Err(lost),
        }
    }

    /// Waits until the known leader changes, or for at most `limit`.
    pub(super) async fn leader_changes(&self, limit: Duration) {
        let mut metrics = self.raft.metrics();
        let before = metrics.borrow().current_leader;
        let changed = async {
            let changed = metrics.wait_for(|metrics| metrics.current_leader != before);
            if changed.await.is_err() {
                // Raft has stopped, so the leader can no longer change.
                std::future::pending::<()>().await;
            }
        };
        // The caller checks again after a change and after a timeout alike.
        let _ = self.env.timeout(limit, changed).await;
    }

    /// Returns the index that must be applied before a read sees every earlier commit. Returns
    /// `None` if this node does not lead, or if no majority confirms the leadership.
    pub(super) async fn read_index(&self) -> Option<u64> {
        let asked = self.raft.call(|raft| raft.get_read_log_id());
        let (id, _) = self.env.timeout(LEADERLESS_MAX, asked).await.ok()?.ok()?;
        Some(id.map_or(0, |id| id.index))
    }

    pub(super) async fn read_barrier(&self) -> Result<(), ProposeError> {
        let began = self.env.now();
        loop {
            if self.is_closing() {
                return Err(ProposeError::Unavailable(Unavailability::Closing));
            }

            let (index, leader) = match self.route() {
                ProposalRoute::Here => (self.read_index().await, Some(self.node)),
                ProposalRoute::Nowhere => (None, None),
                ProposalRoute::To(leader) => {
                    let asked = self
                        .links
                        .call(leader, Kind::ReadIndex, &(), LEADERLESS_MAX);
                    // A stopped leader does not answer, and a new leader is elected long before the
                    // timeout.
                    let index = tokio::select! {
                        biased;
                        asked = asked => asked.ok().flatten(),
                        () = self.leader_changes(LEADERLESS_MAX) => None,
                    };
                    (index, Some(leader))
                }
            };
            if let Some(index) = index {
                return self.applied(index, PROPOSE_MAX).await;
            }

            if self.env.now().saturating_sub(began) >= LEADERLESS_MAX {
                let leader = leader.filter(|leader| *leader != self.node).map(broker);
                let reason = Unavailability::NotLeader { leader };
                return Err(ProposeError::Unavailable(reason));
            }
            self.leader_changes(RETRY_PAUSE).await;
        }
    }

    pub(super) fn raft(&self) -> &EnvRaft {
        &self.raft
    }
}

impl MetadataLog for RaftLog {
    fn propose(
        &self,
        command: Command,
        term: Option<u64>,
    ) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        Box::pin(self.write(command, term))
    }

    fn barrier(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(self.read_barrier())
    }

    fn remove_node(&self, node: BrokerId) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            // A negative id belongs to no node.
            let Ok(id) = NodeId::try_from(node.0) else {
                return Ok(());
            };
            self.remove(id).await.map_err(|why| {
                tracing::warn!(%node, %why, "failed to remove node from the metadata quorum");
                ProposeError::Unavailable(Unavailability::OutcomeUnknown)
            })
        })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn yield_leadership(&self) -> bool {
        let is_replaceable = !is_sole_voter(&self.raft.metrics().borrow(), self.node);
        is_replaceable && self.yields.lock().begin(self.env.now())
    }

    fn status(&self) -> QuorumStatus {
        self.quorum_status()
    }

    fn feature_level_holders(&self) -> BoxFuture<'_, Vec<BrokerId>> {
        Box::pin(self.holders())
    }

    fn health(&self) -> MetadataHealth {
        let metrics_watch = self.raft.metrics();
        let metrics = metrics_watch.borrow();
        let applied = metrics.last_applied.map_or(0, |id| id.index);
        let running = metrics.running_state.is_ok() && !self.is_closing();
        let diverged =
            metrics.last_applied.is_some() && *self.diverged_at.lock() == metrics.last_applied;

        MetadataHealth {
            leader: running && metrics.state == ServerState::Leader,
            applied,
            writes_begun: self.log.writes_begun(),
            writes_ended: self.log.writes_ended(),
            store_failed: matches!(metrics.running_state, Err(Fatal::StorageError(_))),
            committed: self.committed.load(Ordering::Relaxed).max(applied),
            term: metrics.current_term,
            failed: diverged
                || matches!(&metrics.running_state, Err(error) if *error != Fatal::Stopped),
        }
    }

    fn close(&self) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(async {
            self.closing.store(true, Ordering::Release);
            let stopped = self.raft.call(|raft| raft.shutdown()).await;
            stopped.map_err(raft_failed)?;
            on_store(&self.env, &self.store, |store| store.close())
                .await
                .map_err(|error| match error {
                    StoreError::ShuttingDown => MetadataError::ShuttingDown,
                    error => raft_failed(error),
                })
        })
    }
}

fn is_too_large(envelope: &Envelope) -> bool {
    serde_json::to_vec(envelope).map_or(true, |bytes| bytes.len() > COMMAND_BYTES_MAX)
}

pub(super) fn is_sole_voter(metrics: &Metrics, node: NodeId) -> bool {
    metrics.membership_config.voter_ids().eq([node])
}

/// Returns openraft's configuration. The configuration is not validated, because openraft's rule
/// that the heartbeat interval is below the election timeout concerns its own heartbeats, which are
/// off.
fn config() -> Config {
    Config {
        cluster_name: "mainstem".to_owned(),
        // The `heartbeat` module sends the heartbeats. openraft uses the interval as the timeout of
        // appends.
        enable_heartbeat: false,
        heartbeat_interval: APPEND_MS_MAX,
        // openraft also uses this value as the timeout of a vote, which the `network` module lifts.
        election_timeout_min: RAFT_LEASE_MS - 1,
        // This value is also the lease within which openraft grants no vote against a leader.
        election_timeout_max: RAFT_LEASE_MS,
        // `drive` starts elections, after a pre-vote.
        enable_elect: false,
        install_snapshot_timeout: SNAPSHOT_CHUNK_MS,
        snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_ENTRIES),
        // The `trimming` module requests the purges.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    }
}

pub(super) fn raft_failed(error: impl std::fmt::Display) -> MetadataError {
    MetadataError::Raft(error.to_string())
}
