//! What the broker sees of replication: which partitions this node leads or holds, and what is done
//! with their segments.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_config::Config;
use mainstem_env::{BoxFuture, Env};
use mainstem_log::{
    Chunk, Log, LogEvent, Moved, Partition, PartitionError, PartitionSettings, ReadError,
    Replacement, Sought, TimeFound,
};
use mainstem_metadata::{
    BrokerAttributes, DiskFault, Endpoint, IncarnationFile, Metadata, MetadataError, NewSegment,
    ProposeError, SegmentFlush, SegmentRecord, SegmentState, Topic,
};
use mainstem_peers::Peers;
use mainstem_record::{BrokerId, LeaderEpoch, Member, Offset, PartitionId, SegmentId};
use tokio::sync::{mpsc, watch};
use uuid::Uuid;

use crate::{
    contact::Contact,
    controller::{Controller, ControllerDeps, Counts, NewPartitions, PlaceError, Placer},
    gateway::Gateway,
    host::{Host, HostParts, Lag, LocalParty, Registration, RollError},
    repair::{Repair, RepairOptions, TieredCopies, TieredIndexes, TooFewCopies},
    stream::{StreamOptions, Streams},
};

/// How long a stopping broker may take to leave the ISRs.
const LEAVE_LIMIT: Duration = Duration::from_secs(1);

/// What replication is started with.
pub struct ReplicationDeps {
    /// The outside world.
    pub env: Env,
    /// The node's configuration.
    pub config: Arc<Config>,
    /// The metadata service, started.
    pub metadata: Metadata,
    /// The segment log, started, no partition open.
    pub log: Log,
    /// What the log tells its owner.
    pub log_events: mpsc::Receiver<LogEvent>,
    /// The connections to other nodes; `None` in a cluster that takes no others.
    pub peers: Option<Peers>,
    /// Where other nodes reach this one, as `host:port`; `None` without connections.
    pub peer_address: Option<String>,
    /// Where metrics are registered.
    pub registry: prometheus::Registry,
    /// What the log has to know of topics.
    pub policies: Arc<dyn Policies>,
    /// The identity of the data directory.
    pub directory_id: Uuid,
    /// Where clients reach this broker, by listener name.
    pub listeners: BTreeMap<String, Endpoint>,
    /// Its rack and MQTT addresses.
    pub attributes: BrokerAttributes,
}

/// What the log has to know of topics: whoever resolves their configs says it.
pub trait Policies: Send + Sync + 'static {
    /// How the partitions of a topic are written whose open segment was begun with `flush`: that
    /// policy holds for the whole life of the segment, a stricter one at once.
    fn settings(&self, topic: &Topic, flush: SegmentFlush) -> PartitionSettings;
    /// The flush policy of segments that begin from now on.
    fn flush(&self, topic: &Topic) -> SegmentFlush;
    /// How long the files of segments stay that are gone.
    fn delete_delay(&self, topic: &Topic) -> Duration;
    /// Whether it is compacted. Then its sealed segments are given parity
    /// ([`mainstem_log::Partition::keep_parity`]), and the replicas of its open segment hold them all.
    fn is_compacted(&self, topic: &Topic) -> bool;
}

/// Why a partition does not take appends here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotLed {
    /// There is no such partition.
    #[error("unknown partition")]
    Unknown,
    /// Another broker leads it.
    #[error("not the leader: the partition leader is broker {leader}")]
    OtherLeader {
        /// Which.
        leader: BrokerId,
        /// Since which epoch.
        epoch: LeaderEpoch,
    },
    /// Its segment is being sealed: nobody leads it.
    #[error("partition has no leader")]
    NoLeader,
    /// This node leads it and has not opened it yet.
    #[error("partition is still being opened")]
    Opening,
    /// It is damaged, or its files do not work.
    #[error("partition failed: {0}")]
    Failed(String),
}

