//! Writes a gzipped tar archive of regular files, in the POSIX ustar format.

use std::io::{self, Write};

use flate2::{Compression, write::GzEncoder};

const BLOCK_BYTES: usize = 512;
/// The longest name that a header holds.
const NAME_BYTES_MAX: usize = 100;
/// The largest size or time: eleven octal digits.
const NUMBER_MAX: u64 = (1 << 33) - 1;
/// The byte offset of the checksum in a header.
const CHECKSUM_AT: usize = 148;

pub(super) struct Archive<W: Write> {
    out: GzEncoder<W>,
    /// The modification time of all files, in seconds since the Unix epoch.
    time_s: u64,
}

impl<W: Write> Archive<W> {
    pub(super) fn new(out: W, time_s: u64) -> Self {
        Self {
            out: GzEncoder::new(out, Compression::default()),
            time_s: time_s.min(NUMBER_MAX),
        }
    }

    pub(super) fn add(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        if name.len() > NAME_BYTES_MAX || content.len() as u64 > NUMBER_MAX {
            return Err(io::Error::other(format!(
                "{name} does not fit in a tar header"
            )));
        }

        let size = content.len();
        let time = self.time_s;
        let size = format!("{size:011o}");
        let time = format!("{time:011o}");
        let fields = [
            (0, name),
            // The next three fields are the mode, the owner and the group.
            (100, "0000600"),
            (108, "0000000"),
            (116, "0000000"),
            (124, size.as_str()),
            (136, time.as_str()),
            // The checksum is computed with blanks in the checksum field.
            (CHECKSUM_AT, "        "),
            // The type flag 0 marks a regular file.
            (156, "0"),
            // The last two fields are the magic and the version.
            (257, "ustar"),
            (263, "00"),
        ];

        let mut header = [0_u8; BLOCK_BYTES];
        for (at, text) in fields {
            header[at..at + text.len()].copy_from_slice(text.as_bytes());
        }
        let sum: u32 = header.iter().copied().map(u32::from).sum();
        header[CHECKSUM_AT..CHECKSUM_AT + 7].copy_from_slice(format!("{sum:06o}\0").as_bytes());

        self.out.write_all(&header)?;
        self.out.write_all(content)?;
        let padding = content.len().next_multiple_of(BLOCK_BYTES) - content.len();
        self.out.write_all(&[0; BLOCK_BYTES][..padding])
    }

    /// Ends the archive, and returns the underlying writer.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.out.write_all(&[0; 2 * BLOCK_BYTES])?;
        self.out.finish()
    }
}
