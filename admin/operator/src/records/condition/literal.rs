//! Adds the quotes that a lone test for equality may omit.
//!
//! The grammar gives a meaning to operators, parentheses and some words, which also occur in texts
//! such as `<none>`, `a->b` and `ok :)`. If a condition breaks the grammar, all that follows its
//! first `=` is therefore taken as one text. A text that looks like a mistyped condition is not,
//! because the search would then select the wrong records without an error.

use super::{
    loose_number,
    parse::{CURLY_QUOTES, OPERATOR_CHARS, QUOTES, starts_with_junction},
};

/// Returns `condition` with its text in quotes. Returns `None` if the first operator asks for an
/// order, or if the condition is probably mistyped.
pub(super) fn with_quotes(condition: &str) -> Option<String> {
    let (field, rest) = condition.split_at(condition.find(OPERATOR_CHARS)?);
    let operator = ["==", "!=", "="]
        .into_iter()
        .find(|operator| rest.starts_with(operator))?;
    let operand = &rest[operator.len()..];
    let text = operand.trim();
    let is_mistyped = text.is_empty()
        || text.starts_with(CURLY_QUOTES)
        || continues_operator(operand)
        || has_junction(text)
        || has_second_comparison(text)
        || misplaces_value(text);
    if is_mistyped {
        return None;
    }
    let inner = text
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    let escaped = inner.unwrap_or(text).replace('"', "\"\"");
    Some(format!("{field}{operator}\"{escaped}\""))
}

/// Whether `operand` begins with the rest of a mistyped operator, as in `celsius=>30` or
/// `state===open`. A text in angle brackets, such as `<30>`, does not.
fn continues_operator(operand: &str) -> bool {
    let text = operand.trim_start();
    let value = text.trim_start_matches(OPERATOR_CHARS).trim_start();
    let unsigned = value.trim_start_matches(['-', '+', '.']);
    let is_value =
        value.starts_with(QUOTES) || unsigned.starts_with(|first: char| first.is_ascii_digit());
    let is_bracketed = text.starts_with('<') && value.contains('>');
    operand.starts_with('=') || (text.starts_with(OPERATOR_CHARS) && is_value && !is_bracketed)
}

/// Whether `text` uses `and`, `or`, `&&` or `||` as logic: before a comparison, at its end, or to
/// list values as in `open or closed`.
fn has_junction(text: &str) -> bool {
    let spaced = text
        .replace("&&", " and ")
        .replace("||", " or ")
        .replace(" & ", " and ");
    let words: Vec<&str> = spaced
        .split(|next: char| next.is_whitespace() || next == ')')
        .filter(|word| !word.is_empty())
        .collect();
    let Some(at) = words
        .iter()
        .skip(1)
        .position(|word| starts_with_junction(word))
    else {
        return false;
    };

    let from_junction = &words[at + 1..];
    let lists_values = at == 0 && text.contains(' ') && from_junction[0].eq_ignore_ascii_case("or");
    lists_values
        || from_junction.len() == 1
        || from_junction
            .iter()
            .any(|word| word.contains(OPERATOR_CHARS))
}

/// Whether a separator in `text` is followed by a field that is compared with a number, as in
/// `open, celsius>30`. An `=` does not count, because texts such as `error code=5` are common.
fn has_second_comparison(text: &str) -> bool {
    let mut parts = text.split(is_separator).skip(1);
    parts.any(|part| {
        let (field, rest) = part.split_at(part.find(OPERATOR_CHARS).unwrap_or(0));
        let number = loose_number(rest.trim_start_matches(OPERATOR_CHARS));
        field.starts_with(char::is_alphabetic) && !rest.starts_with('=') && number.is_some()
    })
}

fn is_separator(next: char) -> bool {
    next.is_whitespace() || ",;&|)".contains(next)
}

/// Whether `text` opens a quote that it never closes, or begins with a complete number or quoted
/// text that is followed by a stray `)`, by another quoted text or by another comparison.
fn misplaces_value(text: &str) -> bool {
    let rest = if let Some(quote) = text.chars().next().filter(|first| QUOTES.contains(first)) {
        let Some((_, rest)) = text[1..].split_once(quote) else {
            return true;
        };
        rest
    } else {
        let (word, rest) = text.split_at(text.find(is_separator).unwrap_or(text.len()));
        if loose_number(word).is_none() {
            return false;
        }
        rest
    };
    let next = rest.trim_start_matches(is_separator);
    let is_comparison = next.starts_with(char::is_alphabetic) && next.contains(OPERATOR_CHARS);
    rest.starts_with(is_separator) && (next.is_empty() || next.starts_with(QUOTES) || is_comparison)
}
