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
    parse::{ParsedFile, ParsedMessage, TypeName, parse, qualify},
    without_comments,
};
use crate::{SOURCE_BYTES_MAX, SchemaError, Source, SourceFile};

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
    let by_name: BTreeMap<_, _> = file
        .messages
        .iter()
        .map(|message| (&message.name, message))
        .collect();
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

/// Returns a file's text with `map<K, V>` for each map that a registry has expanded. Karapace drops
/// the option `map_entry`, so the signs are the entry's fields and its name, spelled in full. The map
/// takes the place of its entry, so that every message keeps its indexes.
pub(crate) fn with_maps(file: &SourceFile) -> Option<String> {
    let text = file.content();
    let parsed = parse(&file.name, text).ok()?;
    let mut entries = BTreeMap::new();
    let mut edits = Vec::new();

    // A nested message is listed before its parent.
    for message in &parsed.messages {
        let scope = format!(".{}", qualify(parsed.package, &message.name));
        for field in &message.fields {
            let type_name = &field.type_name;
            if let Some(span) = &field.repeated_span
                && type_name.text == qualify(&scope, &entry_name(field.name))
                && let Some((entry_span, map)) = entries.remove(&type_name.text)
            {
                let rest = &text[type_name.span.end..span.end];
                edits.push((entry_span, format!("{map}{rest}")));
                edits.push((span.clone(), String::new()));
            }
        }

        if let Some(map) = as_map(message) {
            entries.insert(scope, (message.span.clone(), map));
        }
    }

    (!edits.is_empty()).then(|| apply(text, edits))
}

/// Returns the type of the map whose entry `message` could be.
fn as_map(message: &ParsedMessage<'_>) -> Option<String> {
    let [key, value] = &message.fields[..] else {
        return None;
    };
    let is_single = |label| matches!(label, Label::Implicit | Label::Optional);
    let is_entry = (key.name, key.number, value.name, value.number) == ("key", 1, "value", 2)
        && is_single(key.label)
        && is_single(value.label)
        && key.type_name.is_map_key()
        && message.nested_count == 0;
    is_entry.then(|| format!("map<{}, {}>", key.type_name.text, value.type_name.text))
}
