//! Reads the tail of one partition once for all followers.
//!
//! With many subscribers, the deliveries of one read would take far more memory than the records.
//! So a read is handed over in rounds, and the dispatcher lets the woken connections run before the
//! next round. The dispatcher never waits for a client.

use std::{ops::Range, sync::Arc};

use mainstem_broker_core::{
    ErrorCode, Isolation,
    routing::{Omitted, Reader},
};
use mainstem_broker_follower::TailPosition;
use mainstem_broker_mapping::Message;
use mainstem_broker_mqtt_base::{
    drops::Lost,
    scan::{Payloads, Scan, Scanned},
};
use mainstem_log::{Chunk, Read, ReadError};
use mainstem_metadata::{Image, Topic};
use mainstem_record::Offset;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use super::{Deliverer, horizon::Horizon, sketch::Sketch};
use crate::limits::{FOLLOW_READ_BYTES, RETRY_PAUSE, ROUND_DELIVERIES, WAKEUP_WAIT};

/// The MQTT subscribers of a node, as seen by the dispatchers that read each partition's new
/// records.
pub(crate) trait Fanout: Send + Sync {
    /// Creates the buffers in which one dispatcher matches records against subscriptions and
    /// collects the deliveries.
    fn new_round(&self) -> Box<dyn Round>;
}

/// A bounded batch of deliveries, grouped by MQTT subscriber, that a dispatcher first collects and
/// then pushes to the subscribers' queues.
pub(crate) trait Round: Send {
    /// Matches the records of `chunk` against the subscriptions, starting at `from`, until the
    /// round holds enough deliveries. Returns the offset of the first record that was not matched.
    /// Returns `None`, and matches nothing, if a subscription may want a record that is `omitted`
    /// from the chunk.
    fn plan(
        &mut self,
        scan: &Scan<'_>,
        chunk: &Chunk,
        omitted: Option<&Omitted>,
        from: Offset,
    ) -> Option<Offset>;

    /// Pushes the messages that a dispatcher has matched in this batch to the subscribers' queues,
    /// and returns the number of messages. Each woken connection holds a clone of `wakeup` until
    /// the connection runs.
    fn hand_over(&mut self, image: &Image, tail: &TailPosition, wakeup: &Wakeup) -> usize;
}

/// A token that a subscriber's connection holds from being woken by a dispatcher until running. The
/// dispatcher waits for the tokens to be dropped before delivering more.
pub(crate) type Wakeup = mpsc::Sender<()>;

/// A log record that is being matched against subscriptions. The MQTT message is decoded for the
/// first matching subscriber, and shared by all.
pub(crate) struct MatchedRecord<'a> {
    pub(crate) scanned: &'a Scanned<'a>,
    payloads: &'a mut Payloads,
    message: Option<Arc<Message>>,
}

/// The task that reads the new records of one partition once, and pushes them to all matching MQTT
/// subscribers of this node.
pub(super) struct Dispatcher {
    deliverer: Arc<Deliverer>,
    topic_name: String,
    tail: Arc<TailPosition>,
    /// Wakes the dispatcher when the partition's ends or isolation level change.
    notify: Arc<Notify>,
    stop: CancellationToken,
    horizon: Horizon,
    pub(super) sketch: Arc<Sketch>,
    round: Box<dyn Round>,
    woken: Woken,
    /// True if a subscription may want a record that the leader has omitted from the last read, so
    /// that the next read must return all records.
    needs_omitted: bool,
}

/// The subscriber connections that a dispatcher has woken since last waiting for woken connections
/// to run.
struct Woken {
    /// The number of messages that the dispatcher has pushed to subscribers since last waiting for
    /// the subscribers to run.
    deliveries: usize,
    wakeup: Wakeup,
    /// Signals that all woken connections have run. Nothing is sent: the channel closes when the
    /// last [`Wakeup`] is dropped.
    all_ran: mpsc::Receiver<()>,
}

/// The reason why a dispatcher stops reading a partition through its current log reader: the
/// dispatcher ends, or needs a new reader.
enum FollowEnd {
    /// The dispatcher ends, because the partition has no subscriber left or is deleted.
    Over,
    /// The partition's replicas have moved, so the dispatcher opens a new reader.
    Moved,
}

/// The result of handling one read of the log.
enum ReadResult {
    /// The records that were read are delivered, or counted as lost.
    Done,
    /// The read must be repeated.
    Repeat,
    /// The reader is no longer usable.
    End(FollowEnd),
}

