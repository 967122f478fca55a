//! Makes [`Writer`] and [`Reader`] a format of [`mainstem_peers::codec`], and encodes the types
//! that several services use.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_record::{Offset, PartitionId};

use super::{Decode, Encode, Input, Output, Reader, Writer, layout};
use crate::{ErrorCode, Producer, TransactionRef, transaction::TransactionMarker};

/// The encoding of a `u64` as LEB128.
#[derive(Debug)]
pub struct Varint;

/// Encodes a body: `version`, and then `message`.
pub fn encode(version: u8, message: &(impl Encode<Writer> + ?Sized)) -> Bytes {
    let mut writer = Writer::new(version);
    writer.put(message);
    writer.finish()
}

/// Decodes a body, and ignores any bytes after the message. Returns `None` if the body is malformed
/// or has another version.
pub fn decode<'a, T: Decode<Reader<'a>>>(version: u8, body: &'a [u8]) -> Option<T> {
    Reader::versioned(body, version)?.get()
}

/// As [`decode`], but the message's [`Bytes`] are slices of `body` instead of copies.
pub fn decode_shared<'a, T: Decode<Reader<'a>>>(version: u8, body: &'a Bytes) -> Option<T> {
    Reader::shared(body, version)?.get()
}

impl Output for Writer {
    const IS_BIG_ENDIAN: bool = true;

    fn put_raw(&mut self, bytes: &[u8]) {
        self.raw(bytes);
    }

    fn begin_list<T>(&mut self, items: &[T]) {
        self.varint(items.len() as u64);
    }
}

impl Input for Reader<'_> {
    const IS_BIG_ENDIAN: bool = true;

    fn get_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.array()
    }

    fn get_list<T: Decode<Self>>(&mut self) -> Option<Vec<T>> {
        self.list(T::decode_from)
    }
}

impl Varint {
    pub fn write(value: &u64, writer: &mut Writer) {
        writer.varint(*value);
    }

    pub fn read(reader: &mut Reader<'_>) -> Option<u64> {
        reader.varint()
    }
}

/// Implements both traits for types that are one value of the format, each from an expression that
/// writes the value and one that reads it.
macro_rules! values {
    ($value:ident, $writer:ident, $reader:ident; $($type:ty => $write:expr, $read:expr;)*) => {$(
        impl Encode<Writer> for $type {
            fn encode_to(&self, $writer: &mut Writer) {
                let $value = self;
                $write;
            }
        }

        impl Decode<Reader<'_>> for $type {
            fn decode_from($reader: &mut Reader<'_>) -> Option<Self> {
                $read
            }
        }
    )*};
}
pub(crate) use values;

values! {
    value, writer, reader;
    Offset => writer.offset(*value), reader.offset();
    PartitionId => writer.partition(*value), reader.partition();
    String => writer.text(value), reader.text().map(Self::from);
    Arc<str> => writer.text(value), reader.text().map(Self::from);
    Box<str> => writer.text(value), reader.text().map(Self::from);
    Bytes => writer.bytes(value), reader.shared_bytes();
    ErrorCode => writer.put(&value.code()), Self::from_code(reader.get()?);
}

impl Encode<Writer> for str {
    fn encode_to(&self, writer: &mut Writer) {
        writer.text(self);
    }
}

impl<'a> Decode<Reader<'a>> for &'a str {
    fn decode_from(reader: &mut Reader<'a>) -> Option<Self> {
        reader.text()
    }
}

impl Reader<'_> {
    fn shared_bytes(&mut self) -> Option<Bytes> {
        let bytes = self.bytes()?;
        Some(match self.1 {
            Some(body) => body.slice_ref(bytes),
            None => Bytes::copy_from_slice(bytes),
        })
    }
}

layout! {
    struct Producer { id, epoch }
    struct TransactionRef<'a> { id, producer, adds }
    struct TransactionMarker { producer, commit, coordinator_epoch, bumps_epoch }
}
