//! The commands that call a running node's admin listener, such as `topic`, `group`, `user`, `acl`,
//! `quota`, `ban`, `mqtt`, `cluster`, `tier` and `debug`. Each module defines the arguments and the
//! output of one command.

pub(crate) mod acl;
pub(crate) mod backup;
mod backup_store;
pub(crate) mod ban;
mod called_node;
pub(crate) mod cert;
mod client;
pub(crate) mod cluster;
mod configs;
mod confirm;
mod csv;
pub(crate) mod debug;
mod decoding;
mod denials;
mod emqx_users;
pub(crate) mod group;
mod group_delete;
mod hints;
mod input;
mod job;
mod lag_time;
pub(crate) mod link;
mod link_rewind;
mod link_sites;
mod listing;
pub(crate) mod mqtt;
mod offset_gap;
mod options;
mod origin;
mod output;
mod parts;
mod password_file;
pub(crate) mod profile;
mod progress;
pub(crate) mod quota;
mod readable;
pub(crate) mod schema;
pub(crate) mod setup;
mod spelling;
mod table;
mod telemetry;
pub(crate) mod tier;
pub(crate) mod topic;
pub(crate) mod user;
mod user_retire;
mod user_sheet;
mod user_test;
mod warnings;

use std::{
    io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Args, Subcommand};
use hyper::StatusCode;
use mainstem_mosquitto::BadLines;
use mainstem_process::escape;

use self::options::ConnectionOptions;

pub(crate) use self::options::hoist_command;

/// The exit code for a usage error, the same as clap's.
const USAGE: u8 = 2;

/// A subcommand with the options that all of these commands share.
#[derive(Debug, Args)]
pub(crate) struct Invocation<A: Subcommand> {
    #[command(subcommand)]
    action: A,
    #[command(flatten)]
    options: ConnectionOptions,
}

/// A subcommand that can be run.
pub(crate) trait Action: Subcommand {
    /// Calls the node and prints the result.
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError>;
}

/// The error of a command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// A usage error that clap cannot detect.
    #[error("{0}")]
    Usage(String),
    /// The configuration is invalid. The individual errors are already printed.
    #[error("{}: invalid configuration", .0.display())]
    Config(PathBuf),
    #[error("{}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    #[error("{}: nothing was imported", path.display())]
    Import { path: PathBuf, lines: BadLines },
    #[error("standard input: {0}")]
    Input(String),
    #[error("standard output: {0}")]
    Output(io::Error),
    /// The request did not reach the node's API.
    #[error("{node}: {reason}")]
    Unreachable { node: String, reason: String },
    /// The request may have been sent, but no response arrived, or the response is not from
    /// Mainstem.
    #[error("{node}: {reason}")]
    Unanswered { node: String, reason: String },
    /// The node rejected the request, or the request's list item at `index`.
    #[error("{reason}")]
    Rejected {
        reason: String,
        index: Option<usize>,
        /// The HTTP status. `None` if the command itself detected the fault.
        status: Option<StatusCode>,
    },
    #[error("{source}; {done} of {all} users were imported, and the import may be repeated")]
    Interrupted {
        done: usize,
        all: usize,
        source: Box<CommandError>,
    },
    #[error("{source}; {account}")]
    PartlyProduced {
        source: Box<CommandError>,
        account: String,
    },
    #[error("failed to encode the request: {0}")]
    Encode(String),
    #[error("failed to start the async runtime: {0}")]
    Runtime(io::Error),
}

// === impl Invocation ===

impl<A: Action> Invocation<A> {
    pub(crate) fn run(&self) -> ExitCode {
        exit_code(self.action.run(&self.options))
    }
}

/// Prints the error, if any, and returns the exit code: 1 for a failure, 2 for a usage error, and
/// otherwise the command's own code.
pub(crate) fn exit_code(result: Result<ExitCode, CommandError>) -> ExitCode {
    result.unwrap_or_else(|error| {
        let report = |text: &str| eprintln!("mainstem: {}", escape::line(text));
        if let CommandError::Import { path, lines } = &error {
            for line in &lines.0 {
                report(&format!("{}: {line}", path.display()));
            }
        }
        report(&error.to_string());
        match error {
            CommandError::Usage(_) => ExitCode::from(USAGE),
            _ => ExitCode::FAILURE,
        }
    })
}

// === impl CommandError ===

impl CommandError {
    fn rejected(reason: impl ToString) -> Self {
        Self::Rejected {
            reason: reason.to_string(),
            index: None,
            status: None,
        }
    }

    /// Returns the HTTP status if the node rejected the request.
    fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Rejected { status, .. } => *status,
            _ => None,
        }
    }

    /// Whether the request may have taken effect despite the error.
    fn is_outcome_unknown(&self) -> bool {
        let is_server_error = self.status().is_some_and(|status| status.is_server_error());
        is_server_error || matches!(self, Self::Unanswered { .. })
    }

    fn file(path: &Path, reason: impl ToString) -> Self {
        Self::File {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }

    fn import(path: &Path, lines: BadLines) -> Self {
        let path = path.to_owned();
        Self::Import { path, lines }
    }
}

impl From<serde_json::Error> for CommandError {
    fn from(error: serde_json::Error) -> Self {
        Self::Encode(error.to_string())
    }
}