// === impl MatchedRecord ===

impl<'a> MatchedRecord<'a> {
    pub(crate) fn new(scanned: &'a Scanned<'a>, payloads: &'a mut Payloads) -> Self {
        Self {
            scanned,
            payloads,
            message: None,
        }
    }

    /// Returns the record's message. Headers that MQTT cannot carry are counted as dropped for
    /// `subscriber`, the first receiver.
    pub(crate) fn message(&mut self, subscriber: &str) -> Arc<Message> {
        let create = || Arc::new(self.scanned.message_in(self.payloads, subscriber));
        self.message.get_or_insert_with(create).clone()
    }
}

impl Default for Woken {
    fn default() -> Self {
        let (wakeup, all_ran) = mpsc::channel(1);
        Self {
            deliveries: 0,
            wakeup,
            all_ran,
        }
    }
}

// === impl Dispatcher ===

impl Dispatcher {
    pub(super) fn new(
        deliverer: &Arc<Deliverer>,
        topic: &Topic,
        tail: Arc<TailPosition>,
        notify: Arc<Notify>,
        stop: CancellationToken,
    ) -> Self {
        Self {
            deliverer: deliverer.clone(),
            topic_name: topic.name.clone(),
            horizon: Horizon::new(deliverer, tail.done()),
            tail,
            notify,
            stop,
            round: deliverer.fanout.new_round(),
            woken: Woken::default(),
            sketch: Arc::default(),
            needs_omitted: false,
        }
    }

    /// Pushes the partition's new records to this node's MQTT subscribers, until no subscriber is
    /// left, the partition is deleted or the node stops.
    pub(super) async fn run(mut self) {
        let core = self.deliverer.core.clone();
        while !self.stop.is_cancelled() {
            match core.routing.reader(self.tail.partition()) {
                Ok(reader) => match self.follow(&reader).await {
                    FollowEnd::Over => return,
                    FollowEnd::Moved => {}
                },
                Err(ErrorCode::UnknownTopicOrPartition) => return,
                Err(_) => {
                    let pause = core.env.sleep(RETRY_PAUSE);
                    self.stop.run_until_cancelled(pause).await;
                }
            }
        }
    }

    /// Reads and delivers the partition's records through `reader`, and waits for more, for as long
    /// as that reader is usable.
    async fn follow(&mut self, reader: &Reader) -> FollowEnd {
        // Subscribe before reading the ends, so that no change is missed.
        let _subscription = reader.subscribe_partial(&self.notify);
        let mut known_isolation = None;

        loop {
            let (unread, isolation) = self.deliverable_range(reader, &mut known_isolation);
            if !unread.is_empty() {
                if self.stop.is_cancelled() {
                    return FollowEnd::Over;
                }

                let read = Read {
                    from: unread.start,
                    bytes_max: FOLLOW_READ_BYTES,
                    at_least_one_batch: true,
                    end: unread.end,
                };
                let partial = if std::mem::take(&mut self.needs_omitted) {
                    None
                } else {
                    reader.read_partial(&read, isolation)
                };
                let (found, omitted) = match partial {
                    Some((chunk, omitted)) => (Ok(chunk), Some(omitted)),
                    None => (reader.read_isolated(read, isolation).await, None),
                };

                let result = match found {
                    Ok(chunk) => self.deliver(&chunk, omitted.as_deref()).await,
                    Err(error) => self.recover(reader, error).await,
                };
                match result {
                    ReadResult::Done => {}
                    ReadResult::Repeat => continue,
                    ReadResult::End(end) => return end,
                }

                if self.tail.done() > unread.start {
                    // At the end of the log the dispatcher waits anyway, and need not yield.
                    if self.tail.done() < isolation.end_of(&reader.ends()) {
                        tokio::task::yield_now().await;
                    }
                    continue;
                }

                // The read made no progress, which must not become a busy loop.
                self.tail.set_known_end(unread.start);
            }

            match self
                .stop
                .run_until_cancelled(reader.more(&self.notify))
                .await
            {
                Some(true) => {}
                Some(false) => return FollowEnd::Moved,
                None => return FollowEnd::Over,
            }
        }
    }

