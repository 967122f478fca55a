//! The wire format of ShareFetch and ShareAcknowledge, versions 1 and 2. The message codec lacks
//! version 2 and would copy records, so both APIs are read and written by hand. A gateway also
//! writes requests and reads responses.

mod request;
mod response;
#[cfg(test)]
mod tests;

use bytes::{BufMut, BytesMut};
use mainstem_record::{PartitionId, PartitionIndex, TopicId};
use uuid::Uuid;

pub(crate) use self::{
    request::{decode_request, encode_fetch},
    response::{Envelope, decode_response},
};
use crate::wire::{DecodeError, Reader, put_varint};

/// The first version with renewals and acquire modes.
pub(crate) const RENEWALS_FROM: i16 = 2;

fn fixed<const N: usize>(reader: &mut Reader<'_>) -> Result<[u8; N], DecodeError> {
    reader
        .take(N)?
        .try_into()
        .map_err(|_| DecodeError::Truncated)
}

/// Reads a nullable string. Null becomes the empty string.
fn text<'a>(reader: &mut Reader<'a>) -> Result<&'a str, DecodeError> {
    let length = reader.string_length(true)?.unwrap_or(0);
    std::str::from_utf8(reader.take(length)?).map_err(|_| DecodeError::Utf8)
}

fn count(reader: &mut Reader<'_>) -> Result<usize, DecodeError> {
    reader.count(true)?.ok_or(DecodeError::Null)
}

/// Reads a list of topics with their partitions. `partition` reads what follows each index.
fn read_topics(
    reader: &mut Reader<'_>,
    mut partition: impl FnMut(&mut Reader<'_>, PartitionId) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    for _ in 0..count(reader)? {
        let topic = TopicId(Uuid::from_bytes(fixed(reader)?));
        for _ in 0..count(reader)? {
            let index = PartitionIndex(reader.i32()?);
            partition(reader, PartitionId { topic, index })?;
        }
        reader.skip_tags()?;
    }
    Ok(())
}

/// Writes the length of a compact array, string or byte field.
fn put_count(out: &mut BytesMut, count: usize) {
    put_varint(out, count as u32 + 1);
}

fn put_text(out: &mut BytesMut, text: &str) {
    put_count(out, text.len());
    out.put_slice(text.as_bytes());
}

/// Writes partitions as a list of topics. `partition` writes what follows each index.
fn put_topics<T>(
    out: &mut BytesMut,
    all: impl Iterator<Item = (PartitionId, T)>,
    mut partition: impl FnMut(&mut BytesMut, PartitionId, &T),
) {
    let all: Vec<_> = all.collect();
    let topics = || all.chunk_by(|a, b| a.0.topic == b.0.topic);
    put_count(out, topics().count());
    for topic in topics() {
        out.put_slice(topic[0].0.topic.0.as_bytes());
        put_count(out, topic.len());
        for (id, item) in topic {
            out.put_i32(id.index.0);
            partition(out, *id, item);
        }
        out.put_u8(0);
    }
}
