//! Starts and stops a host, and handles the log's events.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use mainstem_log::LogEvent;
use mainstem_metadata::{Image, Reservation, SegmentState};
use mainstem_record::PartitionId;
use tokio::sync::mpsc;

use super::{Host, Hosted, spec};
use crate::ReplicationError;

/// The number of partitions that the start opens concurrently.
const OPENERS: usize = 16;
/// The number of partitions that are processed concurrently when a caller waits for all of them.
/// Most of the time goes to waiting for syncs.
const AT_ONCE: usize = 64;
/// The interval at which a long start logs its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// The partitions that are still to be opened.
struct PartitionsToOpen {
    left: parking_lot::Mutex<std::vec::IntoIter<PartitionId>>,
    opened: AtomicUsize,
}

// === impl Host ===

impl Host {
    /// Opens the partitions that this node holds, and starts to follow the metadata and the log's
    /// events.
    pub(crate) async fn run(
        &self,
        events: mpsc::Receiver<LogEvent>,
    ) -> Result<(), ReplicationError> {
        let image = self.image();
        self.open_all(&image).await?;
        self.inner.is_open.store(true, Ordering::Release);
        self.start_proposing();
        let host = self.clone();
        self.spawn("seals", async move { host.propose_seals().await });
        let host = self.clone();
        self.spawn("images", async move { host.follow_images(image).await });
        let host = self.clone();
        self.spawn("log ends", async move { host.follow_ends().await });
        let host = self.clone();
        self.spawn("flush policies", async move {
            host.roll_for_flush_policies().await;
        });
        let host = self.clone();
        self.spawn("replication clock", async move { host.tick().await });
        let host = self.clone();
        self.spawn(
            "log events",
            async move { host.follow_events(events).await },
        );
        Ok(())
    }

    async fn open_all(&self, image: &Arc<Image>) -> Result<(), ReplicationError> {
        let mut known = Vec::new();
        let mut tiered = Vec::new();
        let mut active = BTreeSet::new();
        for topic in image.topics_by_id.values() {
            for (index, record) in (0..).zip(&topic.partitions) {
                let index = mainstem_record::PartitionIndex(index);
                let topic = topic.id;
                if spec::is_hosted(record, self.me().broker) {
                    known.push(PartitionId { topic, index });
                    let held = record
                        .active()
                        .filter(|open| spec::is_held(image, open, self.me()));
                    active.extend(held.map(|open| open.id));
                } else if record.tiered_range().is_some() {
                    tiered.push((PartitionId { topic, index }, record.local_start()));
                }
            }
        }

        self.inner.log.retain_synced_points(&active).await;
        // The local segments of tiered partitions may have been dropped while this node was down.
        self.inner.log.remove_tiered(tiered).await?;
        known.sort_unstable();
        let kept: HashSet<PartitionId> = known.iter().copied().collect();
        let moved = self.inner.log.remove_unknown(&kept).await?;
        if moved > 0 {
            tracing::info!(
                moved,
                "moved aside stray partitions that metadata does not assign to this broker"
            );
        }

        let total = known.len();
        let work = Arc::new(PartitionsToOpen {
            left: parking_lot::Mutex::new(known.into_iter()),
            opened: AtomicUsize::new(0),
        });
        let openers: Vec<_> = (0..OPENERS.min(total))
            .map(|_| {
                let host = self.clone();
                let work = work.clone();
                let open = async move { host.open_some(&work).await };
                self.inner.env.start("open partitions", open)
            })
            .collect();

        let all = async {
            for opener in openers {
                // A task is dropped only when the runtime stops, and then no caller needs the
                // result.
                let _ = opener.await;
            }
        };
        let mut all = std::pin::pin!(all);
        loop {
            tokio::select! {
                biased;
                () = &mut all => return Ok(()),
                () = self.inner.env.sleep(PROGRESS_INTERVAL) => {}
            }
            let opened = work.opened.load(Ordering::Relaxed);
            let scanned_bytes = self.inner.log.scanned_bytes();
            tracing::info!(opened, total, scanned_bytes, "opening partitions");
        }
    }

    /// Opens partitions until none is left.
    async fn open_some(&self, work: &PartitionsToOpen) {
        loop {
            let next = work.left.lock().next();
            let Some(id) = next else {
                return;
            };
            if let Err(error) = self.reconcile(id).await {
                tracing::debug!(
                    partition = %self.partition_name(id), %error,
                    "partition is open but not reconciled with metadata yet; retrying"
                );
                self.retry_reconcile_later(id);
            }
            work.opened.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until every partition that only this node can lead is led here, or has failed. The
    /// segments that an earlier incarnation led are sealed first (R5). Logs the progress.
    pub(crate) async fn await_sole_leaderships(&self) {
        let mut changes = self.changes();
        let mut left: Vec<Arc<Hosted>> = Vec::new();
        loop {
            // Every seal is a change, so checking all partitions after each change would take
            // quadratic time.
            let image = self.image();
            while left
                .pop_if(|last| !self.is_unsettled(&image, last))
                .is_some()
            {}
            drop(image);
            if left.is_empty() {
                left = self.unsettled();
            }
            if left.is_empty() {
                return;
            }
            let wait = self.inner.env.timeout(PROGRESS_INTERVAL, changes.changed());
            match wait.await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_) => {
                    let left = self.unsettled().len();
                    tracing::info!(left, "sealing segments led by the previous incarnation");
                }
            }
        }
    }

