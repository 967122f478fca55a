//! Checks and decodes Avro's binary encoding.
//!
//! A null or an empty record takes no bytes, so a few bytes can declare any number of them. Each
//! value therefore costs steps, and no declared count is trusted for an allocation.

use serde_json::{Map, Value};

use super::{Type, TypeId, Types};
use crate::{
    PayloadError,
    limits::{Budget, OBJECT_BYTES, VALUE_BYTES, VISIT_STEPS, descend},
    scalar, wire,
};

struct Reader<'a> {
    types: &'a Types,
    rest: &'a [u8],
    steps: Budget,
    /// The memory left for the decoded value. `None` if the reader only checks, and builds nothing.
    memory: Option<Budget>,
}

pub(crate) fn check(types: &Types, bare: &[u8]) -> Result<(), PayloadError> {
    read(types, bare, None).map(drop)
}

pub(crate) fn decode(types: &Types, bare: &[u8]) -> Result<Value, PayloadError> {
    read(types, bare, Some(Budget::memory()))
}

fn read(types: &Types, bare: &[u8], memory: Option<Budget>) -> Result<Value, PayloadError> {
    let mut reader = Reader {
        types,
        rest: bare,
        steps: Budget::steps(bare),
        memory,
    };
    let value = reader.value(types.root, 0)?;
    if !reader.rest.is_empty() {
        return Err(PayloadError::new(
            "the payload continues after the Avro value",
        ));
    }
    Ok(value)
}

impl<'a> Reader<'a> {
    /// Calls `build`, which needs `bytes` of memory, unless the reader only checks.
    fn build<T: Default>(
        &mut self,
        bytes: usize,
        build: impl FnOnce() -> T,
    ) -> Result<T, PayloadError> {
        match &mut self.memory {
            Some(memory) => memory.spend(bytes).map(|()| build()),
            None => Ok(T::default()),
        }
    }

    fn long(&mut self) -> Result<i64, PayloadError> {
        wire::varint(&mut self.rest).map(wire::unzigzag)
    }

    fn bytes(&mut self) -> Result<&'a [u8], PayloadError> {
        let length = u64::try_from(self.long()?);
        let length = length.map_err(|_| PayloadError::new("a length is negative"))?;
        wire::take(&mut self.rest, length)
    }

    fn choice<T>(&mut self, choices: &'a [T]) -> Result<&'a T, PayloadError> {
        let chosen = usize::try_from(self.long()?)
            .ok()
            .and_then(|index| choices.get(index));
        chosen.ok_or_else(|| PayloadError::new("the index of an enum or a union is out of range"))
    }

    /// Calls `item` for each item in the blocks of an array or a map.
    fn blocks(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<(), PayloadError>,
    ) -> Result<(), PayloadError> {
        loop {
            let count = self.long()?;
            if count == 0 {
                return Ok(());
            }
            if count < 0 {
                // A negative count is followed by the block's size, which only serves to skip it.
                self.long()?;
            }
            for _ in 0..count.unsigned_abs() {
                item(self)?;
            }
        }
    }

    fn member(
        &mut self,
        object: &mut Map<String, Value>,
        name: &str,
        type_id: TypeId,
        depth: usize,
    ) -> Result<(), PayloadError> {
        let value = self.value(type_id, descend(depth)?);
        let value = value.map_err(|error| error.within(name))?;
        self.build(VALUE_BYTES + name.len(), || {
            drop(object.insert(name.to_owned(), value))
        })
    }

    fn value(&mut self, type_id: TypeId, depth: usize) -> Result<Value, PayloadError> {
        self.steps.spend(VISIT_STEPS)?;
        match &self.types.all[type_id] {
            Type::Null => Ok(Value::Null),
            Type::Boolean => match wire::array(&mut self.rest)? {
                [byte @ (0 | 1)] => Ok((byte == 1).into()),
                _ => Err(PayloadError::new("a boolean must be 0 or 1")),
            },
            Type::Int => scalar::integer::<i32>(&self.long()?.into()).map(Value::from),
            Type::Long => self.long().map(Value::from),
            Type::Float => {
                let number = f32::from_le_bytes(wire::array(&mut self.rest)?);
                self.build(0, || scalar::from_float(number))
            }
            Type::Double => Ok(scalar::from_double(f64::from_le_bytes(wire::array(
                &mut self.rest,
            )?))),
            Type::Bytes => {
                let bytes = self.bytes()?;
                self.build(bytes.len(), || scalar::from_bytes(bytes))
            }
            Type::Fixed(size) => {
                let bytes = wire::take(&mut self.rest, *size)?;
                self.build(bytes.len(), || scalar::from_bytes(bytes))
            }
            Type::String => {
                let text = scalar::utf8(self.bytes()?)?;
                self.build(text.len(), || text.into())
            }
            Type::Enum(symbols) => {
                let symbol = self.choice(symbols)?;
                self.build(symbol.len(), || symbol.as_str().into())
            }
            Type::Union(branches) => {
                let branch = self.choice(branches)?;
                self.value(*branch, depth)
            }
            Type::Array(item_type) => {
                let mut items = Vec::new();
                self.blocks(|reader| {
                    let item = reader.value(*item_type, descend(depth)?)?;
                    reader.build(VALUE_BYTES, || items.push(item))
                })?;
                Ok(Value::Array(items))
            }
            Type::Map(value_type) => {
                let mut object = self.build(OBJECT_BYTES, Map::new)?;
                self.blocks(|reader| {
                    let key = scalar::utf8(reader.bytes()?)?;
                    reader.member(&mut object, key, *value_type, depth)
                })?;
                Ok(object.into())
            }
            Type::Record(fields) => {
                let mut object = self.build(OBJECT_BYTES, Map::new)?;
                for field in fields.iter() {
                    self.member(&mut object, &field.name, field.type_id, depth)?;
                }
                Ok(object.into())
            }
        }
    }
}
