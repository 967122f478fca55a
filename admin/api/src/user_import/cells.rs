//! Reads the cells of one user.
//!
//! A spreadsheet turns long serial numbers into `3.56938E+14`, and people write `n/a` for an empty
//! cell. As a password, such text would lock a device out and let a stranger in, so this module
//! rejects it. No error quotes a cell, because a password may be in the wrong column.

/// The texts that people, databases and failed formulas put in place of a value, in lower case.
const PLACEHOLDERS: [&str; 22] = [
    "n/a",
    "n.a.",
    "na",
    "nan",
    "none",
    "null",
    "nil",
    "\\n",
    "tbd",
    "todo",
    "unknown",
    "unchanged",
    "generate",
    "#n/a",
    "#nv",
    "#ref!",
    "#value!",
    "#name?",
    "#div/0!",
    "#num!",
    "#null!",
    "#error!",
];

pub(super) fn name(cell: &str) -> Result<String, String> {
    let name = cell.trim();
    if name.is_empty() {
        return Err("the row has no name".to_owned());
    }
    if name.starts_with("User:") || name.starts_with("Role:") {
        return Err("write the name without User: or Role:".to_owned());
    }
    if name.starts_with(['\'', '"']) || name.starts_with("# ") {
        return Err("the name begins with a quote or is a comment: remove that".to_owned());
    }
    checked("name", name)
}

/// Returns `None` for an empty cell.
pub(super) fn password(cell: &str) -> Result<Option<String>, String> {
    match cell.trim() {
        "" => Ok(None),
        password if password == cell => checked("password", password).map(Some),
        _ => Err("the password begins or ends with a blank: remove the blank".to_owned()),
    }
}

pub(super) fn roles(cell: &str) -> Result<Vec<String>, String> {
    cell.split([',', ';', '\n'])
        .map(str::trim)
        .filter(|role| !role.is_empty())
        .map(|role| {
            if role.starts_with("Role:") {
                return Err("write the role without Role:".to_owned());
            }
            checked("role", role)
        })
        .collect()
}

fn checked(what: &str, text: &str) -> Result<String, String> {
    let is_invisible = |character: char| {
        character.is_control()
            || matches!(
                character,
                '\u{a0}' | '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{feff}' | '\u{fffd}'
            )
    };
    let is_placeholder = PLACEHOLDERS.contains(&text.to_ascii_lowercase().as_str())
        || text
            .chars()
            .all(|character| "-–—?*•#.\"'".contains(character));
    let is_rounded =
        text.to_ascii_lowercase().contains("e+") && text.replace(',', ".").parse::<f64>().is_ok();
    let problem = if text.contains(is_invisible) {
        "has a line break, or an invisible or damaged character"
    } else if is_placeholder {
        "is a placeholder, such as n/a or -: give a value, or leave the cell empty"
    } else if is_rounded {
        "is a number that a spreadsheet has rounded: format the column as text"
    } else if text.starts_with("=\"") {
        "is a formula: save its value instead"
    } else {
        return Ok(text.to_owned());
    };
    Err(format!("the {what} {problem}"))
}
