//! The broker's interface to replication: the partitions that this node leads or holds, and the
//! operations on their segments.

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
    ProposeError, SegmentFlush, SegmentRecord, SegmentState, Sideline, Topic,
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
    machine::sideline::{Unable, Verdict},
    prober::Prober,
    repair::{Repair, RepairOptions, TieredCopies, TieredIndexes, TooFewCopies},
    stream::{StreamOptions, Streams},
};

/// The time that a stopping broker may take to leave the ISRs.
const LEAVE_LIMIT: Duration = Duration::from_secs(1);

/// The dependencies of [`Replication::start`].
pub struct ReplicationDeps {
    pub env: Env,
    pub config: Arc<Config>,
    /// The metadata service, already started.
    pub metadata: Metadata,
    /// The segment log, started and without open partitions.
    pub log: Log,
    /// The log's events.
    pub log_events: mpsc::Receiver<LogEvent>,
    /// The connections to other nodes. `None` on a node that accepts no other nodes.
    pub peers: Option<Peers>,
    /// The address for other nodes, as `host:port`. `None` without inter-node connections.
    pub peer_address: Option<String>,
    pub registry: prometheus::Registry,
    pub policies: Arc<dyn Policies>,
    /// The id of the data directory.
    pub directory_id: Uuid,
    /// The endpoints for clients, by listener name.
    pub listeners: BTreeMap<String, Endpoint>,
    /// The broker's rack and MQTT addresses.
    pub attributes: BrokerAttributes,
}

/// The log settings of topics, implemented by the component that resolves topic configs.
pub trait Policies: Send + Sync + 'static {
    /// Returns the write settings of a partition whose open segment was opened with `flush`. That
    /// policy holds for the segment's lifetime, and a stricter one applies at once.
    fn settings(&self, topic: &Topic, flush: SegmentFlush) -> PartitionSettings;
    /// Returns the flush policy for new segments of the topic.
    fn flush(&self, topic: &Topic) -> SegmentFlush;
    /// Returns the delay before the files of deleted segments are removed.
    fn delete_delay(&self, topic: &Topic) -> Duration;
    /// Returns whether the topic is compacted. The sealed segments of a compacted topic get parity
    /// ([`mainstem_log::Partition::keep_parity`]), and every replica of the open segment holds all
    /// of them.
    fn is_compacted(&self, topic: &Topic) -> bool;
    /// Returns whether the topic's segments with one replica
    /// [defer syncs](mainstem_log::Partition::defer_syncs).
    fn defers_syncs(&self, _topic: &Topic) -> bool {
        false
    }
}

/// The reason why a partition accepts no appends on this node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotLed {
    #[error("unknown partition")]
    Unknown,
    /// Another broker leads the partition.
    #[error("not the leader: the partition leader is broker {leader}")]
    OtherLeader {
        leader: BrokerId,
        /// The leader epoch of the open segment.
        epoch: LeaderEpoch,
    },
    /// The open segment is being sealed, so the partition has no leader.
    #[error("partition has no leader")]
    NoLeader,
    /// This node leads the partition, but has not opened it yet.
    #[error("partition is still being opened")]
    Opening,
    /// The partition is corrupt, or its files have failed.
    #[error("partition failed: {0}")]
    Failed(String),
}

