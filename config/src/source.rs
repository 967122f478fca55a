//! Reads a configuration file.

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

use crate::{
    decode_text,
    error::{ConfigError, ConfigErrors, Place, Problem},
};

/// The maximum size of a configuration file.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// A configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSource {
    /// The path, used in messages and to detect the format.
    pub path: PathBuf,
    pub contents: String,
}

/// Reads a configuration file.
///
/// # Errors
/// The file cannot be read, is not [text](decode_text), or exceeds [`FILE_BYTES_MAX`].
pub fn load_file(path: &Path) -> Result<FileSource, ConfigErrors> {
    match read_text(path) {
        Ok(contents) => Ok(FileSource {
            path: path.to_owned(),
            contents,
        }),
        Err(error) => Err(ConfigErrors(vec![ConfigError {
            place: Place::File {
                path: path.to_owned(),
                line: 0,
            },
            key: String::new(),
            problem: Problem::Unreadable(error),
        }])),
    }
}

/// Whether the extension marks a Java properties file.
pub(crate) fn is_properties(path: &Path) -> bool {
    let extension = path.extension();
    extension.is_some_and(|extension| extension.eq_ignore_ascii_case("properties"))
}

/// Returns the text of a file, with LF as its line ending.
fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    let file = fs::File::open(path)?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }

    let text = decode_text(&bytes).map_err(io::Error::other)?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}
