//! One partition of a fetch.

use mainstem_broker_kafka::{Checked, Chunk, ErrorCode, FetchError, FetchPartition, Isolation, op};
use mainstem_record::{LeaderEpoch, Offset, PartitionIndex};

use crate::{
    context::Call,
    fetch::{
        encode::PartitionResponse,
        session::{TopicKey, Wanted},
    },
};

/// A smaller backlog is usually in the tail cache, whose reads do not wait.
const BACKLOG_BYTES_MIN: u64 = 64 << 10;

/// The state of a read of records that this broker lacks, from another broker or the object store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemoteRead {
    /// The records are local.
    No,
    /// A remote read is needed and has not started.
    Wanted {
        /// The bytes that are reserved in the response.
        bytes_max: usize,
        /// True if the first batch is returned whatever its size.
        first: bool,
    },
    /// The records are in the response. Sealed segments do not change, so the read is not repeated.
    Read,
    /// The object store has not sent the records in time. The download continues.
    Late,
    /// The remote read failed.
    Failed,
}

/// One partition of a fetch.
pub(super) struct Reading {
    pub(super) place: u64,
    pub(super) wanted: Wanted,
    permit: Checked<op::Read, TopicKey>,
    /// The consumer's `client.rack`.
    rack: Option<std::sync::Arc<str>>,
    pub(super) source: Result<FetchPartition, ErrorCode>,
    /// The high watermark before the last read.
    seen: Offset,
    /// The end of the offsets that the isolation level could see before the last read.
    readable_end: Offset,
    /// The offset after the records in the response.
    next: Offset,
    pub(super) remote: RemoteRead,
    /// True if [`Reading::answer_if_caught_up`] has built the response, so there is nothing to
    /// read.
    pub(super) is_caught_up: bool,
    pub(super) response: PartitionResponse,
}

// === impl Reading ===

impl Reading {
    pub(super) fn new(
        place: u64,
        wanted: &Wanted,
        permit: Checked<op::Read, TopicKey>,
        rack: Option<std::sync::Arc<str>>,
    ) -> Self {
        Self {
            rack,
            place,
            wanted: wanted.clone(),
            permit,
            source: Err(ErrorCode::UnknownServerError),
            seen: Offset(-1),
            readable_end: Offset(-1),
            next: Offset(wanted.offset),
            remote: RemoteRead::No,
            is_caught_up: false,
            response: PartitionResponse::failed(wanted.index, 0),
        }
    }

    pub(super) fn resolve(&mut self, call: &Call<'_>, isolation: Isolation) {
        self.remote = RemoteRead::No;
        self.source = self.look_up(call, isolation);
    }

    pub(super) fn look_up(
        &self,
        call: &Call<'_>,
        isolation: Isolation,
    ) -> Result<FetchPartition, ErrorCode> {
        let topic = self.permit.as_ref().map_err(|code| *code)?.by_ref();
        let index = PartitionIndex(self.wanted.index);
        let epoch = LeaderEpoch(self.wanted.current_epoch);
        let broker = call.broker();
        let led = broker.fetch_partition(topic, index, epoch, isolation);
        let (Err(ErrorCode::NotLeaderOrFollower), Some(rack)) = (&led, &self.rack) else {
            return led;
        };
        let from = Offset(self.wanted.offset);
        let followed = broker.fetch_follower(topic.get(), index, epoch, isolation, rack, from);
        followed.ok_or(ErrorCode::NotLeaderOrFollower)
    }

    pub(super) fn partition_bytes_max(&self) -> usize {
        usize::try_from(self.wanted.bytes_max).unwrap_or(0)
    }

    /// Estimates the bytes that a read would return.
    pub(super) fn available(&self) -> usize {
        match self.remote {
            RemoteRead::Read => self.backlog(),
            _ => self.backlog().min(self.partition_bytes_max()),
        }
    }

