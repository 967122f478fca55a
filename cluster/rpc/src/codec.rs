//! The declarative codec for the bodies of services.
//!
//! A hand-written encoder and decoder can disagree about a body. So a service lists the fields of
//! each message once, in [`layout!`](crate::layout), which implements [`Encode`] and [`Decode`].
//!
//! A **format** is an [`Output`] and an [`Input`]. The format chooses the byte order and the length
//! prefix of lists, and implements the two traits for offsets, partitions, text and bytes. The
//! types that all formats encode alike are implemented here.

pub mod plain;

use mainstem_record::{
    BrokerId, Incarnation, LeaderEpoch, Member, PartitionIndex, ProducerEpoch, ProducerId,
    SegmentId, TimestampMs, TopicId,
};
use uuid::Uuid;

/// A body that is being written.
pub trait Output: Sized {
    const IS_BIG_ENDIAN: bool;

    fn put_raw(&mut self, bytes: &[u8]);

    /// Writes the length of a list, which `items` then follow.
    fn begin_list<T>(&mut self, items: &[T]);

    fn put<T: Encode<Self> + ?Sized>(&mut self, value: &T) -> &mut Self {
        value.encode_to(self);
        self
    }
}

/// The unread part of an untrusted body. A method returns `None` if the body is malformed.
pub trait Input: Sized {
    const IS_BIG_ENDIAN: bool;

    fn get_array<const N: usize>(&mut self) -> Option<[u8; N]>;

    /// Reads a list, and checks the list's length before allocating.
    fn get_list<T: Decode<Self>>(&mut self) -> Option<Vec<T>>;

    /// Returns `None` for an invalid `field`. A format may record the name for its error.
    fn invalid<T>(&mut self, _field: &'static str) -> Option<T> {
        None
    }

    fn get<T: Decode<Self>>(&mut self) -> Option<T> {
        T::decode_from(self)
    }
}

/// A value that can be written in the format of `W`.
pub trait Encode<W> {
    fn encode_to(&self, writer: &mut W);
}

/// A value that can be read in the format of `R`.
pub trait Decode<R>: Sized {
    /// A lower bound of the encoded size, with which a format can reject the length of a list.
    const BYTES_MIN: usize = 0;

    fn decode_from(reader: &mut R) -> Option<Self>;
}

/// An enum, for a body that has a header between the tag and the variant's fields.
pub trait EncodeVariant<W> {
    fn encode_variant(&self, header: &impl Encode<W>, writer: &mut W);
}

/// An enum whose tag has been read already.
pub trait DecodeVariant<R>: Sized {
    fn decode_variant(tag: u8, reader: &mut R) -> Option<Self>;
}

/// Returns [`Decode::BYTES_MIN`] of the field that the function selects.
#[doc(hidden)]
pub const fn field_bytes_min<R, S, T: Decode<R>>(_: fn(&S) -> &T) -> usize {
    T::BYTES_MIN
}

