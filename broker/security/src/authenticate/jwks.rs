//! Parses a JSON Web Key Set (RFC 7517).
//!
//! Keys for other uses or algorithms are skipped, as the RFC asks, and so are malformed and weak
//! keys. A set without a usable key is still valid, and withdraws all keys.

use std::ops::RangeInclusive;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_PAD_INDIFFERENT};
use mainstem_config::{NotText, decode_text};
use ring::signature::RsaPublicKeyComponents;
use serde_json::Value;

use super::signature::{Algorithm, P521_BYTES, PublicKey};

/// The maximum number of usable keys in one set. A token without a `kid` may be tried against every
/// key.
const KEYS_MAX: usize = 100;
/// The allowed sizes of an RSA modulus in bytes, which are 2,048 to 8,192 bits.
const MODULUS_BYTES: RangeInclusive<usize> = 256..=1024;
/// The members of a key that decide which tokens it verifies.
const DECIDING_MEMBERS: [&str; 8] = ["kid", "alg", "kty", "crv", "n", "e", "x", "y"];
const P256_BYTES: usize = 32;
const P384_BYTES: usize = 48;
const ED25519_BYTES: usize = 32;

/// The usable keys of a set.
pub(super) struct KeySet {
    keys: Vec<Key>,
    /// The problem with the first unusable signing key.
    skipped: Option<KeySetProblem>,
}

pub(super) struct Key {
    id: Option<String>,
    /// The only algorithm that the key may be used with, if the key names one.
    algorithm: Option<Algorithm>,
    public: PublicKey,
    /// The [`DECIDING_MEMBERS`] of the key, as JSON.
    members: String,
}

/// The reason why a document is not a key set.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeySetError {
    #[error(transparent)]
    Text(#[from] NotText),
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("expected an object with an array `keys`")]
    NoKeysArray,
    #[error("more than {KEYS_MAX} signing keys")]
    TooManyKeys,
}

/// A fault of a valid key set that the operator should hear of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum KeySetProblem {
    #[error("key {number}: {error}")]
    Skipped { number: usize, error: KeyError },
    #[error("no signing key of the types RSA, P-256, P-384, P-521 or Ed25519")]
    NoSigningKey,
}

