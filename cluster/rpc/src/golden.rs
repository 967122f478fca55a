//! A test helper that pins the bodies of a service.
//!
//! The nodes of two releases talk to each other during a rolling upgrade, so neither the bytes that
//! a node writes nor the bytes that it accepts may change. A golden file has one line for each
//! sample: the sample's name, a checksum of the decoder's results for damaged copies of the body,
//! and the body in hexadecimal.
//!
//! `UPDATE_GOLDEN=1` rewrites the files. A change may only add lines to them.

use std::{fmt::Write as _, path::Path};

use bytes::Bytes;
use mainstem_record::{PartitionId, PartitionIndex, TopicId};
use uuid::Uuid;

/// A partition for samples, whose index needs two bytes as a varint.
pub const PARTITION: PartitionId = PartitionId {
    topic: TopicId(Uuid::from_u128(0xa0a1_a2a3_a4a5_a6a7_a8a9_aaab_acad_aeaf)),
    index: PartitionIndex(300),
};

/// The lines of one golden file.
#[derive(Debug, Default)]
pub struct Golden(String);

impl Golden {
    /// Adds the body of `sample`, after checking that the body survives decoding.
    ///
    /// # Panics
    /// Panics if the decoded body is encoded differently.
    pub fn pin<T>(
        &mut self,
        name: &str,
        sample: &T,
        encode: impl Fn(&T) -> Bytes,
        decode: impl Fn(&Bytes) -> Option<T>,
    ) {
        let recode = |body: &Bytes| decode(body).map(|value| encode(&value));
        self.pin_body(name, &encode(sample), |body| {
            recode(body).ok_or_else(String::new)
        });
    }

    /// Adds `body`. `recode` decodes a body and encodes the result, or returns the error's text.
    ///
    /// # Panics
    /// Panics if `recode` changes `body`.
    pub fn pin_body(
        &mut self,
        name: &str,
        body: &Bytes,
        recode: impl Fn(&Bytes) -> Result<Bytes, String>,
    ) {
        assert_eq!(recode(body).as_ref(), Ok(body), "{name}");
        let mut checksum = 0;
        for copy in damaged_copies(body) {
            let result = match recode(&copy.into()) {
                Ok(recoded) => [b"+", &recoded[..]].concat(),
                Err(text) => [b"-", text.as_bytes()].concat(),
            };
            checksum = crc32c::crc32c_append(checksum, &result);
        }
        let _ = writeln!(self.0, "{name} {checksum:08x} {body:x}");
    }

    /// Compares the lines with the file `tests/golden/<name>.txt` of the crate in `crate_dir`.
    ///
    /// # Panics
    /// Panics if the file differs.
    pub fn check(self, crate_dir: &str, name: &str) {
        let dir = Path::new(crate_dir).join("tests/golden");
        let path = dir.join(name).with_extension("txt");
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::create_dir_all(dir).expect("the crate's directory is writable");
            std::fs::write(&path, &self.0).expect("the golden file is writable");
        }
        let pinned = std::fs::read_to_string(&path).expect("the golden file exists");
        for (line, pinned_line) in self.0.lines().zip(pinned.lines()) {
            assert_eq!(line, pinned_line);
        }
        assert_eq!(self.0, pinned);
    }
}

/// Returns every prefix of `body`, some extensions, and copies in which one byte is replaced.
fn damaged_copies(body: &[u8]) -> Vec<Vec<u8>> {
    let mut copies = Vec::new();
    for position in 0..body.len() {
        copies.push(body[..position].to_vec());
        for byte in (0..16).chain([0x40, 0x7f, 0x80, 0xc0, 0xff]) {
            let mut copy = body.to_vec();
            copy[position] = byte;
            copies.push(copy);
        }
    }
    for length in 1..=20 {
        for byte in [0, 1, 0xff] {
            copies.push([body, &vec![byte; length]].concat());
        }
    }
    copies
}
