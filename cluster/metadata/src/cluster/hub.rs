//! The I/O side of bootstrapping and joining a cluster.
//!
//! The [`Hub`] asks the seeds, stores this node's [`Promise`], and answers the bootstrap and join
//! requests of other nodes. Raft requests are passed to the log once the log is open.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use mainstem_env::{BoxFuture, Env};
use parking_lot::Mutex;
use tokio::sync::SetOnce;

use super::{
    ClusterOptions, FoundAnswer, Hello, Promise, Standing,
    founding::{BootstrapStep, SeedAnswer, SeedError, duplicate, next},
    gateway::ObstacleTimer,
};
use crate::{
    FeatureLevel,
    error::MetadataError,
    identity::random_cluster_id,
    raft::{
        JoinAnswer, JoinRequest, NodeId, PublishedImage, QuorumCallError, QuorumConnections,
        QuorumNode, RaftLog, ServeError, broker,
        wire::{self, Kind, Request},
    },
    store::{Store, on_store},
    transport::{CallError, Handler, PeerName},
};

/// The timeout of a request to one node.
const ASK_MAX: Duration = Duration::from_secs(3);
/// The pause between two rounds of requests.
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// The number of rounds between two log lines that report the reason for waiting.
const ROUNDS_PER_LINE: u64 = 25;

/// The reason why a request of another node was rejected.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Wire(#[from] wire::WireError),
    #[error(transparent)]
    Raft(#[from] ServeError),
    #[error("the node is starting")]
    Starting,
    #[error(
        "cluster id mismatch: a node of cluster {ours} received a request from cluster {theirs}"
    )]
    OtherCluster { ours: String, theirs: String },
}

/// The reason why a blank node cannot join through a seed yet.
#[derive(Debug, thiserror::Error)]
enum JoinDelay {
    /// The seed has asked for a later attempt, and has sent this reason.
    #[error("{0}")]
    Later(String),
    #[error("{0}")]
    Unreachable(String),
    #[error("{}", duplicate(*.0))]
    Duplicate(NodeId),
    #[error("the seed is this node itself")]
    Myself,
}

/// The dependencies and settings of a [`Hub`].
pub(crate) struct HubOptions {
    pub(crate) env: Env,
    pub(crate) node: NodeId,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) published: Arc<PublishedImage>,
    pub(crate) links: QuorumConnections,
    pub(crate) cluster: ClusterOptions,
    pub(crate) feature_level_max: FeatureLevel,
}

/// This node's endpoint for bootstrap, join and Raft requests.
pub(crate) struct Hub {
    env: Env,
    pub(super) node: NodeId,
    me: QuorumNode,
    seeds: Vec<String>,
    /// The highest level that this node supports and allows.
    feature_level_max: FeatureLevel,
    store: Arc<dyn Store>,
    published: Arc<PublishedImage>,
    links: QuorumConnections,
    /// True if this node may accept a founder's promise.
    is_open: Mutex<bool>,
    /// The stored promise. The lock is held during the write, so that at most one promise is
    /// stored.
    promise: tokio::sync::Mutex<Option<Promise>>,
    log: Mutex<Option<Arc<RaftLog>>>,
    /// The reason why the cluster currently rejects this node.
    rejection: Mutex<Option<String>>,
    /// The reason why the leader of this node's own cluster has rejected the node. A seed's
    /// rejection is not recorded here, because the seed may be the misconfigured node.
    expulsion: SetOnce<String>,
    /// Set when a gateway leaves the quorum. The gateway must not rejoin afterwards.
    pub(crate) leaving: SetOnce<()>,
    /// The time that a gateway may be unreachable before this node, as the leader, removes the
    /// gateway.
    pub(super) gateway_timeout: Duration,
}

// === impl Hub ===

impl Hub {
    /// Creates the hub and starts to answer the requests of other nodes.
    pub(crate) fn start(options: HubOptions) -> Arc<Self> {
        let HubOptions {
            env,
            node,
            store,
            published,
            links,
            cluster,
            feature_level_max,
        } = options;

        let me = cluster.me();
        let mut seeds = cluster.seeds;
        seeds.sort();
        seeds.dedup();

        let hub = Arc::new(Self {
            env,
            node,
            me,
            seeds,
            feature_level_max,
            store,
            published,
            links,
            is_open: Mutex::new(false),
            promise: tokio::sync::Mutex::default(),
            log: Mutex::default(),
            rejection: Mutex::default(),
            expulsion: SetOnce::new(),
            leaving: SetOnce::new(),
            gateway_timeout: cluster.gateways.registration_timeout,
        });

        if let Some(transport) = hub.links.transport() {
            transport.serve(Arc::clone(&hub) as Arc<dyn Handler>);
        }
        hub
    }

