//! A caller that repeats a key's newest record must not place the repeat behind a newer record.
//! The caller watches the key before it reads, and the shard rejects the repeat if a record with
//! that key was staged in between. Other appends never wait.

use std::sync::{
    Arc, Weak,
    atomic::{AtomicBool, Ordering},
};

use mainstem_record::records;

use crate::{Partition, error::PartitionError, shard::inbox::Control};

/// Notices the records with one key that a leader appends, until the watch is dropped.
#[derive(Debug)]
pub struct KeyWatch {
    key: Vec<u8>,
    has_changed: AtomicBool,
}

/// The watches of one partition.
#[derive(Default)]
pub(crate) struct KeyWatches(Vec<Weak<KeyWatch>>);

impl Partition {
    /// Begins to watch `key`. On return, each record that the watch does not notice lies below the
    /// log end.
    ///
    /// # Errors
    /// [`PartitionError::Closed`], [`PartitionError::Removed`].
    pub async fn watch_key(&self, key: &[u8]) -> Result<Arc<KeyWatch>, PartitionError> {
        let watch = Arc::new(KeyWatch {
            key: key.to_vec(),
            has_changed: AtomicBool::new(false),
        });
        let weak = Arc::downgrade(&watch);
        self.ask(|reply| Control::WatchKey(weak, reply)).await?;
        Ok(watch)
    }
}

impl KeyWatch {
    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed.load(Ordering::Relaxed)
    }
}

impl KeyWatches {
    pub(crate) fn add(&mut self, watch: Weak<KeyWatch>) {
        self.0.push(watch);
    }

    /// Marks the watches whose keys occur in `batch`. Without a watch, the batch is not decoded.
    pub(crate) fn note(&mut self, batch: &[u8], decompressed_bytes_max: usize) {
        self.0.retain(|watch| watch.strong_count() > 0);
        if self.0.is_empty() {
            return;
        }
        // A record that cannot be decoded is no key's value.
        let Ok(records) = records(batch, decompressed_bytes_max) else {
            return;
        };
        let watches: Vec<_> = self.0.iter().filter_map(Weak::upgrade).collect();
        for record in records.iter().map_while(Result::ok) {
            for watch in &watches {
                if record.key == Some(&watch.key) {
                    watch.has_changed.store(true, Ordering::Relaxed);
                }
            }
        }
    }
}
