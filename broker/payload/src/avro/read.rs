//! Checks and decodes Avro's binary encoding.
//!
//! A null or an empty record takes no bytes, so a few bytes can declare any number of them. Each
//! value therefore costs steps, and no declared count is trusted for an allocation.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::{Decimal, Type, TypeId, Types, union::Chooser};
use crate::{
    Form, PayloadError,
    limits::{Budget, OBJECT_BYTES, VALUE_BYTES, VISIT_STEPS, descend},
    scalar, wire,
};

struct Reader<'a> {
    types: &'a Types,
    rest: &'a [u8],
    steps: Budget,
    /// The memory left for the decoded value. `None` if the reader only checks, and builds nothing.
    memory: Option<Budget>,
    form: Form,
    /// `None` unless the reader finds out which unions must name their branch.
    chooser: Option<Chooser<'a>>,
    /// The unions that name their branch, each by the number of unread bytes at its start.
    named: BTreeSet<usize>,
}

pub(crate) fn check(types: &Types, bare: &[u8]) -> Result<(), PayloadError> {
    Reader::new(types, bare, Form::Unnamed).root().map(drop)
}

pub(crate) fn decode(types: &Types, bare: &[u8], form: Form) -> Result<Value, PayloadError> {
    let form = match form {
        // These differ from the shown form only in Protobuf.
        Form::RepeatedKeys => Form::Shown,
        other => other,
    };

    let decoder = |form| Reader {
        memory: Some(Budget::memory()),
        ..Reader::new(types, bare, form)
    };
    let mut reader = decoder(form);
    if form == Form::Natural {
        // Both forms name the same branches, so that they have the same paths.
        let mut shown = decoder(Form::Shown);
        shown.root()?;
        reader.named = shown.named;
    }
    reader.root()
}

impl<'a> Reader<'a> {
    fn new(types: &'a Types, bare: &'a [u8], form: Form) -> Self {
        Self {
            types,
            rest: bare,
            steps: Budget::steps(bare),
            memory: None,
            form,
            chooser: (form == Form::Shown).then(|| Chooser::new(types, Budget::steps(bare))),
            named: BTreeSet::new(),
        }
    }

    fn root(&mut self) -> Result<Value, PayloadError> {
        let value = self.value(self.types.root, 0)?;
        if !self.rest.is_empty() {
            return Err(PayloadError::new(
                "the payload continues after the Avro value",
            ));
        }
        Ok(value)
    }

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
        let length =
            u64::try_from(self.long()?).map_err(|_| PayloadError::new("a length is negative"))?;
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
        let value = self
            .value(type_id, descend(depth)?)
            .map_err(|error| error.within(name))?;
        self.build(VALUE_BYTES + name.len(), || {
            drop(object.insert(name.to_owned(), value))
        })
    }

    fn binary(&mut self, bytes: &[u8], decimal: Option<Decimal>) -> Result<Value, PayloadError> {
        let decimal = if self.form == Form::Shown {
            None
        } else {
            decimal
        };
        self.build(bytes.len(), || {
            let number = decimal.and_then(|decimal| decimal.number(bytes));
            number.unwrap_or_else(|| scalar::from_bytes(bytes))
        })
    }

    fn union(&mut self, branches: &'a [TypeId], depth: usize) -> Result<Value, PayloadError> {
        let position = self.rest.len();
        let branch = *self.choice(branches)?;
        if self.memory.is_none() {
            return self.value(branch, depth);
        }
        let value = self.value(branch, depth)?;
        if let Some(chooser) = &mut self.chooser
            && chooser.needs_name(branches, branch, &value, depth)
        {
            self.named.insert(position);
        }
        if !self.named.contains(&position) {
            return Ok(value);
        }
        let name = self.types.all[branch].name();
        self.build(OBJECT_BYTES + name.len(), || {
            Value::from_iter([(name, value)])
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
            Type::Bytes(decimal) => {
                let bytes = self.bytes()?;
                self.binary(bytes, *decimal)
            }
            Type::Fixed(_, size, decimal) => {
                let bytes = wire::take(&mut self.rest, *size)?;
                self.binary(bytes, *decimal)
            }
            Type::String => {
                let text = scalar::utf8(self.bytes()?)?;
                self.build(text.len(), || text.into())
            }
            Type::Enum(_, symbols) => {
                let symbol = self.choice(symbols)?;
                self.build(symbol.len(), || symbol.as_str().into())
            }
            Type::Union(branches) => self.union(branches, depth),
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
            Type::Record(_, fields) => {
                let mut object = self.build(OBJECT_BYTES, Map::new)?;
                for field in fields.iter() {
                    self.member(&mut object, &field.name, field.type_id, depth)?;
                }
                Ok(object.into())
            }
        }
    }
}
