//! Splits a `.proto` file into words, strings and punctuation.

use std::ops::Range;

use crate::{SchemaError, error::quote};

/// The unread tokens of a file. A word includes its dots, and a string includes its quotes.
pub(super) struct Tokens<'a> {
    pub(super) file: &'a str,
    /// The tokens in reverse order.
    unread: Vec<Token<'a>>,
    /// The line of the token that was read last.
    pub(super) line: usize,
    /// The bytes of the file that the token read last occupies.
    pub(super) span: Range<usize>,
}

struct Token<'a> {
    text: &'a str,
    line: usize,
    /// The number of bytes before the token in its file.
    offset: usize,
}

fn is_word(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '.')
}

/// Returns the size of the string that `text` begins with, or `None` if its line ends first.
pub(super) fn string_len(text: &[u8]) -> Option<usize> {
    let mut position = 1;
    loop {
        match *text.get(position)? {
            b'\n' => return None,
            b'\\' => position += 2,
            byte if byte == text[0] => return Some(position + 1),
            _ => position += 1,
        }
    }
}

impl<'a> Tokens<'a> {
    pub(super) fn new(file: &'a str, mut text: &'a str) -> Result<Self, SchemaError> {
        let mut unread = Vec::new();
        let mut line = 1;
        let mut offset = 0;
        while let Some(first) = text.chars().next() {
            let length = match first {
                '/' if text.starts_with("//") => text.find('\n').or(Some(text.len())),
                '/' if text.starts_with("/*") => text[2..].find("*/").map(|inner| inner + 4),
                '"' | '\'' => string_len(text.as_bytes()),
                _ if is_word(first) => text.find(|next| !is_word(next)).or(Some(text.len())),
                _ => Some(first.len_utf8()),
            };
            let unclosed = || SchemaError::new(file, line, "a string or a comment is not closed");
            let (token, rest) = text.split_at(length.ok_or_else(unclosed)?);

            let is_comment = first == '/' && token.len() > 1;
            if !is_comment && !first.is_whitespace() {
                unread.push(Token {
                    text: token,
                    line,
                    offset,
                });
            }

            line += token.matches('\n').count();
            offset += token.len();
            text = rest;
        }

        unread.reverse();
        Ok(Self {
            file,
            unread,
            line: 1,
            span: 0..0,
        })
    }

    pub(super) fn error(&self, reason: impl Into<String>) -> SchemaError {
        SchemaError::new(self.file, self.line, reason)
    }

    pub(super) fn unexpected(&self, expected: &str, found: &str) -> SchemaError {
        self.error(format!("expected {expected}, found `{}`", quote(found)))
    }

    pub(super) fn peek(&self) -> Option<&'a str> {
        self.unread.last().map(|token| token.text)
    }

    pub(super) fn next(&mut self) -> Result<&'a str, SchemaError> {
        let next = self.unread.pop();
        let token = next.ok_or_else(|| self.error("unexpected end of the file"))?;
        self.line = token.line;
        self.span = token.offset..token.offset + token.text.len();
        Ok(token.text)
    }

    /// Reads the next token if it is `token`.
    pub(super) fn accept(&mut self, token: &str) -> bool {
        self.peek() == Some(token) && self.next().is_ok()
    }

    pub(super) fn expect(&mut self, token: &str) -> Result<(), SchemaError> {
        match self.peek() {
            Some(found) if found != token => Err(self.unexpected(&format!("`{token}`"), found)),
            _ => self.next().map(drop),
        }
    }

    /// Reads a name that may have dots.
    pub(super) fn path(&mut self) -> Result<&'a str, SchemaError> {
        let token = self.next()?;
        if !token.starts_with(|first: char| is_word(first) && !first.is_ascii_digit()) {
            return Err(self.unexpected("a name", token));
        }
        Ok(token)
    }

    pub(super) fn name(&mut self) -> Result<&'a str, SchemaError> {
        let token = self.path()?;
        if token.contains('.') {
            return Err(self.unexpected("a name without dots", token));
        }
        Ok(token)
    }

    pub(super) fn string(&mut self) -> Result<&'a str, SchemaError> {
        let token = self.next()?;
        if !token.starts_with(['"', '\'']) {
            return Err(self.unexpected("a string", token));
        }
        Ok(&token[1..token.len() - 1])
    }

    pub(super) fn integer(&mut self) -> Result<i32, SchemaError> {
        let sign = if self.accept("-") { -1 } else { 1 };
        let token = self.next()?;
        let magnitude = match token.as_bytes() {
            [b'0', b'x' | b'X', ..] => i64::from_str_radix(&token[2..], 16),
            [b'0', ..] => i64::from_str_radix(token, 8),
            _ => token.parse(),
        };
        let number = magnitude
            .ok()
            .and_then(|magnitude| i32::try_from(sign * magnitude).ok());
        number.ok_or_else(|| self.unexpected("a 32-bit number", token))
    }

    /// Reads up to and including the first `end` outside brackets, and returns the tokens before it.
    pub(super) fn until(&mut self, end: &str) -> Result<Vec<&'a str>, SchemaError> {
        let mut skipped = Vec::new();
        let mut depth = 0_usize;
        loop {
            let token = self.next()?;
            match token {
                _ if token == end && depth == 0 => return Ok(skipped),
                "{" | "[" | "(" => depth += 1,
                "}" | "]" | ")" if depth > 0 => depth -= 1,
                "}" | "]" | ")" => return Err(self.unexpected(&format!("`{end}`"), token)),
                _ => {}
            }
            skipped.push(token);
        }
    }
}
