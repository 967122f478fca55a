//! The metadata service of one node.

#[cfg(feature = "rocksdb")]
mod open;

use std::{path::PathBuf, sync::Arc, time::Duration};

use mainstem_env::{BoxFuture, Env};
use mainstem_record::{BrokerId, Member};
use tokio::sync::watch;

#[cfg(feature = "rocksdb")]
pub(crate) use self::open::open_store;
use crate::{
    FeatureLevel,
    cluster::{ClusterOptions, Hub, HubOptions, Promise, care},
    command::{Applied, Command},
    error::{MetadataError, ProposeError},
    identity::{Identity, random_cluster_id},
    image::Image,
    log::MetadataLog,
    quorum::{Leadership, QuorumStatus},
    raft::{
        CheckedContent, PublishedImage, QuorumConnections, RaftBootstrap, RaftLog, RaftOptions,
        check, check_again,
    },
    store::{MemoryDisk, MemoryStore, Store, on_store},
    transport::report_feature_levels,
};

/// The metadata store's directory in the data directory.
pub const STORE_DIR: &str = "metadata";
/// The pause before a start that found no leader tries again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The number of times that a removed node tries to leave the quorum before it stops anyway.
const LEAVE_ATTEMPTS: usize = 20;

/// The options with which the metadata service starts.
#[derive(Clone, Debug)]
pub struct MetadataOptions {
    /// The node's data directory (`data.dir`), which is created if missing. The directory holds the
    /// identity file, and the store in the subdirectory [`STORE_DIR`]. Only [`StoreKind::RocksDb`]
    /// uses the directory.
    pub dir: PathBuf,
    pub node_id: u64,
    pub store: StoreKind,
    /// The level above which the cluster does not rise while this node is a member; `None` for no limit.
    pub feature_level_max: Option<FeatureLevel>,
}

/// The storage backend of the Raft log.
#[derive(Clone, Debug)]
pub enum StoreKind {
    /// RocksDB in the data directory; needs the cargo feature `rocksdb`.
    RocksDb,
    /// Memory that is dropped on close. No file is touched.
    Memory,
    /// Memory that outlives the service: for simulations that restart a node.
    Kept(MemoryDisk),
}

/// The progress and the failure state of the metadata service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetadataHealth {
    /// Whether this node leads the metadata quorum.
    pub leader: bool,
    /// Raft log index of the last applied entry; 0 if none.
    pub applied: u64,
    /// The number of Raft log writes that have begun since the start.
    pub writes_begun: u64,
    /// The number of Raft log writes that have returned, with or without an error.
    pub writes_ended: u64,
    /// Whether the log has stopped because its store has failed.
    pub store_failed: bool,
    /// Raft log index of the last entry known to be committed; at least `applied`.
    pub committed: u64,
    /// The Raft term.
    pub term: u64,
    /// True if the log has failed permanently, or contradicts the leader's log. The error that the
    /// node has logged names the remedy.
    pub failed: bool,
}

/// The metadata service of one node. Cheap to clone.
#[derive(Clone)]
pub struct Metadata {
    log: Arc<dyn MetadataLog>,
    published: Arc<PublishedImage>,
    pub(crate) hub: Option<Arc<Hub>>,
}

// === impl Metadata ===

