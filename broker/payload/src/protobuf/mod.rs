//! Protobuf: the compiled form of `.proto` files.

mod check;
mod comments;
mod decode;
mod encode;
mod json_forms;
mod link;
mod numbers;
mod parse;
mod qualified;
mod size;
mod stricter;
mod tokens;
mod well_known;

use std::collections::BTreeMap;

pub(crate) use self::{check::check, decode::decode, encode::encode, link::compile};
pub(crate) use self::{
    comments::without_comments,
    qualified::{qualified_texts, with_maps},
    stricter::may_be_stricter,
};
pub use self::{link::imports, numbers::decode_by_numbers, well_known::is_built_in};
use crate::{
    PayloadError,
    wire::{Wire, WireType},
};

/// The messages and enums of all files of a schema.
#[derive(Debug, Default)]
pub(crate) struct Descriptors {
    /// The messages, beginning with those of the root file.
    messages: Vec<Message>,
    enums: Vec<Enum>,
    /// The position in `messages` of each message of the root file, by its indexes.
    indexed: BTreeMap<Vec<usize>, usize>,
    /// The position in `messages` of the message that describes a bare payload.
    root: usize,
    /// True if clients differ about the indexes of that message, because a map precedes it.
    pub(crate) is_root_behind_map: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Message {
    pub(crate) name: String,
    /// The path to the message within its file, as in Confluent's prefix.
    pub(crate) indexes: Vec<usize>,
    /// The fields, sorted by number.
    fields: Vec<Field>,
    /// The numbers of the required fields, sorted.
    required: Vec<u32>,
}

#[derive(Debug, Default)]
struct Enum {
    names: BTreeMap<i32, String>,
    numbers: BTreeMap<String, i32>,
}

#[derive(Debug)]
struct Field {
    name: String,
    /// The value of the option `json_name`, if the field has that option.
    json_name: Option<Box<str>>,
    number: u32,
    label: Label,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Label {
    /// A proto3 field without a label, whose zero value is left out on the wire.
    Implicit,
    Optional,
    Required,
    /// A member of the oneof with this number, which is unique within the message.
    Oneof(usize),
    Repeated {
        is_packed: bool,
    },
    /// A repeated message with the fields `key` and `value`.
    Map,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Double,
    Float,
    Int32,
    Int64,
    Uint32,
    Uint64,
    Sint32,
    Sint64,
    Fixed32,
    Fixed64,
    Sfixed32,
    Sfixed64,
    Bool,
    String,
    Bytes,
    /// A position in [`Descriptors::enums`].
    Enum(usize),
    /// A position in [`Descriptors::messages`].
    Message(usize),
}

impl Descriptors {
    pub(crate) fn root(&self) -> &Message {
        &self.messages[self.root]
    }

    pub(crate) fn by_indexes(&self, indexes: &[usize]) -> Option<&Message> {
        self.messages.get(*self.indexed.get(indexes)?)
    }

    /// Whether `field` is a map whose JSON may be a list of entries. That excludes the map of a
    /// `Struct`, where Protobuf's own JSON gives a list another meaning.
    fn is_listable_map(&self, field: &Field) -> bool {
        match (field.label, field.kind) {
            (Label::Map, Kind::Message(entry)) => self.messages[entry].google_name().is_none(),
            _ => false,
        }
    }
}

impl Message {
    /// Returns the name within the package `google.protobuf`, or `None` for any other message.
    fn google_name(&self) -> Option<&str> {
        self.name.strip_prefix("google.protobuf.")
    }

    pub(crate) fn position(&self, number: u32) -> Option<usize> {
        self.fields
            .binary_search_by_key(&number, |field| field.number)
            .ok()
    }
}

impl Field {
    /// Passes each value of one occurrence of the field to `visit`. A packed field has several.
    fn each_value<'a>(
        &self,
        wire: Wire<'a>,
        mut visit: impl FnMut(Wire<'a>) -> Result<(), PayloadError>,
    ) -> Result<(), PayloadError> {
        let expected = self.kind.wire_type();
        if wire.wire_type() == expected {
            return visit(wire);
        }
        let (Label::Repeated { .. }, Wire::Bytes(mut packed)) = (self.label, wire) else {
            return Err(PayloadError::new(
                "the wire type does not match the field's type",
            ));
        };
        while !packed.is_empty() {
            visit(expected.read(&mut packed)?)?;
        }
        Ok(())
    }
}

impl Kind {
    fn scalar(name: &str) -> Option<Self> {
        Some(match name {
            "double" => Self::Double,
            "float" => Self::Float,
            "int32" => Self::Int32,
            "int64" => Self::Int64,
            "uint32" => Self::Uint32,
            "uint64" => Self::Uint64,
            "sint32" => Self::Sint32,
            "sint64" => Self::Sint64,
            "fixed32" => Self::Fixed32,
            "fixed64" => Self::Fixed64,
            "sfixed32" => Self::Sfixed32,
            "sfixed64" => Self::Sfixed64,
            "bool" => Self::Bool,
            "string" => Self::String,
            "bytes" => Self::Bytes,
            _ => return None,
        })
    }

    fn wire_type(self) -> WireType {
        match self {
            Self::Double | Self::Fixed64 | Self::Sfixed64 => WireType::Fixed64,
            Self::Float | Self::Fixed32 | Self::Sfixed32 => WireType::Fixed32,
            Self::String | Self::Bytes | Self::Message(_) => WireType::Bytes,
            _ => WireType::Varint,
        }
    }
}
