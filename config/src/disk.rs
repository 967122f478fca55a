//! The settings that depend on the disk: the default journal size and free-space reserve on a small
//! disk, and the effect of the disk share.

use crate::node::Config;

/// The divisor of the disk size that caps the default total size of all journals.
const JOURNALS_PART: u64 = 32;
/// The divisor of the disk size that caps the default free-space reserve.
const RESERVE_PART: u64 = 16;

impl Config {
    /// Whether the disk share deletes acknowledged records, which it does only if the operator has
    /// set its percentage.
    pub fn disk_share_deletes_acknowledged(&self) -> bool {
        self.is_set("mqtt.created.topics.disk.percent")
    }

    /// Lowers the journal size and the reserve to suit a disk of `disk_bytes`. Explicitly set keys
    /// are unchanged.
    pub fn fit_to_disk(&mut self, disk_bytes: u64) {
        let is_default = |name: &str| !self.is_set(name);
        let fits_journals =
            is_default("mainstem.journal.total.bytes") && is_default("mainstem.journal.bytes");
        let fits_reserve = is_default("mainstem.low.space.bytes");

        let storage = &mut self.storage;
        if fits_journals {
            storage.journal_total_bytes_max = storage
                .journal_total_bytes_max
                .min(disk_bytes / JOURNALS_PART);
        }
        if fits_reserve {
            storage.low_space_bytes = storage.low_space_bytes.min(disk_bytes / RESERVE_PART);
        }
    }
}