impl Metadata {
    /// Starts a single-node service: opens or creates the store, and resumes or initialises a
    /// quorum of one. Returns once this node leads, every committed entry is applied, and the
    /// cluster has an id and has reached [`FeatureLevel::FLOOR`].
    ///
    /// # Errors
    /// Fails if the data directory belongs to another node, is corrupt or is incomplete. The error
    /// names the path, and nothing is deleted. Also fails if the disk fails or the runtime stops.
    pub fn start(
        env: Env,
        options: MetadataOptions,
    ) -> BoxFuture<'static, Result<Self, MetadataError>> {
        Box::pin(Self::start_with(env, options, None))
    }

    /// Starts the service on a node with inter-node connections. On the first start, the node
    /// bootstraps a cluster together with its seeds, or joins a seed's cluster. Returns once a
    /// leader is known, every committed entry is applied, and the cluster has an id and has
    /// reached [`FeatureLevel::FLOOR`], however long the other nodes take.
    ///
    /// # Errors
    /// Fails like [`Self::start`], or with [`MetadataError::Rejected`] if the seeds or the cluster
    /// reject this node permanently, or if a member keeps the cluster below the floor.
    pub fn start_in_cluster(
        env: Env,
        options: MetadataOptions,
        cluster: ClusterOptions,
    ) -> BoxFuture<'static, Result<Self, MetadataError>> {
        Box::pin(Self::start_with(env, options, Some(cluster)))
    }

    async fn start_with(
        env: Env,
        options: MetadataOptions,
        cluster: Option<ClusterOptions>,
    ) -> Result<Self, MetadataError> {
        let store: Arc<dyn Store> = match &options.store {
            StoreKind::Memory => Arc::new(MemoryStore::default()),
            StoreKind::Kept(disk) => Arc::new(MemoryStore::new(disk.clone())),
            StoreKind::RocksDb => return Box::pin(Self::on_disk(env, options, cluster)).await,
        };
        let content = on_store(&env, &store, check)
            .await
            .map_err(|error| MetadataError::Raft(error.to_string()))?;

        let on = Self::on(env, &options, store, content, String::new(), cluster);
        // The start runs once, so its large future is boxed instead of growing every caller's
        // future.
        let (metadata, _) = Box::pin(on).await?;
        Ok(metadata)
    }

    async fn on_disk(
        env: Env,
        options: MetadataOptions,
        cluster: Option<ClusterOptions>,
    ) -> Result<Self, MetadataError> {
        let dir = &options.dir;
        let identity = Identity::load_or_create(&env, dir, options.node_id).await?;
        let path = dir.join(STORE_DIR);
        #[cfg(feature = "rocksdb")]
        open::check_sync_point(&env, &path, options.node_id).await?;
        let (store, checked) = open_store(&env, &path, !identity.store_made).await?;
        let damaged = |damage| MetadataError::StoreDamaged {
            path: path.clone(),
            damage,
        };
        let checking = on_store(&env, &store, |store| {
            let content = check_again(store, checked)?;
            let is_unused = content.is_blank && Promise::load(store)?.is_none();
            Ok((content, is_unused))
        });
        let (content, is_unused) = checking.await.map_err(damaged)?;
        if is_unused && identity.store_made {
            return Err(MetadataError::StoreLost { path });
        }

        let known = identity.cluster_id.clone();
        let on = Self::on(
            env.clone(),
            &options,
            store,
            content,
            known.clone(),
            cluster,
        );
        let (metadata, standing) = Box::pin(on).await?;
        let settled = if identity.store_made && standing != known {
            let found = standing;
            let expected = known;
            Err(MetadataError::StoreOfOtherCluster {
                path,
                found,
                expected,
            })
        } else if identity.store_made {
            Ok(())
        } else {
            identity.set_known(&env, dir, standing).await
        };
        if let Err(error) = settled {
            // The start's error matters more than a failure to close.
            let _ = metadata.close().await;
            return Err(error);
        }
        Ok(metadata)
    }

    /// Starts the service on a store, and also returns the cluster's id. `known` is the id that an
    /// earlier start recorded.
    async fn on(
        env: Env,
        options: &MetadataOptions,
        store: Arc<dyn Store>,
        content: CheckedContent,
        known: String,
        cluster: Option<ClusterOptions>,
    ) -> Result<(Self, String), MetadataError> {
        let node_id = options.node_id;
        let latest = FeatureLevel::LATEST;
        let feature_level_max = options.feature_level_max.unwrap_or(latest).min(latest);
        let published = Arc::new(PublishedImage::default());

        let transport = cluster
            .as_ref()
            .map(|cluster| Arc::clone(&cluster.transport));
        if let Some(transport) = &transport {
            report_feature_levels(&env, &published, transport);
        }
        let links = QuorumConnections::new(transport);
        if !known.is_empty() {
            links.set_cluster_id(&known);
        }

        let options = RaftOptions {
            env: env.clone(),
            node: node_id,
            store: Arc::clone(&store),
            content,
            published: Arc::clone(&published),
            links: links.clone(),
            me: cluster
                .as_ref()
                .map_or_else(Default::default, ClusterOptions::me),
            voters_wanted: cluster.as_ref().map_or(1, ClusterOptions::voters_wanted),
            feature_level_max,
        };

        let seeds = cluster.as_ref().map_or(0, |cluster| cluster.seeds.len());
        let hub = cluster.map(|cluster| {
            Hub::start(HubOptions {
                env: env.clone(),
                node: node_id,
                store,
                published: Arc::clone(&published),
                links: links.clone(),
                cluster,
                feature_level_max,
            })
        });

        let begin = begin(&options, hub.as_deref(), seeds > 0).await?;
        let log = Box::pin(RaftLog::start(options, begin)).await?;
        let metadata = Self {
            log: Arc::clone(&log) as Arc<dyn MetadataLog>,
            published,
            hub,
        };

        match metadata.settle(&env, &log, &links, seeds > 0).await {
            Ok(()) => {
                let standing = metadata.image().cluster_id.clone();
                Ok((metadata, standing))
            }
            Err(error) => {
                // The start's error matters more than a failure to close.
                let _ = metadata.close().await;
                Err(error)
            }
        }
    }

    /// Brings the image up to date with everything that was committed before this start, by
    /// applying a command that follows all earlier ones. Also sets the cluster's id if there is
    /// none, and waits for [`FeatureLevel::FLOOR`].
    async fn settle(
        &self,
        env: &Env,
        log: &Arc<RaftLog>,
        links: &QuorumConnections,
        has_seeds: bool,
    ) -> Result<(), MetadataError> {
        if let Some(hub) = &self.hub {
            hub.serve_log(Arc::clone(log));
            env.spawn("metadata-members", care(Arc::clone(hub), Arc::clone(log)));
        }

        self.propose_until_applied(env, &Command::Barrier).await?;
        if self.image().cluster_id.is_empty() {
            let promised = links.cluster_id();
            let cluster_id = if promised.is_empty() {
                random_cluster_id(env)
            } else {
                promised
            };
            self.propose_until_applied(env, &Command::SetClusterId { cluster_id })
                .await?;
        }

        let standing = self.image().cluster_id.clone();
        if links.cluster_id().is_empty() {
            links.set_cluster_id(&standing);
        }

        if let Some(hub) = &self.hub
            && has_seeds
            && self.status().members.len() == 1
        {
            hub.check_seeds().await?;
        }
        Box::pin(log.start_upgrading()).await
    }

    /// Proposes `command` until it is applied. In a cluster, other nodes may have to start first.
    async fn propose_until_applied(
        &self,
        env: &Env,
        command: &Command,
    ) -> Result<(), MetadataError> {
        loop {
            let error = match self.propose(command.clone()).await {
                Ok(_) => return Ok(()),
                Err(error) => error,
            };
            let Some(hub) = &self.hub else {
                return Err(error.into());
            };
            if let Some(why) = hub.rejection() {
                return Err(MetadataError::Rejected(why));
            }
            if !error.is_retriable() {
                return Err(error.into());
            }
            tracing::info!(reason = %error, "waiting for a metadata leader");
            env.sleep(RETRY_PAUSE).await;
        }
    }

    /// Waits until the cluster has replaced this process, which has registered as `me`, and returns
    /// the reason. The process must then exit at once, because another process has the same id and
    /// would acknowledge different records at the same offsets.
    pub async fn expelled(&self, me: Member) -> MetadataError {
        let Some(hub) = &self.hub else {
            return std::future::pending().await;
        };
        let mut changes = self.changes();
        let superseded = changes.wait_for(|_| {
            // Being declared lost also ends an incarnation, but no process runs as the next one.
            let image = self.image();
            let known = image.brokers.get(&me.broker);
            known.is_some_and(|broker| broker.incarnation > me.incarnation && !broker.lost)
        });
        MetadataError::Rejected(tokio::select! {
            biased;
            why = hub.expelled() => why,
            Ok(_) = superseded => format!(
                "another process has registered as node {} since this one did; run only one, with \
                 the most recent data directory",
                me.broker
            ),
        })
    }

    /// Waits until an operator has removed this node, and the node has left the quorum or failed
    /// to. The caller should then stop the node.
    pub async fn removed(&self, env: &Env, me: BrokerId) {
        let mut changes = self.changes();
        let is_removed = |_: &u64| {
            self.image()
                .brokers
                .get(&me)
                .is_some_and(|broker| broker.removed)
        };
        if changes.wait_for(is_removed).await.is_err() {
            return std::future::pending().await;
        }
        // While this node is a voter, the other voters may have no majority without it.
        for _ in 0..LEAVE_ATTEMPTS {
            if self.leave(me).await.is_ok() {
                return;
            }
            env.sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the newest image. A request should load the image only once.
    #[inline]
    pub fn image(&self) -> Arc<Image> {
        self.published.image()
    }

    /// Returns a watch on the image's version. [`Self::image`] is at least as new as the reported
    /// version.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.published.versions()
    }

    /// Commits and applies a command. On `Ok`, and on [`ProposeError::Apply`], [`Self::image`] is
    /// at least as new as the result. Dropping the future does not withdraw the command.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(&self, command: Command) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        Box::pin(self.log.propose(command, None))
    }

    /// Like [`Self::propose`], for a decision that this node has made as the leader of `term`. The
    /// command is never forwarded, because a replaced leader decides by outdated observations.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose_as_leader(
        &self,
        term: u64,
        command: Command,
    ) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        self.log.propose(command, Some(term))
    }

    /// Pauses this leader's heartbeats and proposals for two seconds, so that another voter is
    /// elected. If none is, this node goes on leading. Returns false, and does nothing, if this node
    /// is the only voter or has yielded in the last 30 seconds.
    pub fn yield_leadership(&self) -> bool {
        self.log.yield_leadership()
    }

    /// Waits until [`Self::image`] holds everything that any node had committed before the call,
    /// which makes the following read linearizable. Costs one round trip to a majority, and writes
    /// nothing to the log.
    ///
    /// # Errors
    /// [`ProposeError::Unavailable`] without a leader that a majority answers, and
    /// [`ProposeError::Fatal`].
    pub fn barrier(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(self.log.barrier())
    }

    /// Removes a permanently lost node from the metadata quorum, so that another node can vote in
    /// its place. Does nothing if the node is not a member. A node that is still running joins
    /// again.
    ///
    /// # Errors
    /// After [`ProposeError::Unavailable`], the node may not have been removed, and the caller
    /// should retry.
    pub fn remove_node(&self, node: BrokerId) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(self.log.remove_node(node))
    }

    /// Removes this node, `me`, from the quorum. The local image no longer changes afterwards.
    ///
    /// # Errors
    /// As [`Self::remove_node`].
    pub fn leave(&self, me: BrokerId) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            if let Some(hub) = &self.hub {
                // The flag is already set if the caller is retrying.
                let _ = hub.leaving.set(());
            }
            self.remove_node(me).await
        })
    }

    /// The node that leads the metadata quorum, as far as this one knows.
    pub fn leader(&self) -> Option<BrokerId> {
        self.log.leadership().borrow().leader
    }

    /// Returns a watch on the quorum's leader.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.log.leadership()
    }

    /// The quorum as this node sees it.
    pub fn status(&self) -> QuorumStatus {
        self.log.status()
    }

    /// Returns the members that support or allow no higher feature level than the cluster's, or
    /// that do not answer within a second. At the latest level, the list is empty and no member is
    /// asked.
    pub fn feature_level_holders(&self) -> BoxFuture<'_, Vec<BrokerId>> {
        self.log.feature_level_holders()
    }

    /// The size of the last snapshot that was stored since the start; 0 if there was none.
    pub fn snapshot_bytes(&self) -> usize {
        self.published.snapshot_bytes()
    }

    /// Returns the service's progress and failure state.
    pub fn health(&self) -> MetadataHealth {
        self.log.health()
    }

    /// Stops, writes everything out and releases the store's files. The last image stays readable.
    ///
    /// # Errors
    /// Fails if the store cannot be written out. Committed entries are safe in the write-ahead log.
    pub fn close(&self) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(async move {
            let closed = self.log.close().await;
            if let Some(hub) = &self.hub {
                hub.forget_log();
            }
            closed
        })
    }
}

