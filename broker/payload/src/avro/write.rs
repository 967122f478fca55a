//! Encodes JSON in Avro's binary encoding. A union takes the most exact branch that fits the value.

use serde_json::Value;

use super::{Field, Type, TypeId, Types};
use crate::{
    PayloadError,
    limits::{Budget, VALUE_BYTES, descend},
    scalar, wire,
};

struct Writer<'a> {
    types: &'a Types,
    out: Vec<u8>,
    /// The bound on defaults that expand, and on the attempts at the branches of unions.
    budget: Budget,
    /// True inside a field's default, where Avro writes each byte as one character.
    is_default: bool,
}

pub(crate) fn encode(types: &Types, json: &Value) -> Result<Vec<u8>, PayloadError> {
    let mut writer = Writer {
        types,
        out: Vec::new(),
        budget: Budget::memory(),
        is_default: false,
    };
    writer.value(types.root, json, 0)?;
    Ok(writer.out)
}

impl Writer<'_> {
    fn long(&mut self, number: i64) {
        wire::put_varint(&mut self.out, wire::zigzag(number));
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.long(bytes.len() as i64);
        self.out.extend(bytes);
    }

    /// Begins the only block of an array or a map. An empty one has no block.
    fn block(&mut self, count: usize) {
        if count > 0 {
            self.long(count as i64);
        }
    }

    fn binary(&self, json: &Value) -> Result<Vec<u8>, PayloadError> {
        if self.is_default {
            let bytes: Result<Vec<u8>, _> =
                scalar::string(json)?.chars().map(u8::try_from).collect();
            return bytes
                .map_err(|_| PayloadError::new("the default has a character above U+00FF"));
        }
        scalar::bytes(json)
    }

    fn value(&mut self, type_id: TypeId, json: &Value, depth: usize) -> Result<(), PayloadError> {
        self.budget
            .spend(VALUE_BYTES + json.as_str().map_or(0, str::len))?;
        match &self.types.all[type_id] {
            Type::Null => json
                .as_null()
                .ok_or_else(|| PayloadError::new("expected null"))?,
            Type::Boolean => self.out.push(scalar::boolean(json)?.into()),
            Type::Int => self.long(scalar::integer::<i32>(json)?.into()),
            Type::Long => self.long(scalar::integer(json)?),
            Type::Float => self.out.extend(scalar::float(json)?.to_le_bytes()),
            Type::Double => self.out.extend(scalar::double(json)?.to_le_bytes()),
            Type::Bytes => self.bytes(&self.binary(json)?),
            Type::String => self.bytes(scalar::string(json)?.as_bytes()),
            Type::Fixed(size) => {
                let bytes = self.binary(json)?;
                if bytes.len() as u64 != *size {
                    return Err(PayloadError::new(format!("expected {size} bytes")));
                }
                self.out.extend(bytes);
            }
            Type::Enum(symbols) => {
                self.budget.spend(symbols.len())?;
                let index = symbols.iter().position(|symbol| json == symbol);
                self.long(
                    index.ok_or_else(|| PayloadError::new("the enum has no such value"))? as i64,
                );
            }
            Type::Array(item_type) => {
                let items = scalar::array(json)?;
                self.block(items.len());
                for (index, item) in items.iter().enumerate() {
                    let written = self.value(*item_type, item, descend(depth)?);
                    written.map_err(|error| error.within(&index.to_string()))?;
                }
                self.long(0);
            }
            Type::Map(value_type) => {
                let entries = scalar::object(json)?;
                self.block(entries.len());
                for (key, value) in entries {
                    self.budget.spend(key.len())?;
                    self.bytes(key.as_bytes());
                    let written = self.value(*value_type, value, descend(depth)?);
                    written.map_err(|error| error.within(key))?;
                }
                self.long(0);
            }
            Type::Union(branches) => self.union(branches, json, depth)?,
            Type::Record(fields) => self.record(fields, json, depth)?,
        }
        Ok(())
    }

    fn union(
        &mut self,
        branches: &[TypeId],
        json: &Value,
        depth: usize,
    ) -> Result<(), PayloadError> {
        let start = self.out.len();
        let mut failure = PayloadError::new("no type of the union fits");
        self.budget.spend(branches.len())?;
        let mut ranked: Vec<_> = (0..).zip(branches).collect();
        ranked.sort_by_key(|(_, branch)| match self.types.all[**branch] {
            _ if self.is_default => 0,
            Type::Double => 1,
            Type::Float | Type::Bytes | Type::Fixed(_) => 2,
            _ => 0,
        });
        for (index, branch) in ranked {
            self.long(index);
            match self.value(*branch, json, depth) {
                Ok(()) => return Ok(()),
                Err(error) if error.is_limit() => return Err(error),
                Err(_) if matches!(self.types.all[*branch], Type::Null) => {}
                Err(error) => failure = error,
            }
            self.out.truncate(start);
        }
        Err(failure)
    }

    fn record(&mut self, fields: &[Field], json: &Value, depth: usize) -> Result<(), PayloadError> {
        let object = scalar::object(json)?;
        for name in object.keys() {
            self.budget.spend(fields.len())?;
            if fields.iter().all(|field| field.name != *name) {
                return Err(PayloadError::unknown(name));
            }
        }
        let was_default = self.is_default;
        for field in fields {
            let given = object.get(&field.name);
            let value = given.or(field.default.as_ref());
            let value = value.ok_or_else(|| PayloadError::missing(&field.name))?;
            self.is_default = was_default || given.is_none();
            let written = self.value(field.type_id, value, descend(depth)?);
            self.is_default = was_default;
            written.map_err(|error| error.within(&field.name))?;
        }
        Ok(())
    }
}