    /// Returns whether every partition that this node holds is open or has failed.
    pub(crate) fn is_reconciled(&self) -> bool {
        self.inner.is_open.load(Ordering::Acquire)
    }

    fn unsettled(&self) -> Vec<Arc<Hosted>> {
        let image = self.image();
        let mut all = self.all();
        all.retain(|hosted| self.is_unsettled(&image, hosted));
        all
    }

    fn is_unsettled(&self, image: &Image, hosted: &Hosted) -> bool {
        let record = image.partition(hosted.id());
        let Some(open) = record.and_then(|record| record.active()) else {
            return false;
        };
        let me = self.me().broker;
        let only_here = open.replicas.iter().all(|broker| *broker == me);
        let is_led = hosted.led_epoch() == Some(open.epoch);
        // The start does not wait for the object store.
        let is_tiered = record.is_some_and(|record| record.tiered_range().is_some());
        let needs_store = is_tiered && hosted.log().needs_producer_state();
        only_here && !is_led && !needs_store && self.failure(hosted.id()).is_none()
    }

    /// Reconciles partitions with the image. Waits up to `limit` until the partitions that this
    /// node should lead accept appends, and the deleted ones are removed.
    pub(crate) async fn settle(&self, ids: &[PartitionId], limit: Duration) {
        let mut changes = self.changes();
        let settle = async {
            let host = self.clone();
            let all = ids.to_vec();
            let reconciled = all.into_iter().map(move |id| {
                let host = host.clone();
                async move {
                    if host.reconcile(id).await.is_err() {
                        host.retry_reconcile_later(id);
                    }
                }
            });
            self.run_in_batches("settle", reconciled).await;
            while !ids.iter().all(|id| self.is_settled(*id)) {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        // After a timeout, the caller continues with the current state.
        let _ = self.inner.env.timeout(limit, settle).await;
    }

    /// Returns whether a partition has reached the state that [`Host::settle`] waits for.
    fn is_settled(&self, id: PartitionId) -> bool {
        let image = self.image();
        let hosted = self.hosted(id);
        let Some(record) = image.partition(id) else {
            return hosted.is_none();
        };
        let open = record
            .active()
            .filter(|open| open.state == SegmentState::Active && open.leader_member() == self.me());
        let Some(open) = open else {
            return true;
        };
        hosted.is_some_and(|hosted| hosted.led_epoch() == Some(open.epoch))
            || self.failure(id).is_some()
    }

    /// Runs all of `work`, a few at a time, and returns the results in order.
    pub(super) async fn run_in_batches<T: Send + 'static, F>(
        &self,
        name: &'static str,
        work: impl Iterator<Item = F>,
    ) -> Vec<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut results = Vec::new();
        let mut work = work.peekable();
        while work.peek().is_some() {
            let some = work.by_ref().take(AT_ONCE);
            let started: Vec<_> = some.map(|work| self.inner.env.start(name, work)).collect();
            for started in started {
                // A task is dropped only when the runtime stops, and then no caller needs the
                // result.
                results.extend(started.await);
            }
        }
        results
    }

    async fn follow_events(&self, mut events: mpsc::Receiver<LogEvent>) {
        while let Some(event) = events.recv().await {
            match event {
                LogEvent::RollWanted {
                    partition,
                    segment,
                    reason,
                } => {
                    tracing::debug!(
                        partition = %self.partition_name(partition), ?reason,
                        "rolling segment"
                    );
                    let host = self.clone();
                    self.spawn("roll", async move {
                        host.roll_as_asked(partition, segment).await;
                    });
                }
                LogEvent::OffsetsWanted {
                    partition,
                    segment,
                    end,
                } => self.reserve(Reservation {
                    partition,
                    segment,
                    end,
                }),
                LogEvent::PartitionFailed { partition, failure } => {
                    tracing::error!(
                        partition = %self.partition_name(partition), %failure,
                        "partition failed"
                    );
                    self.mark_failed(partition, failure.to_string());
                    self.schedule_reconcile(partition);
                }
                // The log has already logged and counted the corruption, and still serves the rest
                // of the segment.
                LogEvent::SegmentDamaged { .. } => {}
                LogEvent::ShardFailed { shard, failure } => {
                    tracing::error!(
                        shard, %failure,
                        "I/O shard failed and no longer acknowledges writes"
                    );
                    self.doubt_disk().await;
                }
            }
        }
    }

    /// Records a disk failure in the incarnation file. The page cache may then lack acknowledged
    /// records, so the next restart must not count as intact.
    async fn doubt_disk(&self) {
        if let Err(error) = self.inner.incarnation_file.doubt().await {
            tracing::error!(%error, "failed to record the disk failure in the incarnation file");
        }
    }

    /// Cancels the host's tasks, and waits up to `limit` for them to end.
    pub(crate) async fn close(&self, limit: Duration) {
        self.inner.stop.cancel();
        self.inner.tasks.close();
        let ended = self.inner.env.timeout(limit, self.inner.tasks.wait());
        if ended.await.is_err() {
            let left = self.inner.tasks.len();
            tracing::warn!(left, "timed out waiting for replication tasks to stop");
        }
    }
}
