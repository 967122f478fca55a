//! Parses TOML one statement at a time, where a statement is a header or a key with its value.
//!
//! The `toml` crate holds all tokens, all events and a large tree at once, which takes up to 60 times
//! the size of the file. This module runs that crate's parser on each statement, keeps only a small
//! tree, and stops at the first fault or when the memory budget is used up.

use std::{borrow::Cow, iter::Peekable, vec};

use toml::value::Datetime;
use toml_parser::{
    Expected, ParseError, Raw, Source,
    decoder::ScalarKind,
    lexer::{Lexer, Token, TokenKind},
    parser::{Event, EventKind, RecursionGuard, ValidateWhitespace, parse_document},
};

use super::{
    budget::{MemoryBudget, TABLE_BYTES, TEXT_COPIES, VALUE_BYTES},
    document::{Mistake, Node, Value, mistake},
    tree::{Definition, Key, Table},
};

/// The maximum depth of nested values, and the maximum number of parts of a dotted key.
const DEPTH_MAX: u32 = 80;
/// The memory of a token and of its event, in lists that grow by doubling.
const TOKEN_BYTES: usize = size_of::<Token>() + 2 * size_of::<Event>();

struct Parser<'a> {
    source: Source<'a>,
    lexer: Lexer<'a>,
    /// The unread events of the current statement, without blanks, comments and commas.
    events: Peekable<vec::IntoIter<Event>>,
    /// The offset up to which lines are counted.
    offset: usize,
    /// The line of `offset`.
    line: usize,
    budget: &'a mut MemoryBudget,
}

/// Parses a file whose lines end with a line feed. An error does not quote the file.
pub(super) fn parse(text: &str, budget: &mut MemoryBudget) -> Result<Table, Mistake> {
    let source = Source::new(text);
    let mut parser = Parser {
        source,
        lexer: source.lex(),
        events: Vec::new().into_iter().peekable(),
        offset: 0,
        line: 1,
        budget,
    };

    let mut root = Table::new(Definition::Header);
    let mut table = &mut root;
    while parser.next_statement()? {
        if parser.skip(EventKind::StdTableOpen) {
            table = root.define(parser.key()?, parser.budget)?;
        } else if parser.skip(EventKind::ArrayTableOpen) {
            table = root.append(parser.key()?, parser.budget)?;
        } else {
            parser.pair(table)?;
        }
    }
    Ok(root)
}

fn describe(error: &ParseError) -> String {
    let expected: Vec<_> = error
        .expected()
        .unwrap_or_default()
        .iter()
        .filter_map(|expected| match expected {
            Expected::Literal("\n") => Some("newline".to_owned()),
            Expected::Literal(text) => Some(format!("`{text}`")),
            Expected::Description(text) => Some((*text).to_owned()),
            _ => None,
        })
        .collect();

    if expected.is_empty() {
        error.description().to_owned()
    } else {
        format!("{}, expected {}", error.description(), expected.join(", "))
    }
}

impl<'a> Parser<'a> {
    /// Moves to the next statement. Returns `false` at the end of the file.
    fn next_statement(&mut self) -> Result<bool, Mistake> {
        loop {
            let tokens = self.next_tokens()?;
            if tokens.is_empty() {
                return Ok(false);
            }

            let mut events = Vec::new();
            let mut keep = |event: Event| {
                use EventKind::{Comment, KeyValSep, Newline, ValueSep, Whitespace};
                if !matches!(
                    event.kind(),
                    Whitespace | Comment | Newline | KeyValSep | ValueSep
                ) {
                    events.push(event);
                }
            };
            let mut validated = ValidateWhitespace::new(&mut keep, self.source);
            let mut guarded = RecursionGuard::new(&mut validated, DEPTH_MAX);
            let mut error = None;
            parse_document(&tokens, &mut guarded, &mut error);
            self.check(error)?;

            if !events.is_empty() {
                events.shrink_to_fit();
                self.events = events.into_iter().peekable();
                return Ok(true);
            }
        }
    }

    /// Returns the tokens up to the next end of a line that is not inside a value.
    fn next_tokens(&mut self) -> Result<Vec<Token>, Mistake> {
        let mut tokens = Vec::new();
        let mut is_in_value = false;
        let mut depth = 0_usize;

        while let Some(token) = self.lexer.next() {
            if tokens.is_empty() {
                self.move_to(token.span().start());
            }
            tokens.push(token);
            self.budget.check(tokens.len() * TOKEN_BYTES, self.line)?;

            match token.kind() {
                TokenKind::Equals => is_in_value = true,
                TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket => depth += 1,
                TokenKind::RightSquareBracket | TokenKind::RightCurlyBracket => {
                    depth = depth.saturating_sub(1);
                }
                TokenKind::Newline if depth == 0 || !is_in_value => break,
                _ => {}
            }
        }

        tokens.shrink_to_fit();
        Ok(tokens)
    }

