//! The broker's side of an unplanned seal (R22). The broker stops leading, appending and
//! acknowledging in a segment, and reports how far its log reaches.

use std::time::Duration;

use bytes::Bytes;
use mainstem_log::{Ack, AppendTicket, ReplicaAppend, Role};
use mainstem_record::{Offset, PartitionId, SegmentId};

use super::{Host, Hosted, NotAppended};
use crate::{
    machine::{FenceAnswer, replica::Incoming},
    wire::{DigestOf, DigestQuestion, FenceOrder, Unfenced},
};

/// The time that a fence waits for the image version in the request.
const IMAGE_WAIT: Duration = Duration::from_secs(2);
/// The time spent on a controller's request before the finished part is answered.
const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// The number of segments of one request that are processed concurrently. Most of the time goes to
/// waiting for syncs.
const AT_ONCE: usize = 64;

// === impl Host ===

impl Host {
    /// Fences segments, and returns one answer for each of `orders`. A repeated order gets the same
    /// certificate, and a log end that includes the records copied since. First waits up to
    /// [`IMAGE_WAIT`] for an image of version `image`.
    pub(crate) async fn fence(
        &self,
        image: u64,
        orders: &[FenceOrder],
    ) -> Vec<Result<FenceAnswer, Unfenced>> {
        // The broker must load the `Sealing` image first (R22).
        self.await_image(image).await;

        let fences = orders.iter().map(|order| {
            let host = self.clone();
            let order = *order;
            (order.segment, async move { host.fence_one(order).await })
        });
        self.run_until_deadline("fence", fences.collect())
            .await
            .into_iter()
            .map(|outcome| outcome.unwrap_or(Err(Unfenced::NotYet)))
            .collect()
    }

    /// Waits up to [`IMAGE_WAIT`] for an image of at least `version`.
    async fn await_image(&self, version: u64) {
        let mut versions = self.inner.metadata.changes();
        let wait = async {
            while self.image().version < version {
                if versions.changed().await.is_err() {
                    return;
                }
            }
        };
        // After a timeout, the controller repeats its request.
        let _ = self.inner.env.timeout(IMAGE_WAIT, wait).await;
    }

    async fn fence_one(&self, order: FenceOrder) -> Result<FenceAnswer, Unfenced> {
        let FenceOrder {
            partition: id,
            segment,
            version,
        } = order;

        let image = self.image();
        let record = image.partition(id).ok_or(Unfenced::Sealed)?;
        let open = record
            .active()
            .filter(|open| open.id == segment)
            .ok_or(Unfenced::Sealed)?;
        if open.version < version {
            return Err(Unfenced::NotYet);
        }

        if !open.replicas.contains(&self.me().broker) {
            // The controller has recruited this broker, which starts empty and copies the whole
            // segment (R23).
            self.inner.recruited.lock().insert(id, segment);
        }
        if !self.is_reconciled() && self.hosted(id).is_none() {
            // The start is still opening the partition.
            return Err(Unfenced::NotYet);
        }

        // The log may be behind the chain.
        if let Err(error) = self.reconcile(id).await {
            tracing::debug!(
                partition = %self.partition_name(id), %error,
                "failed to reconcile partition with metadata before fencing"
            );
        }

        let hosted = self.hosted(id).ok_or(Unfenced::NotYet)?;
        let _change_guard = hosted.change_lock.lock().await;
        if hosted.log().has_failed() {
            return Err(Unfenced::Failed);
        }

        let fenced = hosted.feed(self, segment, |replica, _| {
            let effects = replica.fence(&image, id);
            (replica.is_fenced(), effects)
        });
        if fenced != Some(true) {
            return Err(Unfenced::NotYet);
        }

        self.fence_log(&hosted, segment).await
    }

    /// Fences the log, then returns the state machine's answer.
    async fn fence_log(
        &self,
        hosted: &Hosted,
        segment: SegmentId,
    ) -> Result<FenceAnswer, Unfenced> {
        let id = hosted.id();
        hosted.set_led(None);
        if let Err(error) = self.set_role(hosted, Role::Fenced).await {
            tracing::warn!(
                partition = %self.partition_name(id), %error,
                "failed to fence partition log"
            );
            return Err(Unfenced::Failed);
        }
        if let Some(answer) = self.answer(id, segment) {
            return Ok(answer);
        }
        // With flush=always, the last writes count only once they are synced.
        if let Err(error) = hosted.log().flush().await {
            tracing::warn!(
                partition = %self.partition_name(id), %error,
                "failed to flush fenced partition log"
            );
            return Err(Unfenced::Failed);
        }
        self.answer(id, segment).ok_or(Unfenced::NotYet)
    }

