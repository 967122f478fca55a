//! The CSV of the passwords that an import has generated.
//!
//! The file is the only copy of those passwords. So it is on disk before the first user is stored,
//! and is never overwritten.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use mainstem_broker::security::PlannedUser;
use mainstem_process::escape;

use super::{CommandError, csv, input};

fn render(users: &[PlannedUser]) -> String {
    let generated = users.iter().filter(|user| user.generated);
    let rows = generated.map(|user| {
        [
            user.name.as_str(),
            user.password.as_deref().unwrap_or_default(),
        ]
    });
    let rows = [["name", "password"]].into_iter().chain(rows);
    rows.map(|cells| csv::row(cells) + "\n").collect()
}

pub(super) fn print(users: &[PlannedUser]) -> Result<(), CommandError> {
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(render(users).as_bytes());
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
    if let Err(error) = write_durably(file.map_err(failed)?, path, &render(users)) {
        // No user has these passwords, and the file would block the next attempt.
        let _ = fs::remove_file(path);
        return Err(failed(error));
    }

    let path = escape::line(&path.to_string_lossy());
    eprintln!("mainstem: saved the generated passwords in {path}");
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
        if let Some(password) = saved.get(csv::row([&user.name]).as_str()) {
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
