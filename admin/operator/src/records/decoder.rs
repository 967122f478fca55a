//! Chooses how a payload is decoded. Every tool gets its fields from [`Decoder::decode`].
//!
//! Except under a Sparkplug topic, a schema comes first: the one that a prefix names, or the
//! topic's newest version that fits. Only then is the encoding detected from the bytes. The module
//! does no I/O, so a scan looks up the ids that [`Decoder::wanted_id`] names before each batch.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_admin_types::operator::Encoding;
use mainstem_broker_mapping::HEADER_VALUE_SCHEMA;
use mainstem_payload::{Fit, Form, Format, ID_PREFIX_BYTES, Schema, decode_by_numbers, framed_id};
use mainstem_record::RecordView;
use mainstem_sparkplug::Birth;
use serde_json::Value;

use super::payload;

/// The largest id that is looked up although the whole value also fits the topic's schema.
const LIKELY_ID_MAX: u32 = 1 << 20;

/// A record's value, with the facts that decide whether the value has a prefix.
#[derive(Clone, Copy)]
pub(super) struct Stored<'a> {
    pub(super) value: &'a [u8],
    pub(super) framing: Framing,
    /// The birth that names the aliases. `None` unless the value has a Sparkplug topic.
    pub(super) birth: Option<&'a Birth>,
}

#[derive(Clone, Copy, Default)]
pub(super) enum Framing {
    /// A device's payload, which is never taken for a prefix, whatever it begins with.
    #[default]
    Bare,
    /// The broker has marked a prefix of this size.
    Marked(usize),
    /// A producer's value, which may have a prefix.
    Unknown,
    /// A producer's value whose schema a header names. The topic's versions say nothing about it.
    InHeader,
}

/// Decodes the payloads of one topic for one request.
#[derive(Clone)]
pub(super) struct Decoder {
    encoding: Encoding,
    /// The topic's schemas with their ids, newest first.
    versions: Vec<(Option<u32>, Arc<Schema>)>,
    /// The former ids of the topic's schemas, which the registry may use for other schemas.
    pub(super) former_ids: Vec<(u32, Arc<Schema>)>,
    /// The ids that were looked up in the registry. `None` if the lookup gave no schema.
    pub(super) looked_up: BTreeMap<u32, Option<Arc<Schema>>>,
}

fn encoding_of(schema: &Schema) -> Encoding {
    match schema.format() {
        Format::Protobuf => Encoding::Protobuf,
        Format::Avro => Encoding::Avro,
        Format::Json => Encoding::FramedJson,
    }
}

/// Returns the variant of `form` for a schema that is in a registry. A registry spells a Protobuf map
/// like a list of pairs, in which a key may repeat, so no entry of such a map may be hidden.
fn registry_form(schema: &Schema, form: Form) -> Form {
    match (schema.format(), form) {
        (Format::Protobuf, Form::Shown | Form::Unnamed) => Form::RepeatedKeys,
        _ => form,
    }
}

/// Reads a payload as Protobuf without a schema, unless other encodings fit it.
fn guess(bare: &[u8]) -> Option<(Encoding, Value)> {
    let value = decode_by_numbers(bare)?;
    if payload::is_ambiguous(bare) {
        return None;
    }
    Some((Encoding::ProtobufNumbers, value))
}

fn differ(mut values: impl Iterator<Item = Value>) -> bool {
    let first = values.next();
    values.any(|value| Some(value) != first)
}

impl<'a> Stored<'a> {
    /// Returns `None` for a tombstone.
    pub(super) fn of(record: &RecordView<'a>, is_mqtt: bool) -> Option<Self> {
        let framing = match record.prefix_len() {
            0 if is_mqtt => Framing::Bare,
            0 if record
                .headers
                .last(HEADER_VALUE_SCHEMA.as_bytes())
                .is_some() =>
            {
                Framing::InHeader
            }
            0 => Framing::Unknown,
            length => Framing::Marked(length),
        };
        record.value.map(|value| Self {
            value,
            framing,
            birth: None,
        })
    }

    /// Returns the payload as MQTT readers get it.
    pub(super) fn bare(self) -> &'a [u8] {
        match self.framing {
            Framing::Marked(length) => self.value.get(length..).unwrap_or(self.value),
            Framing::Bare | Framing::Unknown | Framing::InHeader => self.value,
        }
    }

    /// Returns the schema id of the prefix. Registries count from 1, and many values begin with zeros.
    fn id(self) -> Option<u32> {
        match self.framing {
            Framing::Bare | Framing::InHeader => None,
            Framing::Marked(_) => framed_id(self.value),
            Framing::Unknown => {
                framed_id(self.value).filter(|id| i32::try_from(*id).is_ok_and(|id| id > 0))
            }
        }
    }

    /// Decodes a JSON object behind a prefix, which needs no schema.
    fn framed_json(self) -> Option<(Encoding, Value)> {
        self.id()?;
        let bare = &self.value[mainstem_payload::prefix_len(Format::Json, self.value)?..];
        let (_, value) = payload::decode(bare, Encoding::Json)?;
        value.is_object().then_some((Encoding::FramedJson, value))
    }
}

