//! Sends a reader's filters to a broker that holds the segment, which answers from the segment's
//! index.
//!
//! ```text
//! FETCH call   version, 6, partition, from, end, most bytes, read committed, fingerprint, filters
//!                -> an answer (`read_wire.rs`)
//! ```
//!
//! The fingerprint stands for the routes that the requester knows for these offsets. A holder that
//! knows other routes rejects the question, because that holder would select other records. The
//! requester then falls back to a plain read.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_env::MemoryKind;
use mainstem_log::{Chunk, LabelFilters, Read};
use mainstem_metadata::{Image, SegmentState};
use mainstem_peers::{CallError, Service};
use mainstem_record::{BrokerId, Offset, PartitionId};

use super::{
    CALL_TIMEOUT, Reader, Routing,
    charged::{charged, reserve_read},
    read_wire::Answer,
    serve_reads::READ_BYTES_MAX,
    wire::VERSION,
};
use crate::{
    Isolation,
    calls::{Code, Reply},
    cluster::brokers::is_reachable,
    codec::{self, Input, Output, Writer},
    tier::stored::{holders, segment_at},
};

const QUESTION: u8 = 6;

/// The longest time that a holder of only sealed segments waits to learn the end offsets from the
/// leader.
const OPEN_WAIT: Duration = Duration::from_secs(1);

/// A filtered read that one node requests from another.
pub(super) struct SelectRequest {
    partition: PartitionId,
    read: Read,
    isolation: Isolation,
    fingerprint: u64,
    filters: LabelFilters,
}

// === impl SelectRequest ===

impl SelectRequest {
    /// Encodes the question. Returns `None` if the filters match everything.
    fn encode(&self) -> Option<Bytes> {
        let filters = self.filters.filters()?;
        let bytes_max = u32::try_from(self.read.bytes_max).unwrap_or(u32::MAX);
        let mut writer = Writer::new(VERSION);
        writer.u8(QUESTION).partition(self.partition);
        writer.offset(self.read.from).offset(self.read.end);
        writer.u32(bytes_max);
        writer.put(&(self.isolation == Isolation::ReadCommitted));
        writer.put(&self.fingerprint).put(filters);
        Some(writer.finish())
    }

    /// Decodes the question. Returns `None` if the FETCH call asks a different question.
    pub(super) fn decode(body: &[u8]) -> Option<Self> {
        let mut reader = codec::Reader::versioned(body, VERSION)?;
        reader.u8().filter(|question| *question == QUESTION)?;
        Some(Self {
            partition: reader.partition()?,
            read: Read {
                from: reader.offset()?,
                end: reader.offset()?,
                bytes_max: reader.u32()?.min(READ_BYTES_MAX) as usize,
                at_least_one_batch: true,
            },
            isolation: if reader.bool()? {
                Isolation::ReadCommitted
            } else {
                Isolation::ReadUncommitted
            },
            fingerprint: reader.u64()?,
            filters: LabelFilters::new(reader.get::<Vec<&str>>()?),
        })
    }

    /// Answers from this node's segments or from the object store. The question is never passed on.
    pub(super) async fn answer(self, routing: &Arc<Routing>) -> Reply {
        let not_here = || Code::NotHere.with("this node cannot read the segment");
        let opening = routing.reader_when_open(self.partition);
        let reader = routing
            .node
            .env
            .timeout(OPEN_WAIT, opening)
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or_else(not_here)?;

        let offsets = self.read.from..self.read.end;
        if routing
            .node
            .log
            .selector()
            .fingerprint(self.partition, offsets)
            != Some(self.fingerprint)
        {
            return Err(Code::NotReady.with("this node knows other MQTT routes"));
        }

        let view = reader
            .readable_view(self.read.from)
            .await
            .ok()
            .flatten()
            .ok_or_else(not_here)?;
        let env = &routing.node.env;
        let memory = reserve_read(env, self.read.bytes_max);
        let read = Read {
            bytes_max: memory.bytes(),
            ..self.read
        };

        let selecting = reader.select(view, &self.filters, read, self.isolation);
        match selecting.await {
            Ok(chunk) => {
                let answer = Answer::of_chunk(reader.ends(), chunk);
                Ok(charged(env, MemoryKind::Fetch, answer.encode()))
            }
            Err(error) => Err(Code::ReadFailed.with(&error.to_string())),
        }
    }
}

// === impl Reader ===

impl Reader {
    /// Runs [`Reader::read_matching`] at another broker. Returns `None` if no broker has answered
    /// with any progress.
    pub(super) async fn ask_holder(
        &self,
        filters: &LabelFilters,
        read: Read,
        isolation: Isolation,
    ) -> Option<Chunk> {
        let routing = &self.routing;
        let image = self.routing.node.image();

        let peers = routing.access()?.peers();
        let question = SelectRequest {
            partition: self.id,
            read,
            isolation,
            fingerprint: routing
                .node
                .log
                .selector()
                .fingerprint(self.id, read.from..read.end)?,
            filters: filters.clone(),
        };
        let body = question.encode()?;

        for node in candidates(&image, self.id, read.from)? {
            if node == routing.node.node_id() || !is_reachable(&image, node) {
                continue;
            }
            let call = peers.call_when_free(node, Service::FETCH, body.clone(), CALL_TIMEOUT);
            match call.await.map(|answer| Answer::decode(&answer)) {
                Ok(Some(answer)) if answer.next > read.from => {
                    let fits = read.at_least_one_batch || answer.batches.len() <= read.bytes_max;
                    return fits.then(|| answer.into_chunk());
                }
                Ok(_) | Err(CallError::Rejected { .. }) => {}
                // The plain read tries each broker, so further timeouts here would only add to that
                // read's timeouts.
                Err(_) => return None,
            }
        }

        None
    }
}

/// Returns the brokers that can read the segment at `from`. All readers ask in the same order, so
/// that one broker's index serves all readers.
fn candidates(image: &Image, id: PartitionId, from: Offset) -> Option<Vec<BrokerId>> {
    let record = image.partition(id)?;
    let segment = segment_at(record, from)?;
    if from < record.local_start() {
        if from >= record.tier_end() {
            return None;
        }
        // The leader reads the object store for a node that has tiering off.
        return Some(vec![record.active()?.leader]);
    }

    if segment.state == SegmentState::Sealed {
        return Some(holders(image, record, from).collect());
    }

    let followers = segment
        .replicas
        .iter()
        .copied()
        .filter(|node| *node != segment.leader);
    Some(std::iter::once(segment.leader).chain(followers).collect())
}

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::{Golden, PARTITION};

    use super::*;

    #[test]
    fn golden_select() {
        let mut golden = Golden::default();
        for isolation in [Isolation::ReadUncommitted, Isolation::ReadCommitted] {
            let question = SelectRequest {
                partition: PARTITION,
                read: Read {
                    from: Offset(1),
                    end: Offset(2),
                    bytes_max: 3,
                    at_least_one_batch: true,
                },
                isolation,
                fingerprint: 4,
                filters: LabelFilters::new(["a/b", "c/d"]),
            };
            let encode = |question: &SelectRequest| question.encode().unwrap_or_default();
            golden.pin("question", &question, encode, |body| {
                SelectRequest::decode(body)
            });
        }
        golden.check(env!("CARGO_MANIFEST_DIR"), "select");
    }
}
