//! Parses the text of a condition.
//!
//! ```text
//! any        = all { "or" all }
//! all        = term { "and" term }
//! term       = "not" term | "(" any ")" | comparison
//! comparison = field ( "=" | "==" | "!=" | "<" | "<=" | ">" | ">=" ) operand
//! ```
//!
//! Keywords have any letter case. A field or an operand may stand in single or double quotes, inside
//! which the quote is doubled. Without quotes, both may contain blanks: a field ends at the
//! operator, and an operand ends at `and`, `or` or a parenthesis that the operand has not opened.

use std::sync::atomic::AtomicBool;

use super::{Comparison, Expression, Operand, Operator};

const BYTES_MAX: usize = 1024;
const COMPARISONS_MAX: usize = 32;
/// The maximum nesting of parentheses and `not`.
const DEPTH_MAX: usize = 16;
/// The number of characters that an error quotes from the place of the mistake.
const SHOWN_CHARS_MAX: usize = 40;
const OPERATOR_CHARS: [char; 4] = ['=', '!', '<', '>'];
const QUOTES: [char; 2] = ['"', '\''];
const CURLY_QUOTES: [char; 3] = ['“', '„', '‘'];

const NO_COMPARISON: &str = "expected a field, one of = != < <= > >=, and a value, as in celsius>30; \
    a text that contains `and` or `or` needs quotes";

struct Parser<'a> {
    /// The unread text.
    rest: &'a str,
    comparisons: usize,
}

/// Parses a whole condition. The error is for the user.
pub(super) fn condition(text: &str) -> Result<Expression, String> {
    if text.len() > BYTES_MAX {
        return Err(format!("a condition has at most {BYTES_MAX} bytes"));
    }
    let mut parser = Parser {
        rest: text,
        comparisons: 0,
    };
    let expression = parser.any(0)?;
    if parser.rest.trim().is_empty() {
        Ok(expression)
    } else {
        Err(parser.mistake("expected `and`, `or` or the end"))
    }
}

/// Returns the text after `keyword`, if that is the first word of `text`.
fn after_keyword<'a>(text: &'a str, keyword: &str) -> Option<&'a str> {
    let (word, rest) = text.trim_start().split_at_checked(keyword.len())?;
    let ends_word = |next: char| next.is_whitespace() || "()\"'".contains(next);
    let is_whole = rest.chars().next().is_none_or(ends_word);
    (is_whole && word.eq_ignore_ascii_case(keyword)).then_some(rest)
}

fn starts_with_junction(text: &str) -> bool {
    after_keyword(text, "and").is_some() || after_keyword(text, "or").is_some()
}

/// Returns the operand without quotes at the start of `text`.
fn bare_operand(text: &str) -> &str {
    let mut open_parentheses = 0_usize;
    for (at, character) in text.char_indices() {
        match character {
            '(' => open_parentheses += 1,
            ')' if open_parentheses == 0 => return text[..at].trim_end(),
            ')' => open_parentheses -= 1,
            _ if character.is_whitespace() && starts_with_junction(&text[at..]) => {
                return &text[..at];
            }
            _ => {}
        }
    }
    text.trim_end()
}

/// Whether an operand without quotes seems to contain another comparison, as `30, humidity<50`
/// does. The padding of base64 and the query of a URL are no comparisons.
fn hides_comparison(operand: &str) -> bool {
    let is_word = !operand.contains(char::is_whitespace);
    let unpadded = operand.trim_end_matches('=');
    let has_innocent_signs = is_word && (operand.contains("://") || !unpadded.contains('='));
    operand.contains(['<', '>'])
        || operand.contains("&&")
        || operand.contains("||")
        || (operand.contains('=') && !has_innocent_signs)
}

fn joined(parts: Vec<Expression>, join: fn(Vec<Expression>) -> Expression) -> Expression {
    <[Expression; 1]>::try_from(parts).map_or_else(join, |[only]| only)
}

// === impl Parser ===