impl Decoder {
    pub(super) fn new(encoding: Encoding, versions: Vec<(Option<u32>, Arc<Schema>)>) -> Self {
        Self {
            encoding,
            versions,
            former_ids: Vec::new(),
            looked_up: BTreeMap::new(),
        }
    }

    /// Returns the actual encoding and the value, or `None` if the payload has no fields.
    pub(super) fn decode(&self, stored: Stored<'_>) -> Option<(Encoding, Value)> {
        self.decode_as(stored, Form::Shown)
    }

    /// Like [`Self::decode`], in any form. The forms differ only for Protobuf and Avro.
    pub(super) fn decode_as(&self, stored: Stored<'_>, form: Form) -> Option<(Encoding, Value)> {
        let bare = stored.bare();
        if stored.birth.is_some()
            && matches!(self.encoding, Encoding::Auto | Encoding::All)
            && let Ok(value) = mainstem_sparkplug::to_json(bare, stored.birth)
        {
            return Some((Encoding::Sparkplug, value));
        }
        if !self.uses_schemas(stored) {
            return payload::decode(bare, self.encoding);
        }

        let by_prefix = || {
            let schema = self.by_id(stored.id()?)?;
            let form = registry_form(schema, form);
            let value = match stored.framing {
                // Such a prefix has no message indexes, even for Protobuf.
                Framing::Marked(ID_PREFIX_BYTES) => schema.decode_as(bare, form),
                _ => schema.decode_framed(stored.value, form),
            };
            Some((encoding_of(schema), value.ok()?))
        };
        let by_version = || {
            let (id, schema) = self.fitting_version(stored)?;
            let form = match id {
                Some(_) => registry_form(schema, form),
                None => form,
            };
            Some((encoding_of(schema), schema.decode_as(bare, form).ok()?))
        };

        let framed = by_prefix();
        if framed.is_none() && self.is_ambiguous(bare) {
            return None;
        }
        framed
            .or_else(by_version)
            .or_else(|| stored.framed_json())
            .or_else(|| payload::decode(bare, Encoding::Auto))
            .or_else(|| guess(bare))
    }

    /// Returns the id to look up in the registry before the value is decoded, if there is one.
    pub(super) fn wanted_id(&self, stored: Stored<'_>) -> Option<u32> {
        stored.id().filter(|id| {
            self.uses_schemas(stored)
                && !self.looked_up.contains_key(id)
                && self.by_id(*id).is_none()
                && (*id <= LIKELY_ID_MAX || self.fitting_version(stored).is_none())
                && stored.framed_json().is_none()
        })
    }

    /// Whether Avro versions read different values from a payload. Only a prefix could decide
    /// between those versions.
    fn is_ambiguous(&self, bare: &[u8]) -> bool {
        if self.versions.len() < 2 {
            return false;
        }

        let fitting = self
            .versions
            .iter()
            .filter(|(_, schema)| schema.format() == Format::Avro && schema.check(bare).is_ok());
        if !differ(
            fitting
                .clone()
                .filter_map(|(_, schema)| schema.decode(bare).ok()),
        ) {
            return false;
        }

        let values = |form| {
            let schemas = fitting.clone();
            schemas.filter_map(move |(_, schema)| schema.decode_as(bare, form).ok())
        };
        // A version that adds a similar branch to a union names a branch that older ones do not.
        let pairs = values(Form::Natural).zip(values(Form::Unnamed));
        let named = pairs.filter_map(|(named, unnamed)| (named != unnamed).then_some(named));
        differ(values(Form::Unnamed)) || differ(named)
    }

    /// An empty value clears a retained message, and must not be plotted as a message of zeros.
    fn uses_schemas(&self, stored: Stored<'_>) -> bool {
        matches!(self.encoding, Encoding::Auto | Encoding::All)
            && (1..=payload::BYTES_MAX).contains(&stored.value.len())
    }

    fn by_id(&self, id: u32) -> Option<&Schema> {
        if let Some((_, schema)) = self.versions.iter().find(|(own, _)| *own == Some(id)) {
            return Some(schema);
        }
        match self.former_ids.iter().find(|(former, _)| *former == id) {
            Some((_, schema)) => Some(schema),
            None => self.looked_up.get(&id)?.as_deref(),
        }
    }

    /// Returns the newest binary version that a value without a marked prefix fits best, with its id.
    fn fitting_version(&self, stored: Stored<'_>) -> Option<(Option<u32>, &Schema)> {
        if let Framing::Marked(_) | Framing::InHeader = stored.framing {
            return None;
        }
        let mut inexact = None;
        for (id, schema) in &self.versions {
            if schema.format() == Format::Json {
                continue;
            }
            match schema.check(stored.value) {
                Ok(Fit::Exact) => return Some((*id, schema)),
                Ok(Fit::UnknownFields) => inexact = inexact.or(Some((*id, &**schema))),
                Err(_) => {}
            }
        }
        inexact
    }
}
