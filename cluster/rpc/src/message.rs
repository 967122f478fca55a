//! An outgoing payload that need not be contiguous. Batches go from the log to a socket without a
//! copy, and without being read, since batches have their own checksums.

use bytes::{Bytes, BytesMut};
use mainstem_env::FilePosition;

/// The payload of a frame, in parts.
#[derive(Debug, Clone, Default)]
pub struct Message {
    /// The bytes that the frame's checksum covers.
    covered: Bytes,
    /// The parts after `covered`, which the receiver verifies itself.
    checked: Vec<(Bytes, Option<FilePosition>)>,
    bytes: usize,
}

impl Message {
    /// Appends a part that the receiver verifies itself, so the frame's checksum leaves the part
    /// out.
    ///
    /// `stored` gives the file position at which the page cache has the same bytes. A long part is
    /// then sent from there. If the file is truncated meanwhile, zeros may arrive in place of some
    /// bytes.
    pub fn push_checked(&mut self, part: Bytes, stored: Option<FilePosition>) {
        self.bytes += part.len();
        self.checked.push((part, stored));
    }

    /// The total length of all parts, in bytes.
    pub fn len(&self) -> usize {
        self.bytes
    }

    /// Whether the message has no bytes.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// The first part, which the frame's checksum covers.
    pub fn covered(&self) -> &[u8] {
        &self.covered
    }

    /// Iterates over the parts in order, each with its file position, if any.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (&Bytes, Option<&FilePosition>)> {
        let checked = self.checked.iter();
        std::iter::once((&self.covered, None))
            .chain(checked.map(|(part, stored)| (part, stored.as_ref())))
    }

    /// Returns the message as the receiver gets it. Copies the bytes if there are several parts.
    pub fn into_bytes(self) -> Bytes {
        if self.checked.is_empty() {
            return self.covered;
        }
        let mut whole = BytesMut::with_capacity(self.bytes);
        for (part, _) in self.parts() {
            whole.extend_from_slice(part);
        }
        whole.freeze()
    }
}

impl From<Bytes> for Message {
    fn from(covered: Bytes) -> Self {
        Self {
            bytes: covered.len(),
            covered,
            checked: Vec::new(),
        }
    }
}
