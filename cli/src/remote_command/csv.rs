//! Writes CSV (RFC 4180) from which each value can be read back, and in which no cell is a formula
//! to a spreadsheet. The console follows the same rules.
//!
//! A cell is the value itself, the value behind one apostrophe, or `base64:` and the value's bytes.

use std::{borrow::Cow, fs::File, io, os::fd::AsFd as _};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use mainstem_admin_types::common::Binary;

/// Without this mark at its start, Excel reads a UTF-8 file in a local code page.
pub(super) const BYTE_ORDER_MARK: &str = "\u{feff}";

/// A spreadsheet may also split cells at these characters, even within quotes.
const OTHER_SEPARATORS: [char; 4] = [';', '\t', '\r', '\n'];

/// Whether standard output is the start of a file, rather than a pipe or a terminal.
pub(super) fn is_saved() -> bool {
    let descriptor = io::stdout().as_fd().try_clone_to_owned();
    descriptor
        .and_then(|descriptor| File::from(descriptor).metadata())
        .is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0)
}

fn is_number(text: &str) -> bool {
    text.trim() == text && text.parse::<serde_json::Number>().is_ok()
}

fn begins_formula(text: &str) -> bool {
    text.trim_start_matches([' ', '"'])
        .starts_with(['=', '+', '-', '@'])
}

/// Returns the text that a parser reads from the cell of `text`.
pub(super) fn guarded(text: &str) -> Cow<'_, str> {
    let has_own_mark = text.starts_with('\'') || text.starts_with("base64:");
    let has_inner_formula = text.split(OTHER_SEPARATORS).skip(1).any(begins_formula);

    // Spreadsheets drop a NUL, or end the cell there.
    if has_own_mark || has_inner_formula || text.contains('\0') {
        format!("base64:{}", STANDARD.encode(text)).into()
    } else if begins_formula(text) && !is_number(text) {
        format!("'{text}").into()
    } else {
        text.into()
    }
}

/// Returns the cell from which a parser reads exactly `text`, which must be no formula.
pub(super) fn unguarded_cell(text: &str) -> String {
    if is_number(text) {
        text.to_owned()
    } else {
        format!("\"{}\"", text.replace('"', "\"\""))
    }
}

fn text_cell(text: &str) -> String {
    unguarded_cell(&guarded(text))
}

pub(super) fn row(values: &[Binary]) -> String {
    let cell = |value: &Binary| match value {
        Binary::Text(text) => text_cell(text),
        Binary::Base64(encoded) => unguarded_cell(&format!("base64:{encoded}")),
    };
    Vec::from_iter(values.iter().map(cell)).join(",")
}

pub(super) fn header(headings: &[&str]) -> String {
    Vec::from_iter(headings.iter().copied().map(text_cell)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_never_a_formula_and_a_number_stays_one() {
        for (text, cell) in [
            ("=1+1", r#""'=1+1""#),
            ("-2+3", r#""'-2+3""#),
            (" @a", r#""' @a""#),
            ("\t+1", r#""base64:CSsx""#),
            ("a;=b", r#""base64:YTs9Yg==""#),
            ("'a", r#""base64:J2E=""#),
            ("a-\"b\"", r#""a-""b""""#),
            ("-2.5", "-2.5"),
        ] {
            assert_eq!(text_cell(text), cell);
        }
    }
}
