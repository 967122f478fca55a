//! Remote reads: fetches locally missing records from other brokers or from the store.
//!
//! A partition's leader need not hold the older segments of the chain, because the replicas of the
//! next segment may be any brokers (seal protocol R31). A sealed segment is read from any complete
//! replica (R32), or else from the object store ([`super::stored`]). So every reader of a local
//! partition uses [`Routing::read_replica`], and looks up times with [`Routing::find_timestamp`]
//! and [`Routing::max_timestamp`].

mod time;

use mainstem_log::{Chunk, Ends, Partition, Read, ReadError};
use mainstem_metadata::{Image, SegmentState};
use mainstem_peers::{CallError, Service};
use mainstem_record::{Batches, BrokerId, Offset, PartitionId};

use super::{
    CALL_TIMEOUT, Routing,
    read_wire::{Answer, ReadRequest},
    serve_reads,
};
use crate::{
    Isolation,
    calls::Code,
    cluster::brokers::is_reachable,
    tier::stored::{UNANSWERED, UNKNOWN_SEGMENT, is_only_stored, segment_at},
};

// === impl Routing ===

impl Routing {
    /// Reads committed records like [`Partition::read`] on the local replica. Locally missing or
    /// corrupt records are read from other brokers or the store.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if neither a broker with the records nor the store answers, in which
    /// case a retry may succeed. [`ReadError::Damaged`] if all copies are corrupt and a rebuild has
    /// been tried.
    pub(crate) async fn read_replica(
        &self,
        here: &Partition,
        read: Read,
    ) -> Result<Chunk, ReadError> {
        self.read_replica_isolated(here, read, Isolation::ReadUncommitted)
            .await
    }

    /// Like [`Self::read_replica`], at an isolation level. `read_committed` behaves like
    /// [`Partition::read_committed`].
    pub async fn read_replica_isolated(
        &self,
        here: &Partition,
        read: Read,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        let mut passed: Option<Chunk> = None;
        let mut ahead = read;
        if isolation == Isolation::ReadCommitted {
            ahead.end = read.end.min(here.ends().stable_end);
        }

        loop {
            let found = match isolation.read(here, ahead).await {
                Err(local_error) if is_missing_locally(&local_error) => {
                    // The rebuild is checked first, because the rebuild may end during the remote
                    // read.
                    let awaits_rebuild = matches!(
                        local_error,
                        ReadError::Damaged { segment, .. }
                            if self.node.replication.awaits_rebuild(here.id(), segment)
                    );
                    // The future is boxed, because this rare case would enlarge the future of every
                    // read.
                    let remote = Box::pin(self.read_missing(here, ahead, isolation)).await;
                    remote.map_err(|error| match combined_error(local_error, error) {
                        ReadError::Damaged { .. } if awaits_rebuild => {
                            combined_error(local_error, UNANSWERED)
                        }
                        error => error,
                    })
                }
                Err(ReadError::OutOfRange { log_end, .. }) if ahead.from > log_end => {
                    Err(Box::pin(self.error_above_end(here, ahead.from)).await)
                }
                found => found,
            };
            let chunk = match found {
                Ok(chunk) => chunk,
                Err(error) => return passed.ok_or(error),
            };

            let is_gap = chunk.batches.is_empty();
            if is_gap && !(ahead.from < chunk.next && chunk.next < ahead.end) {
                let has_batch = |passed: &Chunk| !passed.batches.is_empty();
                return Ok(passed.filter(has_batch).unwrap_or(chunk));
            }
            // The log has not searched past the gap, because other brokers may hold the next
            // records.
            if chunk.next >= ahead.end || !(is_gap || chunk.is_without_records()) {
                return Ok(chunk);
            }

            ahead.from = chunk.next;
            passed = Some(chunk);
        }
    }

    /// Returns the error for a read above the local log's end. A reader that gets
    /// [`ReadError::OutOfRange`] gives up its position, so only the current leader may say that.
    async fn error_above_end(&self, here: &Partition, from: Offset) -> ReadError {
        let is_leader = self.access().is_none()
            || (self.node.has_current_metadata().await && self.partitions.leads(here.id()));

        let Ends {
            log_start, log_end, ..
        } = here.ends();
        if is_leader && from > log_end {
            ReadError::OutOfRange { log_start, log_end }
        } else {
            not_held_if_unanswered(UNANSWERED)
        }
    }

