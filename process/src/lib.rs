//! The parts of a `mainstem` process that surround a node: its settings, the lock of its data directory,
//! its logs, metrics, banner and watchdog.
//!
//! The binary, the command line, the importer and the admin API share them. A node in the simulation
//! has none of them.

pub mod addresses;
pub mod banner;
pub mod data_dir;
pub mod escape;
pub mod logging;
pub mod metrics;
pub mod settings;
pub mod watchdog;

use std::time::Duration;

/// How long the exit waits for blocking calls, after the log and the metadata are closed. A call to the
/// object store, on a mount or through a resolver that hangs, may never return.
pub const BLOCKED_THREADS_WAIT_MAX: Duration = Duration::from_secs(5);