/// The reason why replication failed to start.
#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    /// The metadata service rejected a command or is unavailable.
    #[error("metadata: {0}")]
    Metadata(#[from] ProposeError),
    /// The incarnation file cannot be read or written.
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
    /// Registers this broker (R1-R6), opens its partitions, and has the segments that an earlier
    /// incarnation led sealed. Returns once the broker again leads every partition that only it can
    /// lead.
    ///
    /// # Errors
    /// Returns a [`ReplicationError`]. A corrupt partition does not fail the start.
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
                &host,
                &deps.log,
                options,
                &deps.registry,
            )?;
            let local = LocalParty {
                host: host.clone(),
                repair: repair.clone(),
            };

            // Heartbeats start before any partition is opened, because opening may take longer than
            // a session.
            let policies = deps.policies.clone();
            let compaction = deps.policies;
            let controller = Controller::start(ControllerDeps {
                env: deps.env.clone(),
                metadata: deps.metadata,
                peers: deps.peers.clone(),
                me,
                local: Arc::new(local),
                flush: Arc::new(move |topic: &Topic| policies.flush(topic)),
                is_compacted: Arc::new(move |topic: &Topic| compaction.is_compacted(topic)),
                unclean: deps.config.topic.unclean_leader_election,
                sidelines_nodes: deps.config.cluster.sidelines_nodes,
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

            let (judged, verdict) = watch::channel(Verdict::default());
            let contact = Contact {
                env: deps.env,
                host: host.clone(),
                controller: controller.clone(),
                peers: deps.peers,
                disk,
                verdict,
                registered_at,
            };
            let log_dir = deps.config.data_dir.join("log");
            let log_dir = deps.config.cluster.roles.is_broker().then_some(&*log_dir);
            Prober::start(contact.clone(), log_dir, judged);

            host.await_sole_leaderships().await;
            Ok(Self {
                contact,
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

    /// Returns the number of sealed segments that this node should copy, and has no room for.
    pub fn segments_without_room(&self) -> usize {
        self.repair.segments_without_room()
    }

    /// Returns this broker's id and incarnation.
    pub fn me(&self) -> Member {
        self.host.me()
    }

    /// Returns a partition that this node leads, whose active segment is open and accepts appends
    /// (R8).
    ///
    /// # Errors
    /// Returns the other leader, or the reason why the partition accepts no appends.
    pub fn led(&self, id: PartitionId) -> Result<Partition, NotLed> {
        let image = self.host.image();
        let record = image.partition(id).ok_or(NotLed::Unknown)?;
        let open = record.active().ok_or(NotLed::NoLeader)?;
        let leader = open.leader;
        let epoch = open.epoch;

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
        // Between two segments of the same leader, the log queues appends for the next segment, so
        // clients notice nothing.
        let goes_on = |since: LeaderEpoch| {
            record
                .segments
                .iter()
                .rev()
                .take_while(|segment| segment.epoch >= since)
                .all(|segment| segment.leader_member() == self.me())
        };
        match hosted.led_epoch() {
            Some(since) if since == epoch || goes_on(since) => Ok(hosted.log().clone()),
            _ => Err(NotLed::Opening),
        }
    }

    /// Returns the open local replica of a partition, if any. Reads go up to the last high
    /// watermark that the replica received.
    pub fn held(&self, id: PartitionId) -> Option<Partition> {
        Some(self.host.hosted(id)?.log().clone())
    }

    /// Reads whole batches of a sealed segment that is missing or corrupt locally from a complete
    /// replica. Returns at least the batch that contains `from`, or else the first batch after
    /// `from`. The chunk is empty if the batches up to its end are lost.
    ///
    /// Call this method after [`Partition::read`] has returned [`ReadError::NotHeld`] or
    /// [`ReadError::Damaged`]. High watermarks are not checked.
    ///
    /// # Errors
    /// - [`ReadError::NotHeld`] if no other broker has the segment.
    /// - [`ReadError::OutOfRange`] if the segment is not sealed, or is deleted.
    /// - [`ReadError::Io`] if no holder answers.
    pub fn read_remote(
        &self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Chunk, ReadError>> {
        Box::pin(self.repair.read_remote(id, from, bytes_max))
    }

    /// Searches a sealed segment that is missing locally for a record by timestamp, at or above
    /// `from`. The result is that of [`Partition::find_in_segment`] on a broker that holds the
    /// segment.
    ///
    /// # Errors
    /// As [`Replication::read_remote`].
    pub fn find_remote(
        &self,
        id: PartitionId,
        (segment, from): (SegmentId, Offset),
        sought: Sought,
    ) -> BoxFuture<'_, Result<TimeFound, ReadError>> {
        Box::pin(async move { self.repair.find_remote(id, segment, from, sought).await })
    }

    /// Returns the number of a partition's oldest segments that this node can compact at present.
    /// Each such segment is sealed, and is complete locally and on enough other live replicas.
    pub fn compactable(&self, id: PartitionId) -> usize {
        self.repair.compactable(id)
    }

    /// Returns the sealed segments of a partition that this node can each replace individually at
    /// present.
    pub fn replaceable(&self, id: PartitionId) -> std::collections::BTreeSet<SegmentId> {
        self.repair.replaceable(id)
    }

    /// Requests a local copy of a sealed segment that only other brokers hold. The caller repeats
    /// the request until the copy exists.
    pub fn request_copy(&self, id: PartitionId, segment: SegmentId) {
        self.repair.request(id, segment);
    }

    /// Stores the batches of a restored segment durably on this node. The caller reports the copy
    /// to the metadata.
    ///
    /// # Errors
    /// Fails like [`Partition::import`], and also if the partition is not opened on this node.
    pub fn import<'a>(
        &'a self,
        id: PartitionId,
        sealed: &'a SegmentRecord,
        batches: Bytes,
    ) -> BoxFuture<'a, Result<(), PartitionError>> {
        Box::pin(self.repair.import(id, sealed, batches))
    }

    /// Has the other replicas copy a compacted segment that this node has written. Waits for enough
    /// replicas, and briefly for the rest. Returns the members to list in
    /// [`mainstem_metadata::Command::ReplaceSegments`].
    ///
    /// A partition may spread only one segment at a time: the segment must be committed or
    /// withdrawn before the next one is spread. Each replica installs the segment by itself once
    /// the metadata lists it.
    ///
    /// # Errors
    /// After [`TooFewCopies`], the caller must withdraw the segment with [`Self::take_back`].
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

    /// Tells the other replicas to discard a compacted segment that the metadata has rejected
    /// permanently, or that was never proposed.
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

    /// Returns whether every ISR and ELR member is known to have created the file of the open
    /// segment, which this node leads. A member that restarts with only files of deleted segments
    /// considers the open segment lost (R49). Members with a disk fault do not count, because they
    /// may need the space first.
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

    /// Returns a watch that changes whenever the partitions that this node leads or holds change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.host.changes()
    }

    /// Returns a set that collects the partitions for which [`Self::changes`] fires, beginning with
    /// all open ones. The set is filled for as long as the node runs.
    pub fn changed_partitions(&self) -> Arc<Moved> {
        self.host.watch()
    }

    /// Chooses the replicas and the leaders of new partitions.
    ///
    /// # Errors
    /// [`PlaceError`].
    pub fn place(&self, ask: NewPartitions) -> Result<Vec<NewSegment>, PlaceError> {
        self.placer.place(ask)
    }

    /// Returns each other broker's lag in the partitions that this node leads.
    pub fn lags(&self) -> BTreeMap<BrokerId, Lag> {
        self.host.lags()
    }

    /// Returns the counts of the cluster's unhealthy partitions.
    pub fn counts(&self) -> Counts {
        self.placer.counts()
    }

    /// Reconciles partitions with the current metadata. Waits up to `limit` until the partitions
    /// that this node should lead accept appends with the current configs, and the deleted ones are
    /// removed.
    pub fn settled<'a>(&'a self, ids: &'a [PartitionId], limit: Duration) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // The future is boxed, so that it does not grow the future of every caller that waits
            // for a topic.
            let settle: BoxFuture<'_, ()> = Box::pin(self.host.settle(ids, limit));
            settle.await;
        })
    }

    /// Seals `segment`, the active segment of a partition that this node leads, and opens the next
    /// one. Does nothing if `segment` is no longer open. Returns once this node has moved on to the
    /// next segment.
    ///
    /// # Errors
    /// After a [`RollError`], either nothing has changed or the outcome is not known yet.
    pub fn roll(
        &self,
        id: PartitionId,
        segment: SegmentId,
    ) -> BoxFuture<'_, Result<(), RollError>> {
        Box::pin(async move {
            let succession = Default::default();
            let roll: BoxFuture<'_, Result<(), RollError>> =
                Box::pin(self.host.roll(id, segment, &succession));
            roll.await
        })
    }

    /// Hands each partition that this node leads to the given in-sync replica, by a roll that loses
    /// no records (R28). The image shows which partitions have moved, and the others may be
    /// retried.
    pub fn transfer_leadership(&self, moves: Vec<(PartitionId, BrokerId)>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let transfer: BoxFuture<'_, ()> = Box::pin(self.host.transfer_leadership(moves));
            transfer.await;
        })
    }

    /// Installs a hook that is awaited before each planned move of a leadership to another broker,
    /// while the partition still accepts appends. The hook must limit its own time. Its result is
    /// dropped when the roll has ended, whether or not the leadership has moved. Only the first call
    /// has an effect.
    pub fn before_hand_over<F>(&self, hook: F)
    where
        F: Fn(PartitionId) -> BoxFuture<'static, Option<Arc<dyn Send + Sync>>>,
        F: Send + Sync + 'static,
    {
        self.host.before_hand_over(Box::new(hook));
    }

    /// Returns the partitions that have failed on this node with their reasons, sorted by id.
    pub fn failures(&self) -> Vec<(PartitionId, String)> {
        let mut failures = self.host.failures();
        failures.sort_unstable();
        failures
    }

    /// Returns the fault of this node's disk, if any.
    pub fn disk_fault(&self) -> Option<DiskFault> {
        self.contact.disk.borrow().state.fault
    }

    /// Returns the number of partitions that have failed on this node.
    pub fn failure_count(&self) -> usize {
        self.host.failure_count()
    }

    /// Returns the reason why a partition has failed on this node, or `None` if the partition works
    /// or is not hosted here.
    pub fn failure(&self, id: PartitionId) -> Option<String> {
        self.host.failure(id)
    }

    /// Whether no controller has answered this node for `broker.session.timeout.ms`.
    pub fn has_lost_controller(&self) -> bool {
        self.contact.has_lost_controller()
    }

    /// Returns whether this node is fenced, or may have been fenced without knowing.
    pub fn may_be_fenced(&self) -> bool {
        self.contact.may_be_fenced()
    }

    /// Returns whether this node must send its clients away, because the node is cut off from the
    /// cluster, or cannot follow the metadata for a fault of the disk.
    pub fn is_isolated(&self) -> bool {
        self.unable().is_some()
            || self.contact.is_isolated()
            || self.contact.has_stalled_metadata()
            || self.contact.has_failed_metadata()
    }

    fn unable(&self) -> Option<Unable> {
        self.contact.verdict.borrow().unable
    }

    /// Returns whether an isolated node's Kafka clients stay, because the node leads a partition
    /// that still commits.
    pub fn keeps_kafka_clients(&self) -> bool {
        let keeps = self.contact.verdict.borrow().keeps_kafka_clients;
        keeps && !self.contact.has_stalled_metadata() && !self.contact.has_failed_metadata()
    }

    /// Returns whether this node is cut off, and other brokers may have taken over an open segment
    /// that it leads in its own image. Consumers must then look for the leader again.
    pub fn may_be_replaced_in(&self, open: &SegmentRecord) -> bool {
        let verdict = self.contact.verdict.borrow();
        verdict.unable.is_some() && !verdict.can_lead(self.me(), open)
    }

    /// Returns a lasting symptom of this node for which no node is sidelined, if there is one.
    pub fn unrelieved_symptom(&self) -> Option<Sideline> {
        self.contact.verdict.borrow().unrelieved.clone()
    }

    /// Returns whether this node shows a sign that it may be isolated within `time`: the controller
    /// is silent, or the disk is suspect.
    pub fn is_near_isolation(&self, time: Duration) -> bool {
        self.contact.is_near_isolation(time)
    }

    /// Returns the reasons why this node is not ready to serve. The list is empty if the node is
    /// ready.
    pub fn readiness(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        // A node that lacks only a metadata leader is ready, because it still serves requests that
        // need no metadata change.
        if self.contact.has_stalled_metadata() {
            reasons.push("metadata: behind the cluster, because the disk is stalled".to_owned());
        } else if self.contact.is_isolated() {
            let text = "metadata: no leader, and no other node is reachable; start or reconnect the \
                        other nodes, or if most voters are gone for good, see `mainstem cluster recover`";
            reasons.push(text.to_owned());
        } else if let Some(unable) = self.unable() {
            let text = match unable {
                Unable::Sidelined => {
                    "sidelined: `mainstem cluster health` at another node says why"
                }
                Unable::LeftBehind => {
                    "metadata: the other nodes have a controller, which this node cannot reach"
                }
                Unable::Minority => {
                    "metadata: no majority of the voters is reachable, and most partitions do not \
                     work; start or reconnect the other nodes, or if most voters are gone for good, \
                     see `mainstem cluster recover`"
                }
            };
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
        if entry.is_some_and(|broker| broker.roles.broker) {
            reasons.extend(crate::stranded::unready_because(&image));
        }
        if entry.is_some_and(|broker| broker.decommissioning) {
            reasons.push("draining: an operator is taking this broker out of service".to_owned());
        }
        if self.host.is_stopping() || entry.is_some_and(|broker| broker.draining) {
            reasons.push("stopping".to_owned());
        }

        reasons
    }

    /// Prepares a clean stop: excludes this node from placement, and hands over the partitions that
    /// other brokers can lead. Takes at most `limit`.
    pub fn drain(&self, limit: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match &self.gateway {
                Some(gateway) => gateway.drain().await,
                None => self.host.drain(limit).await,
            }
        })
    }

    /// Stops the background work. The caller then closes the log, and after that the metadata and
    /// the connections.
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

    /// Durably records a shard's failure, if a shard has failed (R2). The disk may not have
    /// accepted the write at the time of the failure.
    ///
    /// # Errors
    /// The incarnation file cannot be written.
    pub async fn note_disk_failure(&self) -> Result<(), MetadataError> {
        let shards = self.host.log().health();
        if shards.iter().all(|shard| shard.failure.is_none()) {
            return Ok(());
        }
        self.host.incarnation_file().doubt().await
    }

    /// Records a clean shutdown in the incarnation file. Must be called after the log was closed
    /// cleanly.
    pub async fn note_clean_stop(&self) {
        if self.gateway.is_none()
            && let Err(error) = self.host.incarnation_file().end().await
        {
            tracing::warn!(%error, "failed to record the clean shutdown in the incarnation file");
        }
    }
}
