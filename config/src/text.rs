//! Turns the bytes of a file that a person has saved into text. The module does no I/O.

use std::borrow::Cow;

use encoding_rs::UTF_8;

/// The reason why a file is not text. It quotes nothing from the file, which may hold a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[error("line {line}: {}", Self::REASON)]
pub struct NotText {
    /// The first line with a bad byte, counted from 1.
    pub line: usize,
}

impl NotText {
    /// The message without the line.
    pub const REASON: &'static str =
        "the file is not UTF-8, or UTF-16 with a byte order mark: save it as UTF-8";
}

/// Decodes a file as UTF-8, or as UTF-16 if its byte order mark says so, and drops the mark.
///
/// # Errors
/// The file has a malformed sequence or a zero character. UTF-16 without a mark is often valid UTF-8,
/// and only its zeros reveal it.
pub fn decode_text(file: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, _, is_malformed) = UTF_8.decode(file);
    if !is_malformed && !text.contains('\0') {
        return Ok(text);
    }

    let is_bad = |c| c == '\0' || (is_malformed && c == char::REPLACEMENT_CHARACTER);
    let good_lines = text.lines().take_while(|line| !line.contains(is_bad));
    Err(NotText {
        line: good_lines.count() + 1,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn a_byte_order_mark_names_the_encoding() {
        let text = "größe \u{fffd}\r\n😀";
        let marked = format!("\u{feff}{text}");
        for file in [
            text.as_bytes(),
            marked.as_bytes(),
            &utf16(&marked, u16::to_le_bytes),
            &utf16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(decode_text(file).expect("text"), text);
        }
    }

    #[test]
    fn no_encoding_is_guessed() {
        for (file, line) in [
            (&b"a\n\n# gr\xf6\xdfe\nb"[..], 3),
            (b"a\r\nb\0", 2),
            (b"\xff\xfea\0\n\0b", 2),
            (b"\xff\xfe\0\0a\0\0\0", 1),
            (&utf16("a\nb", u16::to_le_bytes), 1),
            (&utf16("a\nb", u16::to_be_bytes), 1),
        ] {
            assert_eq!(decode_text(file), Err(NotText { line }), "{file:?}");
        }
    }
}
