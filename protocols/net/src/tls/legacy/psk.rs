//! The file of pre-shared keys, in the format of Mosquitto's `psk_file`.

use std::{collections::HashMap, sync::Arc};

use mainstem_config::{NotText, decode_text};
use ring::digest::Digest;

use crate::tls::ticketer::digest_of_set;

/// The longest identity and the longest key that OpenSSL 3 takes.
const IDENTITY_BYTES_MAX: usize = 256;
const KEY_BYTES_MAX: usize = 512;

/// Keys by identity. Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::tls) struct PreSharedKeys(Arc<HashMap<String, Vec<u8>>>);

/// The reason why a file of pre-shared keys is unusable.
#[derive(Debug, thiserror::Error)]
pub(in crate::tls) enum PskError {
    #[error(transparent)]
    Text(#[from] NotText),
    #[error(
        "line {line}: expected IDENTITY:HEX, with an identity of up to {IDENTITY_BYTES_MAX} bytes \
         and a key of up to {KEY_BYTES_MAX}"
    )]
    Syntax { line: usize },
    #[error("line {line}: the identity has a key already")]
    Duplicate { line: usize },
}

impl PreSharedKeys {
    /// Parses the file. An error gives the line number, and never quotes the line.
    pub(in crate::tls) fn parse(bytes: &[u8]) -> Result<Self, PskError> {
        let text = decode_text(bytes)?;
        let mut keys = HashMap::new();
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let Some((identity, key)) = entry(line) else {
                return Err(PskError::Syntax { line: number });
            };
            if keys.insert(identity.to_owned(), key).is_some() {
                return Err(PskError::Duplicate { line: number });
            }
        }
        Ok(Self(Arc::new(keys)))
    }

    /// Digests the identities with their keys.
    pub(in crate::tls) fn digest(&self) -> Digest {
        let entries: Vec<_> = self
            .0
            .iter()
            .map(|(identity, key)| [identity.as_bytes(), b"\n", key].concat())
            .collect();
        digest_of_set(&entries)
    }

    /// The identity as text, and its key.
    pub(super) fn get(&self, identity: &[u8]) -> Option<(&str, &[u8])> {
        let (identity, key) = self.0.get_key_value(std::str::from_utf8(identity).ok()?)?;
        Some((identity.as_str(), key.as_slice()))
    }
}

fn entry(line: &str) -> Option<(&str, Vec<u8>)> {
    let (identity, hex) = line.rsplit_once(':')?;
    let digit = |c: char| u8::try_from(c.to_digit(16)?).ok();
    let digits: Vec<u8> = hex.trim().chars().map(digit).collect::<Option<_>>()?;
    // Mosquitto reads the key as a number, so with an odd count of digits the first digit is a byte
    // of its own.
    let pairs = digits.rchunks(2).rev();
    let key: Vec<u8> = pairs
        .map(|pair| pair.iter().fold(0, |byte, digit| (byte << 4) | digit))
        .collect();
    let identity = identity.trim();
    let fits = (1..=IDENTITY_BYTES_MAX).contains(&identity.len())
        && (1..=KEY_BYTES_MAX).contains(&key.len());
    fits.then_some((identity, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_come_from_any_editor() {
        let keys = PreSharedKeys::parse("\u{feff}# pumps\r\n\r\n\ta : 00fF\r\nb:abc".as_bytes());
        let keys = keys.expect("a good file");
        assert_eq!(keys.get(b"a"), Some(("a", &[0, 0xff][..])));
        assert_eq!(keys.get(b"b"), Some(("b", &[0xa, 0xbc][..])));
        assert_eq!(keys.get(b"c"), None);
    }

    #[test]
    fn a_bad_line_is_named_and_not_quoted() {
        for line in ["b:secret", "secret", "b:", ":00", "a:01"] {
            let parsed = PreSharedKeys::parse(format!("a:00\n{line}").as_bytes());
            let error = parsed.map(drop).expect_err(line).to_string();
            assert!(error.starts_with("line 2: ") && !error.contains("secret"));
        }
    }
}
