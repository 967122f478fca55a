//! Parses Mosquitto's `password_file`, which has one `NAME:HASH` pair per line.

use std::collections::HashMap;

use mainstem_broker::security::ImportedUser;

use super::{BadLines, for_each_line};

/// A user in a password file. Must not implement `Debug`.
#[derive(Clone, Copy)]
pub struct PasswordLine<'a> {
    /// The line number, counted from 1.
    pub line: usize,
    pub name: &'a str,
    /// The password hash.
    pub hash: &'a str,
}

/// Parses a password file into users, in file order and without duplicates.
///
/// # Errors
/// A line is not a legal name with a well-formed hash, or gives a user a second hash. Versions of
/// Mosquitto disagree on which of two hashes applies.
pub fn parse_passwords(file: &[u8]) -> Result<Vec<PasswordLine<'_>>, BadLines> {
    let mut users = Vec::new();
    let mut seen: HashMap<&str, (usize, &str)> = HashMap::new();
    for_each_line(file, |line, text| {
        let (name, hash) = name_and_hash(text)?;
        let (first_line, first_hash) = *seen.entry(name).or_insert((line, hash));
        if first_hash != hash {
            return Err(format!(
                "the user has another password on line {first_line}: remove one of the two"
            ));
        }
        if first_line == line {
            users.push(PasswordLine { line, name, hash });
        }
        Ok(())
    })?;
    Ok(users)
}

fn name_and_hash(text: &str) -> Result<(&str, &str), String> {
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
    Ok((name, hash))
}