    /// Updates the tail from the partition's ends. Returns the offsets that may be delivered now,
    /// and the isolation level at which to read them.
    ///
    /// `known_isolation` caches that level by metadata version. Otherwise all partitions of a topic
    /// would take the lock of the topic's config.
    fn deliverable_range(
        &mut self,
        reader: &Reader,
        known_isolation: &mut Option<(u64, Isolation)>,
    ) -> (Range<Offset>, Isolation) {
        let ends = reader.ends();
        let from = self.tail.done();
        self.tail.set_known_end(ends.committed_end);
        let version = {
            let image = self.deliverer.core.image();
            self.tail.learn_gaps(&image, from..ends.committed_end);
            image.version
        };

        known_isolation.take_if(|&mut (at, _)| at != version);
        let resolve = || (version, self.deliverer.isolation_of(self.tail.partition()));
        let (_, isolation) = *known_isolation.get_or_insert_with(resolve);

        let end = self.horizon.advance(&ends, isolation, &self.tail);
        (from..end, isolation)
    }

    /// Delivers the records of a log read to subscribers, once this node knows the routes by which
    /// the records were stored.
    async fn deliver(&mut self, chunk: &Chunk, omitted: Option<&Omitted>) -> ReadResult {
        let id = self.tail.partition();
        let from = self.tail.done();
        let known = self.deliverer.core.image().version;
        if !self.deliverer.router.knows_changes(id, known).await {
            self.deliverer.core.env.sleep(RETRY_PAUSE).await;
            return ReadResult::Repeat;
        }

        if self.dispatch(chunk, omitted).await.is_none() {
            self.deliverer.metrics.partial_reads_repeated.inc();
            self.needs_omitted = true;
            return ReadResult::Repeat;
        }

        if omitted.is_some() {
            self.deliverer.metrics.partial_reads_used.inc();
        } else {
            self.sketch.add(&self.deliverer.core, id, from, chunk);
        }
        ReadResult::Done
    }

    /// Handles a failed read: skips the records that are lost, or pauses before a retry.
    async fn recover(&mut self, reader: &Reader, error: ReadError) -> ReadResult {
        let from = self.tail.done();
        match error {
            ReadError::OutOfRange { log_start, .. } => {
                self.pass(log_start.max(from), Lost::Retention);
                ReadResult::Done
            }
            ReadError::Damaged { end, .. } => {
                self.pass(end.max(from.next()), Lost::Damage);
                ReadResult::Done
            }
            ReadError::Removed => ReadResult::End(FollowEnd::Over),
            ReadError::NotHeld { .. } | ReadError::Io(_) => {
                tracing::warn!(
                    partition = %self.deliverer.core.node.partition_name(self.tail.partition()),
                    %error,
                    "failed to read partition for mqtt delivery; retrying"
                );
                self.deliverer.core.env.sleep(RETRY_PAUSE).await;

                if reader.is_current() {
                    ReadResult::Repeat
                } else {
                    ReadResult::End(FollowEnd::Moved)
                }
            }
        }
    }

    /// Moves the dispatcher forward to offset `to`, and counts the skipped records. The dispatcher
    /// does not know the filters of its subscribers.
    fn pass(&self, to: Offset, why: Lost) {
        let id = self.tail.partition();
        let why = self.deliverer.gap_reason(id, why, []);
        self.deliverer.record_gap("", id, self.tail.done()..to, why);
        self.tail.jump(to);
    }

    /// Pushes the records of one log read to the matching MQTT subscribers of this node, in batches
    /// of a bounded size. Stops and returns `None` if a subscriber may want an `omitted` record.
    async fn dispatch(&mut self, chunk: &Chunk, omitted: Option<&Omitted>) -> Option<()> {
        let deliverer = &*self.deliverer;
        let tail = &*self.tail;
        while tail.done() < chunk.next {
            // I-MQTT-1: the tail must announce the read before the subscriptions are matched.
            // A partial chunk that was given up may have announced more.
            tail.begin(chunk.next.max(tail.begun()));
            deliverer.until_granted().await;

            let reached = {
                let image = deliverer.core.image();
                let scan = deliverer.scan_of(&image, &self.topic_name, tail.partition());
                self.round.plan(&scan, chunk, omitted, tail.done())?
            };

            if self.woken.deliveries >= ROUND_DELIVERIES {
                let mut all_ran = std::mem::take(&mut self.woken).all_ran;
                // After the timeout, the queues of the woken connections grow, within their limits.
                let waiting = deliverer.core.env.timeout(WAKEUP_WAIT, all_ran.recv());
                let _ = waiting.await;
            }

            let image = deliverer.core.image();
            self.woken.deliveries += self.round.hand_over(&image, tail, &self.woken.wakeup);
            tail.finish(reached);
        }
        Some(())
    }
}
