//! The access to tiered storage.

use std::sync::Arc;

use mainstem_record::{Offset, PartitionId};

use crate::{core::Core, tier::Tier};

impl Core {
    /// Returns the tiered storage, or `None` if tiered storage is disabled.
    pub fn tier(&self) -> Option<&Arc<Tier>> {
        self.tiering.tier()
    }

    /// Whether a read from `from` on is expected to go to the store, and so may have to wait.
    pub fn needs_store(&self, id: PartitionId, from: Offset) -> bool {
        self.tiering.needs_store(id, from)
    }
}
