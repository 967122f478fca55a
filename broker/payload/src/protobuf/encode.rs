//! Encodes JSON as a Protobuf payload.
//!
//! A field that the JSON names is written even if it is zero. So a command such as `{"on":false}`
//! does not become an empty payload, which would clear a retained message.
//!
//! The JSON is first read in the form that the decoder shows. Only if that fails is Protobuf's own
//! JSON accepted too, because the two forms give different meanings to a few values.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Descriptors, Field, Kind, Label, Message, check::check_message, json_forms};
use crate::{
    PayloadError,
    error::quote,
    limits::{Budget, descend},
    scalar::{self, integer},
    wire::{self, Wire, WireType, zigzag},
};

struct Encoder<'a> {
    descriptors: &'a Descriptors,
    budget: Budget,
    /// The reason why the JSON lacks the shown form. `None` while only that form is accepted.
    mismatch: Option<PayloadError>,
}

pub(crate) fn encode(descriptors: &Descriptors, json: &Value) -> Result<Vec<u8>, PayloadError> {
    let attempt = |mismatch| {
        let mut encoder = Encoder {
            descriptors,
            budget: Budget::memory(),
            mismatch,
        };
        encoder.message(descriptors.root(), json, 0)
    };
    match attempt(None) {
        Err(error) if !error.is_limit() => attempt(Some(error)),
        outcome => outcome,
    }
}

