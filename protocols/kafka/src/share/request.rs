//! Decoding and encoding of ShareFetch and ShareAcknowledge requests.

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::ApiKey;
use mainstem_broker_kafka::{Acknowledgement, ShareLimits, ShareRequest, ShareSession};
use mainstem_record::Offset;

use super::{RENEWALS_FROM, count, fixed, put_count, put_text, put_topics, read_topics, text};
use crate::wire::{DecodeError, Reader};

/// The acquire mode in which `max_records` holds exactly.
const RECORD_LIMIT: u8 = 1;

/// Decodes the body of a ShareFetch or a ShareAcknowledge that has passed the gate.
pub(crate) fn decode_request(
    key: ApiKey,
    version: i16,
    body: &Bytes,
) -> Result<ShareRequest, DecodeError> {
    let reader = &mut Reader::new(body);
    let flag = |reader: &mut Reader<'_>| {
        if version >= RENEWALS_FROM {
            fixed(reader).map(u8::from_be_bytes)
        } else {
            Ok(0)
        }
    };

    let mut request = ShareRequest {
        group: text(reader)?.into(),
        member: text(reader)?.into(),
        epoch: reader.i32()?,
        ..ShareRequest::default()
    };
    if key == ApiKey::ShareFetch {
        let mut limits = ShareLimits {
            wait_ms: reader.i32()?,
            bytes_min: reader.i32()?,
            bytes_max: reader.i32()?,
            records_max: reader.i32()?,
            is_exact: false,
        };
        // `batch_size` is a hint for the size of Kafka's units of state. Ranges here split as needed.
        reader.i32()?;
        limits.is_exact = flag(reader)? == RECORD_LIMIT;
        request.fetch = Some(limits);
    }
    request.is_renewal = flag(reader)? != 0;

    read_topics(reader, |reader, id| {
        let all = request.partitions.entry(id).or_default();
        for _ in 0..count(reader)? {
            let first = Offset(i64::from_be_bytes(fixed(reader)?));
            let last = Offset(i64::from_be_bytes(fixed(reader)?));
            let length = count(reader)?;
            let kinds = body.slice(reader.range(length)?);
            all.push(Acknowledgement { first, last, kinds });
            reader.skip_tags()?;
        }
        reader.skip_tags()
    })?;

    if key == ApiKey::ShareFetch {
        read_topics(reader, |_, id| {
            // One too many is enough for the request to be rejected.
            if request.forgotten.len() <= ShareSession::FORGOTTEN_MAX {
                request.forgotten.push(id);
            }
            Ok(())
        })?;
    }
    Ok(request)
}

/// Encodes the body of a ShareFetch of version 2.
pub(crate) fn encode_fetch(request: &ShareRequest) -> Bytes {
    let mut out = BytesMut::new();
    let limits = request.fetch.unwrap_or_default();
    put_text(&mut out, &request.group);
    put_text(&mut out, &request.member);
    out.put_i32(request.epoch);
    out.put_i32(limits.wait_ms);
    out.put_i32(limits.bytes_min);
    out.put_i32(limits.bytes_max);
    // The limit is written once as `max_records`, and once as `batch_size`.
    out.put_i32(limits.records_max);
    out.put_i32(limits.records_max);
    out.put_u8(limits.is_exact.into());
    out.put_u8(request.is_renewal.into());

    let partitions = request.partitions.iter().map(|(id, all)| (*id, all));
    put_topics(&mut out, partitions, |out, _, all| {
        put_count(out, all.len());
        for one in all.iter() {
            out.put_i64(one.first.0);
            out.put_i64(one.last.0);
            put_count(out, one.kinds.len());
            out.put_slice(&one.kinds);
            out.put_u8(0);
        }
        out.put_u8(0);
    });

    let forgotten = request.forgotten.iter().map(|id| (*id, ()));
    put_topics(&mut out, forgotten, |_, _, ()| {});
    out.put_u8(0);
    out.freeze()
}
