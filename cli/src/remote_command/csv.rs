//! Writes CSV (RFC 4180) in which a spreadsheet interprets no cell as a formula. The console
//! follows the same rules.

use mainstem_broker::mqtt_api::Binary;

/// Returns text unchanged, and other bytes as `base64:…`.
pub(super) fn text(content: &Binary) -> String {
    match content {
        Binary::Text(text) => text.clone(),
        Binary::Base64(text) => format!("base64:{text}"),
    }
}

/// Quotes a cell, and puts an apostrophe before any character that could begin a formula. A formula
/// can also begin after a semicolon, a tab or a line break, where a spreadsheet may split cells.
/// Numbers are unchanged.
fn cell(text: &str) -> String {
    if text.trim() == text && text.parse::<serde_json::Number>().is_ok() {
        return text.to_owned();
    }
    let mut cell = String::from('"');
    let mut is_start = true;
    for c in text.chars() {
        match c {
            '=' | '+' | '-' | '@' if is_start => cell.push('\''),
            '"' => cell.push('"'),
            _ => {}
        }
        cell.push(c);
        is_start = matches!(c, ';' | '\t' | '\r' | '\n') || (is_start && matches!(c, ' ' | '"'));
    }
    cell + "\""
}

pub(super) fn row(cells: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let cells: Vec<_> = cells.into_iter().map(|text| cell(text.as_ref())).collect();
    cells.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_never_a_formula_and_a_number_stays_one() {
        let cells = ["=1+1", "-2+3", " @a", "\t+1", "a;=b", "a-\"b\"", "-2.5"];
        let expected = "\"'=1+1\",\"'-2+3\",\" '@a\",\"\t'+1\",\"a;'=b\",\"a-\"\"b\"\"\",-2.5";
        assert_eq!(row(cells), expected);
    }
}
