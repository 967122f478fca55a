//! A JSON Web Key Set (RFC 7517), and the signatures that its keys verify. Pure.
//!
//! Keys for other uses or algorithms are skipped, as the RFC asks. A key that is meant for us and
//! is malformed makes the whole set unusable, and so does the lack of any usable key.

use std::ops::RangeInclusive;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_PAD_INDIFFERENT};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;

use super::secrets::without_bom;

/// Usable keys in one set. A token without a `kid` may be tried against all of them.
const KEYS_MAX: usize = 100;
/// Bytes of an RSA modulus: 2,048 to 8,192 bits.
const MODULUS_BYTES: RangeInclusive<usize> = 256..=1024;
/// Bytes of a P-256 coordinate and of an Ed25519 key.
const POINT_BYTES: usize = 32;

/// The signature algorithms. None is symmetric, so a public key can never serve as a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Algorithm {
    Rs256,
    Ps256,
    Es256,
    EdDsa,
}

/// The usable keys of a set: at least one.
pub(super) struct KeySet(Vec<Key>);

pub(super) struct Key {
    id: Option<String>,
    /// The only algorithm that it may be used with, if it names one.
    algorithm: Option<Algorithm>,
    material: Material,
}

enum Material {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// An uncompressed point.
    P256(Vec<u8>),
    Ed25519(Vec<u8>),
}

// === impl Algorithm ===

impl Algorithm {
    pub(super) fn from_name(name: &str) -> Option<Self> {
        match name {
            "RS256" => Some(Self::Rs256),
            "PS256" => Some(Self::Ps256),
            "ES256" => Some(Self::Es256),
            "EdDSA" => Some(Self::EdDsa),
            _ => None,
        }
    }
}

// === impl KeySet ===

impl KeySet {
    /// The error holds nothing of the document.
    pub(super) fn parse(document: &[u8]) -> Result<Self, String> {
        let set: Value = serde_json::from_slice(without_bom(document))
            .map_err(|error| format!("invalid JSON: {error}"))?;
        let listed = set["keys"]
            .as_array()
            .ok_or("expected an object with an array `keys`")?;
        let mut keys = Vec::new();
        for (number, key) in (1_usize..).zip(listed) {
            keys.extend(Key::parse(key).map_err(|reason| format!("key {number}: {reason}"))?);
            if keys.len() > KEYS_MAX {
                return Err(format!("more than {KEYS_MAX} signing keys"));
            }
        }
        if keys.is_empty() {
            let reason = "no signing key for RS256 or PS256 (2048 to 8192 bits), ES256 or EdDSA";
            return Err(reason.to_owned());
        }
        Ok(Self(keys))
    }

    /// The keys with this id; without one, all keys.
    pub(super) fn candidates(&self, id: Option<&str>) -> impl Iterator<Item = &Key> {
        self.0
            .iter()
            .filter(move |key| id.is_none() || key.id.as_deref() == id)
    }
}

// === impl Key ===

impl Key {
    /// `None` for a key that is not meant for us.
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
        let material = match (kind, key["crv"].as_str()) {
            ("RSA", _) => {
                let (n, e) = (integer(key, "n")?, integer(key, "e")?);
                if !MODULUS_BYTES.contains(&n.len()) {
                    return Ok(None);
                }
                Material::Rsa(RsaPublicKeyComponents { n, e })
            }
            ("EC", Some("P-256")) => {
                Material::P256([vec![4], coordinate(key, "x")?, coordinate(key, "y")?].concat())
            }
            ("OKP", Some("Ed25519")) => match bytes(key, "x")? {
                x if x.len() == POINT_BYTES => Material::Ed25519(x),
                _ => return Err(format!("`x` must have {POINT_BYTES} bytes")),
            },
            _ => return Ok(None),
        };
        Ok(Some(Self {
            id: key["kid"].as_str().map(str::to_owned),
            algorithm: algorithm.flatten(),
            material,
        }))
    }

    /// False also if the key is not one for `algorithm`.
    pub(super) fn verifies(&self, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
        if self.algorithm.is_some_and(|only| only != algorithm) {
            return false;
        }
        let verified = match (&self.material, algorithm) {
            (Material::Rsa(key), Algorithm::Rs256) => {
                key.verify(&signature::RSA_PKCS1_2048_8192_SHA256, message, signature)
            }
            (Material::Rsa(key), Algorithm::Ps256) => {
                key.verify(&signature::RSA_PSS_2048_8192_SHA256, message, signature)
            }
            (Material::P256(point), Algorithm::Es256) => {
                UnparsedPublicKey::new(&signature::ECDSA_P256_SHA256_FIXED, point)
                    .verify(message, signature)
            }
            (Material::Ed25519(point), Algorithm::EdDsa) => {
                UnparsedPublicKey::new(&signature::ED25519, point).verify(message, signature)
            }
            _ => return false,
        };
        verified.is_ok()
    }
}

fn bytes(key: &Value, member: &str) -> Result<Vec<u8>, String> {
    let text = key[member].as_str().filter(|text| !text.is_empty());
    let bytes = text.and_then(|text| URL_SAFE_PAD_INDIFFERENT.decode(text).ok());
    bytes.ok_or_else(|| format!("`{member}` is missing or is not base64url"))
}

/// Without the leading zeros that some issuers write.
fn integer(key: &Value, member: &str) -> Result<Vec<u8>, String> {
    let bytes = bytes(key, member)?.into_iter();
    Ok(bytes.skip_while(|byte| *byte == 0).collect())
}

/// With the leading zeros that some issuers leave out.
fn coordinate(key: &Value, member: &str) -> Result<Vec<u8>, String> {
    let digits = integer(key, member)?;
    let zeros = POINT_BYTES.checked_sub(digits.len());
    let zeros = zeros.ok_or_else(|| format!("`{member}` must have {POINT_BYTES} bytes"))?;
    Ok([vec![0; zeros], digits].concat())
}
