//! Checks, decodes and encodes payloads by a Protobuf, Avro or JSON schema. The crate does no I/O.
//!
//! A [`Source`] is the text of a schema with all its references, and a [`Schema`] is its compiled
//! form. A payload is *bare* as a device sends it, and *framed* behind Confluent's prefix.
//!
//! Schemas and payloads are both users' input, and checks run on the path of a publish. So every
//! recursion has a limit, and all work that is not linear in the payload draws on a budget.

mod avro;
mod error;
mod frame;
mod json_file;
mod json_schema;
mod limits;
mod missing;
mod protobuf;
mod registry;
mod scalar;
mod source;
pub mod wire;

use serde_json::Value;

pub use self::{
    error::{PayloadError, SchemaError},
    frame::{ID_PREFIX_BYTES, evident_prefix_len, framed_id, prefix_len},
    limits::{FILES_MAX, SOURCE_BYTES_MAX},
    missing::MissingReference,
    protobuf::{decode_by_numbers, imports, is_built_in},
    registry::{RegistryEntry, RegistryForm},
    source::{Format, Source, SourceFile},
};

/// A compiled schema.
#[derive(Debug)]
pub struct Schema(Compiled);

#[derive(Debug)]
enum Compiled {
    Protobuf(protobuf::Descriptors),
    Avro(avro::Types),
    Json(json_schema::Rules),
}

/// The degree to which a schema describes a valid payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fit {
    Exact,
    /// The Protobuf payload has fields that the schema lacks, so another version may fit better.
    UnknownFields,
}

/// The JSON that a payload is decoded to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// The form that the tools print, and that [`Schema::encode`] takes back.
    Shown,
    /// Like [`Self::Shown`], but an Avro decimal is a number, and no union names its branch.
    Unnamed,
    /// Like [`Self::Shown`], but an Avro decimal is a number, and a Protobuf `Struct`, `Value` or
    /// `ListValue` is the JSON that it stands for.
    Natural,
    /// Like [`Self::Shown`], but a Protobuf map that repeats a key is a list of its entries.
    RepeatedKeys,
}

impl Schema {
    /// Compiles a schema. References are resolved only among the files of `source`.
    pub fn compile(source: &Source) -> Result<Self, SchemaError> {
        source.validate()?;
        let schema = Self(match source.format {
            Format::Protobuf => Compiled::Protobuf(protobuf::compile(source)?),
            Format::Avro => Compiled::Avro(avro::compile(source)?),
            Format::Json => Compiled::Json(json_schema::compile(source)?),
        });
        // A schema that exceeds a limit on the smallest payload would make every message invalid.
        let smallest: &[u8] = if source.format == Format::Json {
            b"{}"
        } else {
            b""
        };
        if schema.check(smallest).is_err_and(|error| error.is_limit()) {
            let reason = "the schema contains itself, or is nested too deeply";
            return Err(SchemaError::new(&source.files[0].name, 1, reason));
        }
        Ok(schema)
    }

    pub fn format(&self) -> Format {
        match self.0 {
            Compiled::Protobuf(_) => Format::Protobuf,
            Compiled::Avro(_) => Format::Avro,
            Compiled::Json(_) => Format::Json,
        }
    }

    /// The approximate size of the compiled schema in memory.
    pub fn memory_bytes(&self) -> usize {
        match &self.0 {
            Compiled::Protobuf(descriptors) => descriptors.memory_bytes(),
            Compiled::Avro(types) => types.memory_bytes(),
            Compiled::Json(rules) => rules.memory_bytes(),
        }
    }

    /// Returns the full name of the Protobuf message, or `None` for the other formats.
    pub fn message(&self) -> Option<&str> {
        match &self.0 {
            Compiled::Protobuf(descriptors) => Some(&descriptors.root().name),
            _ => None,
        }
    }

    /// Whether a map precedes the nested Protobuf message, so that clients differ about its indexes.
    pub fn is_behind_map(&self) -> bool {
        matches!(&self.0, Compiled::Protobuf(descriptors) if descriptors.is_root_behind_map)
    }

