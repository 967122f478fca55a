//! The CSV of the passwords that an import has generated.
//!
//! The file is the only copy of those passwords. So it is on disk before the first user is stored,
//! and is never overwritten.

use std::{
    borrow::Cow,
    collections::HashMap,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use mainstem_admin_api::user_import::naming;
use mainstem_broker::security::PlannedUser;
use mainstem_process::escape;

use super::{CommandError, csv, input, output};

/// Returns the name as a parser reads it from the file. A phone number is no formula, and has to stay
/// the name that logs in.
fn written_name(name: &str) -> Cow<'_, str> {
    let is_phone_number = name.strip_prefix('+').is_some_and(|digits| {
        !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
    });
    if is_phone_number {
        name.into()
    } else {
        csv::guarded(name)
    }
}

/// Programs read this file too, so it has a byte order mark only if a name needs one.
fn render(users: &[PlannedUser], is_saved: bool) -> String {
    let mut text = csv::header(&["name", "password"]) + "\n";
    for user in users.iter().filter(|user| user.generated) {
        let name = written_name(&user.name);
        let password = csv::guarded(user.password.as_deref().unwrap_or_default());
        text += &[name, password]
            .map(|cell| csv::unguarded_cell(&cell))
            .join(",");
        text.push('\n');
    }

    if is_saved && !text.is_ascii() {
        text.insert_str(0, csv::BYTE_ORDER_MARK);
    }
    text
}

fn warn_of_guarded_names(users: &[PlannedUser]) {
    let guarded = users
        .iter()
        .filter(|user| user.generated && written_name(&user.name) != user.name)
        .map(|user| &user.name);
    let text = "so that a spreadsheet runs no formula, the CSV has these names behind an apostrophe \
                or in base64, but they log in as shown here";
    if let Some(warning) = naming(text, guarded) {
        output::warn(&warning);
    }
}

pub(super) fn print(users: &[PlannedUser]) -> Result<(), CommandError> {
    warn_of_guarded_names(users);

    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(render(users, csv::is_saved()).as_bytes());
    written.and_then(|()| stdout.flush()).map_err(|error| {
        CommandError::rejected(format!("standard output: {error}; nothing was imported"))
    })
}

/// Saves the generated passwords in a new file that only its owner can read.
pub(super) fn create(path: &Path, users: &[PlannedUser]) -> Result<(), CommandError> {
    let failed = |error: io::Error| {
        let reason = match error.kind() {
            io::ErrorKind::AlreadyExists => {
                "the file exists: name a new one, or add --resume to finish an interrupted import"
                    .to_owned()
            }
            _ => error.to_string(),
        };
        CommandError::file(path, format!("{reason}; nothing was imported"))
    };

    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    if let Err(error) = write_durably(file.map_err(failed)?, path, &render(users, true)) {
        // No user has these passwords, and the file would block the next attempt.
        let _ = fs::remove_file(path);
        return Err(failed(error));
    }

    let path = escape::line(&path.to_string_lossy());
    eprintln!("mainstem: saved the generated passwords in {path}");
    warn_of_guarded_names(users);
    Ok(())
}

fn write_durably(mut file: File, path: &Path, text: &str) -> io::Result<()> {
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    let mut directory = std::path::absolute(path)?;
    directory.pop();
    File::open(directory)?.sync_all()
}

/// Gives `users` the passwords that an interrupted import has saved. A user that exists by now is
/// sent as new again, so that the node reports a saved password that is not the stored one.
pub(super) fn restore(path: &Path, users: &mut [PlannedUser]) -> Result<(), CommandError> {
    let bytes = input::import_file(path)?;
    let text = String::from_utf8_lossy(&bytes);
    // A generated password has no comma or quote, and a name has no line break.
    let saved: HashMap<_, _> = text
        .lines()
        .skip(1)
        .filter_map(|line| line.rsplit_once(','))
        .collect();
    for user in users
        .iter_mut()
        .filter(|user| user.generated || user.password.is_none())
    {
        if let Some(password) = saved.get(csv::unguarded_cell(&written_name(&user.name)).as_str()) {
            user.password = Some(password.trim_matches('"').to_owned());
            user.generated = true;
            user.new = true;
        } else if user.generated {
            let reason = format!(
                "the file has no password for {}: leave out --resume, and name a new file; nothing \
                 was imported",
                escape::quoted(&user.name)
            );
            return Err(CommandError::file(path, reason));
        }
    }
    Ok(())
}
