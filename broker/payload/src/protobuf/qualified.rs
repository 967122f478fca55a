//! Converts between a `.proto` file and the form in which serializers register it.
//!
//! Serializers register what `protoc` has made of a file. That has no comments, and each type has
//! its full name. Python's also has a nested message for each map. Karapace compares the spelling of
//! types, and rejects a producer whose spelling differs from the subject's. So this module edits the
//! text into the same form, and leaves everything else, such as options, as it is.

use std::{collections::BTreeMap, ops::Range};

use super::{
    Kind, Label,
    link::{Symbols, resolve, symbols, with_parsed},
    parse::{ParsedField, ParsedFile, ParsedMessage, TypeName, qualify},
    without_comments,
};
use crate::{SOURCE_BYTES_MAX, SchemaError, Source};

/// The spelling of a map.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Maps {
    /// A repeated nested message, as Python's serializer registers a map.
    Expanded,
    /// `map<K, V>`, as Java's serializer registers a map.
    Kept,
}

/// Returns the name that `protoc` gives to the entry of a map: `DeviceTagsEntry` for `device_tags`.
fn entry_name(field: &str) -> String {
    let mut name = String::new();
    for word in field.split('_') {
        let mut letters = word.chars();
        name.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        name.extend(letters);
    }
    name + "Entry"
}

/// Returns each file's text as Python's serializer would register it, and as Java's would. Returns
/// no text if the full names alone exceed the size of a schema.
pub(crate) fn qualified_texts(source: &Source) -> Result<Vec<[String; 2]>, SchemaError> {
    with_parsed(source, |files| {
        let symbols = symbols(&files)?;
        let mut bytes_left = 2 * SOURCE_BYTES_MAX;
        let texts = source.files.iter().zip(&files).map(|(file, parsed)| {
            let mut text = |maps| {
                let edits = edits(parsed, &symbols, maps, &mut bytes_left)?;
                Some(without_comments(&apply(file.content(), edits)))
            };
            Some([text(Maps::Expanded)?, text(Maps::Kept)?])
        });
        Ok(texts.collect::<Option<_>>().unwrap_or_default())
    })
}

/// Returns the spans of a file's type names, each with the text that replaces it.
fn edits(
    file: &ParsedFile<'_>,
    symbols: &Symbols,
    maps: Maps,
    bytes_left: &mut usize,
) -> Option<Vec<(Range<usize>, String)>> {
    let messages = file.messages.iter();
    let by_name: BTreeMap<_, _> = messages.map(|message| (&message.name, message)).collect();
    let label = if file.is_proto3 { "" } else { "optional " };
    let mut edits = Vec::new();
    for message in file.messages.iter().filter(|message| !message.is_entry()) {
        let scope = qualify(file.package, &message.name);
        let full = |name: &TypeName| match resolve(symbols, &scope, &name.text) {
            Some((full, _)) if Kind::scalar(&name.text).is_none() => format!(".{full}"),
            _ => name.text.clone(),
        };
        for field in &message.fields {
            let entry = by_name.get(&qualify(&message.name, &field.type_name.text));
            let text = match entry.map(|entry| &entry.fields[..]) {
                Some([key, value]) if field.label == Label::Map => {
                    let key = &key.type_name.text;
                    let value = full(&value.type_name);
                    let name = entry_name(field.name);
                    if maps == Maps::Kept || symbols.contains_key(&qualify(&scope, &name)) {
                        format!("map<{key}, {value}>")
                    } else {
                        format!(
                            "message {name} {{ option map_entry = true; {label}{key} key = 1; \
                             {label}{value} value = 2; }} repeated .{scope}.{name} "
                        )
                    }
                }
                _ => full(&field.type_name),
            };
            *bytes_left = bytes_left.checked_sub(text.len())?;
            edits.push((field.type_name.span.clone(), text));
        }
    }
    Some(edits)
}

fn apply(text: &str, mut edits: Vec<(Range<usize>, String)>) -> String {
    edits.sort_by_key(|(span, _)| span.start);
    let mut edited = String::new();
    let mut position = 0;
    for (span, replacement) in edits {
        edited.push_str(&text[position..span.start]);
        edited.push_str(&replacement);
        position = span.end;
    }
    edited + &text[position..]
}

/// Makes maps of the maps that a registry has expanded. Karapace drops the option `map_entry`, so
/// the signs are the entry's fields, and the entry's name, which must be spelled in full.
pub(super) fn restore_maps(file: &mut ParsedFile<'_>) {
    let mut entries = BTreeMap::new();
    // A nested message is listed before its parent.
    for position in 0..file.messages.len() {
        let scope = qualify(file.package, &file.messages[position].name);
        let mut restored = Vec::new();
        for field in &mut file.messages[position].fields {
            if let Label::Repeated { .. } = field.label
                && let Some(entry) = entries.get(&field.type_name.text)
                && field.type_name.text == format!(".{scope}.{}", entry_name(field.name))
            {
                field.label = Label::Map;
                restored.push(*entry);
            }
        }
        for entry in restored {
            let entry: &mut ParsedMessage<'_> = &mut file.messages[entry];
            for field in &mut entry.fields {
                field.label = Label::Implicit;
            }
        }
        if is_key_and_value(&file.messages[position].fields) {
            entries.insert(format!(".{scope}"), position);
        }
    }
}

fn is_key_and_value(fields: &[ParsedField<'_>]) -> bool {
    let names = fields.iter().map(|field| (field.name, field.number));
    let is_single =
        |field: &ParsedField<'_>| matches!(field.label, Label::Implicit | Label::Optional);
    names.eq([("key", 1), ("value", 2)])
        && fields.iter().all(is_single)
        && fields[0].type_name.is_map_key()
}
