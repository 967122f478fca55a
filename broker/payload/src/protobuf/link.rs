//! Resolves the imports and type names of parsed `.proto` files.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Descriptors, Field, Kind, Label, Message,
    parse::{ParsedFile, ParsedMessage, parse, qualify},
    well_known,
};
use crate::{SchemaError, Source, SourceFile, error::quote};

/// The messages and enums of all files, by their full names.
pub(super) type Symbols = BTreeMap<String, Kind>;

/// Returns the paths that a `.proto` file imports, without the built-in `google/protobuf/` files.
pub fn imports(file: &SourceFile) -> Result<Vec<String>, SchemaError> {
    let parsed = parse(&file.name, file.content())?;
    let paths: BTreeSet<_> = parsed.imports.iter().map(|(path, _)| *path).collect();
    let own = paths
        .into_iter()
        .filter(|path| well_known::text(path).is_none());
    Ok(own.map(str::to_owned).collect())
}

/// Returns the texts of the built-in files that a schema imports, directly or not, by their paths.
fn built_in_imports(files: &[ParsedFile<'_>]) -> Result<BTreeMap<String, String>, SchemaError> {
    let mut built_in = BTreeMap::new();
    for file in files {
        for (path, line) in &file.imports {
            let mut waiting = vec![(*path).to_owned()];
            while let Some(path) = waiting.pop() {
                if built_in.contains_key(&path) || files.iter().any(|given| given.name == path) {
                    continue;
                }

                let reason = format!("the import `{}` was not found", quote(&path));
                let text = well_known::text(&path)
                    .or_else(|| well_known::unreferenced(&path))
                    .ok_or_else(|| SchemaError::new(file.name, *line, reason))?;

                let imports = parse(&path, &text)?.imports;
                waiting.extend(imports.into_iter().map(|(import, _)| import.to_owned()));
                built_in.insert(path, text);
            }
        }
    }
    Ok(built_in)
}

/// Parses the files of a schema, and passes them to `then`, followed by the built-in files that
/// they import.
pub(super) fn with_parsed<T>(
    source: &Source,
    then: impl FnOnce(Vec<ParsedFile<'_>>) -> Result<T, SchemaError>,
) -> Result<T, SchemaError> {
    let parsed = source
        .files
        .iter()
        .map(|file| parse(&file.name, file.content()));
    let mut files: Vec<_> = parsed.collect::<Result<_, _>>()?;
    let built_in = built_in_imports(&files)?;
    for (path, text) in &built_in {
        files.push(parse(path, text)?);
    }
    then(files)
}

pub(crate) fn compile(source: &Source) -> Result<Descriptors, SchemaError> {
    source.in_dependency_order()?;
    with_parsed(source, |files| link_files(files, source.message.as_deref()))
}

fn link_files(
    files: Vec<ParsedFile<'_>>,
    wanted: Option<&str>,
) -> Result<Descriptors, SchemaError> {
    let symbols = symbols(&files)?;
    let mut descriptors = Descriptors {
        root: root(&files[0], wanted)?,
        ..Descriptors::default()
    };

    // `protoc` and Java count differently behind a map. If both name a message, `protoc` wins,
    // because the broker's own prefixes count as `protoc` does.
    for (position, message) in files[0].messages.iter().enumerate() {
        if !message.is_entry() {
            let indexed = &mut descriptors.indexed;
            indexed.insert(message.indexes.clone(), position);
            indexed
                .entry(message.declared_indexes.clone())
                .or_insert(position);
        }
    }
    let root = &files[0].messages[descriptors.root];
    descriptors.is_root_behind_map = root.indexes != root.declared_indexes;

    for file in files {
        for message in &file.messages {
            descriptors.messages.push(link(&file, message, &symbols)?);
        }
        descriptors
            .enums
            .extend(file.enums.into_iter().map(|parsed| parsed.values));
    }

    Ok(descriptors)
}

pub(super) fn symbols(files: &[ParsedFile<'_>]) -> Result<Symbols, SchemaError> {
    let mut symbols = Symbols::new();
    let mut message_kinds = (0..).map(Kind::Message);
    let mut enum_kinds = (0..).map(Kind::Enum);
    for file in files {
        let messages = file
            .messages
            .iter()
            .map(|parsed| (&parsed.name, parsed.line));
        let enums = file.enums.iter().map(|parsed| (&parsed.name, parsed.line));
        let types = messages
            .zip(&mut message_kinds)
            .chain(enums.zip(&mut enum_kinds));
        for ((name, line), kind) in types {
            if symbols.insert(qualify(file.package, name), kind).is_some() {
                let reason = format!("`{}` is defined twice", quote(name));
                return Err(SchemaError::new(file.name, line, reason));
            }
        }
    }
    Ok(symbols)
}

/// Finds the wanted message, whose name may leave out the package.
fn root(file: &ParsedFile<'_>, wanted: Option<&str>) -> Result<usize, SchemaError> {
    let wanted = wanted.map(|name| name.trim_start_matches('.'));
    let found = file.messages.iter().position(|message| match wanted {
        Some(name) => message.name == name || qualify(file.package, &message.name) == name,
        None => message.indexes == [0],
    });

    found.ok_or_else(|| {
        let names: Vec<_> = file
            .messages
            .iter()
            .filter(|message| message.indexes.len() == 1)
            .map(|message| message.name.as_str())
            .collect();
        let mut reason = "the file has no message".to_owned();
        if let Some(name) = wanted
            && !names.is_empty()
        {
            reason += &format!(" `{}`; it has {}", quote(name), quote(&names.join(", ")));
        }
        SchemaError::new(file.name, 1, reason)
    })
}

/// Looks for a type from the innermost scope outwards, and returns it with its full name.
pub(super) fn resolve<'a>(
    symbols: &'a Symbols,
    mut scope: &str,
    name: &str,
) -> Option<(&'a String, &'a Kind)> {
    if let Some(absolute) = name.strip_prefix('.') {
        return symbols.get_key_value(absolute);
    }
    loop {
        let found = symbols.get_key_value(&qualify(scope, name));
        if found.is_some() || scope.is_empty() {
            return found;
        }
        scope = scope.rsplit_once('.').map_or("", |(outer, _)| outer);
    }
}

fn link(
    file: &ParsedFile<'_>,
    parsed: &ParsedMessage<'_>,
    symbols: &Symbols,
) -> Result<Message, SchemaError> {
    let name = qualify(file.package, &parsed.name);
    let mut fields = BTreeMap::new();
    let mut names = BTreeSet::new();
    for field in &parsed.fields {
        let error = |reason| SchemaError::new(file.name, field.line, reason);
        let number = field.number;
        let type_name = &field.type_name.text;
        let kind = Kind::scalar(type_name)
            .or_else(|| Some(*resolve(symbols, &name, type_name)?.1))
            .ok_or_else(|| error(format!("unknown type `{}`", quote(type_name))))?;

        if !names.insert(field.name) {
            return Err(error(format!("`{}` is defined twice", quote(field.name))));
        }
        let linked = Field {
            name: field.name.to_owned(),
            json_name: field.json_name.map(Box::from),
            number,
            label: field.label,
            kind,
        };
        if fields.insert(number, linked).is_some() {
            return Err(error(format!("the field number {number} is used twice")));
        }
    }

    for range in &parsed.reserved {
        let first = u32::try_from(*range.start()).unwrap_or(0);
        if let Some((number, _)) = fields.range(first..).next()
            && range.contains(&i64::from(*number))
        {
            let reason = format!("the message uses the reserved field number {number}");
            return Err(SchemaError::new(file.name, parsed.line, reason));
        }
    }

    let required = fields
        .values()
        .filter(|field| field.label == Label::Required);
    Ok(Message {
        name,
        indexes: parsed.indexes.clone(),
        required: required.map(|field| field.number).collect(),
        fields: fields.into_values().collect(),
    })
}
