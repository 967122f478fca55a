//! Looks up the fields of a payload for conditions, columns and plots. The module does no I/O.
//!
//! A value can have two paths. One in a Protobuf `Struct` is at `object.fields.t.number_value` and
//! at `object.t`, and one in a named branch of an Avro union is at `action.valve` and at
//! `action.Close.valve`. One in a map of a registry's Protobuf schema is at `tags.site` and at
//! `tags.0.value`. The payload is decoded in another form only if the first form does not do.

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
    /// The payload with its Protobuf maps as lists of entries.
    entries: OnceCell<Option<Value>>,
}

fn is_scalar(value: &Value) -> bool {
    !value.is_object() && !value.is_array()
}

/// Whether a number in `path` also makes sense as the key of a map, as in `slots.0` if the keys are
/// numbers. Such a path must not find another key's value in a payload that lacks the key.
fn may_name_a_key(entries: &Value, path: &str) -> bool {
    let splits = path
        .match_indices('.')
        .map(|(dot, _)| (&path[..dot], &path[dot + 1..]));
    splits.chain([(path, ".")]).any(|(start, rest)| {
        payload::field(entries, start).is_some_and(|entry| {
            payload::number(&entry["key"]).is_some()
                && payload::field(&entry["value"], rest).is_some()
        })
    })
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
            entries: OnceCell::new(),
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
            first.or(second).or_else(|| self.by_position(path))
        }
    }

    /// Returns the value at a path that names an entry of a Protobuf map by its position.
    fn by_position(&self, path: &str) -> Option<&Value> {
        let has_position = path.split('.').any(|name| name.parse::<usize>().is_ok());
        if self.encoding != Encoding::Protobuf || !has_position {
            return None;
        }

        let decode = || Some(self.decoder.decode_as(self.stored, Form::Entries)?.1);
        let entries = self.entries.get_or_init(decode).as_ref()?;
        if may_name_a_key(entries, path) {
            return None;
        }
        payload::field(entries, path)
    }
}
