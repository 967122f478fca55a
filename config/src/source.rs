//! Reads a configuration file, in any encoding that common editors and shells write.

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

use crate::error::{ConfigError, ConfigErrors, Place, Problem};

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
/// The file cannot be read, is neither UTF-8 nor UTF-16, or exceeds [`FILE_BYTES_MAX`].
pub fn load_file(path: &Path) -> Result<FileSource, ConfigErrors> {
    match read_bounded(path).and_then(|bytes| decode(&bytes, is_properties(path))) {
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

fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = fs::File::open(path)?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(bytes)
}

fn decode(bytes: &[u8], is_properties: bool) -> io::Result<String> {
    // Without a byte order mark, the first character reveals the encoding, because that character
    // is ASCII in any configuration.
    let text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, ..] => return Err(invalid("it is not UTF-8 or UTF-16")),
        [0xff, 0xfe, ..] | [_, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, _, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => match str::from_utf8(bytes) {
            Ok(text) => text.to_owned(),
            // Java reads properties as Latin-1.
            Err(_) if is_properties => bytes.iter().copied().map(char::from).collect(),
            Err(_) => utf8_outside_comments(bytes)?,
        },
    };
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    let (pairs, rest) = bytes.as_chunks();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    match text {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err(invalid("it is not valid UTF-16")),
    }
}

/// Decodes a file that has invalid UTF-8 only in comments. Invalid UTF-8 in a value is an error,
/// because the encoding is never guessed.
fn utf8_outside_comments(bytes: &[u8]) -> io::Result<String> {
    for (number, line) in (1..).zip(bytes.split(|byte| *byte == b'\n')) {
        if str::from_utf8(line).is_err() && !line.trim_ascii_start().starts_with(b"#") {
            let message = format!("line {number} is not UTF-8; save the file as UTF-8");
            return Err(invalid(&message));
        }
    }
    Ok(String::from_utf8_lossy(bytes).into_owned())
}

fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
