//! The format of the messages about segments: little-endian integers of fixed width, and lists with
//! a 32-bit length. The reader reports why it rejects a body.

use bytes::{Bytes, BytesMut};
use mainstem_peers::codec::{Decode, Encode, Input, Output};
use mainstem_record::{
    Offset, PartitionId,
    fields::{read_array, read_slice},
};

use super::{SEGMENTS_MAX, VERSION, WireError};

/// The capacity for a message without its lists and its payload.
const HEADER_BYTES: usize = 128;

/// Takes fields off the front of a body.
pub(super) struct Reader<'a> {
    body: &'a Bytes,
    rest: &'a [u8],
    /// The reason why a method has returned `None`.
    error: WireError,
}

/// Puts fields at the end of a body.
pub(super) struct Writer(BytesMut);

/// The encoding of a payload that has no length, because it ends the body.
pub(super) struct Rest;

/// Adds the public methods `encode` and `decode` to messages. An enum's tag is its kind, and a
/// struct names its kind after `=`.
macro_rules! messages {
    ($($name:ident $(= $kind:ident)?),*) => {$(
        impl $name {
            /// Encodes the message. A payload must be at most [`super::BATCHES_BYTES_MAX`].
            ///
            /// # Panics
            /// Panics if a list has more than [`super::SEGMENTS_MAX`] entries.
            pub fn encode(&self) -> Bytes {
                let mut writer = Writer::new();
                writer$(.put(&$kind))?.put(self);
                writer.finish()
            }

            /// Decodes a message. Payloads are slices of `body`.
            ///
            /// # Errors
            /// [`WireError`].
            pub fn decode(body: Bytes) -> Result<Self, WireError> {
                Reader::whole(&body, |reader| {
                    $(reader.expect_kind($kind)?;)?
                    reader.get()
                })
            }
        }
    )*};
}
pub(super) use messages;

// === impl Reader ===

impl<'a> Reader<'a> {
    /// Checks the version, and requires `read` to consume the rest of `body`.
    pub(super) fn whole<T>(
        body: &'a Bytes,
        read: impl FnOnce(&mut Self) -> Option<T>,
    ) -> Result<T, WireError> {
        let (&version, rest) = body.split_first().ok_or(WireError::Truncated)?;
        if version != VERSION {
            return Err(WireError::Version(version));
        }
        let error = WireError::Truncated;
        let mut reader = Self { body, rest, error };
        let message = read(&mut reader).ok_or(reader.error)?;
        match reader.rest.len() {
            0 => Ok(message),
            left => Err(WireError::LeftOver(left)),
        }
    }

    pub(super) fn fail<T>(&mut self, error: WireError) -> Option<T> {
        self.error = error;
        None
    }

    pub(super) fn expect_kind(&mut self, expected: u8) -> Option<()> {
        match self.get::<u8>()? {
            kind if kind == expected => Some(()),
            kind => self.fail(WireError::Kind(kind)),
        }
    }

    /// Takes the next `length` bytes without copying.
    pub(super) fn slice(&mut self, length: usize) -> Option<Bytes> {
        read_slice(&mut self.rest, length).map(|slice| self.body.slice_ref(slice))
    }

    /// Reads a count and that many items, each of at least `bytes_min` bytes.
    pub(super) fn list<T>(
        &mut self,
        bytes_min: usize,
        mut item: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<Vec<T>> {
        let count = self.get::<u32>()? as usize;
        if count > SEGMENTS_MAX {
            return self.fail(WireError::TooMany(count));
        }
        if count * bytes_min > self.rest.len() {
            return self.fail(WireError::Truncated);
        }
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(item(self)?);
        }
        Some(items)
    }
}

impl Input for Reader<'_> {
    const IS_BIG_ENDIAN: bool = false;

    fn get_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        read_array(&mut self.rest)
    }

    fn get_list<T: Decode<Self>>(&mut self) -> Option<Vec<T>> {
        self.list(T::BYTES_MIN, T::decode_from)
    }

    fn invalid<T>(&mut self, field: &'static str) -> Option<T> {
        self.fail(WireError::Value(field))
    }
}

// === impl Writer ===

impl Writer {
    /// Begins a body with the version.
    pub(super) fn new() -> Self {
        let mut writer = Self(BytesMut::with_capacity(HEADER_BYTES));
        writer.put(&VERSION);
        writer
    }

    pub(super) fn reserve(&mut self, bytes: usize) {
        self.0.reserve(bytes);
    }

    pub(super) fn length(&mut self, length: usize) {
        self.put(&u32::try_from(length).expect("message sizes are bounded below u32::MAX"));
    }

    pub(super) fn finish(self) -> Bytes {
        self.0.freeze()
    }
}

impl Output for Writer {
    const IS_BIG_ENDIAN: bool = false;

    fn put_raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Panics if there are more than [`SEGMENTS_MAX`] items. The caller must split a longer list.
    fn begin_list<T>(&mut self, items: &[T]) {
        assert!(
            items.len() <= SEGMENTS_MAX,
            "too many entries in one message: {}",
            items.len()
        );
        self.length(items.len());
        self.reserve(size_of_val(items));
    }
}

impl Rest {
    pub(super) fn write(payload: &[u8], writer: &mut Writer) {
        writer.put_raw(payload);
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Option<Bytes> {
        reader.slice(reader.rest.len())
    }
}

impl Encode<Writer> for Offset {
    fn encode_to(&self, writer: &mut Writer) {
        writer.put(&self.0);
    }
}

impl Decode<Reader<'_>> for Offset {
    const BYTES_MIN: usize = size_of::<Self>();

    fn decode_from(reader: &mut Reader<'_>) -> Option<Self> {
        match reader.get::<i64>()? {
            ..0 => reader.invalid("offset (negative)"),
            offset => Some(Self(offset)),
        }
    }
}

mainstem_peers::layout! {
    struct PartitionId { topic, index }
}
