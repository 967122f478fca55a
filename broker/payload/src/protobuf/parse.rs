//! Parses one `.proto` file in the syntax proto2 or proto3.
//!
//! Services, extensions and all options but `packed` and `json_name` do not affect a payload's
//! known fields, so the parser skips them.

use std::{
    collections::BTreeSet,
    ops::{Range, RangeInclusive},
};

use super::{Enum, Kind, Label, tokens::Tokens};
use crate::{
    SchemaError,
    limits::{DEPTH_MAX, NAME_BYTES_MAX},
    wire::FIELD_NUMBER_MAX,
};

/// The declarations of a file. The names of its types do not include the package yet.
#[derive(Default)]
pub(super) struct ParsedFile<'a> {
    pub(super) name: &'a str,
    pub(super) package: &'a str,
    pub(super) is_proto3: bool,
    /// The imported paths with their lines.
    pub(super) imports: Vec<(&'a str, usize)>,
    pub(super) messages: Vec<ParsedMessage<'a>>,
    pub(super) enums: Vec<ParsedEnum>,
}

#[derive(Default)]
pub(super) struct ParsedMessage<'a> {
    pub(super) name: String,
    pub(super) line: usize,
    /// The path to the message as `protoc` counts it: each map takes up an index.
    pub(super) indexes: Vec<usize>,
    /// The path as Confluent's Java clients count it, without maps. Empty for a map's entry.
    pub(super) declared_indexes: Vec<usize>,
    pub(super) fields: Vec<ParsedField<'a>>,
    pub(super) reserved: Vec<RangeInclusive<i64>>,
    /// The bytes of the file from `message` to the closing brace.
    pub(super) span: Range<usize>,
    pub(super) nested_count: usize,
    map_count: usize,
}

pub(super) struct ParsedEnum {
    pub(super) name: String,
    pub(super) line: usize,
    pub(super) values: Enum,
}

pub(super) struct ParsedField<'a> {
    pub(super) name: &'a str,
    pub(super) line: usize,
    pub(super) number: u32,
    pub(super) label: Label,
    pub(super) type_name: TypeName,
    /// The bytes of the file that declare a repeated field. `None` for any other field.
    pub(super) repeated_span: Option<Range<usize>>,
    pub(super) json_name: Option<&'a str>,
}

pub(super) struct TypeName {
    pub(super) text: String,
    /// The bytes of the file that name the type. For a map, they reach from `map` to `>`.
    pub(super) span: Range<usize>,
}

struct Parser<'a> {
    tokens: Tokens<'a>,
    file: ParsedFile<'a>,
}

pub(super) fn parse<'a>(name: &'a str, text: &'a str) -> Result<ParsedFile<'a>, SchemaError> {
    let mut parser = Parser {
        tokens: Tokens::new(name, text)?,
        file: ParsedFile {
            name,
            ..ParsedFile::default()
        },
    };
    let mut top = ParsedMessage::default();
    while parser.tokens.peek().is_some() {
        if !parser.declaration(&mut top)? {
            parser.file_statement()?;
        }
    }
    Ok(parser.file)
}

pub(super) fn qualify(scope: &str, name: &str) -> String {
    if scope.is_empty() {
        return name.to_owned();
    }
    format!("{scope}.{name}")
}

impl ParsedMessage<'_> {
    /// Whether the message is the entry of a `map`, and so is not declared in the file.
    pub(super) fn is_entry(&self) -> bool {
        self.declared_indexes.is_empty()
    }
}

impl TypeName {
    pub(super) fn is_map_key(&self) -> bool {
        !matches!(
            Kind::scalar(&self.text),
            None | Some(Kind::Double | Kind::Float | Kind::Bytes)
        )
    }
}

impl<'a> Parser<'a> {
    fn file_statement(&mut self) -> Result<(), SchemaError> {
        match self.tokens.next()? {
            "syntax" | "edition" => {
                self.tokens.expect("=")?;
                self.file.is_proto3 = match self.tokens.string()? {
                    "proto2" => false,
                    "proto3" => true,
                    other => {
                        return Err(self.tokens.unexpected("the syntax proto2 or proto3", other));
                    }
                };
            }
            "package" => {
                self.file.package = self.tokens.path()?;
                self.scoped("", self.file.package)?;
            }
            "import" => {
                if !self.tokens.accept("public") {
                    self.tokens.accept("weak");
                }
                self.file
                    .imports
                    .push((self.tokens.string()?, self.tokens.line));
            }
            "service" => return self.skip_block(),
            other => {
                return Err(self
                    .tokens
                    .unexpected("a declaration such as `message`", other));
            }
        }
        self.tokens.expect(";")
    }

