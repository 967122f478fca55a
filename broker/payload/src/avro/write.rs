//! Encodes JSON in Avro's binary encoding.
//!
//! The JSON has the shown form, with bytes in base64, or is Avro's own JSON, in which every union
//! names its branch and each byte is one character. A text such as `abcd` is valid in both. So JSON
//! that the reader could have shown is in the shown form. Other JSON has its bytes read as
//! characters only if none of them are valid base64, and something shows that they are no mistake.

use serde_json::Value;

use super::{
    Decimal, Field, Type, TypeId, Types,
    union::{Choice, Chooser, no_branch},
};
use crate::{
    PayloadError,
    limits::{Budget, VALUE_BYTES, VISIT_STEPS, descend},
    scalar, wire,
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Dialect {
    Shown,
    Avro,
    /// A field's default, whose bytes are characters, and whose unions take the first fit.
    Default,
}

struct Writer<'a, 'c> {
    types: &'a Types,
    chooser: &'c mut Chooser<'a>,
    out: Vec<u8>,
    /// The bound on defaults that expand. `None` if the writer only tries a branch, which costs
    /// the chooser's steps.
    memory: Option<Budget>,
    dialect: Dialect,
    findings: Findings,
}

/// The signs of its dialect that the JSON has given.
#[derive(Default)]
struct Findings {
    /// True if a union names its branch without need.
    has_redundant_name: bool,
    is_ambiguous: bool,
    has_characters_as_bytes: bool,
    /// True if bytes that were read as characters are valid base64 too.
    has_base64: bool,
    /// True if bytes are unlike base64, or if a union with only one type besides null names it.
    is_surely_avro: bool,
}

pub(crate) fn encode(types: &Types, json: &Value) -> Result<Vec<u8>, PayloadError> {
    let mut chooser = Chooser::new(types, Budget::most_steps());
    let mut attempt = |dialect| {
        let mut writer = Writer::new(&mut chooser, Some(Budget::memory()), dialect);
        let outcome = writer.value(types.root, json, 0);
        (outcome.map(|()| writer.out), writer.findings)
    };
    let (shown, findings) = attempt(Dialect::Shown);
    if findings.is_ambiguous || (shown.is_ok() && !findings.has_redundant_name) {
        return shown;
    }
    match attempt(Dialect::Avro) {
        (Ok(_), findings) if findings.has_base64 => Err(PayloadError::new(
            "the bytes may be base64 or characters; use base64, and name only ambiguous branches",
        )),
        (Ok(avro), findings) if findings.is_surely_avro || !findings.has_characters_as_bytes => {
            Ok(avro)
        }
        _ => shown,
    }
}

/// Fails unless `json`, in the shown form, fits the type of a branch.
pub(super) fn try_branch(
    chooser: &mut Chooser<'_>,
    branch: TypeId,
    json: &Value,
    depth: usize,
) -> Result<(), PayloadError> {
    Writer::new(chooser, None, Dialect::Shown).value(branch, json, depth)
}

/// Whether a text may be base64 with a mistake, such as missing padding or the URL-safe alphabet.
fn resembles_base64(text: &str) -> bool {
    let is_digit = |next: char| next.is_ascii_alphanumeric() || "+/-_=".contains(next);
    let mut words = text.split_ascii_whitespace().peekable();
    words.peek().is_some() && words.all(|word| word.chars().all(is_digit))
}

/// Whether a text was probably meant as a number, although it may also be valid as bytes.
fn resembles_number(text: &str) -> bool {
    let number = text.trim().replace(',', ".").parse::<f64>();
    number.is_ok_and(f64::is_finite)
}

impl<'a, 'c> Writer<'a, 'c> {
    fn new(chooser: &'c mut Chooser<'a>, memory: Option<Budget>, dialect: Dialect) -> Self {
        Self {
            types: chooser.types,
            chooser,
            out: Vec::new(),
            memory,
            dialect,
            findings: Findings::default(),
        }
    }

    fn spend(&mut self, amount: usize) -> Result<(), PayloadError> {
        let budget = self.memory.as_mut().unwrap_or(&mut self.chooser.steps);
        budget.spend(amount)
    }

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

    /// Reads the value of the type `bytes`, or of a `fixed` of `size` bytes.
    fn binary(
        &mut self,
        json: &Value,
        size: Option<u64>,
        decimal: Option<Decimal>,
    ) -> Result<Vec<u8>, PayloadError> {
        if self.dialect != Dialect::Default
            && let Some(decimal) = decimal
        {
            match json {
                Value::Number(number) => return decimal.bytes(number, size),
                // A branch that is only tried must fit, or the text would go to another branch.
                Value::String(text) if self.memory.is_some() && resembles_number(text) => {
                    return Err(PayloadError::new("write a decimal's number without quotes"));
                }
                _ => {}
            }
        }
        if self.dialect == Dialect::Shown {
            return scalar::bytes(json);
        }

        let text = scalar::string(json)?;
        if self.dialect == Dialect::Avro && !text.is_empty() {
            self.findings.has_characters_as_bytes = true;
            // A text with the size of a `fixed` is too short to be its base64.
            self.findings.has_base64 |= size.is_none() && scalar::bytes(json).is_ok();
            self.findings.is_surely_avro |= !resembles_base64(text);
        }

        let bytes: Result<Vec<u8>, _> = text.chars().map(u8::try_from).collect();
        bytes.map_err(|_| PayloadError::new("a character of the bytes is above U+00FF"))
    }

    fn value(&mut self, type_id: TypeId, json: &Value, depth: usize) -> Result<(), PayloadError> {
        let visit = self.memory.as_ref().map_or(VISIT_STEPS, |_| VALUE_BYTES);
        self.spend(visit + json.as_str().map_or(0, str::len))?;
        match &self.types.all[type_id] {
            Type::Null => json
                .as_null()
                .ok_or_else(|| PayloadError::new("expected null"))?,
            Type::Boolean => self.out.push(scalar::boolean(json)?.into()),
            Type::Int => self.long(scalar::integer::<i32>(json)?.into()),
            Type::Long => self.long(scalar::integer(json)?),
            Type::Float => self.out.extend(scalar::float(json)?.to_le_bytes()),
            Type::Double => self.out.extend(scalar::double(json)?.to_le_bytes()),
            Type::Bytes(decimal) => {
                let bytes = self.binary(json, None, *decimal)?;
                self.bytes(&bytes);
            }
            Type::String => self.bytes(scalar::string(json)?.as_bytes()),
            Type::Fixed(_, size, decimal) => {
                let bytes = self.binary(json, Some(*size), *decimal)?;
                if bytes.len() as u64 != *size {
                    return Err(PayloadError::new(format!("expected {size} bytes")));
                }
                self.out.extend(bytes);
            }
            Type::Enum(_, symbols) => {
                self.spend(symbols.len())?;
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
                    self.spend(key.len())?;
                    self.bytes(key.as_bytes());
                    let written = self.value(*value_type, value, descend(depth)?);
                    written.map_err(|error| error.within(key))?;
                }
                self.long(0);
            }
            Type::Union(branches) => self.union(branches, json, depth)?,
            Type::Record(_, fields) => self.record(fields, json, depth)?,
        }
        Ok(())
    }

    fn union(
        &mut self,
        branches: &[TypeId],
        json: &Value,
        depth: usize,
    ) -> Result<(), PayloadError> {
        self.spend(branches.len())?;
        let choice = match self.dialect {
            Dialect::Shown => self.chooser.choose(branches, json, depth)?,
            Dialect::Avro if !json.is_null() => {
                self.findings.is_surely_avro |= self.types.is_optional(branches);
                return self.named_branch(branches, json, depth);
            }
            Dialect::Avro | Dialect::Default => return self.first_fit(branches, json, depth),
        };
        match choice {
            // An ambiguous value counts as a fit, or an outer union would take another branch.
            _ if self.memory.is_none() => Ok(()),
            Choice::Ambiguous(one, other) => {
                self.findings.is_ambiguous = true;
                Err(self.types.ambiguity(one, other))
            }
            Choice::Bare(branch) => self.branch(branches, branch, json, depth),
            Choice::Named => self.named_branch(branches, json, depth),
            Choice::Redundant => {
                self.findings.has_redundant_name = true;
                self.named_branch(branches, json, depth)
            }
        }
    }

    fn branch(
        &mut self,
        branches: &[TypeId],
        branch: TypeId,
        json: &Value,
        depth: usize,
    ) -> Result<(), PayloadError> {
        self.long(
            branches
                .iter()
                .take_while(|other| **other != branch)
                .count() as i64,
        );
        self.value(branch, json, depth)
    }

    fn named_branch(
        &mut self,
        branches: &[TypeId],
        json: &Value,
        depth: usize,
    ) -> Result<(), PayloadError> {
        let (branch, inner) = self
            .types
            .unwrap_name(branches, json)
            .ok_or_else(no_branch)?;
        self.branch(branches, branch, inner, depth)
    }

    fn first_fit(
        &mut self,
        branches: &[TypeId],
        json: &Value,
        depth: usize,
    ) -> Result<(), PayloadError> {
        let start = self.out.len();
        for (index, branch) in (0..).zip(branches) {
            self.long(index);
            match self.value(*branch, json, depth) {
                Err(error) if !error.is_limit() => self.out.truncate(start),
                outcome => return outcome,
            }
        }
        Err(no_branch())
    }

    fn record(&mut self, fields: &[Field], json: &Value, depth: usize) -> Result<(), PayloadError> {
        let object = scalar::object(json)?;
        for name in object.keys() {
            self.spend(fields.len())?;
            if fields.iter().all(|field| field.name != *name) {
                return Err(PayloadError::unknown(name));
            }
        }

        let dialect = self.dialect;
        for field in fields {
            let given = object.get(&field.name);
            let value = given
                .or(field.default.as_ref())
                .ok_or_else(|| PayloadError::missing(&field.name))?;

            self.dialect = given.map_or(Dialect::Default, |_| dialect);
            let written = self.value(field.type_id, value, descend(depth)?);
            self.dialect = dialect;
            written.map_err(|error| error.within(&field.name))?;
        }
        Ok(())
    }
}
