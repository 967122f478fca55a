//! The signature algorithms of tokens (RFC 7518), and the public keys that verify signatures.

use openssl::{
    bn::BigNum,
    ec::{EcGroup, EcKey},
    ecdsa::EcdsaSig,
    error::ErrorStack,
    nid::Nid,
    pkey::Public,
};
use ring::{
    digest,
    signature::{self, RsaPublicKeyComponents, UnparsedPublicKey},
};

/// The size of a P-521 coordinate, and of each half of an ES512 signature.
pub(super) const P521_BYTES: usize = 66;

/// The signature algorithms. None is symmetric, so a public key can never serve as a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Algorithm {
    Rs256,
    Rs384,
    Rs512,
    Ps256,
    Ps384,
    Ps512,
    Es256,
    Es384,
    Es512,
    EdDsa,
}

pub(super) enum PublicKey {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// An uncompressed point.
    P256(Vec<u8>),
    /// An uncompressed point.
    P384(Vec<u8>),
    /// An OpenSSL key, because ring lacks this curve.
    P521(EcKey<Public>),
    Ed25519(Vec<u8>),
}

// === impl Algorithm ===

impl Algorithm {
    pub(super) fn from_name(name: &str) -> Option<Self> {
        match name {
            "RS256" => Some(Self::Rs256),
            "RS384" => Some(Self::Rs384),
            "RS512" => Some(Self::Rs512),
            "PS256" => Some(Self::Ps256),
            "PS384" => Some(Self::Ps384),
            "PS512" => Some(Self::Ps512),
            "ES256" => Some(Self::Es256),
            "ES384" => Some(Self::Es384),
            "ES512" => Some(Self::Es512),
            "EdDSA" | "Ed25519" => Some(Self::EdDsa),
            _ => None,
        }
    }

    fn rsa_parameters(self) -> Option<&'static signature::RsaParameters> {
        match self {
            Self::Rs256 => Some(&signature::RSA_PKCS1_2048_8192_SHA256),
            Self::Rs384 => Some(&signature::RSA_PKCS1_2048_8192_SHA384),
            Self::Rs512 => Some(&signature::RSA_PKCS1_2048_8192_SHA512),
            Self::Ps256 => Some(&signature::RSA_PSS_2048_8192_SHA256),
            Self::Ps384 => Some(&signature::RSA_PSS_2048_8192_SHA384),
            Self::Ps512 => Some(&signature::RSA_PSS_2048_8192_SHA512),
            Self::Es256 | Self::Es384 | Self::Es512 | Self::EdDsa => None,
        }
    }
}

// === impl PublicKey ===

impl PublicKey {
    /// Creates a P-521 key. Fails for a point that is not on the curve.
    pub(super) fn p521(x: &[u8], y: &[u8]) -> Result<Self, ErrorStack> {
        let curve = EcGroup::from_curve_name(Nid::SECP521R1)?;
        let x = BigNum::from_slice(x)?;
        let y = BigNum::from_slice(y)?;
        EcKey::from_public_key_affine_coordinates(&curve, &x, &y).map(Self::P521)
    }

    /// Whether `signature` is valid. Also false if the key's type does not fit `algorithm`.
    pub(super) fn verifies(&self, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
        let verify = |scheme: &'static dyn signature::VerificationAlgorithm, point: &[u8]| {
            UnparsedPublicKey::new(scheme, point)
                .verify(message, signature)
                .is_ok()
        };
        match (self, algorithm) {
            (Self::Rsa(key), _) => algorithm
                .rsa_parameters()
                .is_some_and(|parameters| key.verify(parameters, message, signature).is_ok()),
            (Self::P256(point), Algorithm::Es256) => {
                verify(&signature::ECDSA_P256_SHA256_FIXED, point)
            }
            (Self::P384(point), Algorithm::Es384) => {
                verify(&signature::ECDSA_P384_SHA384_FIXED, point)
            }
            (Self::P521(key), Algorithm::Es512) => {
                verify_es512(key, message, signature).unwrap_or(false)
            }
            (Self::Ed25519(point), Algorithm::EdDsa) => verify(&signature::ED25519, point),
            _ => false,
        }
    }
}

fn verify_es512(key: &EcKey<Public>, message: &[u8], signature: &[u8]) -> Result<bool, ErrorStack> {
    if signature.len() != 2 * P521_BYTES {
        return Ok(false);
    }
    let (r, s) = signature.split_at(P521_BYTES);
    let r = BigNum::from_slice(r)?;
    let s = BigNum::from_slice(s)?;
    let hash = digest::digest(&digest::SHA512, message);
    let verified = EcdsaSig::from_private_components(r, s)?.verify(hash.as_ref(), key);
    // A bad signature can leave errors in this thread's queue, which a TLS connection would take
    // for its own.
    drop(ErrorStack::get());
    verified
}