    /// Passes all further Raft requests to `log`.
    pub(crate) fn serve_log(&self, log: Arc<RaftLog>) {
        *self.log.lock() = Some(log);
    }

    /// Drops the reference to the closed log.
    pub(crate) fn forget_log(&self) {
        *self.log.lock() = None;
    }

    pub(super) fn log(&self) -> Option<Arc<RaftLog>> {
        self.log.lock().clone()
    }

    /// Returns a blank node's promise once one is stored, whether this node created the promise or
    /// received it. Retries temporary failures without a time limit.
    pub(crate) async fn promised(&self) -> Result<Promise, MetadataError> {
        *self.is_open.lock() = !self.me.gateway;
        let mut patience = ObstacleTimer::default();
        let mut rounds: u64 = 0;
        loop {
            if let Some(promise) = self.promise.lock().await.clone() {
                return Ok(promise);
            }

            let said = self.ask_seeds().await;
            let step = if self.me.gateway {
                patience.next(self.node, &said, self.env.now())
            } else {
                next(&self.hello(), &said)
            };
            let waits_for = match step {
                BootstrapStep::Wait(why) => why,
                BootstrapStep::Reject(why) => return Err(MetadataError::Rejected(why)),
                BootstrapStep::Join(seed) => match self.join(&seed).await? {
                    Ok(promise) => return Ok(promise),
                    Err(delay) => delay.to_string(),
                },
                BootstrapStep::Found(founders) => {
                    let promise = Promise::new(random_cluster_id(&self.env), founders);
                    // Another founder may have been faster, in which case that founder's promise is
                    // kept.
                    return self.keep(promise).await;
                }
            };

            if rounds.is_multiple_of(ROUNDS_PER_LINE) {
                tracing::info!(reason = %waits_for, "waiting to bootstrap or join the cluster");
            }
            rounds += 1;
            self.env.sleep(ROUND_PAUSE).await;
        }
    }