    /// Returns the current fence answer of a segment, or `None` if the segment is not fenced here.
    pub(crate) fn answer(&self, id: PartitionId, segment: SegmentId) -> Option<FenceAnswer> {
        let hosted = self.hosted(id)?;
        hosted.feed(self, segment, |replica, _| (replica.answer(), Vec::new()))?
    }

    /// Returns the digests of fenced segments up to the requested ends. A digest that is not
    /// available in time is omitted.
    pub(crate) async fn digests(&self, questions: &[DigestQuestion]) -> Vec<DigestOf> {
        let digests = questions.iter().map(|question| {
            let host = self.clone();
            let question = *question;
            let digest = async move { host.digest(question).await };
            (question.segment, digest)
        });
        let digests = self.run_until_deadline("digest", digests.collect()).await;
        digests.into_iter().flatten().flatten().collect()
    }

    /// Runs all of `work`, a few at a time, and returns the results in order. A result is `None` if
    /// it is not ready within [`ANSWER_WAIT`], because one partition on a stalled disk must not
    /// hold up the others. Work that is still running from an earlier request is not started again.
    async fn run_until_deadline<T: Send + 'static, F>(
        &self,
        name: &'static str,
        work: Vec<(SegmentId, F)>,
    ) -> Vec<Option<T>>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let env = &self.inner.env;
        let until = env.now().saturating_add(ANSWER_WAIT);
        let mut results = Vec::with_capacity(work.len());
        let mut work = work.into_iter().peekable();

        while work.peek().is_some() {
            let is_late = env.now() >= until;
            let started: Vec<_> = work
                .by_ref()
                .take(AT_ONCE)
                .map(|(segment, work)| {
                    let begins = !is_late && self.inner.asked.lock().insert((name, segment));
                    begins.then(|| {
                        let host = self.clone();
                        env.start(name, async move {
                            let result = work.await;
                            host.inner.asked.lock().remove(&(name, segment));
                            result
                        })
                    })
                })
                .collect();

            for started in started {
                let Some(started) = started else {
                    results.push(None);
                    continue;
                };
                let left = until.saturating_sub(env.now());
                let result = env.timeout(left, started).await;
                // A task is dropped only when the runtime stops, and then no caller needs the
                // result.
                results.push(result.ok().and_then(Result::ok));
            }
        }

        results
    }

    async fn digest(&self, question: DigestQuestion) -> Option<DigestOf> {
        let DigestQuestion {
            partition: id,
            segment,
            end,
        } = question;
        let hosted = self.hosted(id)?;
        let _change_guard = hosted.change_lock.lock().await;

        // Only a fenced segment has a stable end. A leader's segment may still grow.
        self.answer(id, segment)?;
        if hosted.log().ends().log_end != end {
            return None;
        }

        let info = match hosted.log().seal_begin().await {
            Ok(info) => info,
            Err(error) => {
                tracing::warn!(
                    partition = %self.partition_name(id), %error,
                    "failed to compute segment digest"
                );
                return None;
            }
        };

        hosted.state.lock().frozen_for_digest = Some(segment);
        let is_it = info.segment == segment && info.end == end;
        is_it.then_some(DigestOf {
            segment,
            end,
            bytes: info.bytes,
            max_timestamp: info.max_timestamp,
            stored_ms: hosted.log().last_write_ms(),
            digest: info.digest,
        })
    }

    /// Appends a copied tail to a fenced segment (R24). Once the ticket completes, [`Host::answer`]
    /// reports the new log end.
    ///
    /// # Errors
    /// Returns [`NotAppended`]. The ticket can fail too.
    pub(crate) async fn copied(
        &self,
        id: PartitionId,
        segment: SegmentId,
        at: Offset,
        batches: Bytes,
    ) -> Result<AppendTicket, NotAppended> {
        let hosted = self.hosted(id).ok_or(NotAppended::NotFollowing)?;
        // The lock keeps this copy from thawing a log that is frozen to end its segment.
        let _change_guard = hosted.change_lock.lock().await;

        let may = hosted.feed(self, segment, |replica, _| {
            let epoch = replica.segment().epoch;
            let may = replica.accept_copy(Incoming { epoch, at });
            (may.is_ok(), Vec::new())
        });
        if may != Some(true) {
            return Err(NotAppended::NotFollowing);
        }

        if hosted.state.lock().frozen_for_digest.take().is_some() {
            // The log was frozen for a digest when the segment seemed complete.
            hosted.log().seal_abort().await;
        }

        let append = ReplicaAppend {
            segment,
            at,
            batches,
            ack: Ack::Durable,
        };
        Ok(hosted.log().append_copied(append).await?)
    }
}