    /// Checks a bare payload. No value is built for Protobuf and Avro.
    pub fn check(&self, bare: &[u8]) -> Result<Fit, PayloadError> {
        match &self.0 {
            Compiled::Protobuf(descriptors) => return protobuf::check(descriptors, bare),
            Compiled::Avro(types) => avro::check(types, bare)?,
            Compiled::Json(rules) => json_schema::check(rules, bare)?,
        }
        Ok(Fit::Exact)
    }

    /// Whether this schema may forbid a payload that `older` admits. Always false for Avro, where
    /// only one version applies.
    pub fn may_be_stricter_than(&self, older: &Self) -> bool {
        match (&self.0, &older.0) {
            (Compiled::Protobuf(new), Compiled::Protobuf(old)) => {
                protobuf::may_be_stricter(new, old)
            }
            (Compiled::Json(new), Compiled::Json(old)) => json_schema::may_be_stricter(new, old),
            _ => false,
        }
    }

    /// Whether a valid bare payload has fields, of which the schema names none.
    pub fn knows_no_field_of(&self, bare: &[u8]) -> bool {
        match &self.0 {
            Compiled::Protobuf(descriptors) => {
                let mut fields = wire::Fields::new(bare).map_while(Result::ok);
                let root = descriptors.root();
                !bare.is_empty() && fields.all(|(number, _)| root.position(number).is_none())
            }
            Compiled::Avro(_) => false,
            Compiled::Json(rules) => {
                json_schema::parse(bare).is_ok_and(|value| rules.name_no_property_of(&value))
            }
        }
    }

    /// Decodes a bare payload. A payload that fails [`Self::check`] may still be decodable.
    pub fn decode(&self, bare: &[u8]) -> Result<Value, PayloadError> {
        self.decode_as(bare, Form::Shown)
    }

    /// Like [`Self::decode`], in any form.
    pub fn decode_as(&self, bare: &[u8], form: Form) -> Result<Value, PayloadError> {
        match &self.0 {
            Compiled::Protobuf(descriptors) => {
                protobuf::decode(descriptors, descriptors.root(), bare, form)
            }
            Compiled::Avro(types) => avro::decode(types, bare, form),
            Compiled::Json(_) => json_schema::parse(bare),
        }
    }

    /// Decodes a framed payload, whatever its id. The prefix selects the Protobuf message.
    pub fn decode_framed(&self, framed: &[u8], form: Form) -> Result<Value, PayloadError> {
        let mut indexes = Vec::new();
        let bare = frame::strip(self.format(), framed, |index| indexes.push(index))
            .ok_or_else(|| PayloadError::new("the prefix is malformed"))?;
        let Compiled::Protobuf(descriptors) = &self.0 else {
            return self.decode_as(bare, form);
        };

        let message = descriptors
            .by_indexes(&indexes)
            .ok_or_else(|| PayloadError::new("the prefix names no message"))?;
        protobuf::decode(descriptors, message, bare, form)
    }

    /// Encodes JSON as a valid bare payload. The JSON has the form that [`Self::decode`] returns,
    /// or the form that Protobuf or Avro specifies.
    pub fn encode(&self, json: &Value) -> Result<Vec<u8>, PayloadError> {
        let bare = match &self.0 {
            Compiled::Protobuf(descriptors) => protobuf::encode(descriptors, json)?,
            Compiled::Avro(types) => avro::encode(types, json)?,
            Compiled::Json(_) => json.to_string().into_bytes(),
        };
        self.check(&bare)?;
        Ok(bare)
    }

    /// Returns Confluent's prefix for this schema under the registry's `id`.
    pub fn prefix(&self, id: u32) -> Vec<u8> {
        match &self.0 {
            Compiled::Protobuf(descriptors) => frame::prefix(id, &descriptors.root().indexes),
            _ => frame::prefix(id, &[]),
        }
    }
}