    /// Like [`Reading::available`], but without the partition's limit, which a first batch may
    /// exceed.
    pub(super) fn backlog(&self) -> usize {
        let source = match (&self.source, self.remote) {
            (_, RemoteRead::Read) => return self.response.bytes(),
            (Ok(source), RemoteRead::No | RemoteRead::Wanted { .. }) => source,
            (Err(_), _) | (_, RemoteRead::Late | RemoteRead::Failed) => return 0,
        };
        let bytes = source.available_bytes(Offset(self.wanted.offset));
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// An upper bound on the bytes that a read would return if all written records were readable.
    pub(super) fn written(&self) -> usize {
        let from = Offset(self.wanted.offset);
        let bytes = self
            .source
            .as_ref()
            .map_or(0, |source| source.written_bytes(from));
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        bytes.min(self.partition_bytes_max()).max(self.available())
    }

    /// Frees the records that were read locally. The partition then counts as moved, and so is read
    /// again.
    pub(super) fn discard(&mut self) {
        if self.remote == RemoteRead::No && self.response.bytes() > 0 {
            self.response.records.clear();
            self.response.aborted.iter_mut().for_each(Vec::clear);
            (self.seen, self.next) = (Offset(-1), Offset(self.wanted.offset));
        }
    }

    /// The bytes that count towards `fetch.min.bytes`: the available bytes, up to the partition's
    /// limit. A read of whole batches stops short of that limit, however many more bytes there are.
    pub(super) fn counted(&self) -> usize {
        let bytes = self.response.bytes();
        if self.response.error == 0 && self.next < self.readable_end {
            bytes.max(self.partition_bytes_max())
        } else {
            bytes
        }
    }

    /// Whether the fetch offset is in a sealed segment, to which waiting adds nothing. Kafka does
    /// not wait either.
    pub(super) fn is_behind(&self) -> bool {
        let from = Offset(self.wanted.offset);
        self.response.error == 0
            && self
                .source
                .as_ref()
                .is_ok_and(|source| source.is_before_open_segment(from))
    }

    /// Whether the consumer is so far behind that the read is likely to come from a file.
    pub(super) fn has_backlog(&self) -> bool {
        let from = Offset(self.wanted.offset);
        let is_far = |source: &FetchPartition| {
            from < source.readable_end() && source.available_bytes(from) >= BACKLOG_BYTES_MIN
        };
        self.remote == RemoteRead::No && self.source.as_ref().is_ok_and(is_far)
    }

    /// The bytes that the partition takes in the response, including the room for a remote read if
    /// `keeps_room`.
    pub(super) fn room(&self, keeps_room: bool) -> usize {
        match self.remote {
            RemoteRead::Wanted { bytes_max, .. } if keeps_room => bytes_max,
            _ => self.response.bytes(),
        }
    }

    pub(super) fn moved(&self) -> bool {
        self.source.as_ref().is_ok_and(|source| {
            source.high_watermark() != self.seen || source.readable_end() != self.readable_end
        })
    }

    /// Builds the response for a consumer that is caught up, with one look at the partition. That
    /// is the case for most partitions of most fetches.
    pub(super) fn answer_if_caught_up(&mut self, aborted_list: bool) {
        let from = Offset(self.wanted.offset);
        let last_epoch = self.wanted.last_epoch;
        let is_plain = self.remote == RemoteRead::No && self.rack.is_none();
        let ends = match &self.source {
            Ok(source) if is_plain => source.ends_if_caught_up(from, LeaderEpoch(last_epoch)),
            _ => None,
        };
        self.is_caught_up = ends.is_some();
        let Some(ends) = ends else { return };

        (self.seen, self.readable_end, self.next) = (ends.committed_end, from, from);
        self.response = PartitionResponse {
            last_stable_offset: ends.stable_end.0,
            high_watermark: ends.committed_end.0,
            log_start: ends.log_start.0,
            aborted: aborted_list.then(Vec::new),
            ..PartitionResponse::failed(self.wanted.index, 0)
        };
    }

    /// Whether the caller has the right to read the partition.
    pub(super) fn is_permitted(&self) -> bool {
        self.permit.is_ok()
    }

    pub(super) async fn read(
        &mut self,
        call: &Call<'_>,
        bytes_max: usize,
        first: bool,
        aborted_list: bool,
    ) {
        let source = match &self.source {
            Ok(source) => source,
            Err(code) => {
                self.response = PartitionResponse::failed(self.wanted.index, call.code(*code));
                return;
            }
        };

        self.seen = source.high_watermark();
        self.readable_end = source.readable_end();
        if let RemoteRead::Read | RemoteRead::Late | RemoteRead::Failed = self.remote {
            return;
        }

        self.remote = RemoteRead::No;
        let mut response = PartitionResponse::failed(self.wanted.index, 0);
        let from = Offset(self.wanted.offset);
        self.next = from;
        let mut aborted = Vec::new();

        let preferred = self
            .rack
            .as_deref()
            .and_then(|rack| source.preferred_replica(rack, from));
        response.preferred_replica = preferred.map(|broker| broker.0);
        if preferred.is_none() && (bytes_max > 0 || first) {
            let last_epoch = LeaderEpoch(self.wanted.last_epoch);
            match source.read(from, last_epoch, bytes_max, first).await {
                Ok(Some(chunk)) => {
                    (response.records, self.next) = (chunk.batches, chunk.next);
                    aborted = chunk.aborted;
                }
                Ok(None) => self.remote = RemoteRead::Wanted { bytes_max, first },
                Err(error) if error.code.is_ok() => {
                    response.diverging = error.diverging.map(|(epoch, end)| (epoch.0, end.0));
                }
                Err(error) => {
                    self.fail(call, error.code);
                    return;
                }
            }
        }

        // The last stable offset is read first, so that it is never above the high watermark.
        response.last_stable_offset = source.last_stable_offset().0;
        response.high_watermark = source.high_watermark().0;
        response.log_start = source.log_start().0;
        response.aborted = aborted_list.then_some(aborted);
        self.response = response;
        self.cover_records();
    }

    /// Raises the reported offsets to cover the records of the same response. A gateway's end
    /// offsets fall back when its tail moves to another leader, even during a read.
    fn cover_records(&mut self) {
        let response = &mut self.response;
        if response.records.is_empty() {
            return;
        }
        response.high_watermark = response.high_watermark.max(self.next.0);
        // Only `read_committed` responses have that list.
        if response.aborted.is_some() {
            response.last_stable_offset = response.last_stable_offset.max(self.next.0);
        }
    }

    pub(super) fn is_wanted(&self) -> bool {
        matches!(self.remote, RemoteRead::Wanted { .. })
    }

    /// Adds the result of a remote read to the response, if the records fit.
    pub(super) fn take(&mut self, call: &Call<'_>, read: Result<Chunk, FetchError>) {
        let RemoteRead::Wanted { bytes_max, first } = self.remote else {
            return;
        };
        match read {
            Ok(chunk) if chunk.batches.is_empty() => self.remote = RemoteRead::Late,
            Ok(chunk) if first || chunk.bytes <= bytes_max => {
                (self.response.records, self.next) = (chunk.batches, chunk.next);
                if let Some(aborted) = &mut self.response.aborted {
                    *aborted = chunk.aborted;
                }
                // The offsets may have moved since the response was begun, and the records may be
                // newer too.
                if let Ok(source) = &self.source {
                    self.response.last_stable_offset = source.last_stable_offset().0;
                    self.response.high_watermark = source.high_watermark().0;
                    self.response.log_start = source.log_start().0;
                }
                self.cover_records();
                self.remote = RemoteRead::Read;
            }
            // The chunk does not fit, so the next fetch reads it again.
            Ok(_) => self.remote = RemoteRead::No,
            Err(error) => {
                self.fail(call, error.code);
                self.remote = RemoteRead::Failed;
            }
        }
    }

    fn fail(&mut self, call: &Call<'_>, code: ErrorCode) {
        let number = match code {
            // This error is counted and logged once it is confirmed.
            ErrorCode::OffsetOutOfRange => code.code(),
            _ => call.code(code),
        };
        self.response = PartitionResponse::failed(self.wanted.index, number);
    }

    /// Whether the response says that the consumer's position does not exist.
    pub(super) fn resets_consumer(&self) -> bool {
        self.response.error == ErrorCode::OffsetOutOfRange.code()
            || self.response.diverging.is_some()
    }

    /// Replaces a response that [resets the consumer](Self::resets_consumer) with a retriable
    /// error, unless current metadata shows that the read has used the partition's leader.
    pub(super) fn confirm_reset(&mut self, call: &Call<'_>, has_current_metadata: bool) {
        let is_confirmed = has_current_metadata
            && self
                .source
                .as_ref()
                .is_ok_and(FetchPartition::has_same_open_segment);

        if !is_confirmed {
            self.fail(call, ErrorCode::NotLeaderOrFollower);
        } else if self.response.diverging.is_none() {
            self.response.error = call.code(ErrorCode::OffsetOutOfRange);
        }
    }
}
