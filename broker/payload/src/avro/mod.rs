//! Avro: the compiled form of a schema.
//!
//! In JSON, a union is the value of its branch without a wrapper, so that a nullable field has the
//! same path as any other. A logical type appears as its underlying type.

mod parse;
mod read;
mod write;

use std::sync::Arc;

use serde_json::Value;

pub(crate) use self::{
    parse::{compile, is_schema, names},
    read::{check, decode},
    write::encode,
};

/// A position in [`Types::all`].
type TypeId = usize;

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
    Bytes,
    String,
    Fixed(u64),
    Enum(Arc<[String]>),
    Array(TypeId),
    Map(TypeId),
    Union(Vec<TypeId>),
    Record(Arc<[Field]>),
}

#[derive(Debug)]
struct Field {
    name: String,
    type_id: TypeId,
    default: Option<Value>,
}
