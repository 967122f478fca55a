//! Parsers of Mosquitto's files: configuration, passwords, ACLs, dynamic security and the database.
//! The parsers do no I/O.
//!
//! Each line is interpreted as Mosquitto 2 does. A line is an error if Mainstem would grant more or
//! different rights, or if Mosquitto would skip the line silently. The parsers accept what editors
//! add: a byte order mark, CRLF, indentation and trailing blanks.
//!
//! No error quotes a password or a hash.

mod acls;
mod conf;
mod database;
mod dynamic_keys;
mod dynamic_security;
mod passwords;
#[cfg(test)]
mod tests;
mod wildcards;

use std::fmt;

use mainstem_config::{NotText, decode_text};

pub use self::{
    acls::{AclFile, parse_acls},
    conf::{ConfLine, parse_conf},
    database::{
        BadDatabase, Database, Exchange, SavedMessage, SavedSession, Stage, parse_database,
    },
    dynamic_security::{DynamicSecurity, DynamicUser, Version, parse_dynamic_security},
    passwords::{PasswordLine, parse_passwords},
};

/// The number of bad lines after which a parser stops.
pub const BAD_LINES_MAX: usize = 20;

/// An error or a warning about one line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LineNote {
    /// The line number, counted from 1.
    pub line: usize,
    pub text: String,
}

/// The error for a file that cannot be imported: the first bad lines, at least one and at most
/// [`BAD_LINES_MAX`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadLines(pub Vec<LineNote>);

/// Calls `parse` with the number and the trimmed text of each line that is not blank or a comment.
fn for_each_line(
    file: &[u8],
    mut parse: impl FnMut(usize, &str) -> Result<(), String>,
) -> Result<(), BadLines> {
    let file = decode_text(file)?;
    let errors = (1..).zip(file.lines()).filter_map(|(line, text)| {
        let parsed = content(text).and_then(|text| text.map_or(Ok(()), |text| parse(line, text)));
        parsed.err().map(|text| LineNote { line, text })
    });
    let errors: Vec<_> = errors.take(BAD_LINES_MAX).collect();
    if errors.is_empty() {
        Ok(())
    } else {
        Err(BadLines(errors))
    }
}

/// Returns the trimmed text of a line, or `None` for a blank line or a comment.
fn content(line: &str) -> Result<Option<&str>, String> {
    let line = line.trim_ascii();
    // This check precedes the check for comments: if lines end in CR, one comment would hide the
    // rest of the file.
    if line.contains('\r') {
        return Err("carriage return inside the line: end lines with LF or CRLF".to_owned());
    }
    if line.is_empty() || line.starts_with('#') {
        return Ok(None);
    }
    if line.contains(|c: char| c == '\u{feff}' || (c.is_control() && c != '\t')) {
        return Err("the line has a control character or a byte order mark".to_owned());
    }
    Ok(Some(line))
}

// === impl LineNote ===

impl fmt::Display for LineNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.text)
    }
}

// === impl BadLines ===

impl From<NotText> for BadLines {
    fn from(NotText { line }: NotText) -> Self {
        let text = NotText::REASON.to_owned();
        Self(vec![LineNote { line, text }])
    }
}

impl fmt::Display for BadLines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<_> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&lines.join("\n"))
    }
}

impl std::error::Error for BadLines {}
