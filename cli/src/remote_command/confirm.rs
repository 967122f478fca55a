//! The last chance to cancel a destructive command on a terminal. A typed command asks. A script
//! may run unattended, so its command only pauses, and an `n` during the pause cancels it.
//!
//! A terminal shows how many bytes of complete lines wait, but not which. A script's later input
//! must stay there, so the pause reads only a line that arrives alone and has the size of an answer.

use std::{
    io::{self, IsTerminal as _},
    ops::RangeInclusive,
    os::fd::OwnedFd,
    thread,
    time::Duration,
};

use clap::Args;
use hyper::StatusCode;
use mainstem_process::escape;
use rustix::{
    fs::{Mode, OFlags},
    io::ioctl_fionread,
    termios::{LocalModes, tcgetattr},
};

use super::{CommandError, called_node, job};

/// The time that a person has to cancel a command that does not ask.
const PAUSE: Duration = Duration::from_secs(5);
/// The number of times that the pause looks for an answer.
const LOOKS: u32 = 100;
/// The sizes of the lines `n` and `no`.
const ANSWER_BYTES: RangeInclusive<u64> = 2..=3;

#[derive(Debug, Args)]
pub(crate) struct Confirmation {
    /// Do not ask or pause. On a terminal, a typed command asks before anything is lost, and a
    /// script pauses for 5 s, during which n cancels.
    #[arg(long, short)]
    yes: bool,
}

/// States the cluster and the loss. A typed command then fails unless the person answers yes, and
/// any other command continues after a pause.
pub(super) fn ask(loss: &str) -> Result<(), CommandError> {
    called_node::announce();
    eprintln!("{}", escape::line(loss));
    let goes_on = if job::is_typed() {
        question()?
    } else {
        pause()
    };
    if goes_on {
        Ok(())
    } else {
        Err(CommandError::rejected("nothing was changed"))
    }
}

/// Returns whether the person answers yes.
fn question() -> Result<bool, CommandError> {
    eprint!("Continue? [y/N] ");
    let mut answer = String::new();
    let answered = io::stdin().read_line(&mut answer);
    answered.map_err(|error| CommandError::Input(error.to_string()))?;
    Ok(matches!(
        answer.trim().to_ascii_lowercase().as_str(),
        "y" | "yes"
    ))
}

/// Returns whether the pause has ended without being cancelled.
fn pause() -> bool {
    let terminal = open_terminal();
    let mut unread = terminal
        .as_ref()
        .map_or(0, |terminal| ioctl_fionread(terminal).unwrap_or(0));

    let remedy = if terminal.is_some() {
        "Press Ctrl-C or enter n"
    } else if job::is_in_foreground() {
        "Press Ctrl-C"
    } else {
        "Kill the command"
    };
    let seconds = PAUSE.as_secs();
    eprintln!("Continuing in {seconds} s. {remedy} to cancel; --yes skips this pause.");

    let Some(terminal) = terminal else {
        thread::sleep(PAUSE);
        return true;
    };
    for _ in 0..LOOKS {
        thread::sleep(PAUSE / LOOKS);
        let waiting = ioctl_fionread(&terminal).unwrap_or(unread);
        // A read would stop a job that has moved to the background.
        if !ANSWER_BYTES.contains(&waiting.saturating_sub(unread)) || !job::is_in_foreground() {
            unread = waiting;
        } else if unread > 0 || reads_no(&terminal) {
            // An answer behind other input cannot be read, and may be a no.
            return false;
        }
    }

    true
}

/// Opens the terminal, if the command may read lines from it. A read never blocks, even if another
/// process has taken the line.
fn open_terminal() -> Option<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let terminal = rustix::fs::open("/dev/tty", flags, Mode::empty()).ok()?;
    let has_lines = tcgetattr(&terminal)
        .ok()?
        .local_modes
        .contains(LocalModes::ICANON);
    (job::is_in_foreground() && has_lines).then_some(terminal)
}

/// Reads a short line, and returns whether the line begins with `n`.
fn reads_no(terminal: &OwnedFd) -> bool {
    let mut line = [0_u8; 3];
    let length = rustix::io::read(terminal, &mut line[..]).unwrap_or(0);
    matches!(line[..length].trim_ascii(), [b'n' | b'N', ..])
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
        let has_terminal = io::stdin().is_terminal() && io::stderr().is_terminal();
        !self.yes && has_terminal && !job::is_stopped_by_output()
    }
}
