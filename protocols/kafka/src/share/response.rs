//! ShareFetch and ShareAcknowledge responses. A response is a chain of slices, so records are never
//! copied.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::ApiKey;
use mainstem_broker_kafka::{ErrorCode, ShareOutcome, ShareResponse};
use mainstem_record::{Offset, PartitionId};

use super::{RENEWALS_FROM, count, fixed, put_count, put_text, put_topics, read_topics, text};
use crate::{
    chain::Chain,
    frame::LENGTH_BYTES,
    handlers::hints::{CurrentLeader, Node},
    wire::{DecodeError, Reader},
};

/// The value for an absent leader hint. Clients would mistake 0 for a broker id.
const NO_LEADER: CurrentLeader = CurrentLeader { id: -1, epoch: -1 };

/// A response with all the fields that go on the wire.
#[derive(Debug, Default)]
pub(crate) struct Envelope {
    pub(crate) throttle_time_ms: i32,
    /// The error of the whole request.
    pub(crate) error: Option<ErrorCode>,
    pub(crate) response: ShareResponse,
    /// The current leaders of the partitions that another broker leads.
    pub(crate) leaders: BTreeMap<PartitionId, CurrentLeader>,
    pub(crate) nodes: Vec<Node>,
}

/// Writes an error code and its message.
fn put_error(out: &mut BytesMut, error: Option<ErrorCode>) {
    out.put_i16(error.map_or(0, ErrorCode::code));
    match error {
        Some(code) => put_text(out, code.text()),
        None => out.put_u8(0),
    }
}

fn read_error(reader: &mut Reader<'_>) -> Result<Option<ErrorCode>, DecodeError> {
    let code = ErrorCode::from_code(reader.i16()?).unwrap_or(ErrorCode::UnknownServerError);
    text(reader)?;
    Ok((!code.is_ok()).then_some(code))
}

/// Decodes a broker's response to a ShareFetch. `frame` excludes the length prefix. The outer error
/// means a malformed frame, and the inner error is the response's error code.
pub(crate) fn decode_response(
    frame: &Bytes,
) -> Result<Result<ShareResponse, ErrorCode>, DecodeError> {
    let reader = &mut Reader::new(frame);
    let _correlation = reader.i32()?;
    reader.skip_tags()?;
    let _throttle_time_ms = reader.i32()?;
    if let Some(code) = read_error(reader)? {
        return Ok(Err(code));
    }

    let lock_ms = reader.i32()?;
    let mut partitions = BTreeMap::new();
    read_topics(reader, |reader, id| {
        let mut outcome = ShareOutcome {
            error: read_error(reader)?,
            acknowledge_error: read_error(reader)?,
            ..ShareOutcome::default()
        };
        let _leader = fixed::<8>(reader)?;
        reader.skip_tags()?;

        let length = count(reader)?;
        if length > 0 {
            outcome.batches.push(frame.slice(reader.range(length)?));
        }
        for _ in 0..count(reader)? {
            let first = Offset(i64::from_be_bytes(fixed(reader)?));
            let last = Offset(i64::from_be_bytes(fixed(reader)?));
            outcome.acquired.push((first..last.next(), reader.i16()?));
            reader.skip_tags()?;
        }

        partitions.insert(id, outcome);
        reader.skip_tags()
    })?;

    Ok(Ok(ShareResponse {
        lock_ms,
        partitions,
    }))
}

// === impl Envelope ===

impl Envelope {
    /// Encodes the whole frame of a response to ShareFetch or ShareAcknowledge.
    pub(crate) fn encode(&self, key: ApiKey, version: i16, correlation: i32) -> Chain {
        let is_fetch = key == ApiKey::ShareFetch;
        let partitions = &self.response.partitions;
        let mut out = BytesMut::with_capacity(64 + 80 * partitions.len());

        // The length is filled in at the end.
        out.put_i32(0);
        out.put_i32(correlation);
        out.put_u8(0);
        out.put_i32(self.throttle_time_ms);
        put_error(&mut out, self.error);
        if is_fetch || version >= RENEWALS_FROM {
            out.put_i32(self.response.lock_ms);
        }

        let mut inserts: Vec<(usize, &ShareOutcome)> = Vec::new();
        let all = partitions.iter().map(|(id, outcome)| (*id, outcome));
        put_topics(&mut out, all, |out, id, &outcome| {
            if is_fetch {
                put_error(out, outcome.error);
            }
            put_error(out, outcome.acknowledge_error);
            let leader = self.leaders.get(&id).unwrap_or(&NO_LEADER);
            out.put_i32(leader.id);
            out.put_i32(leader.epoch);
            out.put_u8(0);

            if is_fetch {
                put_count(out, outcome.bytes());
                inserts.extend((!outcome.batches.is_empty()).then_some((out.len(), outcome)));
                put_count(out, outcome.acquired.len());
                for (offsets, deliveries) in &outcome.acquired {
                    out.put_i64(offsets.start.0);
                    out.put_i64(offsets.end.0 - 1);
                    out.put_i16(*deliveries);
                    out.put_u8(0);
                }
            }
            out.put_u8(0);
        });

        put_count(&mut out, self.nodes.len());
        for node in &self.nodes {
            out.put_i32(node.id);
            put_text(&mut out, &node.host);
            out.put_i32(node.port);
            // The node has no rack and no tags.
            out.put_slice(&[0, 0]);
        }

        out.put_u8(0);
        interleave(out, &inserts)
    }
}

/// Sets the length of the frame, and puts each partition's batches at their position among the fields.
fn interleave(mut fields: BytesMut, inserts: &[(usize, &ShareOutcome)]) -> Chain {
    let records: usize = inserts.iter().map(|insert| insert.1.bytes()).sum();
    let length = u32::try_from(fields.len() - LENGTH_BYTES + records).unwrap_or(u32::MAX);
    fields[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
    let fields = fields.freeze();
    let mut chain = Chain::default();
    let mut from = 0;
    for (at, outcome) in inserts {
        chain.push(fields.slice(from..*at));
        for batch in &outcome.batches {
            chain.push(batch.clone());
        }
        from = *at;
    }
    chain.push(fields.slice(from..));
    chain
}
