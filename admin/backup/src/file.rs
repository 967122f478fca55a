//! The format of a backup file: lines of JSON, of which the last holds the CRC-32C of all preceding
//! lines. The module does no I/O.

use serde::{Deserialize, Serialize};

use super::{Catalog, Chunk};

/// The format version of backup files that this build writes and reads.
const FORMAT: u32 = 1;
/// The maximum size of one JSON line of a backup file, equal to the largest request that a node
/// accepts.
pub const LINE_BYTES_MAX: u64 = 64 << 20;

/// One JSON line of a backup file.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Line {
    /// The first line of a backup file, with the format version.
    MainstemBackup(u32),
    /// A line of a backup file with records of an internal topic, such as users, offsets or MQTT
    /// sessions.
    Records(Chunk),
    /// The line of a backup file with the cluster's metadata: topics, configs, routes and ACLs.
    Catalog(Box<Catalog>),
    /// The last line of a backup file, with the checksum of all earlier lines.
    Crc32c(u32),
}

/// Encodes or decodes the lines of one backup file in order, and keeps the running checksum.
#[derive(Default)]
pub struct Lines {
    /// The CRC-32C of the backup file's lines so far. `None` before the first line.
    crc: Option<u32>,
}

pub(super) fn newer_format(format: u32) -> String {
    format!("backup format {format} needs a later release of Mainstem")
}

impl Line {
    /// The first line of every backup file, with the current format version.
    pub const FIRST: Self = Self::MainstemBackup(FORMAT);
}

impl Lines {
    /// Encodes the next line, and adds the line to the checksum.
    ///
    /// # Errors
    /// The line cannot be serialised as JSON.
    pub fn encode(&mut self, line: &Line) -> serde_json::Result<Vec<u8>> {
        let mut bytes = serde_json::to_vec(line)?;
        bytes.push(b'\n');
        self.add(&bytes);
        Ok(bytes)
    }

    /// Returns the checksum line that ends the file.
    pub fn checksum(&self) -> Line {
        Line::Crc32c(self.crc.unwrap_or(0))
    }

    /// Parses the next line, including the line feed. Returns `None` at the end of an intact file.
    ///
    /// # Errors
    /// The file is corrupt, truncated, or of a newer format.
    pub fn decode(&mut self, bytes: &[u8]) -> Result<Option<Line>, String> {
        let damaged = || "not a backup, or damaged or cut short; use another backup".to_owned();
        let line = serde_json::from_slice(bytes).map_err(|_| damaged())?;
        match (&line, self.crc) {
            (Line::MainstemBackup(FORMAT), None)
            | (Line::Records(_) | Line::Catalog(_), Some(_)) => {}
            (Line::MainstemBackup(other), None) => return Err(newer_format(*other)),
            (Line::Crc32c(stored), Some(crc)) if *stored == crc => return Ok(None),
            _ => return Err(damaged()),
        }
        self.add(bytes);
        Ok(Some(line))
    }

    fn add(&mut self, bytes: &[u8]) {
        self.crc = Some(crc32c::crc32c_append(self.crc.unwrap_or(0), bytes));
    }
}
