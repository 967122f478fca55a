//! What is sent: bytes that need not lie together, so that batches go from the log to a socket without a copy
//! and, since they have checksums of their own, without being read.

use bytes::{Bytes, BytesMut};
use mainstem_env::FilePosition;

/// The payload of a frame, in parts.
#[derive(Debug, Clone, Default)]
pub struct Message {
    /// What the checksum of the frame covers.
    covered: Bytes,
    /// What comes after it, and is checked by its receiver.
    checked: Vec<(Bytes, Option<FilePosition>)>,
    bytes: usize,
}

impl Message {
    /// Adds a part at the end whose receiver checks it by itself: the checksum of the frame leaves it out.
    ///
    /// `stored` says where the page cache has the same bytes: a long part is then sent from there. If the file is
    /// cut meanwhile, zeros may arrive in place of some.
    pub fn push_checked(&mut self, part: Bytes, stored: Option<FilePosition>) {
        self.bytes += part.len();
        self.checked.push((part, stored));
    }

    /// Bytes of all parts.
    pub fn len(&self) -> usize {
        self.bytes
    }

    /// Whether it has no bytes.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// The part that the checksum of the frame covers: the first.
    pub fn covered(&self) -> &[u8] {
        &self.covered
    }

    /// Its parts in order, and where each is stored.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (&Bytes, Option<&FilePosition>)> {
        let checked = self.checked.iter();
        std::iter::once((&self.covered, None))
            .chain(checked.map(|(part, stored)| (part, stored.as_ref())))
    }

    /// All of it as its receiver gets it: a copy, if there are several parts.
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
