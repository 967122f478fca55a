//! Looks up the fields of a payload for conditions, columns and plots. The module does no I/O.
//!
//! A value can have two paths. One in a Protobuf `Struct` is at `object.fields.t.number_value` and
//! at `object.t`, and one in a named branch of an Avro union is at `action.valve` and at
//! `action.Close.valve`. The payload is decoded in the second form only if the first does not do.

use std::cell::OnceCell;

use mainstem_admin_types::operator::Encoding;
use mainstem_payload::Form;
use serde_json::Value;

use super::{
    decoder::{Decoder, Stored},
    payload,
};

pub(super) struct Fields<'a> {
    decoder: &'a Decoder,
    stored: Stored<'a>,
    encoding: Encoding,
    unnamed: Value,
    natural: OnceCell<Option<Value>>,
}

fn is_scalar(value: &Value) -> bool {
    !value.is_object() && !value.is_array()
}

/// Decodes a payload of `encoding` in the natural form. Returns `None` for the encodings that have
/// only one form.
pub(super) fn natural(decoder: &Decoder, stored: Stored<'_>, encoding: Encoding) -> Option<Value> {
    let has_forms = matches!(encoding, Encoding::Protobuf | Encoding::Avro);
    let (_, value) = has_forms.then(|| decoder.decode_as(stored, Form::Natural))??;
    Some(value)
}

impl<'a> Fields<'a> {
    /// Returns `None` if the payload has no fields.
    pub(super) fn new(decoder: &'a Decoder, stored: Stored<'a>) -> Option<Self> {
        let (encoding, unnamed) = decoder.decode_as(stored, Form::Unnamed)?;
        Some(Self {
            decoder,
            stored,
            encoding,
            unnamed,
            natural: OnceCell::new(),
        })
    }

    pub(super) fn is_guess(&self) -> bool {
        self.encoding.is_guess()
    }

    /// Returns the value at `path`. A whole `Struct` or union looks as it does in the shown payload.
    pub(super) fn get(&self, path: &str) -> Option<&Value> {
        // A guess never stands for the whole payload.
        if path == "." && self.is_guess() {
            return None;
        }

        let first = payload::field(&self.unnamed, path);
        if first.is_some_and(is_scalar) {
            return first;
        }
        let decode = || natural(self.decoder, self.stored, self.encoding);
        let natural = self.natural.get_or_init(decode).as_ref();
        let second = natural.and_then(|value| payload::field(value, path));
        if self.encoding == Encoding::Avro || second.is_some_and(is_scalar) {
            second.or(first)
        } else {
            first.or(second)
        }
    }
}
