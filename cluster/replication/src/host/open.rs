//! Opens, closes and removes partitions, and tracks the partitions that have failed.

use std::sync::Arc;

use mainstem_log::{LogError, PartitionError};
use mainstem_metadata::{Image, PartitionRecord};
use mainstem_record::PartitionId;

use super::{Host, Hosted, OPEN_LOCKS, loss::NotOpened, spec};

// === impl Host ===

impl Host {
    /// Opens a partition, or records why the partition has failed, so that corruption in one
    /// partition never stops the others. Only I/O errors are returned, and the caller retries after
    /// those.
    pub(super) async fn open(
        &self,
        image: &Image,
        id: PartitionId,
        record: &PartitionRecord,
    ) -> Result<Option<Arc<Hosted>>, PartitionError> {
        let _open_guard = self.open_lock(id).lock().await;
        if let Some(hosted) = self.hosted(id) {
            return Ok(Some(hosted));
        }
        let Some(topic) = image.topic_by_id(id.topic) else {
            return Ok(None);
        };

        let recruited = self.is_recruited(id, record);
        let settings = self.settings_of(topic, record);
        let me = self.me();
        let spec = spec::partition_spec(image, id, record, me, settings, recruited);
        let role = spec.role;
        match Box::pin(self.open_log(image, record, spec)).await {
            Ok(log) => {
                log.delete_files_after(self.inner.policies.delete_delay(topic));
                log.keep_parity(self.inner.policies.is_compacted(topic));
                log.set_tiered(topic.is_tiered());

                let hosted = Arc::new(Hosted::new(log, role, settings));
                // The log has synced the complete segments that it found, but the last incarnation
                // may not have reported them as durable.
                let unreported = record.segments.iter().filter(|segment| {
                    segment
                        .complete
                        .iter()
                        .any(|copy| copy.member() == me && !copy.durable)
                });
                hosted.state.lock().synced = unreported.map(|segment| segment.id).collect();
                self.set_aside_at_open(&hosted, record).await;
                self.inner.hosted.insert(id, hosted.clone());
                Ok(Some(hosted))
            }
            Err(error) => {
                let topic = &topic.name;
                let reason = error.to_string();
                if self.failure(id).as_ref() != Some(&reason) {
                    tracing::error!(
                        %topic, partition = %image.partition_name(id), %error,
                        "partition failed to open"
                    );
                }
                self.mark_failed(id, reason);

                let kind = match error {
                    NotOpened::Log(LogError::Io { source, .. }) => source.kind(),
                    NotOpened::Skip(PartitionError::Io(kind)) => kind,
                    _ => return Ok(None),
                };
                self.count_file_error(kind);
                Err(PartitionError::Io(kind))
            }
        }
    }

    /// Removes a partition that this node no longer holds, and deletes the files.
    pub(super) async fn remove(&self, id: PartitionId) {
        let _open_guard = self.open_lock(id).lock().await;
        self.forget_failed(id);
        self.inner.backoffs.lock().remove(&id);
        if let Some((_, hosted)) = self.inner.hosted.remove(&id) {
            hosted.set_led(None);
            let _change_guard = hosted.change_lock.lock().await;
            hosted.detach();
            match self.inner.log.remove_partition(id).await {
                Ok(()) | Err(LogError::NotOpen(_)) => {}
                // The next start removes the remaining files.
                Err(error) => {
                    tracing::warn!(
                        partition = %self.partition_name(id), %error,
                        "failed to delete partition files; they will be removed at the next start"
                    );
                }
            }
        }
        self.notify_watchers(id);
    }

    /// Closes a partition unless it is already closed, and keeps the files.
    pub(super) async fn close_partition(&self, hosted: &Arc<Hosted>) {
        let id = hosted.id();
        let _open_guard = self.open_lock(id).lock().await;
        if !self
            .hosted(id)
            .is_some_and(|current| Arc::ptr_eq(&current, hosted))
        {
            return;
        }
        self.inner.hosted.remove(&id);
        hosted.set_led(None);
        let _change_guard = hosted.change_lock.lock().await;
        hosted.detach();
        if let Err(error) = self.inner.log.close_partition(id).await {
            tracing::warn!(partition = %self.partition_name(id), %error, "failed to close partition");
        }
        self.notify_watchers(id);
    }

    fn open_lock(&self, id: PartitionId) -> &tokio::sync::Mutex<()> {
        let (high, low) = id.topic.0.as_u64_pair();
        let number = (high ^ low).wrapping_add(u64::from(id.index.0.unsigned_abs()));
        // The remainder is below the number of doors.
        &self.inner.open_locks[(number % OPEN_LOCKS as u64) as usize]
    }

    /// Returns whether this node is recruited to help seal a segment of which it is not a replica
    /// (R23).
    pub(super) fn is_recruited(&self, id: PartitionId, record: &PartitionRecord) -> bool {
        let recruited = self.inner.recruited.lock().get(&id).copied();
        recruited.is_some() && record.active().map(|open| open.id) == recruited
    }

    /// Returns whether this node should hold any part of the partition.
    pub(super) fn is_wanted(&self, id: PartitionId, record: &PartitionRecord) -> bool {
        spec::is_hosted(record, self.me().broker) || self.is_recruited(id, record)
    }
}

// === impl Host: what has failed ===

impl Host {
    /// Records that a partition has failed, and the reason.
    pub(crate) fn mark_failed(&self, id: PartitionId, reason: String) {
        self.inner.failed.insert(id, reason);
        self.notify_watchers(id);
    }

    /// Clears the failure of a partition that works again or is deleted.
    pub(super) fn forget_failed(&self, id: PartitionId) {
        if self.inner.failed.remove(&id).is_some() {
            self.notify_watchers(id);
        }
    }

    /// Returns the reason why a partition has failed, if it has.
    pub(crate) fn failure(&self, id: PartitionId) -> Option<String> {
        self.inner
            .failed
            .get(&id)
            .map(|entry| entry.value().clone())
    }

    /// Returns the number of failed partitions.
    pub(crate) fn failure_count(&self) -> usize {
        self.inner.failed.len()
    }

    /// Returns the failed partitions with their reasons, sorted by id.
    pub(crate) fn failures(&self) -> Vec<(PartitionId, String)> {
        let mut all: Vec<_> = self
            .inner
            .failed
            .iter()
            .map(|entry| (*entry.key(), entry.value().clone()))
            .collect();
        all.sort_unstable();
        all
    }
}