    async fn read_missing(
        &self,
        here: &Partition,
        read: Read,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        let id = here.id();
        if isolation == Isolation::ReadUncommitted {
            return self.read_remote(id, read).await;
        }
        let image = self.node.image();
        match self
            .read_sealed_isolated(&image, here, read, isolation)
            .await?
        {
            Some(chunk) => Ok(chunk),
            None => {
                let chunk = self
                    .read_open(&image, id, read, Isolation::ReadUncommitted)
                    .await?;
                self.decided(id, chunk, read).await
            }
        }
    }

    /// Like [`Self::read_sealed`]. A `read_committed` read stays below the last stable offset of
    /// `here`, and lists all aborted transactions.
    pub(super) async fn read_sealed_isolated(
        &self,
        image: &Image,
        here: &Partition,
        read: Read,
        isolation: Isolation,
    ) -> Result<Option<Chunk>, ReadError> {
        let clean_end = here.clean_end();
        let sealed = self.read_sealed(image, here.id(), read, isolation).await?;
        Ok(match sealed {
            Some(Sealed::Replica(mut chunk)) if isolation == Isolation::ReadCommitted => {
                here.add_spanning_aborted(&mut chunk, read.from, clean_end)?;
                Some(chunk)
            }
            Some(Sealed::Replica(chunk) | Sealed::Store(chunk)) => Some(chunk),
            None => None,
        })
    }

    /// Turns a chunk whose aborted transactions are unknown into a `read_committed` result. `read`
    /// must end at or below the last stable offset. A chunk with transactions is read again from a
    /// replica of the open segment, which knows the aborted transactions.
    pub(super) async fn decided(
        &self,
        id: PartitionId,
        chunk: Chunk,
        read: Read,
    ) -> Result<Chunk, ReadError> {
        let read = Read {
            at_least_one_batch: true,
            ..read
        };
        let chunk = within(chunk, &read);
        if !chunk.is_transactional() {
            return Ok(chunk);
        }
        let image = self.node.image();
        let chunk = self
            .read_open(&image, id, read, Isolation::ReadCommitted)
            .await?;
        Ok(within(chunk, &read))
    }

    /// Reads from other brokers and the store. A sealed segment is read with [`Self::read_sealed`],
    /// and the open segment from the leader or another replica.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if no other node has the records, [`ReadError::Io`] if no node with
    /// the records answers, and [`ReadError::Damaged`] if all copies are corrupt.
    /// [`ReadError::OutOfRange`] and [`ReadError::Removed`] are also possible.
    pub(super) async fn read_remote(
        &self,
        id: PartitionId,
        read: Read,
    ) -> Result<Chunk, ReadError> {
        let isolation = Isolation::ReadUncommitted;
        // Both calls use one image. With two images and a seal in between, neither call would ask
        // the segment's replicas.
        let image = self.node.image();
        match self.read_sealed(&image, id, read, isolation).await? {
            Some(Sealed::Replica(chunk) | Sealed::Store(chunk)) => Ok(chunk),
            None => self.read_open(&image, id, read, isolation).await,
        }
    }

    /// Reads from a complete replica of a sealed segment, or else from the store. Returns `None` if
    /// the leader must be asked, because the segment is open or tiering is off on this node.
    async fn read_sealed(
        &self,
        image: &Image,
        id: PartitionId,
        read: Read,
        isolation: Isolation,
    ) -> Result<Option<Sealed>, ReadError> {
        let record = image.partition(id).ok_or(ReadError::Removed)?;
        let from = read.from;
        let log_start = record.log_start;
        let log_end = read.end;
        if from < log_start {
            return Err(ReadError::OutOfRange { log_start, log_end });
        }
        if record.tier.is_some() && (record.tier_end()..record.local_start()).contains(&from) {
            // The offset lies in a gap between the store and the chain.
            let next = record.local_start().min(read.end).max(from);
            return Ok(Some(Sealed::Store(Chunk::empty(next))));
        }

        let mut on_brokers = None;
        if !self.tiering.is_left_to_store(id, from) {
            let segment = segment_at(record, from);
            let lost =
                segment.filter(|segment| !is_only_stored(record, from) && record.is_lost(segment));
            if let Some(end) = lost.and_then(|segment| segment.end) {
                let next = end.min(read.end).max(from);
                return Ok(Some(Sealed::Store(Chunk::empty(next))));
            }
            if segment.is_none_or(|segment| segment.state != SegmentState::Sealed) {
                return Ok(None);
            }

            let found = self
                .node
                .replication
                .read_remote(id, from, read.bytes_max)
                .await;
            // The segment may have left the chain meanwhile, so the read may have returned another
            // segment.
            let image = self.node.image();
            let record = image.partition(id).ok_or(ReadError::Removed)?;
            match found {
                // No replica has the rest of the segment.
                Ok(chunk) if chunk.batches.is_empty() && from >= record.tier_end() => {
                    let next = chunk.next.min(read.end).max(from);
                    return Ok(Some(Sealed::Store(Chunk::empty(next))));
                }
                Ok(chunk) if !is_only_stored(record, from) && !chunk.batches.is_empty() => {
                    return Ok(Some(Sealed::Replica(within(chunk, &read))));
                }
                Err(error @ ReadError::Damaged { .. }) if from < record.tier_end() => {
                    on_brokers = Some(error);
                }
                _ if from < record.tier_end() => {}
                // The read has used a newer image than this node's.
                Ok(_) | Err(ReadError::OutOfRange { .. }) => return Err(UNANSWERED),
                Err(error) => return Err(error),
            }
        }

        if self.tiering.tier().is_none() {
            return Ok(None);
        }
        let stored = self.tiering.read_pack(id, read, isolation).await;
        let chunk = stored.map_err(|error| match on_brokers {
            Some(damage) => shorter_damage(damage, error),
            None => self.tiering.unless_held(id, error),
        })?;
        Ok(Some(Sealed::Store(chunk)))
    }

