//! Estimates the memory of a compiled Avro schema.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Type, Types};
use crate::limits::{OBJECT_BYTES, VALUE_BYTES, names_bytes};

fn value_bytes(value: &Value) -> usize {
    let inner_bytes = match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(value_bytes).sum(),
        Value::Object(members) => {
            let values_bytes: usize = members.values().map(value_bytes).sum();
            OBJECT_BYTES + names_bytes(members.keys()) + values_bytes
        }
        _ => 0,
    };
    VALUE_BYTES + inner_bytes
}

impl Types {
    pub(crate) fn memory_bytes(&self) -> usize {
        // The uses of a named type share its definition.
        let mut counted = BTreeSet::new();
        let of_type = |of: &Type| match of {
            Type::Fixed(name, ..) if counted.insert(name.clone()) => name.len(),
            Type::Enum(name, symbols) if counted.insert(name.clone()) => {
                name.len() + names_bytes(symbols.iter())
            }
            Type::Record(name, fields) if counted.insert(name.clone()) => {
                let defaults = fields.iter().filter_map(|field| field.default.as_ref());
                let defaults_bytes: usize = defaults.map(value_bytes).sum();
                name.len() + names_bytes(fields.iter().map(|field| &field.name)) + defaults_bytes
            }
            _ => 0,
        };
        self.all.len() * VALUE_BYTES + self.all.iter().map(of_type).sum::<usize>()
    }
}