/// Why replication does not start.
#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    /// The metadata service refused or is not available.
    #[error("metadata: {0}")]
    Metadata(#[from] ProposeError),
    /// What the data directory says of the last life cannot be read or written.
    #[error("incarnation file: {0}")]
    IncarnationFile(#[from] MetadataError),
    /// The log could not be opened.
    #[error("log: {0}")]
    Log(#[from] mainstem_log::LogError),
    /// A metric could not be registered.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}

/// The replication of one node. Cheap to clone.
#[derive(Clone)]
pub struct Replication {
    host: Host,
    placer: Placer,
    controller: Controller,
    contact: Contact,
    streams: Option<Streams>,
    repair: Repair<Host>,
    /// `None` unless this node is a gateway.
    gateway: Option<Gateway>,
}

/// Registers this node in its role.
async fn register(
    registration: Registration<'_>,
) -> Result<(Member, IncarnationFile, bool, Option<Gateway>), ReplicationError> {
    if registration.config.cluster.roles.is_gateway() {
        let (gateway, file) = Gateway::register(registration).await?;
        return Ok((gateway.me, file, false, Some(gateway)));
    }
    let (me, file, is_intact) = registration.register().await?;
    Ok((me, file, is_intact, None))
}

// === impl Replication ===

impl Replication {
    /// Registers this broker (R1-R6), opens what it holds, and has sealed what an earlier life of it
    /// led. Returns once it leads again what only it can lead.
    ///
    /// # Errors
    /// [`ReplicationError`]. One damaged partition is none.
    pub fn start(deps: ReplicationDeps) -> BoxFuture<'static, Result<Self, ReplicationError>> {
        Box::pin(async move {
            let registration = Registration {
                env: &deps.env,
                config: &deps.config,
                metadata: &deps.metadata,
                directory_id: deps.directory_id,
                listeners: deps.listeners,
                peer: deps.peer_address,
            };
            let (me, incarnation_file, is_intact, gateway) = register(registration).await?;
            let placer = Placer::new(deps.env.clone(), deps.metadata.clone());
            let parts = HostParts {
                env: deps.env.clone(),
                metadata: deps.metadata.clone(),
                log: deps.log.clone(),
                policies: deps.policies.clone(),
                me,
                incarnation_file,
                is_intact,
                placer: placer.clone(),
            };
            let host = Host::new(parts, &deps.config);
            let registered_at = deps.env.now();
            let options = RepairOptions {
                copy_rate: deps.config.cluster.copy_bytes_per_second,
                serve_rate: deps.config.cluster.catch_up_bytes_per_second,
                offline_max: Duration::from_millis(deps.config.cluster.replica_away_ms_max),
            };
            let repair = Repair::start(
                &deps.env,
                deps.peers.as_ref(),
                (&host, &deps.log),
                options,
                &deps.registry,
            )?;
            let local = LocalParty {
                host: host.clone(),
                repair: repair.clone(),
            };
            // Before anything is opened: that may take longer than a session.
            let (policies, compaction) = (deps.policies.clone(), deps.policies);
            let controller = Controller::start(ControllerDeps {
                env: deps.env.clone(),
                metadata: deps.metadata,
                peers: deps.peers.clone(),
                me,
                local: Arc::new(local),
                flush: Arc::new(move |topic: &Topic| policies.flush(topic)),
                is_compacted: Arc::new(move |topic: &Topic| compaction.is_compacted(topic)),
                unclean: deps.config.topic.unclean_leader_election,
                timers: host.timers(),
                interval: Duration::from_millis(deps.config.cluster.heartbeat_interval_ms),
                registry: deps.registry.clone(),
            })?;
            if !host.report(&deps.attributes).await {
                host.spawn("attributes", host.clone().keep_reporting(deps.attributes));
            }
            if let Err(error) = host.run(deps.log_events).await {
                controller.close().await;
                repair.close().await;
                return Err(error);
            }
            let disk = host.watch_disk(&deps.config, &deps.registry)?;
            let streams = match &deps.peers {
                Some(peers) => {
                    let options = StreamOptions {
                        catch_up_rate: deps.config.cluster.catch_up_bytes_per_second,
                    };
                    let streams = Streams::start(&deps.env, peers, &host, options, &deps.registry);
                    Some(streams?)
                }
                None => None,
            };
            host.lead_what_is_ours().await;
            Ok(Self {
                contact: Contact {
                    env: deps.env,
                    host: host.clone(),
                    controller: controller.clone(),
                    peers: deps.peers,
                    disk,
                    registered_at,
                },
                host,
                placer,
                controller,
                streams,
                repair,
                gateway,
            })
        })
    }

    /// Makes the object store the last source of producer state (R43). Only the first call counts.
    pub fn set_tiered_indexes(&self, indexes: Box<dyn TieredIndexes>) {
        self.repair.set_tiered_indexes(indexes);
    }

    /// Makes the object store a source for rebuilding corrupt segments (R35). Only the first call counts.
    pub fn set_tiered_copies(&self, copies: Box<dyn TieredCopies>) {
        self.repair.set_tiered_copies(copies);
    }

    /// Whether a segment is corrupt here, and a rebuild from its other copies has yet to be tried.
    pub fn awaits_rebuild(&self, id: PartitionId, segment: SegmentId) -> bool {
        self.repair.awaits_rebuild(id, segment)
    }

    /// This broker, in this life.
    pub fn me(&self) -> Member {
        self.host.me()
    }

    /// A partition that this node leads: the active segment is open and takes appends (R8).
    ///
    /// # Errors
    /// Who leads it instead, or why nobody does.
    pub fn led(&self, id: PartitionId) -> Result<Partition, NotLed> {
        let image = self.host.image();
        let record = image.partition(id).ok_or(NotLed::Unknown)?;
        let open = record.active().ok_or(NotLed::NoLeader)?;
        let (leader, epoch) = (open.leader, open.epoch);
        if leader != self.me().broker {
            return Err(match open.state {
                SegmentState::Active => NotLed::OtherLeader { leader, epoch },
                _ => NotLed::NoLeader,
            });
        }
        if let Some(reason) = self.host.failure(id) {
            return Err(NotLed::Failed(reason));
        }
        if open.state != SegmentState::Active || open.leader_member() != self.me() {
            return Err(NotLed::NoLeader);
        }
        let hosted = self.host.hosted(id).ok_or(NotLed::Opening)?;
        // Between the end of a segment and the beginning of the next one of the same leader, the log
        // keeps what comes for the next one: clients notice nothing.
        let goes_on = |since: LeaderEpoch| {
            let mut later = record.segments.iter().rev();
            later
                .by_ref()
                .take_while(|segment| segment.epoch >= since)
                .all(|segment| segment.leader_member() == self.me())
        };
        match hosted.led_epoch() {
            Some(since) if since == epoch || goes_on(since) => Ok(hosted.log().clone()),
            _ => Err(NotLed::Opening),
        }
    }

    /// A partition of which this node holds a replica that is open. Reads go up to the high watermark
    /// that it was last told.
    pub fn held(&self, id: PartitionId) -> Option<Partition> {
        Some(self.host.hosted(id)?.log().clone())
    }

    /// Reads whole batches of a sealed segment that is not held here, or damaged: at least one, from
    /// the one that holds `from` on or else the first after it, from a broker that has all of them.
    /// For what [`Partition::read`] answers with [`ReadError::NotHeld`] or [`ReadError::Damaged`]; it
    /// asks nothing of high watermarks. The chunk has no batch if those up to its end are lost.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if nobody else has it; [`ReadError::OutOfRange`] if it is not sealed, or
    /// deleted; [`ReadError::Io`] if nobody who has it answers.
    pub fn read_remote(
        &self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Chunk, ReadError>> {
        Box::pin(self.repair.read_remote(id, from, bytes_max))
    }

    /// Looks in sealed segment `segment`, which is not held here, for a record by its timestamp, at
    /// or above `from`: as [`Partition::find_in_segment`] of a broker that has it.
    ///
    /// # Errors
    /// As [`Replication::read_remote`].
    pub fn find_remote(
        &self,
        id: PartitionId,
        (segment, from): (SegmentId, Offset),
        sought: Sought,
    ) -> BoxFuture<'_, Result<TimeFound, ReadError>> {
        Box::pin(async move {
            let within = (segment, from);
            self.repair.find_remote(id, within, sought).await
        })
    }

    /// How many segments of a partition can be compacted here now, from the oldest on: sealed, whole
    /// here, and whole on enough other replicas that answer.
    pub fn compactable(&self, id: PartitionId) -> usize {
        self.repair.compactable(id)
    }

    /// The sealed segments of a partition that can each be replaced by itself here now.
    pub fn replaceable(&self, id: PartitionId) -> std::collections::BTreeSet<SegmentId> {
        self.repair.replaceable(id)
    }

    /// Has a sealed segment that only other brokers hold copied here. To be repeated until it is here.
    pub fn request_copy(&self, id: PartitionId, segment: SegmentId) {
        self.repair.request(id, segment);
    }

    /// Stores the batches of a restored segment here, durably. The caller tells the metadata.
    ///
    /// # Errors
    /// As [`Partition::import`], also if the partition is not opened here.
    pub fn import<'a>(
        &'a self,
        id: PartitionId,
        sealed: &'a SegmentRecord,
        batches: Bytes,
    ) -> BoxFuture<'a, Result<(), PartitionError>> {
        Box::pin(self.repair.import(id, sealed, batches))
    }

    /// Has the other replicas copy a compacted segment that was written here, and waits until enough
    /// have, and a little for the rest. Who has it then is to be named by [`mainstem_metadata::Command::ReplaceSegments`].
    ///
    /// One segment of a partition at a time: what was spread is committed, or taken back, before the
    /// next one is. Each replica puts it into its chain by itself once metadata has named it.
    ///
    /// # Errors
    /// [`TooFewCopies`]: it is to be taken back.
    pub fn spread<'a>(
        &'a self,
        id: PartitionId,
        new: &'a Replacement,
    ) -> BoxFuture<'a, Result<Vec<Member>, TooFewCopies>> {
        Box::pin(async move {
            let spread: BoxFuture<'_, _> = Box::pin(self.repair.spread(id, new));
            spread.await
        })
    }

    /// Tells the other replicas that a compacted segment is of no use any more: metadata has refused it
    /// for good, or was never asked.
    pub fn take_back(&self, id: PartitionId, segment: SegmentId) {
        self.repair.take_back(id, segment);
    }

    /// All partitions that are open here, by id.
    pub fn all_held(&self) -> Vec<Partition> {
        let all = self.host.all();
        all.iter().map(|hosted| hosted.log().clone()).collect()
    }

    /// Whether acks=all can be answered: the confirmed ISR has at least `min.insync.replicas` members.
    pub fn has_min_insync(&self, id: PartitionId) -> bool {
        let image = self.host.image();
        let open = image.partition(id).and_then(|record| record.active());
        open.is_some_and(|open| image.current(&open.isr).count() >= open.min_insync_count())
    }

    /// Whether every ISR and ELR member is known to have created the file of the open segment, which this node
    /// leads. A member that restarts with only files of deleted segments takes that one for lost (R49). Members
    /// with a disk fault do not count, because they may need the space first.
    pub fn is_open_everywhere(&self, id: PartitionId) -> bool {
        let image = self.host.image();
        let open = image.partition(id).and_then(|record| record.active());
        let Some((open, hosted)) = open.zip(self.host.hosted(id)) else {
            return false;
        };
        let members = image.current(&open.isr).chain(image.current(&open.elr));
        let mut others = members.filter(|member| member.broker != self.me().broker);
        others.all(|member| {
            image.disk_fault(member.broker).is_some()
                || hosted.is_followed_by(open.id, member.broker)
        })
    }

    /// Moves after each change of what is led or held here: look again then.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.host.changes()
    }

    /// Collects the partitions that [`Self::changes`] moves for, beginning with all that are open. The set is
    /// filled for as long as the node runs.
    pub fn changed_partitions(&self) -> Arc<Moved> {
        self.host.watch()
    }

    /// Chooses who holds and leads new partitions.
    ///
    /// # Errors
    /// [`PlaceError`].
    pub fn place(&self, ask: NewPartitions) -> Result<Vec<NewSegment>, PlaceError> {
        self.placer.place(ask)
    }

    /// How far each other broker is behind in what this node leads.
    pub fn lags(&self) -> BTreeMap<BrokerId, Lag> {
        self.host.lags()
    }

    /// How many partitions of the cluster are not as they should be.
    pub fn counts(&self) -> Counts {
        self.placer.counts()
    }

    /// Brings partitions in line with the present metadata, and waits, at most `limit`, until those
    /// that this node is to lead take appends, with the present configs, and those that were deleted
    /// are gone.
    pub fn settled<'a>(&'a self, ids: &'a [PartitionId], limit: Duration) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // What waits for a topic is not to carry all of this in its own future.
            let settle: BoxFuture<'_, ()> = Box::pin(self.host.settle(ids, limit));
            settle.await;
        })
    }

    /// Seals `segment`, the active one of a partition that is led here, and opens the next one. Does
    /// nothing if it is not the open one any more. Returns when this node goes on.
    ///
    /// # Errors
    /// [`RollError`]: nothing has changed, or it is not known yet.
    pub fn roll(
        &self,
        id: PartitionId,
        segment: SegmentId,
    ) -> BoxFuture<'_, Result<(), RollError>> {
        Box::pin(async move {
            let roll: BoxFuture<'_, Result<(), RollError>> = Box::pin(self.host.roll(id, segment));
            roll.await
        })
    }

    /// Hands each partition that is led here to the in-sync replica named with it, by a roll (R28), which
    /// loses nothing. The image shows which were moved; the others may be tried again.
    pub fn transfer_leadership(&self, moves: Vec<(PartitionId, BrokerId)>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let transfer: BoxFuture<'_, ()> = Box::pin(self.host.transfer_leadership(moves));
            transfer.await;
        })
    }

    /// Partitions that do not work here, by id, with the reason.
    pub fn failures(&self) -> Vec<(PartitionId, String)> {
        let mut failures = self.host.failures();
        failures.sort_unstable();
        failures
    }

    /// The fault of this node's disk, if it has one.
    pub fn disk_fault(&self) -> Option<DiskFault> {
        self.contact.disk.borrow().state.fault
    }

    /// How many partitions do not work here.
    pub fn failure_count(&self) -> usize {
        self.host.failure_count()
    }

    /// Why a partition does not work here; `None` if it does, or is not here.
    pub fn failure(&self, id: PartitionId) -> Option<String> {
        self.host.failure(id)
    }

    /// Whether no controller has answered this node for `broker.session.timeout.ms`.
    pub fn has_lost_controller(&self) -> bool {
        self.contact.has_lost_controller()
    }

    /// Whether this node is fenced, or may have been fenced without knowing it.
    pub fn may_be_fenced(&self) -> bool {
        self.contact.may_be_fenced()
    }

    /// Whether it also reaches no other node, and leads nothing that can commit without one; or whether
    /// a stalled or failed disk keeps it from following the metadata.
    pub fn is_isolated(&self) -> bool {
        self.contact.is_isolated()
            || self.contact.has_stalled_metadata()
            || self.contact.has_failed_metadata()
    }

    /// Why this node is not ready to serve; empty when it is.
    pub fn readiness(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        // Without a metadata leader alone, a node still serves what needs no metadata change.
        if self.contact.has_stalled_metadata() {
            reasons.push("metadata: behind the cluster, because the disk is stalled".to_owned());
        } else if self.contact.is_isolated() {
            let text = "metadata: no leader, and no other node is reachable; start or reconnect the \
                        other nodes, or if most voters are gone for good, see `mainstem cluster recover`";
            reasons.push(text.to_owned());
        } else if self.host.metadata().health().failed {
            let text =
                "metadata: no leader; the metadata log has failed or contradicts the quorum's";
            reasons.push(text.to_owned());
        }
        for shard in self.host.log().health() {
            if let Some(failure) = shard.failure {
                reasons.push(format!("log shard {}: {failure}", shard.shard));
            }
        }
        let image = self.host.image();
        if let Some(gateway) = &self.gateway {
            let reason = gateway.unready_because(self.controller.last_answered());
            reasons.extend(reason.map(str::to_owned));
            return reasons;
        }
        if !image.is_current(self.me()) {
            reasons.push("this broker was declared lost; restart it".to_owned());
        }
        if image.is_restoring() {
            reasons.push("a backup is being restored".to_owned());
        }
        let entry = image.brokers.get(&self.me().broker);
        if entry.is_some_and(|it| it.roles.broker) {
            reasons.extend(crate::stranded::unready_because(&image));
        }
        if entry.is_some_and(|it| it.decommissioning) {
            reasons.push("draining: an operator is taking this broker out of service".to_owned());
        }
        if self.host.is_stopping() || entry.is_some_and(|it| it.draining) {
            reasons.push("stopping".to_owned());
        }
        reasons
    }

    /// Before a clean stop: nothing new is placed here, and what others can lead is led by others.
    /// Takes at most `limit`.
    pub fn drain(&self, limit: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match &self.gateway {
                Some(gateway) => gateway.drain().await,
                None => self.host.drain(limit).await,
            }
        })
    }

    /// Ends the background work. The log is closed after this, metadata and connections after that.
    pub fn close(&self, limit: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(gateway) = &self.gateway {
                gateway.leave().await;
            }
            self.host.leave_isrs(LEAVE_LIMIT).await;
            self.controller.close().await;
            self.repair.close().await;
            if let Some(streams) = &self.streams {
                streams.close().await;
            }
            self.host.close(limit).await;
        })
    }

    /// Notes durably that a shard has failed, if one has (R2). The disk may not have taken the note when
    /// that happened.
    ///
    /// # Errors
    /// The incarnation file cannot be written.
    pub async fn note_disk_failure(&self) -> Result<(), MetadataError> {
        let shards = self.host.log().health();
        if shards.iter().all(|it| it.failure.is_none()) {
            return Ok(());
        }
        self.host.incarnation_file().doubt().await
    }

    /// Notes that this life ends with everything synced: after the log was closed cleanly.
    pub async fn note_clean_stop(&self) {
        if self.gateway.is_none()
            && let Err(error) = self.host.incarnation_file().end().await
        {
            tracing::warn!(%error, "failed to record the clean shutdown in the incarnation file");
        }
    }
}