    /// Asks every other founder to store the promise. Waits for founders that are unreachable, and
    /// fails if a founder rejects the promise.
    pub(crate) async fn bind_founders(&self, promise: &Promise) -> Result<(), MetadataError> {
        let others = promise.founders.iter().filter(|(id, _)| **id != self.node);
        for (id, founder) in others {
            let mut rounds: u64 = 0;
            loop {
                let why = match self.ask(&founder.addr, Kind::Found, promise).await {
                    Ok(FoundAnswer::Promised) => break,
                    Ok(FoundAnswer::Refused(why)) => {
                        let why = format!("node {id} rejected the cluster bootstrap: {why}");
                        return Err(MetadataError::Rejected(why));
                    }
                    Ok(FoundAnswer::Later(why)) => why,
                    Err(error) => error.to_string(),
                };
                if rounds.is_multiple_of(ROUNDS_PER_LINE) {
                    tracing::info!(node = id, reason = %why, "waiting for an initial voter");
                }
                rounds += 1;
                self.env.sleep(ROUND_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Loads the promise that an earlier start has stored, if any.
    pub(crate) async fn load_promise(&self) -> Result<Option<Promise>, MetadataError> {
        let stored = on_store(&self.env, &self.store, Promise::load)
            .await
            .map_err(|error| MetadataError::Raft(error.to_string()))?;
        if let Some(promise) = &stored {
            self.bind(promise);
        }
        self.promise.lock().await.clone_from(&stored);
        Ok(stored)
    }

    /// Stores `promise` unless a promise is already stored, and returns the stored one.
    async fn keep(&self, promise: Promise) -> Result<Promise, MetadataError> {
        let mut standing = self.promise.lock().await;
        if let Some(standing) = &*standing {
            return Ok(standing.clone());
        }
        let stored = promise.clone();
        on_store(&self.env, &self.store, move |store| stored.store(store))
            .await
            .map_err(|error| MetadataError::Raft(error.to_string()))?;
        self.bind(&promise);
        *standing = Some(promise.clone());
        Ok(promise)
    }

    fn bind(&self, promise: &Promise) {
        self.links.set_cluster_id(&promise.cluster_id);
        self.set_addresses(&promise.founders);
    }

    fn set_addresses(&self, nodes: &BTreeMap<NodeId, QuorumNode>) {
        let Some(transport) = self.links.transport() else {
            return;
        };
        let others = nodes
            .iter()
            .filter(|(id, node)| **id != self.node && !node.addr.is_empty());
        let addresses = others.map(|(id, node)| (broker(*id), node.addr.clone()));
        transport.set_addresses(addresses.collect());
    }

    fn hello(&self) -> Hello {
        let cluster_id = self.published.image().cluster_id.clone();
        let standing = if self.log().is_some() && !cluster_id.is_empty() {
            Standing::Member { cluster_id }
        } else if *self.is_open.lock() && self.links.cluster_id().is_empty() {
            Standing::Blank
        } else {
            Standing::Starting
        };
        Hello {
            node: self.node,
            me: self.me.clone(),
            seeds: self.seeds.clone(),
            standing,
            feature_level: self.feature_level_max,
            cluster_level: self.published.image().feature_level,
        }
    }

    async fn ask<Q: serde::Serialize, A: serde::de::DeserializeOwned>(
        &self,
        address: &str,
        kind: Kind,
        question: &Q,
    ) -> Result<A, QuorumCallError> {
        self.links.ask(address, kind, question, ASK_MAX).await
    }

    /// Sends a [`Hello`] to every seed, and returns the answers by seed address.
    pub(super) async fn ask_seeds(&self) -> BTreeMap<String, SeedAnswer> {
        let mut said = BTreeMap::new();
        for seed in &self.seeds {
            let answer = if *seed == self.me.addr {
                Err(SeedError::Myself)
            } else {
                let asked = self.ask(seed, Kind::Hello, &self.hello()).await;
                asked.map_err(|error| self.silence(error))
            };
            said.insert(seed.clone(), answer);
        }
        said
    }

    fn join_request(&self) -> JoinRequest {
        JoinRequest {
            node: self.node,
            me: self.me.clone(),
            passed_on: false,
            // The configured limit does not apply here, because the node can read a cluster that is
            // already above that limit.
            feature_level: FeatureLevel::LATEST,
        }
    }

    /// Joins the cluster of a seed. The inner error is temporary, and the outer error is permanent.
    async fn join(&self, seed: &str) -> Result<Result<Promise, JoinDelay>, MetadataError> {
        match self.ask(seed, Kind::Join, &self.join_request()).await {
            Ok(JoinAnswer::Joined { cluster_id, nodes }) => {
                let promise = Promise::new(cluster_id, BTreeMap::new());
                let promise = self.keep(promise).await?;
                self.set_addresses(&nodes);
                tracing::info!(cluster_id = %promise.cluster_id, seed, "joined the cluster");
                Ok(Ok(promise))
            }
            Ok(JoinAnswer::Later(why)) => Ok(Err(JoinDelay::Later(why))),
            Ok(JoinAnswer::Refused(why) | JoinAnswer::WrongAddress(why)) => {
                Err(MetadataError::Rejected(why))
            }
            Err(error) => match self.silence(error) {
                SeedError::Rejected(why) => Err(MetadataError::Rejected(why)),
                SeedError::Unreachable(why) => Ok(Err(JoinDelay::Unreachable(why))),
                SeedError::Duplicate => Ok(Err(JoinDelay::Duplicate(self.node))),
                SeedError::Myself => Ok(Err(JoinDelay::Myself)),
            },
        }
    }

    /// Sends this node's current address and roles to `seed`, and asks for a place in the quorum.
    pub(super) async fn rejoin(&self, seed: &str) -> Result<(), SeedError> {
        let answer = self.ask(seed, Kind::Join, &self.join_request()).await;
        self.rejoined(answer.map_err(|error| self.silence(error))?)
    }

    /// Like [`Self::rejoin`], but sends the request to the known leader, which may be this node.
    pub(super) async fn rejoin_by(&self, log: &RaftLog) -> Result<(), SeedError> {
        self.rejoined(log.join(self.join_request()).await)
    }

    fn rejoined(&self, answer: JoinAnswer) -> Result<(), SeedError> {
        match answer {
            JoinAnswer::Joined { .. } => Ok(()),
            JoinAnswer::Later(why) => Err(SeedError::Unreachable(why)),
            JoinAnswer::WrongAddress(why) => Err(SeedError::Rejected(why)),
            JoinAnswer::Refused(why) => {
                self.expel(why.clone());
                Err(SeedError::Rejected(why))
            }
        }
    }

    /// Ends the wait of [`Self::expelled`].
    pub(super) fn expel(&self, why: String) {
        // The first reason is kept.
        let _ = self.expulsion.set(why);
    }

    fn silence(&self, error: QuorumCallError) -> SeedError {
        match error {
            QuorumCallError::Call(CallError::Myself) => SeedError::Myself,
            QuorumCallError::Call(CallError::Never(why)) => SeedError::Rejected(why),
            QuorumCallError::Call(CallError::Duplicate(node)) if node == broker(self.node) => {
                SeedError::Duplicate
            }
            error => SeedError::Unreachable(error.to_string()),
        }
    }

    /// Waits until the leader has rejected this node's membership in the quorum, and returns the
    /// reason.
    pub(crate) async fn expelled(&self) -> String {
        self.expulsion.wait().await.clone()
    }

    /// Checks that no seed belongs to another cluster, before a single-node cluster continues
    /// alone.
    pub(crate) async fn check_seeds(&self) -> Result<(), MetadataError> {
        let ours = self.links.cluster_id();
        for (seed, said) in self.ask_seeds().await {
            let why = match said {
                Err(SeedError::Rejected(why)) => why,
                Ok(Hello {
                    standing: Standing::Member { cluster_id },
                    ..
                }) if cluster_id != ours => format!("it belongs to cluster {cluster_id}"),
                _ => continue,
            };
            let why =
                format!("seed {seed}: {why}; this node's data directory belongs to cluster {ours}");
            return Err(MetadataError::Rejected(why));
        }
        Ok(())
    }

    /// Returns the reason why the cluster rejects this node, or `None` if the node is accepted.
    pub(crate) fn rejection(&self) -> Option<String> {
        let rejection = self.rejection.lock().clone();
        if rejection.is_none() && self.me.gateway {
            return self.expulsion.get().cloned();
        }

        rejection
    }

    pub(super) fn set_rejection(&self, why: Option<String>) {
        *self.rejection.lock() = why;
    }

    pub(super) fn me(&self) -> &QuorumNode {
        &self.me
    }

    pub(super) fn env(&self) -> &Env {
        &self.env
    }

    async fn found(&self, promise: Promise) -> FoundAnswer {
        if let Err(why) = promise.check() {
            return FoundAnswer::Refused(why.to_string());
        }

        let standing = self.promise.lock().await.clone();
        match standing {
            Some(standing) if standing.cluster_id == promise.cluster_id => {
                return FoundAnswer::Promised;
            }
            Some(standing) => {
                return FoundAnswer::Refused(format!(
                    "it already agreed to bootstrap cluster {} with nodes {:?}; if those nodes \
                     are permanently gone, remove its data directory",
                    standing.cluster_id,
                    standing.founders.keys().collect::<Vec<_>>()
                ));
            }
            None => {}
        }

        if !*self.is_open.lock() {
            return FoundAnswer::Later("the node is starting".to_owned());
        }
        let own = promise.founders.get(&self.node);
        if own.is_none_or(|own| own.directory_id != self.me.directory_id) {
            return FoundAnswer::Refused(
                "the bootstrap request does not list this node with its data directory id"
                    .to_owned(),
            );
        }

        let cluster_id = promise.cluster_id.clone();
        match self.keep(promise).await {
            Ok(standing) if standing.cluster_id == cluster_id => FoundAnswer::Promised,
            Ok(_) => FoundAnswer::Later(
                "the node has just agreed to bootstrap or join a different cluster".to_owned(),
            ),
            Err(error) => FoundAnswer::Later(error.to_string()),
        }
    }

    async fn serve(&self, from: PeerName, body: Bytes) -> Result<Bytes, RequestError> {
        let request = Request::decode(body)?;
        if !request.kind.is_open() {
            let log = self.log().ok_or(RequestError::Starting)?;
            return Ok(log.serve(from.node, request).await?);
        }

        let ours = self.links.cluster_id();
        let theirs = &request.cluster_id;
        let is_hello = request.kind == Kind::Hello;
        // A hello from another cluster is answered, so that the sender can report the mismatch.
        if !is_hello && !theirs.is_empty() && !ours.is_empty() && *theirs != ours {
            let theirs = theirs.clone();
            return Err(RequestError::OtherCluster { ours, theirs });
        }

        let answer = match request.kind {
            Kind::Hello => wire::answer(&self.hello()),
            Kind::Found => {
                let answer = self.found(request.value()?).await;
                wire::answer(&answer)
            }
            _ => {
                let asked: JoinRequest = request.value()?;
                let is_own =
                    broker(asked.node) == from.node && asked.me.directory_id == from.directory_id;
                let answer = match self.log() {
                    _ if !is_own && !asked.passed_on => {
                        JoinAnswer::Refused("a node may only join as itself".to_owned())
                    }
                    Some(log) if !self.published.image().cluster_id.is_empty() => {
                        log.join(asked).await
                    }
                    _ => JoinAnswer::Later("the node is starting".to_owned()),
                };
                wire::answer(&answer)
            }
        };
        Ok(answer?)
    }
}

impl Handler for Hub {
    fn call(&self, from: PeerName, body: Bytes) -> BoxFuture<'_, Result<Bytes, String>> {
        Box::pin(self.serve(from, body).map_err(|error| error.to_string()))
    }
}