    /// Parses a statement that both a file and a message can have. Returns false at any other.
    fn declaration(&mut self, parent: &mut ParsedMessage<'a>) -> Result<bool, SchemaError> {
        if self.tokens.accept("message") {
            self.message(parent)?;
        } else if self.tokens.accept("enum") {
            self.enumeration(&parent.name)?;
        } else if self.tokens.accept("extend") {
            self.skip_block()?;
        } else {
            return self.skip_option();
        }
        Ok(true)
    }

    fn skip_block(&mut self) -> Result<(), SchemaError> {
        self.tokens.path()?;
        self.tokens.expect("{")?;
        self.tokens.until("}").map(drop)
    }

    /// Skips an option or an empty statement. Returns false at any other statement.
    fn skip_option(&mut self) -> Result<bool, SchemaError> {
        if !self.tokens.accept("option") {
            return Ok(self.tokens.accept(";"));
        }
        let line = self.tokens.line;
        // A second `=` belongs to the next statement, which a missing `;` would hide.
        let skipped = self.tokens.until(";")?;
        if skipped.iter().filter(|token| **token == "=").count() != 1 {
            return Err(SchemaError::new(
                self.tokens.file,
                line,
                "expected `option NAME = VALUE;`",
            ));
        }
        Ok(true)
    }

