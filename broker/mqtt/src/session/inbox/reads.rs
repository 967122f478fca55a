//! Chooses the next read of the log for a session, and applies the read's result to the queues.

use std::{sync::Arc, time::Duration};

use mainstem_broker_follower::ReadRequest;
use mainstem_broker_mapping::Message;
use mainstem_env::Timeline;
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId};

use super::{
    Inbox, MatchedRange, ReadJob, ReadPurpose, ReplayGate, StreamId,
    stream::{DeliveryStream, ReadCounts},
};
use crate::limits::CATCH_UP_READ_BYTES;

/// A session's next read of the log. If there is none, the error is the node's monotonic time at
/// which to ask again, or `None` if something else will wake the session.
pub(crate) type NextJob = Result<ReadJob, Option<Duration>>;

impl Inbox {
    /// Whether the session has nothing to read from the log, for plain subscriptions, replays or
    /// evicted messages.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.streams().all(DeliveryStream::is_caught_up)
            && self.replays.iter().all(|one| one.slot.is_none())
    }

    /// Whether a read for the plain subscriptions is in flight.
    pub(crate) fn is_reading(&self) -> bool {
        self.own.is_reading
    }

    /// Returns the session's next read of the log, which fills a delivery queue. `$replay`
    /// subscriptions come first. If `may_follow` is false, the plain subscriptions only reload
    /// evicted messages.
    pub(crate) fn next_read(
        &mut self,
        image: &Image,
        now: Duration,
        gate: &ReplayGate,
        may_follow: bool,
    ) -> NextJob {
        let allowance = self.flow.allowance();
        let mut earliest = None;
        for replay in &mut self.replays {
            let next = replay.stream.next_read(image, now, &allowance, true);
            if replay.stream.is_caught_up() {
                replay.slot = None;
            } else if next.is_ok() {
                replay.slot.get_or_insert_with(|| gate.slot());
            }
            match next {
                Ok(job) => return Ok(job),
                Err(until) => earliest = earliest.into_iter().chain(until).min(),
            }
        }

        if self.has_first_batch() {
            return Err(earliest);
        }
        let next = self.own.next_read(image, now, &allowance, may_follow);
        if next
            .as_ref()
            .is_ok_and(|job| job.matcher.bytes_max < CATCH_UP_READ_BYTES)
        {
            self.excuse();
        }
        next.map_err(|until| earliest.into_iter().chain(until).min())
    }

    /// Returns the read that must finish before any message is handed out, because the session's
    /// backlog has limits and is not counted yet. Call this after [`Inbox::trim_backlog`].
    pub(crate) fn read_for_backlog(&mut self, now: impl FnOnce() -> Duration) -> Option<NextJob> {
        if self.backlog.is_none() || self.is_excused() {
            return None;
        }

        let purpose = if !self.own.queue.has_evicted() {
            let (partition, from) = self.next_to_count()?;
            ReadPurpose::Count(ReadRequest::unbounded(partition, from))
        } else if self.flow.is_stalled {
            return None;
        } else {
            ReadPurpose::Reload(self.own.queue.first_evicted(usize::MAX))
        };
        Some(self.own.start_read(purpose, usize::MAX, now()))
    }

    /// Queues the messages that a catch-up read of the log has found for the delivery stream `id`,
    /// and returns the counts. Returns `None` if the stream has moved or ended since the read
    /// began.
    pub(crate) fn push_read(
        &mut self,
        image: &Image,
        id: StreamId,
        read: MatchedRange,
        time: &Timeline,
    ) -> Option<ReadCounts> {
        let mut allowance = self.flow.allowance();
        allowance.is_excused = self.is_excused() || self.pacing.holdup.may_lift();

        let partition = read.partition;
        let mut qos0 = self.qos0_offsets(&read, time);
        let (stream, retained) = self.stream_and_retained(id)?;
        let counts = stream.push_read(image, read, time, &mut allowance, retained);

        if id.is_none()
            && let (Some(backlog), Some(counts)) = (&mut self.backlog, &counts)
        {
            qos0.retain(|offset| *offset < counts.reached);
            backlog.pass_qos0(partition, &qos0);
        }
        // Messages that a read has queued are a backlog, even if the follower has reached the tail
        // with that read.
        if id.is_none() && counts.as_ref().is_some_and(|counts| counts.queued > 0) {
            self.hold_backlog();
        }

        if allowance.has_spared {
            self.lift_window();
        }
        self.spend(&allowance);
        counts
    }

    /// Puts a message that was read again from the log back into the first evicted queue entry of
    /// the stream `id`, or drops the entry if `message` is `None`. Returns `false` if that entry
    /// does not refer to `record`, or if the session may not hold more now.
    pub(crate) fn reload(
        &mut self,
        id: StreamId,
        record: (PartitionId, Offset),
        message: Option<Arc<Message>>,
    ) -> bool {
        let mut allowance = self.flow.allowance();
        let reload =
            |stream: &mut DeliveryStream| stream.queue.reload(record, message, &mut allowance);
        let is_reloaded = self.stream_mut(id).is_some_and(reload);
        self.spend(&allowance);
        is_reloaded
    }

    /// Ends a catch-up read that has found no message, and returns the same stream's next read. The
    /// choice between streams need not be made again.
    pub(crate) fn continue_read(
        &mut self,
        job: ReadJob,
        image: &Image,
        now: Duration,
    ) -> Option<ReadJob> {
        let id = job.stream;
        self.end_read(job, None);
        let allowance = self.flow.allowance();
        let stream = self.stream_mut(id)?;
        let may_go_on = !stream.queue.has_evicted();
        may_go_on.then(|| stream.next_read(image, now, &allowance, true).ok())?
    }

    /// Notes that the session's read of the log has ended, so that the next may start. A failed
    /// read is not repeated before `retry_at`.
    pub(crate) fn end_read(&mut self, job: ReadJob, retry_at: Option<Duration>) {
        let spare = self.flow.allowance().spare;
        if let Some(stream) = self.stream_mut(job.stream) {
            stream.end_read(job, retry_at, spare);
        }
        self.settle();
    }
}
