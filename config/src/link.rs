//! Keys of links to other brokers.

use std::path::PathBuf;

use crate::{
    node::Config,
    table::section,
    value::{OPTIONAL_PATH, ints},
};

section! {
    /// The settings of links to other brokers.
    pub struct LinkConfig, at link, titled "Links" {
        /// The only directory from which links read passwords, certificates and keys. Every broker
        /// needs the same files. Empty: `link-secrets` in the data directory.
        "mainstem.link.secrets.dir" => secrets_dir: Option<PathBuf> = None, String, OPTIONAL_PATH;
        /// The most bytes of denied or throttled messages that one link sets aside; it then blocks. Messages
        /// that are too large or invalid may take as much again, and are then skipped.
        "mainstem.link.set.aside.max.bytes" => set_aside_bytes_max: usize = 64 << 20, Long,
            ints(1024, 4 << 30);
    }
    also {}
}

impl Config {
    /// Returns `mainstem.link.secrets.dir`, or by default `link-secrets` in the data directory.
    pub fn link_secrets_dir(&self) -> PathBuf {
        let chosen = self.link.secrets_dir.clone();
        chosen.unwrap_or_else(|| self.data_dir.join("link-secrets"))
    }
}
