//! Removes the comments of a `.proto` file.

use super::tokens::string_len;

/// Returns the text without its comments. Every statement stays on its line, so that an error names
/// the line of the user's file.
pub(crate) fn without_comments(mut rest: &str) -> String {
    let mut kept = String::new();
    while let Some(start) = rest.find(['/', '"', '\'']) {
        kept += &rest[..start];
        rest = &rest[start..];
        let length = match rest.as_bytes() {
            [b'/', b'/', ..] => rest.find('\n').or(Some(rest.len())),
            [b'/', b'*', ..] => rest[2..].find("*/").map(|inner| inner + 4),
            [b'/', ..] => Some(1),
            string => string_len(string),
        };
        // The compiler reports a string or a comment that is not closed.
        let Some(length) = length else { break };
        let token = &rest[..length];
        rest = &rest[length..];
        if !token.starts_with('/') || length == 1 {
            kept += token;
            continue;
        }
        kept.truncate(kept.trim_end_matches([' ', '\t']).len());
        kept.extend(token.matches('\n'));
        if !rest.starts_with(char::is_whitespace) {
            kept.push(' ');
        }
    }
    kept + rest
}
