//! The question that a destructive command asks on a terminal. A script is never asked.

use std::io::{self, IsTerminal as _};

use clap::Args;
use hyper::StatusCode;
use mainstem_process::escape;

use super::CommandError;

#[derive(Debug, Args)]
pub(crate) struct Confirmation {
    /// Do not ask before anything is lost. Only a terminal is ever asked.
    #[arg(long, short)]
    yes: bool,
}

/// States the loss, and fails unless the person answers yes.
pub(super) fn ask(loss: &str) -> Result<(), CommandError> {
    eprint!("{}\nContinue? [y/N] ", escape::line(loss));
    let mut answer = String::new();
    let answered = io::stdin().read_line(&mut answer);
    answered.map_err(|error| CommandError::Input(error.to_string()))?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::rejected("nothing was changed")),
    }
}

/// Returns the figures that a lookup has found for a question. A user may have the right to delete
/// what the user cannot see, so a rejected lookup gives `None`. A missing name remains an error.
pub(super) fn figures<T>(lookup: Result<T, CommandError>) -> Result<Option<T>, CommandError> {
    match lookup {
        Ok(found) => Ok(Some(found)),
        Err(error) => match error.status() {
            None | Some(StatusCode::NOT_FOUND) => Err(error),
            Some(_) => Ok(None),
        },
    }
}

impl Confirmation {
    /// Whether the command must [`ask`] before the change.
    pub(super) fn is_needed(&self) -> bool {
        !self.yes && io::stdin().is_terminal() && io::stderr().is_terminal()
    }
}
