//! Encodes JSON as a Protobuf payload.
//!
//! A field that the JSON names is written even if it is zero. So a command such as `{"on":false}`
//! does not become an empty payload, which would clear a retained message.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Descriptors, Field, Kind, Label, Message};
use crate::{
    PayloadError,
    limits::{Budget, descend},
    scalar::{self, integer},
    wire::{self, Wire, WireType, zigzag},
};

struct Encoder<'a> {
    descriptors: &'a Descriptors,
    budget: Budget,
}

pub(crate) fn encode(descriptors: &Descriptors, json: &Value) -> Result<Vec<u8>, PayloadError> {
    let mut encoder = Encoder {
        descriptors,
        budget: Budget::memory(),
    };
    encoder.message(descriptors.root(), json, 0)
}

impl Encoder<'_> {
    fn message(
        &mut self,
        message: &Message,
        json: &Value,
        depth: usize,
    ) -> Result<Vec<u8>, PayloadError> {
        let depth = descend(depth)?;
        let mut given = Vec::new();
        for (name, value) in scalar::object(json)? {
            self.budget.spend(message.fields.len())?;
            let field = message.fields.iter().find(|field| field.name == *name);
            given.push((field.ok_or_else(|| PayloadError::unknown(name))?, value));
        }
        given.retain(|(_, value)| !value.is_null());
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
            (Label::Repeated { .. }, _) => {
                for (index, item) in scalar::array(json)?.iter().enumerate() {
                    let written = self.value(out, field, item, depth);
                    written.map_err(|error| error.within(&index.to_string()))?;
                }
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

    fn value(
        &mut self,
        out: &mut Vec<u8>,
        field: &Field,
        json: &Value,
        depth: usize,
    ) -> Result<(), PayloadError> {
        let value = match field.kind {
            Kind::String => Wire::Bytes(scalar::string(json)?.as_bytes()),
            Kind::Bytes => Wire::Bytes(&scalar::bytes(json)?),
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
        if let (Kind::Enum(position), Some(name)) = (kind, json.as_str()) {
            let number = self.descriptors.enums[position].numbers.get(name);
            let number = number.ok_or_else(|| PayloadError::new("the enum has no such value"))?;
            return Ok(Wire::Varint(*number as u64));
        }
        let unquoted = json.as_str().and_then(|text| {
            let number = text.parse().map(Value::Number);
            number.or_else(|_| text.parse().map(Value::Bool)).ok()
        });
        let json = unquoted.as_ref().unwrap_or(json);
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
