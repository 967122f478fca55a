//! Decodes a Protobuf payload to JSON.
//!
//! The JSON serves searches and plots, so it differs from Protobuf's own mapping: fields keep their
//! declared names, 64-bit integers are numbers, and a proto3 field that is absent shows its zero.
//! A field that the schema lacks appears under its number.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::{Descriptors, Field, Kind, Label, Message, json_forms, numbers};
use crate::{
    Form, PayloadError,
    limits::{Budget, OBJECT_BYTES, VALUE_BYTES, descend},
    scalar,
    wire::{Fields, Wire, unzigzag},
};

struct Decoder<'a> {
    descriptors: &'a Descriptors,
    form: Form,
    memory: Budget,
}

pub(crate) fn decode(
    descriptors: &Descriptors,
    message: &Message,
    bare: &[u8],
    form: Form,
) -> Result<Value, PayloadError> {
    let mut decoder = Decoder {
        descriptors,
        form,
        memory: Budget::memory(),
    };
    decoder.memory.spend(bare.len())?;
    decoder.message(message, &[Wire::Bytes(bare)], 0)
}

fn content<'a>(wire: &Wire<'a>) -> &'a [u8] {
    match wire {
        Wire::Bytes(bytes) => bytes,
        _ => &[],
    }
}

fn repeats_a_key(entries: &[Value]) -> bool {
    let mut keys = BTreeSet::new();
    entries
        .iter()
        .any(|entry| !keys.insert(entry["key"].to_string()))
}

impl Decoder<'_> {
    /// Decodes a message. Protobuf merges the `parts` of a message that occurs several times.
    fn message(
        &mut self,
        message: &Message,
        parts: &[Wire<'_>],
        depth: usize,
    ) -> Result<Value, PayloadError> {
        let depth = descend(depth)?;
        self.memory
            .spend(OBJECT_BYTES + message.fields.len() * size_of::<Vec<Wire<'_>>>())?;

        let mut object = Map::new();
        let mut occurrences = vec![Vec::new(); message.fields.len()];
        let mut oneof_members = BTreeMap::new();
        for next in parts.iter().map(content).flat_map(Fields::new) {
            let (number, wire) = next?;
            let Some(position) = message.position(number) else {
                numbers::add(&mut object, number, wire, &mut self.memory, depth)?;
                continue;
            };

            let field = &message.fields[position];
            if let Label::Oneof(oneof) = field.label
                && let Some(former) = oneof_members.insert(oneof, position)
                && former != position
            {
                occurrences[former].clear();
            }
            let collected = field.each_value(wire, |value| {
                occurrences[position].push(value);
                self.memory.spend(size_of::<Wire<'_>>())
            });
            collected.map_err(|error| error.within(&field.name))?;
        }

        for (field, values) in message.fields.iter().zip(&occurrences) {
            let value = self.field(field, values, depth);
            if let Some(value) = value.map_err(|error| error.within(&field.name))? {
                self.memory.spend(VALUE_BYTES + field.name.len())?;
                object.insert(field.name.clone(), value);
            }
        }

        Ok(match self.form {
            Form::Natural => json_forms::natural(message, object),
            Form::Shown | Form::Unnamed | Form::RepeatedKeys => object.into(),
        })
    }

    /// Returns `None` for an absent field that has no implicit value.
    fn field(
        &mut self,
        field: &Field,
        values: &[Wire<'_>],
        depth: usize,
    ) -> Result<Option<Value>, PayloadError> {
        let has_zero = field.label == Label::Implicit && !matches!(field.kind, Kind::Message(_));
        let items = values
            .chunks(1)
            .map(|item| self.value(field.kind, item, depth));
        Ok(Some(match field.label {
            Label::Repeated { .. } => items.collect::<Result<_, _>>()?,
            Label::Map => {
                let entries = items.collect::<Result<_, _>>()?;
                self.map(field, entries)
            }
            _ if values.is_empty() && !has_zero => return Ok(None),
            _ => self.value(field.kind, values, depth)?,
        }))
    }

    /// Returns a map as the list of its `entries`, or as an object, where a key's last entry counts.
    fn map(&self, field: &Field, entries: Vec<Value>) -> Value {
        let wants_list = self.form == Form::RepeatedKeys && repeats_a_key(&entries);
        if wants_list && self.descriptors.is_listable_map(field) {
            return entries.into();
        }

        let mut object = Map::new();
        for mut entry in entries {
            let key = match entry["key"].take() {
                Value::String(text) => text,
                other => other.to_string(),
            };
            object.insert(key, entry["value"].take());
        }
        object.into()
    }

    /// Decodes one value. The last occurrence of a scalar counts, and no occurrence means zero.
    fn value(
        &mut self,
        kind: Kind,
        occurrences: &[Wire<'_>],
        depth: usize,
    ) -> Result<Value, PayloadError> {
        self.memory.spend(size_of::<Value>())?;
        let descriptors = self.descriptors;
        let last = occurrences.last().unwrap_or(&Wire::Varint(0));
        let bits = match *last {
            Wire::Varint(bits) | Wire::Fixed64(bits) => bits,
            Wire::Fixed32(bits) => bits.into(),
            Wire::Bytes(_) => 0,
        };

        Ok(match kind {
            Kind::Double => scalar::from_double(f64::from_bits(bits)),
            Kind::Float => scalar::from_float(f32::from_bits(bits as u32)),
            Kind::Int32 | Kind::Sfixed32 => (bits as i32).into(),
            Kind::Int64 | Kind::Sfixed64 => (bits as i64).into(),
            Kind::Uint32 | Kind::Fixed32 => (bits as u32).into(),
            Kind::Uint64 | Kind::Fixed64 => bits.into(),
            Kind::Sint32 => unzigzag((bits as u32).into()).into(),
            Kind::Sint64 => unzigzag(bits).into(),
            Kind::Bool => (bits != 0).into(),
            Kind::String => scalar::utf8(content(last))?.into(),
            Kind::Bytes => scalar::from_bytes(content(last)),
            Kind::Enum(position) => match descriptors.enums[position].names.get(&(bits as i32)) {
                Some(name) => {
                    self.memory.spend(name.len())?;
                    name.as_str().into()
                }
                None => (bits as i32).into(),
            },
            Kind::Message(position) => {
                self.message(&descriptors.messages[position], occurrences, depth)?
            }
        })
    }
}