/// Decides how Raft begins if the store is blank. May wait for the seeds and the founders.
async fn begin(
    options: &RaftOptions,
    hub: Option<&Hub>,
    has_seeds: bool,
) -> Result<RaftBootstrap, MetadataError> {
    let has_no_vote = options.content.is_blank;
    let stored = on_store(&options.env, &options.store, move |store| {
        let is_blank = has_no_vote && store.last()?.is_none();
        Ok((is_blank, Promise::load(store)?))
    });
    let (is_blank, promise) = stored
        .await
        .map_err(|error| MetadataError::Raft(error.to_string()))?;

    let Some(hub) = hub else {
        return match promise {
            Some(promise) if is_blank => Err(MetadataError::NoConnections {
                nodes: promise.founders.len(),
            }),
            _ if is_blank => Ok(RaftBootstrap::Alone),
            _ => Ok(RaftBootstrap::Wait),
        };
    };

    let promise = match hub.load_promise().await? {
        _ if !is_blank => return Ok(RaftBootstrap::Wait),
        Some(promise) => promise,
        None if !has_seeds => return Ok(RaftBootstrap::Alone),
        None => hub.promised().await?,
    };

    if promise.founder() != Some(options.node) {
        return Ok(RaftBootstrap::Wait);
    }
    hub.bind_founders(&promise).await?;
    Ok(RaftBootstrap::Found(promise.founders))
}

impl std::fmt::Debug for Metadata {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Metadata")
            .field("health", &self.health())
            .finish_non_exhaustive()
    }
}

#[cfg(not(feature = "rocksdb"))]
pub(crate) async fn open_store(
    _env: &Env,
    _path: &std::path::Path,
    _create: bool,
) -> Result<(Arc<dyn Store>, Option<CheckedContent>), MetadataError> {
    Err(MetadataError::StoreNotBuilt)
}

#[cfg(test)]
mod status_tests;
#[cfg(test)]
mod tests;
