//! Avro: the compiled form of a schema.
//!
//! In JSON, a union is the value of its branch without a wrapper, so that a nullable field has the
//! same path as any other. Only a record or map that does not tell its branch is wrapped in the
//! branch's name. A logical type appears as its underlying type.

mod decimal;
mod parse;
mod read;
mod size;
mod union;
mod write;

use std::sync::Arc;

use serde_json::Value;

use self::decimal::Decimal;
pub(crate) use self::{
    parse::{compile, is_schema, names},
    read::{check, decode},
    write::encode,
};

/// A position in [`Types::all`].
type TypeId = usize;
/// The name of a type with its namespace.
type FullName = Arc<str>;

#[derive(Debug)]
pub(crate) struct Types {
    all: Vec<Type>,
    root: TypeId,
}

/// A type. Each use of a named type is a clone that shares the definition.
#[derive(Debug, Clone)]
enum Type {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes(Option<Decimal>),
    String,
    Fixed(FullName, u64, Option<Decimal>),
    Enum(FullName, Arc<[String]>),
    Array(TypeId),
    Map(TypeId),
    Union(Vec<TypeId>),
    Record(FullName, Arc<[Field]>),
}

#[derive(Debug)]
struct Field {
    name: String,
    type_id: TypeId,
    default: Option<Value>,
}

impl Type {
    /// Returns the name that Avro's JSON gives to this type as the branch of a union.
    fn name(&self) -> &str {
        match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Int => "int",
            Self::Long => "long",
            Self::Float => "float",
            Self::Double => "double",
            Self::Bytes(_) => "bytes",
            Self::String => "string",
            Self::Array(_) => "array",
            Self::Map(_) => "map",
            Self::Union(_) => "union",
            Self::Fixed(name, ..) | Self::Enum(name, _) | Self::Record(name, _) => name,
        }
    }
}