impl Parser<'_> {
    fn mistake(&self, reason: &str) -> String {
        let shown: String = self.rest.trim().chars().take(SHOWN_CHARS_MAX).collect();
        if shown.is_empty() {
            format!("invalid condition at its end: {reason}")
        } else {
            format!("invalid condition at `{shown}`: {reason}")
        }
    }

    fn take_keyword(&mut self, keyword: &str) -> bool {
        // A word before an operator is a field, even if the field's name is `not`.
        let after = after_keyword(self.rest, keyword)
            .filter(|rest| !rest.trim_start().starts_with(OPERATOR_CHARS));
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    fn take_symbol(&mut self, symbol: char) -> bool {
        let after = self.rest.trim_start().strip_prefix(symbol);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    fn any(&mut self, depth: usize) -> Result<Expression, String> {
        let mut parts = vec![self.all(depth)?];
        while self.take_keyword("or") {
            parts.push(self.all(depth)?);
        }
        Ok(joined(parts, Expression::Any))
    }

    fn all(&mut self, depth: usize) -> Result<Expression, String> {
        let mut parts = vec![self.term(depth)?];
        while self.take_keyword("and") {
            parts.push(self.term(depth)?);
        }
        Ok(joined(parts, Expression::All))
    }

    fn term(&mut self, depth: usize) -> Result<Expression, String> {
        if depth > DEPTH_MAX {
            return Err(format!(
                "a condition has at most {DEPTH_MAX} levels of parentheses and `not`"
            ));
        }
        if self.take_keyword("not") {
            return Ok(Expression::Not(Box::new(self.term(depth + 1)?)));
        }
        if !self.take_symbol('(') {
            return self.comparison().map(Expression::Comparison);
        }
        let inner = self.any(depth + 1)?;
        if self.take_symbol(')') {
            Ok(inner)
        } else {
            Err(self.mistake("expected `and`, `or` or `)`"))
        }
    }

    fn comparison(&mut self) -> Result<Comparison, String> {
        self.comparisons += 1;
        if self.comparisons > COMPARISONS_MAX {
            return Err(format!(
                "a condition has at most {COMPARISONS_MAX} comparisons"
            ));
        }
        let path = self.field()?;
        let operator = self.operator()?;
        let operand = self.operand()?;
        Ok(Comparison {
            path,
            operator,
            operand,
            is_field_found: AtomicBool::new(false),
        })
    }

    fn field(&mut self) -> Result<String, String> {
        if let Some(path) = self.quoted()? {
            return Ok(path);
        }
        let length = self.rest.find(OPERATOR_CHARS).unwrap_or(0);
        let (path, rest) = self.rest.split_at(length);
        let path = path.trim_end();
        let has_junction =
            path.contains(char::is_whitespace) && path.split_whitespace().any(starts_with_junction);
        if path.is_empty() || has_junction {
            return Err(self.mistake(NO_COMPARISON));
        }
        self.rest = rest;
        Ok(path.to_owned())
    }

    fn operator(&mut self) -> Result<Operator, String> {
        let text = self.rest.trim_start();
        let rest = text.trim_start_matches(OPERATOR_CHARS);
        let operator = match &text[..text.len() - rest.len()] {
            "=" | "==" => Operator::Equal,
            "!=" => Operator::NotEqual,
            "<" => Operator::Less,
            "<=" => Operator::AtMost,
            ">" => Operator::Greater,
            ">=" => Operator::AtLeast,
            _ => return Err(self.mistake("expected one of the operators = != < <= > >=")),
        };
        self.rest = rest;
        Ok(operator)
    }

    fn operand(&mut self) -> Result<Operand, String> {
        if let Some(text) = self.quoted()? {
            return Ok(Operand::Quoted(text));
        }
        let text = bare_operand(self.rest);
        if text.is_empty() {
            return Err(self.mistake("expected a value"));
        }
        if hides_comparison(text) {
            let advice = "join comparisons with `and` or `or`, or put the text in quotes";
            return Err(self.mistake(advice));
        }
        self.rest = &self.rest[text.len()..];
        let bare = |_| Operand::Bare(text.to_owned());
        Ok(text.parse().map_or_else(bare, Operand::Number))
    }

    /// Skips blanks, and then reads a quoted text if one follows.
    fn quoted(&mut self) -> Result<Option<String>, String> {
        self.rest = self.rest.trim_start();
        let quote = match self.rest.chars().next() {
            Some(quote) if QUOTES.contains(&quote) => quote,
            Some(quote) if CURLY_QUOTES.contains(&quote) => {
                return Err(self.mistake("use straight quotes"));
            }
            _ => return Ok(None),
        };
        let mut parts = Vec::new();
        let mut rest = self.rest;
        // A doubled quote ends one part and begins the next.
        while let Some(opened) = rest.strip_prefix(quote) {
            let closed = opened.split_once(quote);
            let (part, after) = closed.ok_or_else(|| self.mistake("the quote is not closed"))?;
            parts.push(part);
            rest = after;
        }
        self.rest = rest;
        Ok(Some(parts.join(&quote.to_string())))
    }
}