    /// Reads from the replicas of the open segment, which may know more than this node.
    async fn read_open(
        &self,
        image: &Image,
        id: PartitionId,
        read: Read,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        let record = image.partition(id).ok_or(ReadError::Removed)?;
        let segment = record.segments.last().ok_or(ReadError::Removed)?;

        let me = self.node.node_id();
        let followers = segment
            .replicas
            .iter()
            .copied()
            .filter(|node| *node != segment.leader);
        // The leader is asked first, because the leader is the most up to date.
        let nodes = std::iter::once(segment.leader)
            .chain(followers)
            .filter(|node| *node != me);

        let bytes_max = u32::try_from(read.bytes_max).unwrap_or(u32::MAX);
        let question = ReadRequest::Read {
            partition: id,
            from: read.from,
            bytes_max: bytes_max.min(serve_reads::READ_BYTES_MAX),
            isolation,
        };

        // A replica that is offline, silent or behind may provide the records later.
        let mut may_come = false;
        let mut corrupt_ends = Vec::new();
        for node in nodes {
            let answer = if is_reachable(image, node) {
                self.try_ask(node, question).await
            } else {
                Err(NoAnswer::Other)
            };
            if let Err(NoAnswer::Corrupt(end)) = answer {
                corrupt_ends.push(end.unwrap_or(read.from));
                continue;
            }
            may_come = true;
            let Ok(answer) = answer else {
                continue;
            };

            let log_start = answer.ends.log_start;
            if read.from < log_start {
                let log_end = answer.ends.log_end;
                return Err(ReadError::OutOfRange { log_start, log_end });
            }
            // A lagging replica does not have the offset yet.
            if answer.next > read.from {
                return Ok(answer.into_chunk());
            }
        }
        if may_come {
            return Err(UNANSWERED);
        }

        let not_held = ReadError::NotHeld {
            segment: segment.id,
            end: segment.end,
        };
        let end = match corrupt_ends.into_iter().min() {
            Some(end) if segment.base <= read.from => end,
            _ => return Err(not_held),
        };
        let damage = ReadError::Damaged {
            segment: segment.id,
            base: read.from,
            end: end.max(read.from.next()),
        };

        if !segment.replicas.contains(&me) {
            return Err(damage);
        }
        let own = Box::pin(self.read_last_copy(id, read, isolation, damage)).await;
        own.unwrap_or(Err(not_held))
    }

    /// Reads this node's copy of records that have `damage` on all other nodes. If the local copy
    /// is corrupt too, the error covers the shorter corrupt range. Returns `None` if this node does
    /// not have the records yet.
    pub(super) async fn read_last_copy(
        &self,
        id: PartitionId,
        read: Read,
        isolation: Isolation,
        damage: ReadError,
    ) -> Option<Result<Chunk, ReadError>> {
        let here = self.node.log.partition(id)?;
        match isolation.read(&here, read).await {
            Ok(chunk) if chunk.next > read.from => Some(Ok(chunk)),
            Err(own @ ReadError::Damaged { .. }) => Some(Err(shorter_damage(own, damage))),
            Ok(_) | Err(_) => None,
        }
    }