    /// Reads the end of a field, of an enum's value or of ranges, and returns its options' tokens.
    fn options(&mut self) -> Result<Vec<&'a str>, SchemaError> {
        let mut options = Vec::new();
        if self.tokens.accept("[") {
            options = self.tokens.until("]")?;
        }
        self.tokens.expect(";")?;
        Ok(options)
    }

    /// Parses the list after `reserved` or `extensions`, and returns the numbers in it. The names
    /// in the list are added to `names`.
    fn ranges(
        &mut self,
        names: &mut BTreeSet<&'a str>,
    ) -> Result<Vec<RangeInclusive<i64>>, SchemaError> {
        let mut ranges = Vec::new();
        loop {
            if self
                .tokens
                .peek()
                .is_some_and(|token| token.starts_with(['"', '\'']))
            {
                names.insert(self.tokens.string()?);
            } else {
                let first = self.tokens.integer()?;
                let last = if !self.tokens.accept("to") {
                    first
                } else if self.tokens.accept("max") {
                    i32::MAX
                } else {
                    self.tokens.integer()?
                };
                ranges.push(first.into()..=last.into());
            }
            if !self.tokens.accept(",") {
                return self.options().map(|_| ranges);
            }
        }
    }

    fn scoped(&self, scope: &str, name: &str) -> Result<String, SchemaError> {
        if scope.len() + name.len() > NAME_BYTES_MAX {
            return Err(self
                .tokens
                .error(format!("a name has more than {NAME_BYTES_MAX} bytes")));
        }
        Ok(qualify(scope, name))
    }

    /// Creates the next nested message of `parent`.
    fn nest(
        &self,
        parent: &mut ParsedMessage<'a>,
        name: &str,
    ) -> Result<ParsedMessage<'a>, SchemaError> {
        if parent.indexes.len() == DEPTH_MAX {
            return Err(self
                .tokens
                .error(format!("nested deeper than {DEPTH_MAX} levels")));
        }
        let mut indexes = parent.indexes.clone();
        indexes.push(parent.nested_count);
        parent.nested_count += 1;
        Ok(ParsedMessage {
            name: self.scoped(&parent.name, name)?,
            line: self.tokens.line,
            indexes,
            ..ParsedMessage::default()
        })
    }

    fn message(&mut self, parent: &mut ParsedMessage<'a>) -> Result<(), SchemaError> {
        let start = self.tokens.span.start;
        let name = self.tokens.name()?;
        let declared_index = parent.nested_count - parent.map_count;
        let mut message = self.nest(parent, name)?;
        message.declared_indexes = [&parent.declared_indexes[..], &[declared_index]].concat();

        let mut reserved_names = BTreeSet::new();
        self.tokens.expect("{")?;
        while !self.tokens.accept("}") {
            if self.tokens.accept("reserved") || self.tokens.accept("extensions") {
                message.reserved.extend(self.ranges(&mut reserved_names)?);
            } else if self.tokens.accept("oneof") {
                self.oneof(&mut message)?;
            } else if self.tokens.accept("map") {
                self.map(&mut message)?;
            } else if !self.declaration(&mut message)? {
                let label = self.label()?;
                let label_start = self.tokens.span.start;
                let type_name = self.type_name()?;
                let mut field = self.field(label, type_name)?;
                if let Label::Repeated { .. } = label {
                    field.repeated_span = Some(label_start..self.tokens.span.end);
                }
                message.fields.push(field);
            }
        }

        for field in &message.fields {
            if reserved_names.contains(field.name) {
                let reason = "the field has a reserved name";
                return Err(SchemaError::new(self.tokens.file, field.line, reason));
            }
        }

        message.span = start..self.tokens.span.end;
        self.file.messages.push(message);
        Ok(())
    }

    fn label(&mut self) -> Result<Label, SchemaError> {
        if self.tokens.accept("optional") {
            Ok(Label::Optional)
        } else if self.tokens.accept("repeated") {
            Ok(Label::Repeated {
                is_packed: self.file.is_proto3,
            })
        } else if self.file.is_proto3 {
            Ok(Label::Implicit)
        } else if self.tokens.next()? == "required" {
            Ok(Label::Required)
        } else {
            Err(self
                .tokens
                .error("a proto2 field must be optional, required or repeated"))
        }
    }

    fn type_name(&mut self) -> Result<TypeName, SchemaError> {
        let mut name = self.tokens.path()?.to_owned();
        let start = self.tokens.span.start;
        // Formatters break a long name at a dot.
        while name.ends_with('.') || self.tokens.peek().is_some_and(|next| next.starts_with('.')) {
            name.push_str(self.tokens.path()?);
        }
        if name == "group" {
            return Err(self.tokens.error("groups are not supported"));
        }
        Ok(TypeName {
            text: self.scoped("", &name)?,
            span: start..self.tokens.span.end,
        })
    }

    /// Parses the part of a field that follows its type.
    fn field(
        &mut self,
        mut label: Label,
        type_name: TypeName,
    ) -> Result<ParsedField<'a>, SchemaError> {
        let name = self.tokens.name()?;
        let line = self.tokens.line;
        self.tokens.expect("=")?;
        let Ok(number @ 1..=FIELD_NUMBER_MAX) = u32::try_from(self.tokens.integer()?) else {
            return Err(self.tokens.error(format!(
                "a field number must be from 1 to {FIELD_NUMBER_MAX}"
            )));
        };

        let mut json_name = None;
        for option in self.options()?.windows(3) {
            if let ["json_name", "=", value] = option
                && value.starts_with(['"', '\''])
            {
                json_name = Some(&value[1..value.len() - 1]);
            }
            if let (["packed", "=", value], Label::Repeated { is_packed }) = (option, &mut label) {
                *is_packed = *value == "true";
            }
        }

        Ok(ParsedField {
            name,
            line,
            number,
            label,
            type_name,
            repeated_span: None,
            json_name,
        })
    }

    fn oneof(&mut self, message: &mut ParsedMessage<'a>) -> Result<(), SchemaError> {
        let label = Label::Oneof(message.fields.len());
        self.tokens.name()?;
        self.tokens.expect("{")?;
        while !self.tokens.accept("}") {
            if !self.skip_option()? {
                let type_name = self.type_name()?;
                message.fields.push(self.field(label, type_name)?);
            }
        }
        Ok(())
    }

    /// Parses a map. As in `protoc`, its entry is a nested message, which takes up an index.
    fn map(&mut self, message: &mut ParsedMessage<'a>) -> Result<(), SchemaError> {
        let start = self.tokens.span.start;
        self.tokens.expect("<")?;
        let key = self.type_name()?;
        if !key.is_map_key() {
            return Err(self
                .tokens
                .unexpected("an integer, bool or string as the key", &key.text));
        }
        self.tokens.expect(",")?;
        let value = self.type_name()?;
        self.tokens.expect(">")?;

        // No declared name can contain a space.
        let entry_type = TypeName {
            text: format!("entry {}", message.nested_count),
            span: start..self.tokens.span.end,
        };
        let mut entry = self.nest(message, &entry_type.text)?;
        message.map_count += 1;
        for (number, name, type_name) in [(1, "key", key), (2, "value", value)] {
            entry.fields.push(ParsedField {
                name,
                line: entry.line,
                number,
                label: Label::Implicit,
                type_name,
                repeated_span: None,
                json_name: None,
            });
        }

        self.file.messages.push(entry);
        message.fields.push(self.field(Label::Map, entry_type)?);
        Ok(())
    }

    fn enumeration(&mut self, scope: &str) -> Result<(), SchemaError> {
        let name = self.tokens.name()?;
        let name = self.scoped(scope, name)?;
        let line = self.tokens.line;

        let mut values = Enum::default();
        self.tokens.expect("{")?;
        while !self.tokens.accept("}") {
            if self.tokens.accept("reserved") {
                self.ranges(&mut BTreeSet::new())?;
            } else if !self.skip_option()? {
                let symbol = self.tokens.name()?;
                self.tokens.expect("=")?;
                let number = self.tokens.integer()?;
                if self.file.is_proto3 && values.names.is_empty() && number != 0 {
                    return Err(self
                        .tokens
                        .error("the first value of a proto3 enum must be 0"));
                }
                if values.numbers.insert(symbol.to_owned(), number).is_some() {
                    return Err(self.tokens.error("another value has this name"));
                }

                values
                    .names
                    .entry(number)
                    .or_insert_with(|| symbol.to_owned());
                self.options()?;
            }
        }

        self.file.enums.push(ParsedEnum { name, line, values });
        Ok(())
    }
}
