//! The parts of a `mainstem` process that surround a node: settings, the lock of the data
//! directory, logs, metrics, the banner and the watchdog.
//!
//! The binary, the command line, the importer and the admin API share these parts. A node in the
//! simulation uses none.

pub mod addresses;
pub mod advertised_names;
pub mod banner;
pub mod commit;
pub mod connections;
pub mod data_dir;
pub mod escape;
pub mod logging;
pub mod memory;
pub mod metrics;
pub mod settings;
pub mod slow_syncs;
pub mod watchdog;

use std::time::Duration;

/// The longest time that the exit waits for blocking calls, after the log and the metadata are
/// closed. A call to the object store may never return if a mount or a resolver hangs.
pub const BLOCKED_THREADS_WAIT_MAX: Duration = Duration::from_secs(5);
