//! The holds with which local readers delay compaction and deletion, and those on a flood.

use std::sync::Weak;

use crate::{core::Core, partition::maintenance::flood, tier::upload::LocalReader};

impl Core {
    /// Keeps compaction away from the records that `reader` has not read yet.
    pub fn hold_compaction_for(&self, reader: Weak<dyn LocalReader>) {
        self.maintenance.hold_compaction_for(reader)
    }

    /// Makes retention, compaction, the disk share and DeleteRecords wait for `reader`.
    pub fn hold_deletion_for(&self, reader: Weak<dyn LocalReader>) {
        self.partitions.deletion_hold.serve(reader);
    }

    /// Names the records that stay even if a full disk overrides [`Core::hold_deletion_for`].
    pub fn hold_deletion_on_full_disk_for(&self, reader: Weak<dyn LocalReader>) {
        self.partitions.full_disk_hold.serve(reader);
    }

    /// Describes each topic whose publishers wait because of this node's disk, with the remedy.
    pub fn describe_held_topics(&self) -> Vec<String> {
        flood::describe_holds(&self.maintenance)
    }
}