/// Implements [`Encode`] and [`Decode`] from lists of fields, for the `Writer` and the `Reader<'_>`
/// that are in scope.
///
/// ```text
/// layout! {
///     struct Amount { messages with Varint, bytes }
///     enum Request {
///         0 => Leave,
///         1 => Credit { received, room },
///         2 => Settle(Outcome::Released, records) as [records],
///     } else kind => WireError::Kind(kind);
/// }
/// ```
///
/// - Fields are encoded in the order of the list, and a variant begins with its tag in one byte.
/// - `with X` encodes a field by `X::write(&value, writer)` and `X::read(reader)`.
/// - `as [..]` lists the fields of a variant that has constants, nested patterns or a `with`.
/// - The optional `else` passes the error for an unknown tag to the reader's method `fail`.
#[macro_export]
macro_rules! layout {
    () => {};
    (
        struct $name:ident $(<$lifetime:lifetime>)? {
            $($field:ident $(with $with:ident)?),* $(,)?
        }
        $($rest:tt)*
    ) => {
        impl$(<$lifetime>)? $crate::codec::Encode<Writer> for $name$(<$lifetime>)? {
            fn encode_to(&self, writer: &mut Writer) {
                let Self { $($field),* } = self;
                $($crate::layout!(@write writer $field $($with)?);)*
            }
        }

        impl<'a> $crate::codec::Decode<Reader<'a>> for $name$(<$lifetime>)? {
            const BYTES_MIN: usize = 0 $(+ $crate::layout!(@min Reader<'a>, $field $($with)?))*;

            fn decode_from(reader: &mut Reader<'a>) -> Option<Self> {
                Some(Self { $($field: $crate::layout!(@read reader $($with)?)),* })
            }
        }

        $crate::layout! { $($rest)* }
    };
    (
        enum $name:ident $(<$lifetime:lifetime>)? { $($variants:tt)* } else $tag:pat => $error:expr;
        $($rest:tt)*
    ) => {
        $crate::layout! {
            @enum $name $(<$lifetime>)? { $($variants)* } reader, $tag => reader.fail($error)
        }
        $crate::layout! { $($rest)* }
    };
    (enum $name:ident $(<$lifetime:lifetime>)? { $($variants:tt)* } $($rest:tt)*) => {
        $crate::layout! { @enum $name $(<$lifetime>)? { $($variants)* } reader, _ => None }
        $crate::layout! { $($rest)* }
    };
    (
        @enum $name:ident $(<$lifetime:lifetime>)? {$(
            $tag:tt => $variant:ident $({ $($named:tt)* })? $(($($unnamed:tt)*))?
            $(as [$($listed:tt)*])?,
        )*}
        $reader:ident, $unknown:pat => $failure:expr
    ) => {
        impl$(<$lifetime>)? $crate::codec::Encode<Writer> for $name$(<$lifetime>)? {
            fn encode_to(&self, writer: &mut Writer) {
                $crate::codec::EncodeVariant::encode_variant(self, &(), writer);
            }
        }

        impl$(<$lifetime>)? $crate::codec::EncodeVariant<Writer> for $name$(<$lifetime>)? {
            fn encode_variant(
                &self,
                header: &impl $crate::codec::Encode<Writer>,
                writer: &mut Writer,
            ) {
                match self {$(
                    Self::$variant $({ $($named)* })? $(($($unnamed)*))? => {
                        $crate::codec::Output::put_raw(writer, &[$tag]);
                        $crate::codec::Encode::encode_to(header, writer);
                        $crate::layout! {
                            @write_all writer
                            $([$($listed)*])? $([$($named)*])? $([$($unnamed)*])? []
                        }
                    }
                )*}
            }
        }

        impl<'a> $crate::codec::Decode<Reader<'a>> for $name$(<$lifetime>)? {
            fn decode_from(reader: &mut Reader<'a>) -> Option<Self> {
                let tag = $crate::codec::Input::get::<u8>(reader)?;
                $crate::codec::DecodeVariant::decode_variant(tag, reader)
            }
        }

        impl<'a> $crate::codec::DecodeVariant<Reader<'a>> for $name$(<$lifetime>)? {
            #[allow(unused_variables, reason = "an enum without fields reads nothing")]
            fn decode_variant(tag: u8, $reader: &mut Reader<'a>) -> Option<Self> {
                match tag {
                    $($tag => {
                        $crate::layout! {
                            @read_all $reader
                            $([$($listed)*])? $([$($named)*])? $([$($unnamed)*])? []
                        }
                        Some(Self::$variant $({ $($named)* })? $(($($unnamed)*))?)
                    })*
                    $unknown => $failure,
                }
            }
        }
    };
    // The next two rules use the first list of fields, and ignore the others.
    (@write_all $writer:ident [$($field:ident $(with $with:ident)?),* $(,)?] $($ignored:tt)*) => {
        $($crate::layout!(@write $writer $field $($with)?);)*
    };
    (@read_all $reader:ident [$($field:ident $(with $with:ident)?),* $(,)?] $($ignored:tt)*) => {
        $(let $field = $crate::layout!(@read $reader $($with)?);)*
    };
    (@write $writer:ident $field:ident) => { $crate::codec::Encode::encode_to($field, $writer) };
    (@write $writer:ident $field:ident $with:ident) => { $with::write($field, $writer) };
    (@read $reader:ident) => { $crate::codec::Decode::decode_from($reader)? };
    (@read $reader:ident $with:ident) => { $with::read($reader)? };
    (@min $reader:ty, $field:ident) => {
        $crate::codec::field_bytes_min::<$reader, Self, _>(|value| &value.$field)
    };
    (@min $reader:ty, $field:ident $with:ident) => { 0 };
}

macro_rules! integers {
    ($($integer:ty),*) => {$(
        impl<W: Output> Encode<W> for $integer {
            fn encode_to(&self, writer: &mut W) {
                let ordered = if W::IS_BIG_ENDIAN { self.to_be() } else { self.to_le() };
                writer.put_raw(&ordered.to_ne_bytes());
            }
        }

        impl<R: Input> Decode<R> for $integer {
            const BYTES_MIN: usize = size_of::<Self>();

            fn decode_from(reader: &mut R) -> Option<Self> {
                let ordered = Self::from_ne_bytes(reader.get_array()?);
                Some(if R::IS_BIG_ENDIAN { Self::from_be(ordered) } else { Self::from_le(ordered) })
            }
        }
    )*};
}

integers!(u8, i16, i32, u32, i64, u64, u128);

macro_rules! newtypes {
    ($($name:ty),*) => {$(
        impl<W: Output> Encode<W> for $name {
            fn encode_to(&self, writer: &mut W) {
                writer.put(&self.0);
            }
        }

        impl<R: Input> Decode<R> for $name {
            const BYTES_MIN: usize = size_of::<Self>();

            fn decode_from(reader: &mut R) -> Option<Self> {
                reader.get().map(Self)
            }
        }
    )*};
}

newtypes!(BrokerId, Incarnation, LeaderEpoch, PartitionIndex);
newtypes!(ProducerEpoch, ProducerId, SegmentId, TimestampMs, TopicId);

impl<W: Output> Encode<W> for () {
    fn encode_to(&self, _: &mut W) {}
}

impl<W: Output> Encode<W> for bool {
    fn encode_to(&self, writer: &mut W) {
        writer.put(&u8::from(*self));
    }
}

impl<R: Input> Decode<R> for bool {
    const BYTES_MIN: usize = 1;

    fn decode_from(reader: &mut R) -> Option<Self> {
        match reader.get::<u8>()? {
            0 => Some(false),
            1 => Some(true),
            _ => reader.invalid("boolean"),
        }
    }
}

impl<W: Output> Encode<W> for [u8; 16] {
    fn encode_to(&self, writer: &mut W) {
        writer.put_raw(self);
    }
}

impl<R: Input> Decode<R> for [u8; 16] {
    fn decode_from(reader: &mut R) -> Option<Self> {
        reader.get_array()
    }
}

impl<W: Output> Encode<W> for Uuid {
    fn encode_to(&self, writer: &mut W) {
        writer.put_raw(self.as_bytes());
    }
}

impl<R: Input> Decode<R> for Uuid {
    fn decode_from(reader: &mut R) -> Option<Self> {
        reader.get_array().map(Self::from_bytes)
    }
}

impl<W: Output> Encode<W> for Member {
    fn encode_to(&self, writer: &mut W) {
        writer.put(&self.broker).put(&self.incarnation);
    }
}

impl<R: Input> Decode<R> for Member {
    const BYTES_MIN: usize = size_of::<BrokerId>() + size_of::<Incarnation>();

    fn decode_from(reader: &mut R) -> Option<Self> {
        Some(Self::new(reader.get()?, reader.get()?))
    }
}

/// An option is a bool, and then the value if there is one.
impl<W: Output, T: Encode<W>> Encode<W> for Option<T> {
    fn encode_to(&self, writer: &mut W) {
        writer.put(&self.is_some());
        if let Some(value) = self {
            writer.put(value);
        }
    }
}

impl<R: Input, T: Decode<R>> Decode<R> for Option<T> {
    fn decode_from(reader: &mut R) -> Option<Self> {
        if reader.get::<bool>()? {
            reader.get::<T>().map(Some)
        } else {
            Some(None)
        }
    }
}

impl<W: Output, T: Encode<W>> Encode<W> for [T] {
    fn encode_to(&self, writer: &mut W) {
        writer.begin_list(self);
        for item in self {
            writer.put(item);
        }
    }
}

impl<W: Output, T: Encode<W>> Encode<W> for Vec<T> {
    fn encode_to(&self, writer: &mut W) {
        writer.put(self.as_slice());
    }
}

impl<R: Input, T: Decode<R>> Decode<R> for Vec<T> {
    fn decode_from(reader: &mut R) -> Option<Self> {
        reader.get_list()
    }
}

impl<W: Output, A: Encode<W>, B: Encode<W>> Encode<W> for (A, B) {
    fn encode_to(&self, writer: &mut W) {
        writer.put(&self.0).put(&self.1);
    }
}

impl<R: Input, A: Decode<R>, B: Decode<R>> Decode<R> for (A, B) {
    const BYTES_MIN: usize = A::BYTES_MIN + B::BYTES_MIN;

    fn decode_from(reader: &mut R) -> Option<Self> {
        Some((reader.get()?, reader.get()?))
    }
}

impl<W: Output, T: Encode<W> + ?Sized> Encode<W> for &T {
    fn encode_to(&self, writer: &mut W) {
        T::encode_to(self, writer);
    }
}
