//! Finds the password in the bytes of a password file. The module does no I/O.

use encoding_rs::{Encoding, UTF_8};

/// The maximum length of a password, which is the most that MQTT carries.
pub const PASSWORD_BYTES_MAX: usize = 65_535;

/// The reason why a file has no usable password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PasswordFileError {
    #[error("the first line is empty")]
    Empty,
    #[error("the first line is longer than {PASSWORD_BYTES_MAX} bytes")]
    TooLong,
    #[error("the file is UTF-16: save it as UTF-8")]
    Utf16,
    #[error("the first line contains a zero byte: save the file as UTF-8")]
    ZeroByte,
}

/// Returns the first line of a file, without a byte order mark and the line ending.
///
/// A password is bytes, so it is never converted and need not be UTF-8. Blanks are part of it.
///
/// # Errors
/// The line is blank or too long, or the file is in an encoding whose bytes nobody could type.
pub fn password_of_file(file: &[u8]) -> Result<&[u8], PasswordFileError> {
    let (encoding, mark_bytes) = Encoding::for_bom(file).unwrap_or((UTF_8, 0));
    if encoding != UTF_8 {
        return Err(PasswordFileError::Utf16);
    }

    let mut lines = file[mark_bytes..].split(|byte| *byte == b'\n');
    let line = lines.next().unwrap_or_default();
    let password = line.strip_suffix(b"\r").unwrap_or(line);

    if password.trim_ascii().is_empty() {
        Err(PasswordFileError::Empty)
    } else if password.len() > PASSWORD_BYTES_MAX {
        Err(PasswordFileError::TooLong)
    } else if password.contains(&0) {
        Err(PasswordFileError::ZeroByte)
    } else {
        Ok(password)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_is_the_first_line_with_its_blanks() {
        for file in [" a b ", " a b \n", " a b \r\nmore\0", "\u{feff} a b \r\n"] {
            assert_eq!(password_of_file(file.as_bytes()).expect(file), b" a b ");
        }
    }

    #[test]
    fn a_password_need_not_be_text() {
        let password = password_of_file(b"gr\xf6\r\xdfe\n").expect("bytes");
        assert_eq!(password, b"gr\xf6\r\xdfe");
    }

    #[test]
    fn a_file_without_a_usable_password_names_its_flaw() {
        let long = "x".repeat(PASSWORD_BYTES_MAX + 1);
        for (file, flaw) in [
            (&b""[..], PasswordFileError::Empty),
            (b"\r\nsecond", PasswordFileError::Empty),
            (b"\xef\xbb\xbf", PasswordFileError::Empty),
            (b" \t\n", PasswordFileError::Empty),
            (long.as_bytes(), PasswordFileError::TooLong),
            (b"\xff\xfe\x3f\x04\n\0", PasswordFileError::Utf16),
            (b"\xfe\xff\0a", PasswordFileError::Utf16),
            (b"a\0b\0", PasswordFileError::ZeroByte),
        ] {
            assert_eq!(password_of_file(file), Err(flaw));
        }
    }
}