    /// Sends a read request to `node`. Returns `None` if there is no usable answer.
    pub(super) async fn ask(&self, node: BrokerId, question: ReadRequest) -> Option<Answer> {
        self.try_ask(node, question).await.ok()
    }

    async fn try_ask(&self, node: BrokerId, question: ReadRequest) -> Result<Answer, NoAnswer> {
        let peers = self.access().ok_or(NoAnswer::Other)?.peers();
        let call = peers.call_when_free(node, Service::FETCH, question.encode(), CALL_TIMEOUT);
        let body = call.await.map_err(|error| {
            tracing::debug!(
                %node,
                partition = %self.node.partition_name(question.partition()),
                %error,
                "remote read failed"
            );
            match error {
                CallError::Rejected { code, text } if code == Code::Corrupt.number() => {
                    NoAnswer::Corrupt(corrupt_end(&text))
                }
                _ => NoAnswer::Other,
            }
        })?;
        Answer::decode(&body).ok_or(NoAnswer::Other)
    }
}

/// The records of a sealed segment, by source.
enum Sealed {
    /// Records from another replica. Aborted transactions that span segments are not listed.
    Replica(Chunk),
    Store(Chunk),
}

/// The reason why another node has not answered a read request.
enum NoAnswer {
    /// The node's replica is corrupt. The value is the end of the corrupt range, if the node has
    /// reported one.
    Corrupt(Option<Offset>),
    /// The node may answer a retry.
    Other,
}

/// The offset after the corrupt range, from the text of a [`Code::Corrupt`].
fn corrupt_end(text: &str) -> Option<Offset> {
    text.rsplit_once(" to ")?.1.parse().ok().map(Offset)
}

/// Whether the records are missing or corrupt here, so that a remote read may succeed.
pub(crate) fn is_missing_locally(error: &ReadError) -> bool {
    matches!(error, ReadError::NotHeld { .. } | ReadError::Damaged { .. })
}

/// Chooses the error for a read that failed locally with `local_error`, and on other brokers with
/// `error`.
fn combined_error(local_error: ReadError, error: ReadError) -> ReadError {
    match (&local_error, error) {
        (_, error @ (ReadError::OutOfRange { .. } | ReadError::Removed)) => error,
        (_, error @ ReadError::Damaged { .. }) => shorter_damage(local_error, error),
        // Other brokers have the records but do not answer now, so the local corruption is no loss.
        (ReadError::Damaged { segment, end, .. }, ReadError::Io(_)) => ReadError::NotHeld {
            segment: *segment,
            end: Some(*end),
        },
        _ => local_error,
    }
}

/// Returns `first` if both errors report corruption and `first` ends no later, and otherwise
/// `second`. The records are readable again where the shorter corrupt range ends.
pub(super) fn shorter_damage(first: ReadError, second: ReadError) -> ReadError {
    match (first, second) {
        (ReadError::Damaged { end: one, .. }, ReadError::Damaged { end: other, .. })
            if one <= other =>
        {
            first
        }
        _ => second,
    }
}

/// Converts [`UNANSWERED`] to [`ReadError::NotHeld`], for records that this node does not hold.
pub(super) fn not_held_if_unanswered(error: ReadError) -> ReadError {
    match error {
        UNANSWERED => ReadError::NotHeld {
            segment: UNKNOWN_SEGMENT,
            end: None,
        },
        error => error,
    }
}

/// Cuts a remote `chunk` to the limits of `read`. The sender knew only the requested size.
fn within(chunk: Chunk, read: &Read) -> Chunk {
    // A reader that is ahead of this node's known end must not be moved back.
    let is_ahead = read.from >= read.end;
    if is_ahead || chunk.bytes > read.bytes_max && !read.at_least_one_batch {
        return Chunk::empty(read.from);
    }
    if chunk.next <= read.end {
        return chunk;
    }

    let mut kept = Vec::new();
    let mut next = read.from;
    let batches = chunk.batches.into_iter().flat_map(Batches::new).flatten();
    for (header, bytes) in batches {
        if header.base_offset >= read.end {
            // Compaction has removed all records between the previous batch and the end of the
            // read.
            next = read.end;
            break;
        }
        kept.push(bytes);
        next = header.next_offset();
    }

    Chunk {
        bytes: kept.iter().map(|batch| batch.len()).sum(),
        batches: kept,
        next,
        from_cache: false,
        aborted: chunk.aborted,
    }
}

#[cfg(test)]
mod tests;
