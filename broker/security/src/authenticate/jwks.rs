//! Parses a JSON Web Key Set (RFC 7517).
//!
//! Keys for other uses or algorithms are skipped, as the RFC asks, and so are malformed and weak
//! keys. A set without a usable key is still valid, and withdraws all keys.

use std::ops::RangeInclusive;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_PAD_INDIFFERENT};
use ring::signature::RsaPublicKeyComponents;
use serde_json::Value;

use super::{
    secrets::without_bom,
    signature::{Algorithm, P521_BYTES, PublicKey},
};

/// The maximum number of usable keys in one set. A token without a `kid` may be tried against every
/// key.
const KEYS_MAX: usize = 100;
/// The allowed sizes of an RSA modulus in bytes, which are 2,048 to 8,192 bits.
const MODULUS_BYTES: RangeInclusive<usize> = 256..=1024;
const P256_BYTES: usize = 32;
const P384_BYTES: usize = 48;
const ED25519_BYTES: usize = 32;

/// The usable keys of a set.
pub(super) struct KeySet {
    keys: Vec<Key>,
    /// The problem with the first unusable signing key.
    skipped: Option<String>,
}

pub(super) struct Key {
    id: Option<String>,
    /// The only algorithm that the key may be used with, if the key names one.
    algorithm: Option<Algorithm>,
    public: PublicKey,
}

// === impl KeySet ===

impl KeySet {
    /// Parses a key set. The error quotes nothing from the document.
    pub(super) fn parse(document: &[u8]) -> Result<Self, String> {
        let set: Value = serde_json::from_slice(without_bom(document))
            .map_err(|error| format!("invalid JSON: {error}"))?;
        let listed = set["keys"]
            .as_array()
            .ok_or("expected an object with an array `keys`")?;
        let mut keys = Vec::new();
        let mut skipped = None;
        for (number, key) in (1_usize..).zip(listed) {
            match Key::parse(key) {
                Ok(key) => keys.extend(key),
                Err(reason) => {
                    skipped = skipped.or_else(|| Some(format!("key {number}: {reason}")))
                }
            }
            if keys.len() > KEYS_MAX {
                return Err(format!("more than {KEYS_MAX} signing keys"));
            }
        }
        Ok(Self { keys, skipped })
    }

    pub(super) fn count(&self) -> usize {
        self.keys.len()
    }

    /// A warning for the operator, if a key is unusable or the set has no key.
    pub(super) fn problem(&self) -> Option<&str> {
        let none = "no signing key of the types RSA, P-256, P-384, P-521 or Ed25519";
        let none = self.keys.is_empty().then_some(none);
        self.skipped.as_deref().or(none)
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
    fn parse(key: &Value) -> Result<Option<Self>, String> {
        let algorithm = key["alg"].as_str().map(Algorithm::from_name);
        let verifies = |operations: &Vec<Value>| operations.iter().any(|one| one == "verify");
        if key["use"].as_str().is_some_and(|purpose| purpose != "sig")
            || !key["key_ops"].as_array().is_none_or(verifies)
            || algorithm == Some(None)
        {
            return Ok(None);
        }
        let kind = key["kty"].as_str().ok_or("`kty` is missing")?;
        let public = match (kind, key["crv"].as_str()) {
            ("RSA", _) => {
                let n = integer(key, "n")?;
                let e = integer(key, "e")?;
                if !MODULUS_BYTES.contains(&n.len()) {
                    return Err("an RSA key must have 2048 to 8192 bits".to_owned());
                }
                PublicKey::Rsa(RsaPublicKeyComponents { n, e })
            }
            ("EC", Some("P-256")) => PublicKey::P256(point(key, P256_BYTES)?),
            ("EC", Some("P-384")) => PublicKey::P384(point(key, P384_BYTES)?),
            ("EC", Some("P-521")) => {
                let x = coordinate(key, "x", P521_BYTES)?;
                let y = coordinate(key, "y", P521_BYTES)?;
                PublicKey::p521(&x, &y).map_err(|_| "the point is not on the curve")?
            }
            ("OKP", Some("Ed25519")) => match bytes(key, "x")? {
                x if x.len() == ED25519_BYTES => PublicKey::Ed25519(x),
                _ => return Err(format!("`x` must have {ED25519_BYTES} bytes")),
            },
            _ => return Ok(None),
        };
        Ok(Some(Self {
            id: key["kid"].as_str().map(str::to_owned),
            algorithm: algorithm.flatten(),
            public,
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
fn bytes(key: &Value, member: &str) -> Result<Vec<u8>, String> {
    let text = key[member].as_str().filter(|text| !text.is_empty());
    let text = text.map(|text| text.replace('+', "-").replace('/', "_"));
    let bytes = text.and_then(|text| URL_SAFE_PAD_INDIFFERENT.decode(text).ok());
    bytes.ok_or_else(|| format!("`{member}` is missing or is not base64url"))
}

/// Decodes an integer member, without the leading zeros that some issuers write.
fn integer(key: &Value, member: &str) -> Result<Vec<u8>, String> {
    let bytes = bytes(key, member)?.into_iter();
    Ok(bytes.skip_while(|byte| *byte == 0).collect())
}

/// Decodes a coordinate of `size` bytes, and restores the leading zeros that some issuers omit.
fn coordinate(key: &Value, member: &str, size: usize) -> Result<Vec<u8>, String> {
    let digits = integer(key, member)?;
    let zeros = size.checked_sub(digits.len());
    let zeros = zeros.ok_or_else(|| format!("`{member}` must have {size} bytes"))?;
    Ok([vec![0; zeros], digits].concat())
}

/// An uncompressed point whose coordinates have `size` bytes.
fn point(key: &Value, size: usize) -> Result<Vec<u8>, String> {
    Ok([
        vec![4],
        coordinate(key, "x", size)?,
        coordinate(key, "y", size)?,
    ]
    .concat())
}
