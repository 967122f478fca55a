//! Writes journal records, usually on a dedicated thread, so that the shard can continue during the
//! I/O.

use std::{
    io::{self, IoSlice},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use mainstem_env::{File, Fs, OpenMode};
use tokio::sync::{mpsc, oneshot};

use crate::planted::{Bug, planted};

use super::record::{self, BLOCK_BYTES, Entry, Head};

/// The batches of one entry, in order.
pub(crate) type Payloads = Vec<Bytes>;

/// A record to write.
pub(crate) struct Write {
    /// The record's byte position in the file.
    pub(crate) position: u64,
    pub(crate) head: Head,
    /// The entries, with the checksums not yet filled in.
    pub(crate) entries: Vec<Entry>,
    /// One list of batches for each entry.
    pub(crate) payloads: Vec<Payloads>,
    /// True if the record must be durable before the reply.
    pub(crate) syncs: bool,
    pub(crate) reply: oneshot::Sender<io::Result<()>>,
}

/// The padding for the last block of a record.
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Writes records until the shard is gone. Blocks the thread.
pub(crate) async fn run(file: Arc<dyn File>, mut writes: mpsc::Receiver<Write>) {
    while let Some(write) = writes.recv().await {
        write.run(&*file);
    }
}

// === impl Write ===

impl Write {
    /// Like [`Write::run`], in an open file of its own. A concurrent sync can then not take the report
    /// of this record's write error, and this sync takes no other's. Blocks.
    pub(super) fn open_and_run(self, fs: &dyn Fs, path: &Path) {
        match fs.open(path, OpenMode::ReadWrite) {
            Ok(file) => self.run(&*file),
            Err(error) => _ = self.reply.send(Err(error)),
        }
    }

    /// Writes the record, syncs if requested, and sends the result. Blocks.
    pub(super) fn run(mut self, file: &dyn File) {
        for (entry, payload) in self.entries.iter_mut().zip(&self.payloads) {
            entry.crc = payload
                .iter()
                .fold(0, |crc, batch| crc32c::crc32c_append(crc, batch));
        }

        let front = record::encode(&self.head, &self.entries);
        let batches = self.payloads.iter().flatten();
        let mut slices = vec![IoSlice::new(&front)];
        slices.extend(batches.map(|batch| IoSlice::new(batch)));
        let bytes = front.len() + self.head.payload;
        let filling = bytes.next_multiple_of(BLOCK_BYTES) - bytes;
        slices.push(IoSlice::new(ZEROS.get(..filling).unwrap_or_default()));

        let result = file
            .write_all_vectored_at(&slices, self.position)
            .and_then(|()| {
                if self.syncs && !planted(Bug::NoJournalSync) {
                    file.sync_data()
                } else {
                    Ok(())
                }
            });
        // If the shard is gone, no append waits for the result.
        let _ = self.reply.send(result);
    }
}