impl Encoder<'_> {
    fn message(
        &mut self,
        message: &Message,
        json: &Value,
        depth: usize,
    ) -> Result<Vec<u8>, PayloadError> {
        if let Some(mismatch) = &self.mismatch
            && let Some(name) = message.google_name()
        {
            if json_forms::is_shown_struct(message, json) {
                return Err(PayloadError::new(format!(
                    "a {name} in the shown form needs that form in the whole JSON ({})",
                    quote(&mismatch.to_string())
                )));
            }

            if let Some(bytes) = json_forms::encode(name, json, depth)? {
                return Ok(bytes);
            }
            if json_forms::is_wrapper(name) && !json.is_object() {
                return self.members(message, [("value", json)], depth);
            }
            if name == "Any" && json.get("@type").is_some() {
                return self.any(json, depth);
            }
        }

        let members = scalar::object(json)?
            .iter()
            .map(|(key, value)| (key.as_str(), value));
        self.members(message, members, depth)
    }

    /// Encodes an `Any` whose JSON names the packed message in `@type`.
    fn any(&mut self, json: &Value, depth: usize) -> Result<Vec<u8>, PayloadError> {
        let url = scalar::string(&json["@type"])?;
        let name = url.rsplit_once('/').map(|(_, name)| name);
        let messages = &self.descriptors.messages;
        self.budget.spend(messages.len())?;
        let packed = messages
            .iter()
            .find(|message| name == Some(message.name.as_str()));
        let unknown = || PayloadError::new("the schema has no such message").within("@type");
        let packed = packed.ok_or_else(unknown)?;

        let object = scalar::object(json)?;
        let depth = descend(depth)?;
        let bytes = if packed.google_name().is_some_and(json_forms::has_own_form) {
            let value = match object.get("value") {
                Some(value) if object.len() == 2 => value,
                _ => return Err(PayloadError::new("expected `@type` and `value`")),
            };
            self.message(packed, value, depth)?
        } else {
            let members = object.iter().map(|(key, value)| (key.as_str(), value));
            self.members(packed, members.filter(|(key, _)| *key != "@type"), depth)?
        };
        // The check of the whole payload does not look into these bytes.
        check_message(self.descriptors, packed, &bytes, depth)?;

        let mut out = Vec::new();
        wire::put(&mut out, 1, Wire::Bytes(url.as_bytes()));
        wire::put(&mut out, 2, Wire::Bytes(&bytes));
        Ok(out)
    }

    /// Finds the field that a key names. A declared name comes before another field's JSON name.
    fn find<'m>(&mut self, message: &'m Message, key: &str) -> Result<&'m Field, PayloadError> {
        self.budget.spend(message.fields.len())?;
        let fields = message.fields.iter();
        if let Some(field) = fields.clone().find(|field| field.name == key) {
            return Ok(field);
        }
        let mut named = fields.filter(|field| json_forms::is_json_name(field, key));
        match (named.next(), named.next()) {
            (Some(field), None) if self.mismatch.is_some() => Ok(field),
            (_, None) => Err(PayloadError::unknown(key)),
            _ => Err(PayloadError::new("several fields have this JSON name").within(key)),
        }
    }

    /// Whether null is a value of the field, as in Protobuf's own JSON, and not its absence.
    fn takes_null(&self, field: &Field) -> bool {
        let is_single = !matches!(field.label, Label::Repeated { .. });
        let has_null = match field.kind {
            Kind::Message(inner) => self.descriptors.messages[inner].google_name() == Some("Value"),
            kind => self.is_null_enum(kind),
        };
        self.mismatch.is_some() && is_single && has_null
    }

    fn is_null_enum(&self, kind: Kind) -> bool {
        let enums = &self.descriptors.enums;
        matches!(kind, Kind::Enum(position) if enums[position].numbers.keys().eq(["NULL_VALUE"]))
    }

    fn members<'j>(
        &mut self,
        message: &Message,
        members: impl IntoIterator<Item = (&'j str, &'j Value)>,
        depth: usize,
    ) -> Result<Vec<u8>, PayloadError> {
        let depth = descend(depth)?;
        let mut given = Vec::new();
        let mut numbers = BTreeSet::new();
        for (key, value) in members {
            let field = self.find(message, key)?;
            if !numbers.insert(field.number) {
                return Err(PayloadError::new("the field is given twice").within(&field.name));
            }
            if !value.is_null() || self.takes_null(field) {
                given.push((field, value));
            }
        }
        given.sort_by_key(|(field, _)| field.number);

        let mut oneofs = BTreeSet::new();
        let mut out = Vec::new();
        for (field, value) in given {
            let written = match field.label {
                Label::Oneof(oneof) if !oneofs.insert(oneof) => {
                    Err(PayloadError::new("another field of the same oneof is set"))
                }
                _ => self.field(&mut out, field, value, depth),
            };
            written.map_err(|error| error.within(&field.name))?;
        }
        Ok(out)
    }

    fn field(
        &mut self,
        out: &mut Vec<u8>,
        field: &Field,
        json: &Value,
        depth: usize,
    ) -> Result<(), PayloadError> {
        match (field.label, field.kind) {
            (Label::Repeated { is_packed: true }, kind) if kind.wire_type() != WireType::Bytes => {
                let mut packed = Vec::new();
                for item in scalar::array(json)? {
                    wire::put_value(&mut packed, self.number(kind, item)?);
                }
                wire::put(out, field.number, Wire::Bytes(&packed));
            }
            (Label::Repeated { .. }, _) => self.items(out, field, json, depth)?,
            _ if json.is_array() && self.descriptors.is_listable_map(field) => {
                self.items(out, field, json, depth)?;
            }
            (Label::Map, Kind::Message(entry)) => {
                let parts = &self.descriptors.messages[entry].fields;
                let depth = descend(depth)?;
                for (key, value) in scalar::object(json)? {
                    let mut entry = Vec::new();
                    for (part, json) in parts.iter().zip([&json!(key), value]) {
                        let written = self.value(&mut entry, part, json, depth);
                        written.map_err(|error| error.within(key))?;
                    }
                    wire::put(out, field.number, Wire::Bytes(&entry));
                }
            }
            _ => self.value(out, field, json, depth)?,
        }
        Ok(())
    }

    /// Encodes each item of a list as one occurrence of `field`.
    fn items(
        &mut self,
        out: &mut Vec<u8>,
        field: &Field,
        json: &Value,
        depth: usize,
    ) -> Result<(), PayloadError> {
        for (index, item) in scalar::array(json)?.iter().enumerate() {
            let written = self.value(out, field, item, depth);
            written.map_err(|error| error.within(&index.to_string()))?;
        }
        Ok(())
    }

    fn value(
        &mut self,
        out: &mut Vec<u8>,
        field: &Field,
        json: &Value,
        depth: usize,
    ) -> Result<(), PayloadError> {
        let value = match field.kind {
            Kind::String => Wire::Bytes(scalar::string(json)?.as_bytes()),
            Kind::Bytes => Wire::Bytes(&json_forms::bytes(json)?),
            Kind::Message(inner) => {
                Wire::Bytes(&self.message(&self.descriptors.messages[inner], json, depth)?)
            }
            kind => self.number(kind, json)?,
        };
        wire::put(out, field.number, value);
        Ok(())
    }

    /// Encodes a value that has no length. The value may be quoted, as the keys of maps are.
    fn number(&self, kind: Kind, json: &Value) -> Result<Wire<'static>, PayloadError> {
        if json.is_null() && self.is_null_enum(kind) {
            return Ok(Wire::Varint(0));
        }
        if let (Kind::Enum(position), Some(name)) = (kind, json.as_str())
            && name.parse::<i32>().is_err()
        {
            let number = self.descriptors.enums[position]
                .numbers
                .get(name)
                .ok_or_else(|| PayloadError::new("the enum has no such value"))?;
            return Ok(Wire::Varint(*number as u64));
        }

        let unquoted = json.as_str().and_then(|text| {
            let number = text.parse().map(Value::Number);
            number.or_else(|_| text.parse().map(Value::Bool)).ok()
        });
        let json = unquoted.as_ref().unwrap_or(json);
        let whole = match kind {
            Kind::Double | Kind::Float => None,
            _ => json_forms::whole_number(json),
        };
        let json = whole.as_ref().unwrap_or(json);

        Ok(match kind {
            Kind::Double => Wire::Fixed64(scalar::double(json)?.to_bits()),
            Kind::Float => Wire::Fixed32(scalar::float(json)?.to_bits()),
            Kind::Int64 => Wire::Varint(integer::<i64>(json)? as u64),
            Kind::Uint32 => Wire::Varint(integer::<u32>(json)?.into()),
            Kind::Uint64 => Wire::Varint(integer(json)?),
            Kind::Sint32 => Wire::Varint(zigzag(integer::<i32>(json)?.into())),
            Kind::Sint64 => Wire::Varint(zigzag(integer(json)?)),
            Kind::Fixed32 => Wire::Fixed32(integer(json)?),
            Kind::Fixed64 => Wire::Fixed64(integer(json)?),
            Kind::Sfixed32 => Wire::Fixed32(integer::<i32>(json)? as u32),
            Kind::Sfixed64 => Wire::Fixed64(integer::<i64>(json)? as u64),
            Kind::Bool => Wire::Varint(scalar::boolean(json)?.into()),
            _ => Wire::Varint(integer::<i32>(json)? as u64),
        })
    }
}