    /// Reads `key = value` into `table`.
    fn pair(&mut self, table: &mut Table) -> Result<(), Mistake> {
        let key = self.key()?;
        let node = self.value()?;
        table.insert(key, node.value, self.budget)
    }

    fn key(&mut self) -> Result<Key, Mistake> {
        let mut parents = Vec::new();
        let mut name = self.key_part()?;
        while self.skip(EventKind::KeySep) {
            parents.push(name);
            if parents.len() >= DEPTH_MAX as usize {
                return Err(self.invalid("the key has too many parts"));
            }
            name = self.key_part()?;
        }

        Ok(Key {
            parents,
            name,
            line: self.line,
        })
    }

    fn key_part(&mut self) -> Result<Box<str>, Mistake> {
        let (EventKind::SimpleKey, raw) = self.next_event()? else {
            return Err(self.invalid("expected a key"));
        };
        self.budget.charge(raw.len() * TEXT_COPIES, self.line)?;

        let mut name = Cow::Borrowed("");
        let mut error = None;
        raw.decode_key(&mut name, &mut error);
        self.check(error)?;
        Ok(name.into())
    }

    /// Reads a value, whose depth the parser has limited.
    fn value(&mut self) -> Result<Node, Mistake> {
        let (kind, raw) = self.next_event()?;
        let line = self.line;

        let value = match kind {
            EventKind::Scalar => Value::Text(self.scalar(raw)?),
            EventKind::ArrayOpen => Value::List(self.list()?),
            EventKind::InlineTableOpen => Value::Table(self.inline_table()?),
            _ => return Err(self.invalid("expected a value")),
        };
        Ok(Node { line, value })
    }

    fn list(&mut self) -> Result<Vec<Node>, Mistake> {
        self.budget.charge(VALUE_BYTES, self.line)?;

        let mut items = Vec::with_capacity(1);
        while !self.skip(EventKind::ArrayClose) {
            items.push(self.value()?);
        }
        Ok(items)
    }

    fn inline_table(&mut self) -> Result<Table, Mistake> {
        self.budget.charge(TABLE_BYTES, self.line)?;

        let mut table = Table::new(Definition::Inline);
        while !self.skip(EventKind::InlineTableClose) {
            self.pair(&mut table)?;
        }
        Ok(table)
    }

    /// Returns a scalar as text, with an integer in decimal.
    fn scalar(&mut self, raw: Raw<'a>) -> Result<String, Mistake> {
        let bytes = VALUE_BYTES + raw.len() * TEXT_COPIES;
        self.budget.charge(bytes, self.line)?;

        let mut text = Cow::Borrowed("");
        let mut error = None;
        let kind = raw.decode_scalar(&mut text, &mut error);
        self.check(error)?;

        Ok(match kind {
            ScalarKind::String | ScalarKind::Float => text.into_owned(),
            ScalarKind::Boolean(flag) => flag.to_string(),
            ScalarKind::Integer(radix) => match i128::from_str_radix(&text, radix.value()) {
                Ok(number) => number.to_string(),
                Err(_) => raw.as_str().replace('_', ""),
            },
            ScalarKind::DateTime => match text.parse::<Datetime>() {
                Ok(time) => time.to_string(),
                Err(error) => return Err(self.invalid(&error.to_string())),
            },
        })
    }

    /// Takes the statement's next event, and moves to its line.
    fn next_event(&mut self) -> Result<(EventKind, Raw<'a>), Mistake> {
        let event = self.events.next();
        let Some((event, raw)) = event.and_then(|event| Some((event, self.source.get(event)?)))
        else {
            return Err(self.invalid("the line is incomplete"));
        };

        self.move_to(event.span().start());
        Ok((event.kind(), raw))
    }

    /// Takes the next event if it is of this kind, and returns whether it was.
    fn skip(&mut self, kind: EventKind) -> bool {
        self.events.next_if(|event| event.kind() == kind).is_some()
    }

    /// Moves forward to the line of `offset`.
    fn move_to(&mut self, offset: usize) {
        if let Some(passed) = self.source.input().get(self.offset..offset) {
            self.line += passed.matches('\n').count();
            self.offset = offset;
        }
    }

