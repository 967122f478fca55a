//! Parses Mosquitto's `password_file`, which has one `NAME:HASH` pair per line.

use std::collections::HashMap;

use mainstem_broker::security::ImportedUser;

use super::{BadLines, for_each_line};

/// A user in a password file. Must not implement `Debug`.
pub struct PasswordLine {
    /// The line number, counted from 1.
    pub line: usize,
    pub name: String,
    /// The password hash.
    pub hash: String,
}

/// Parses a password file into users, in file order and without duplicates.
///
/// # Errors
/// A line is not a legal name with a well-formed hash, or gives a user a second hash. Versions of
/// Mosquitto disagree on which of two hashes applies.
pub fn parse_passwords(file: &[u8]) -> Result<Vec<PasswordLine>, BadLines> {
    let mut users: Vec<PasswordLine> = Vec::new();
    let mut indexes: HashMap<String, usize> = HashMap::new();
    for_each_line(file, |line, text| {
        let ImportedUser { name, hash } = user_of(text)?;
        let Some(first) = indexes.get(&name).map(|index| &users[*index]) else {
            indexes.insert(name.clone(), users.len());
            users.push(PasswordLine { line, name, hash });
            return Ok(());
        };

        if first.hash != hash {
            return Err(format!(
                "the user has another password on line {}: remove one of the two",
                first.line
            ));
        }
        Ok(())
    })?;
    Ok(users)
}

fn user_of(text: &str) -> Result<ImportedUser, String> {
    let (name, hash) = text.split_once(':').ok_or("expected NAME:HASH")?;
    let name = name.trim_ascii();
    let hash = hash.trim_ascii();
    if hash.is_empty() {
        return Err("the user has no password".to_owned());
    }
    if !hash.starts_with('$') && !hash.starts_with("PBKDF2$") {
        let reason = "the password is in clear text: hash the file with `mosquitto_passwd -U`";
        return Err(reason.to_owned());
    }
    let user = ImportedUser {
        name: name.to_owned(),
        hash: hash.to_owned(),
    };
    user.check()?;
    Ok(user)
}