/// The reason why one signing key is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum KeyError {
    #[error("`kty` is missing")]
    NoType,
    #[error("an RSA key must have 2048 to 8192 bits")]
    ModulusSize,
    #[error("the point is not on the curve")]
    NotOnCurve,
    #[error("`{member}` must have {bytes} bytes")]
    Size { member: &'static str, bytes: usize },
    #[error("`{0}` is missing or is not base64url")]
    NotBase64(&'static str),
}

// === impl KeySet ===

impl KeySet {
    /// Parses a key set. The error quotes nothing from the document.
    pub(super) fn parse(document: &[u8]) -> Result<Self, KeySetError> {
        let set: Value = serde_json::from_str(&decode_text(document)?)?;
        let listed = set["keys"].as_array().ok_or(KeySetError::NoKeysArray)?;
        let mut keys = Vec::new();
        let mut skipped = None;
        for (number, key) in (1_usize..).zip(listed) {
            match Key::parse(key) {
                Ok(key) => keys.extend(key),
                Err(error) => skipped = skipped.or(Some(KeySetProblem::Skipped { number, error })),
            }
            if keys.len() > KEYS_MAX {
                return Err(KeySetError::TooManyKeys);
            }
        }
        Ok(Self { keys, skipped })
    }

    pub(super) fn count(&self) -> usize {
        self.keys.len()
    }

    /// Returns bytes that are equal for sets with the same usable keys.
    pub(super) fn fingerprint(&self) -> Vec<u8> {
        let mut keys: Vec<_> = self.keys.iter().map(|key| key.members.as_str()).collect();
        keys.sort_unstable();
        keys.join("\n").into_bytes()
    }

    /// A warning for the operator, if a key is unusable or the set has no key.
    pub(super) fn problem(&self) -> Option<KeySetProblem> {
        let none = self.keys.is_empty().then_some(KeySetProblem::NoSigningKey);
        self.skipped.or(none)
    }

    /// The keys that have this id or no id. If `id` is `None`, all keys.
    pub(super) fn candidates(&self, id: Option<&str>) -> impl Iterator<Item = &Key> {
        self.keys
            .iter()
            .filter(move |key| id.is_none() || key.id.is_none() || key.id.as_deref() == id)
    }
}

// === impl Key ===

impl Key {
    /// Parses one key. Returns `None` for a key with another use, type or algorithm.
    fn parse(key: &Value) -> Result<Option<Self>, KeyError> {
        let algorithm = key["alg"].as_str().map(Algorithm::from_name);
        let verifies = |operations: &Vec<Value>| operations.iter().any(|one| one == "verify");
        if key["use"].as_str().is_some_and(|purpose| purpose != "sig")
            || !key["key_ops"].as_array().is_none_or(verifies)
            || algorithm == Some(None)
        {
            return Ok(None);
        }

        let kind = key["kty"].as_str().ok_or(KeyError::NoType)?;
        let public = match (kind, key["crv"].as_str()) {
            ("RSA", _) => {
                let n = integer(key, "n")?;
                let e = integer(key, "e")?;
                if !MODULUS_BYTES.contains(&n.len()) {
                    return Err(KeyError::ModulusSize);
                }
                PublicKey::Rsa(RsaPublicKeyComponents { n, e })
            }
            ("EC", Some("P-256")) => PublicKey::P256(point(key, P256_BYTES)?),
            ("EC", Some("P-384")) => PublicKey::P384(point(key, P384_BYTES)?),
            ("EC", Some("P-521")) => {
                let x = coordinate(key, "x", P521_BYTES)?;
                let y = coordinate(key, "y", P521_BYTES)?;
                PublicKey::p521(&x, &y).map_err(|_| KeyError::NotOnCurve)?
            }
            ("OKP", Some("Ed25519")) => match bytes(key, "x")? {
                x if x.len() == ED25519_BYTES => PublicKey::Ed25519(x),
                _ => {
                    return Err(KeyError::Size {
                        member: "x",
                        bytes: ED25519_BYTES,
                    });
                }
            },
            _ => return Ok(None),
        };

        Ok(Some(Self {
            id: key["kid"].as_str().map(str::to_owned),
            algorithm: algorithm.flatten(),
            public,
            members: DECIDING_MEMBERS.map(|name| key[name].to_string()).join(","),
        }))
    }

    /// Whether `signature` is valid. Also false if the key is not meant for `algorithm`.
    pub(super) fn verifies(&self, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
        self.algorithm.is_none_or(|only| only == algorithm)
            && self.public.verifies(algorithm, message, signature)
    }
}

/// Decodes a base64url member. Also accepts the padding and the alphabet of plain base64, which
/// some issuers write.
fn bytes(key: &Value, member: &'static str) -> Result<Vec<u8>, KeyError> {
    key[member]
        .as_str()
        .filter(|text| !text.is_empty())
        .map(|text| text.replace('+', "-").replace('/', "_"))
        .and_then(|text| URL_SAFE_PAD_INDIFFERENT.decode(text).ok())
        .ok_or(KeyError::NotBase64(member))
}

/// Decodes an integer member, without the leading zeros that some issuers write.
fn integer(key: &Value, member: &'static str) -> Result<Vec<u8>, KeyError> {
    Ok(bytes(key, member)?
        .into_iter()
        .skip_while(|byte| *byte == 0)
        .collect())
}

/// Decodes a coordinate of `size` bytes, and restores the leading zeros that some issuers omit.
fn coordinate(key: &Value, member: &'static str, size: usize) -> Result<Vec<u8>, KeyError> {
    let digits = integer(key, member)?;
    let zeros = size.checked_sub(digits.len()).ok_or(KeyError::Size {
        member,
        bytes: size,
    })?;
    Ok([vec![0; zeros], digits].concat())
}

/// An uncompressed point whose coordinates have `size` bytes.
fn point(key: &Value, size: usize) -> Result<Vec<u8>, KeyError> {
    Ok([
        vec![4],
        coordinate(key, "x", size)?,
        coordinate(key, "y", size)?,
    ]
    .concat())
}