    fn check(&mut self, error: Option<ParseError>) -> Result<(), Mistake> {
        let Some(error) = error else {
            return Ok(());
        };

        if let Some(span) = error.unexpected() {
            self.move_to(span.start());
        }
        Err(self.invalid(&describe(&error)))
    }

    /// Reports a fault of the current line, and names a character that an editor may have put there.
    fn invalid(&self, reason: &str) -> Mistake {
        let line = self
            .source
            .input()
            .lines()
            .nth(self.line - 1)
            .unwrap_or_default();
        let suspect = line
            .chars()
            .find(|one| matches!(one, '‘' | '’' | '“' | '”' | '\u{a0}'));
        let hint = match suspect {
            Some('\u{a0}') => "; the line has a no-break space",
            Some(_) => "; the line has curly quotes",
            None => "",
        };
        mistake(self.line, format!("invalid TOML: {reason}{hint}"))
    }
}

#[cfg(test)]
mod tests {
    use toml::de::{DeTable, DeValue};

    use super::*;

    fn converted(node: Node) -> toml::Value {
        match node.value {
            Value::Text(text) => text.into(),
            Value::List(items) | Value::Tables(items) => {
                Vec::from_iter(items.into_iter().map(converted)).into()
            }
            Value::Table(table) => {
                let entries = table.into_entries().into_iter();
                toml::Table::from_iter(entries.map(|(key, node)| (key, converted(node)))).into()
            }
        }
    }

    fn with_scalars_as_text(value: &DeValue<'_>) -> toml::Value {
        match value {
            DeValue::String(text) => text.as_ref().into(),
            DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
                .map_or_else(|_| number.to_string(), |number| number.to_string())
                .into(),
            DeValue::Float(number) => number.as_str().into(),
            DeValue::Boolean(flag) => flag.to_string().into(),
            DeValue::Datetime(time) => time.to_string().into(),
            DeValue::Array(items) => items
                .iter()
                .map(|item| with_scalars_as_text(item.get_ref()))
                .collect::<Vec<_>>()
                .into(),
            DeValue::Table(table) => table
                .iter()
                .map(|(key, value)| {
                    (
                        key.get_ref().to_string(),
                        with_scalars_as_text(value.get_ref()),
                    )
                })
                .collect::<toml::Table>()
                .into(),
        }
    }

    fn assert_reads_like_the_toml_crate(text: &str) {
        let ours = parse(text, &mut MemoryBudget::new(usize::MAX)).map(|table| {
            let value = Value::Table(table);
            converted(Node { line: 1, value })
        });
        let theirs = DeTable::parse(text)
            .map(|table| with_scalars_as_text(&DeValue::Table(table.into_inner())));
        assert_eq!(ours.ok(), theirs.ok(), "{text}");
    }

    #[test]
    fn tables_may_be_defined_and_extended_as_in_the_toml_crate() {
        let statements = [
            "[a]",
            "[a.b]",
            "[a.b.c]",
            "[[a]]",
            "[[a.b]]",
            "a = 1",
            "a.b = 1",
            "b = []",
            "b.c = 1",
            "b.c.d = 1",
            "b = { c.d = 1, c.e = 2 }",
        ];
        let count = statements.len();

        for number in 0..count.pow(4) {
            let picked = [0, 1, 2, 3].map(|place| statements[number / count.pow(place) % count]);
            assert_reads_like_the_toml_crate(&picked.join("\n"));
        }
    }

    #[test]
    fn a_file_with_any_character_removed_or_cut_off_reads_as_in_the_toml_crate() {
        let text = r#"# [ { "
            a . 'b' = [ 1_000, 0x1F, -1.5e3, ] # ]
            "c\u0041" = [
                [true], { d = 2026-01-31T08:00:00Z,
                    e.f = '''
            [x]''', e.g = {} }, # {
            ]
            [[ h . i ]]
            j = """\
                "ü" = [\n"""
            [h]
            k = 0b11"#;

        assert!(parse(text, &mut MemoryBudget::new(usize::MAX)).is_ok());
        for (at, character) in text.char_indices() {
            let (head, tail) = (&text[..at], &text[at + character.len_utf8()..]);
            assert_reads_like_the_toml_crate(head);
            assert_reads_like_the_toml_crate(&format!("{head}{tail}"));
        }
        for depth in [79, 80, 81, 10_000] {
            assert_reads_like_the_toml_crate(&format!("{}a = 1", "a.".repeat(depth)));
            let (open, close) = ("[".repeat(depth), "]".repeat(depth));
            assert_reads_like_the_toml_crate(&format!("a = {open}{close}"));
        }
    }
}
