//! `mainstem tier`: tiered storage.

mod restore;
mod status;
mod verify;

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
    /// Read the whole object store and check it against its digests. Nodes may be running.
    ///
    /// The store is named by --config, --set and the MAINSTEM_ variables, as for `serve`. Prints
    /// `damage KEY: why` for an object that is corrupt or missing, `orphan KEY` for one that no
    /// manifest names, and then a summary. Orphans are harmless, and the sweep deletes them.
    ///
    /// Exit codes: 0 no damage, 1 the store cannot be read, 2 usage error, 3 damage found.
    Verify(verify::VerifyArguments),
    /// Take over the object store, and create the topics that it has and this cluster lacks.
    ///
    /// Stop the old cluster first. It loses the store for good, even with --topic, so rehearse only
    /// on a copy of the store.
    ///
    /// Topics get their names, ids, configs, MQTT routes and offsets; no record is copied. Records
    /// that were not tiered, group offsets, sessions, retained messages and users are not restored.
    /// It returns when the topics are served, and may be repeated.
    ///
    /// Exit codes: 0 success, 1 failure, 2 usage error. If another topic has the name of one to
    /// restore, it fails and changes nothing.
    Restore(restore::RestoreArguments),
}

impl Action for TierAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match self {
            Self::Status => status::run(options),
            Self::Verify(arguments) => arguments.run(options),
            Self::Restore(arguments) => arguments.run(options),
        }
    }
}
