//! `mainstem tier`: tiered storage.

mod status;

use std::process::ExitCode;

use clap::Subcommand;

use super::{Action, CommandError, options::ConnectionOptions};

#[derive(Debug, Subcommand)]
pub(crate) enum TierAction {
    /// List the tiered partitions, one per line as `name=value` pairs or as a JSON object.
    ///
    /// Offsets from `log_start` to `tier_end` are in the object store, and those from `local_start` on
    /// are on the brokers' disks. `pending_bytes` are sealed and not uploaded yet. `segments` counts
    /// the local segments. Exit codes: 0 success, 1 the query failed, 2 usage error.
    Status,
}

impl Action for TierAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match self {
            Self::Status => status::run(options),
        }
    }
}
