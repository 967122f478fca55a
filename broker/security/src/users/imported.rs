//! The password hashes of Mosquitto, of the plugin mosquitto-go-auth that Home Assistant uses, and of EMQX.
//!
//! ```text
//! $6$SALT$HASH                           SHA-512 of the password and the salt
//! $7$ITERATIONS$SALT$HASH                PBKDF2 with HMAC-SHA-512
//! $argon2id$v=19$m=M,t=T,p=P$SALT$HASH   Argon2id with M KiB, T passes and P lanes
//! PBKDF2$sha512$ITERATIONS$SALT$HASH     as $7$, perhaps with a shorter hash
//! $2a$COST$SALTHASH, $2b$, $2y$          bcrypt
//! $salted$DIGEST$prefix$SALT$HASH        EMQX: a digest of the salt and the password; with suffix, in reverse
//! $pbkdf2$DIGEST$ITERATIONS$SALT$HASH    EMQX: PBKDF2
//! ```
//!
//! Salts and hashes are base64. The costs are bounded, because anybody who knows a user's name can
//! make a node pay them.

use std::ops::RangeInclusive;

use argon2::{Algorithm, Argon2, Params, Version};
use base64::{Engine as _, engine::general_purpose::STANDARD_PAD_INDIFFERENT};
use openssl::hash::MessageDigest;
use ring::digest;

use super::credential::{ScramMechanism, are_equal};

/// The maximum length of a hash as text.
const TEXT_BYTES_MAX: usize = 512;
/// Mosquitto's salts have 12 or 64 bytes.
const SALT_BYTES: RangeInclusive<usize> = 8..=128;
/// EMQX's salts have 4 or 32 bytes, or are empty if the operator disabled salting.
const EMQX_SALT_BYTES: RangeInclusive<usize> = 0..=128;
/// The shortest salt that takes longer to guess than a password takes to check against SCRAM keys.
const SECRET_SALT_BYTES_MIN: usize = 4;
const SHA512_BYTES: RangeInclusive<usize> = 64..=64;
const PBKDF2_ITERATIONS: RangeInclusive<u32> = 1..=1_000_000;
/// The plugin's key length can be set. A shorter hash is a prefix of the whole.
const PLUGIN_HASH_BYTES: RangeInclusive<usize> = 16..=64;
/// The allowed bcrypt costs, of which the highest takes about a second.
const BCRYPT_COST: RangeInclusive<u32> = 4..=14;
const ARGON2_HASH_BYTES: RangeInclusive<usize> = 16..=128;
/// The allowed Argon2 memory, which each hashing thread may allocate. Mosquitto uses 47,104 KiB,
/// one pass and one lane.
const ARGON2_KIB: RangeInclusive<u32> = 8..=262_144;
const ARGON2_PASSES: RangeInclusive<u32> = 1..=10;
const ARGON2_LANES: RangeInclusive<u32> = 1..=16;

/// A parsed hash.
pub(crate) struct ImportedHash {
    function: Function,
    salt: Vec<u8>,
    hash: Vec<u8>,
}

enum Function {
    Sha512,
    Pbkdf2 {
        iterations: u32,
    },
    Argon2id(Params),
    /// Holds the whole text, which contains the salt and the hash.
    Bcrypt(String),
    Salted {
        digest: MessageDigest,
        is_prefix: bool,
    },
    Pbkdf2With {
        digest: MessageDigest,
        iterations: u32,
    },
}

/// The reason why a text is not a usable hash.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HashError {
    #[error("the hash is longer than {TEXT_BYTES_MAX} bytes")]
    TooLong,
    #[error("expected a $6$, $7$, $argon2id$v=19, bcrypt or PBKDF2$sha512$ hash")]
    UnknownFormat,
    #[error("the bcrypt hash is malformed")]
    Bcrypt,
    #[error("unknown digest")]
    UnknownDigest,
    #[error("the salt is a prefix or a suffix")]
    SaltPosition,
    #[error("expected the Argon2 parameters m, t and p")]
    Argon2Names,
    #[error("invalid Argon2 parameters: {0}")]
    Argon2(argon2::Error),
    #[error("a hash of {bytes} bytes does not fit {function}")]
    Length { bytes: usize, function: String },
    #[error("the {what} must be a number from {min} to {max}")]
    Number {
        what: &'static str,
        min: u32,
        max: u32,
    },
    #[error("the {what} must be base64 of {bytes} bytes")]
    Base64Of { what: &'static str, bytes: usize },
    #[error("the {what} must be base64 of {min} to {max} bytes")]
    Base64Between {
        what: &'static str,
        min: usize,
        max: usize,
    },
}

// === impl ImportedHash ===

impl ImportedHash {
    /// Parses a hash. The error quotes nothing from `text`, which may be a plain password.
    pub(crate) fn parse(text: &str) -> Result<Self, HashError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(HashError::TooLong);
        }

        let fields: Vec<&str> = text.split('$').collect();
        let (function, salt, hash) = match fields[..] {
            ["", "6", salt, hash] => (Function::Sha512, salt, decode("hash", hash, SHA512_BYTES)?),
            ["", "7", iterations, salt, hash] => {
                let iterations = number("iterations", iterations, PBKDF2_ITERATIONS)?;
                let hash = decode("hash", hash, SHA512_BYTES)?;
                (Function::Pbkdf2 { iterations }, salt, hash)
            }
            ["", "argon2id", "v=19", costs, salt, hash] => {
                let hash = decode("hash", hash, ARGON2_HASH_BYTES)?;
                (Function::Argon2id(argon2_params(costs)?), salt, hash)
            }
            ["PBKDF2", "sha512", iterations, salt, hash] => {
                let iterations = number("iterations", iterations, PBKDF2_ITERATIONS)?;
                let hash = decode("hash", hash, PLUGIN_HASH_BYTES)?;
                (Function::Pbkdf2 { iterations }, salt, hash)
            }
            ["", "2a" | "2b" | "2y", cost, _] => return Self::bcrypt(text, cost),
            ["", kind @ ("salted" | "pbkdf2"), digest, option, salt, hash] => {
                return Self::emqx(kind, digest, option, salt, hash);
            }
            _ => return Err(HashError::UnknownFormat),
        };

        Ok(Self {
            function,
            salt: decode("salt", salt, SALT_BYTES)?,
            hash,
        })
    }

    fn bcrypt(text: &str, cost: &str) -> Result<Self, HashError> {
        number("bcrypt cost", cost, BCRYPT_COST)?;
        if text.parse::<bcrypt::HashParts>().is_err() {
            return Err(HashError::Bcrypt);
        }
        Ok(Self {
            function: Function::Bcrypt(text.to_owned()),
            salt: Vec::new(),
            hash: Vec::new(),
        })
    }

    fn emqx(
        kind: &str,
        name: &str,
        option: &str,
        salt: &str,
        hash: &str,
    ) -> Result<Self, HashError> {
        let digest = match name {
            "md5" => MessageDigest::md5(),
            "sha" => MessageDigest::sha1(),
            "sha224" => MessageDigest::sha224(),
            "sha256" => MessageDigest::sha256(),
            "sha384" => MessageDigest::sha384(),
            "sha512" => MessageDigest::sha512(),
            _ => return Err(HashError::UnknownDigest),
        };

        let (function, allowed) = match (kind, option) {
            ("salted", "prefix" | "suffix") => {
                let is_prefix = option == "prefix";
                (
                    Function::Salted { digest, is_prefix },
                    digest.size()..=digest.size(),
                )
            }
            ("salted", _) => return Err(HashError::SaltPosition),
            _ => {
                let iterations = number("iterations", option, PBKDF2_ITERATIONS)?;
                (
                    Function::Pbkdf2With { digest, iterations },
                    PLUGIN_HASH_BYTES,
                )
            }
        };

        let hash = decode("hash", hash, 0..=TEXT_BYTES_MAX)?;
        if !allowed.contains(&hash.len()) {
            return Err(HashError::Length {
                bytes: hash.len(),
                function: format!("{kind} {name}"),
            });
        }

        Ok(Self {
            function,
            salt: decode("salt", salt, EMQX_SALT_BYTES)?,
            hash,
        })
    }

    /// Whether the hash has a salt that cannot be guessed cheaply.
    pub(super) fn is_salted(&self) -> bool {
        matches!(self.function, Function::Bcrypt(_)) || self.salt.len() >= SECRET_SALT_BYTES_MIN
    }

    /// Whether `password` matches. This is slow.
    pub(super) fn matches(&self, password: &[u8]) -> bool {
        match &self.function {
            Function::Sha512 => {
                let mut context = digest::Context::new(&digest::SHA512);
                context.update(password);
                context.update(&self.salt);
                are_equal(context.finish().as_ref(), &self.hash)
            }
            Function::Pbkdf2 { iterations } => {
                let hash =
                    ScramMechanism::Sha512.salted_password(password, &self.salt, *iterations);
                let prefix = hash.get(..self.hash.len());
                prefix.is_some_and(|prefix| are_equal(prefix, &self.hash))
            }
            Function::Salted { digest, is_prefix } => {
                let mut parts = [password, self.salt.as_slice()];
                parts.rotate_left(usize::from(*is_prefix));
                let salted = zeroize::Zeroizing::new(parts.concat());
                let hash = openssl::hash::hash(*digest, &salted);
                hash.is_ok_and(|hash| are_equal(&hash, &self.hash))
            }
            Function::Pbkdf2With { digest, iterations } => {
                let mut hash = vec![0; self.hash.len()];
                let count = *iterations as usize;
                let hashed =
                    openssl::pkcs5::pbkdf2_hmac(password, &self.salt, count, *digest, &mut hash);
                hashed.is_ok() && are_equal(&hash, &self.hash)
            }
            Function::Bcrypt(text) => bcrypt::verify(password, text).unwrap_or(false),
            Function::Argon2id(params) => {
                let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params.clone());
                let mut hash = vec![0; self.hash.len()];
                let hashed = argon2.hash_password_into(password, &self.salt, &mut hash);
                hashed.is_ok() && are_equal(&hash, &self.hash)
            }
        }
    }
}

fn argon2_params(costs: &str) -> Result<Params, HashError> {
    let costs: Vec<_> = costs.split(',').map(|cost| cost.split_once('=')).collect();
    let [Some(("m", kib)), Some(("t", passes)), Some(("p", lanes))] = costs[..] else {
        return Err(HashError::Argon2Names);
    };
    let params = Params::new(
        number("Argon2 memory (m)", kib, ARGON2_KIB)?,
        number("Argon2 passes (t)", passes, ARGON2_PASSES)?,
        number("Argon2 lanes (p)", lanes, ARGON2_LANES)?,
        None,
    );
    params.map_err(HashError::Argon2)
}

fn number(what: &'static str, text: &str, allowed: RangeInclusive<u32>) -> Result<u32, HashError> {
    let number = text.parse().ok().filter(|number| allowed.contains(number));
    let (min, max) = allowed.into_inner();
    number.ok_or(HashError::Number { what, min, max })
}

fn decode(
    what: &'static str,
    text: &str,
    allowed: RangeInclusive<usize>,
) -> Result<Vec<u8>, HashError> {
    let bytes = STANDARD_PAD_INDIFFERENT
        .decode(text)
        .ok()
        .filter(|bytes| allowed.contains(&bytes.len()));
    bytes.ok_or_else(|| match allowed.into_inner() {
        (min, max) if min == max => HashError::Base64Of { what, bytes: min },
        (min, max) => HashError::Base64Between { what, min, max },
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The hash of `correct horse`, created by `mosquitto_passwd` 2.0.11.
    pub(crate) const SHA512: &str = "$6$Z4yxD7wrowGjc44U$I7/SqqBlEPBP85I8YUGFc4iAxb3USHUL3RSXz7Cb+R5JYNqT99UrpFUoLQqqE/frJ16cXc8z2R9Wvq5ixcUfdg==";
    const PBKDF2: &str = "$7$101$1M5UmVNe4IdoiiDv$QNrw9IMb314/BQ/vpsXob2tuWxgg2h+l3lEV3qRzNYBCRaoClV4ZCSRYeWQS2ULrJTHHY4KJvHSWTL1/123SOA==";
    /// OpenSSL's hash of the same password, with 64 bytes of salt and hash as in Mosquitto 2.1.
    const ARGON2: &str = "$argon2id$v=19$m=64,t=1,p=1$AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vMDEyMzQ1Njc4OTo7PD0+Pw$jAZxiP8ws5uNPNrsuBClHBhMbw2IstINCcsKzL3Kkf+OHMmZ+gSEfbCcxuHRcCrcOE5DW6d5oHCORDKvRnZ20Q";
    /// Hashes of the same password, created by Python's `hashlib` and by libxcrypt.
    const PLUGIN: &str = "PBKDF2$sha512$100$MDEyMzQ1Njc4OWFiY2RlZg==$/yFakMlDl2xIXcbIvCmwQ3f5b+vB2Ui5t7qa6qg93Z6NvAdTkzlGNgvVQDGF+H9HWKVKWQEKRd6jq7U5b+vBag==";
    const SHORT_PLUGIN: &str =
        "PBKDF2$sha512$100$MDEyMzQ1Njc4OWFiY2RlZg==$/yFakMlDl2xIXcbIvCmwQ3f5b+vB2Ui5";
    const BCRYPT: &str = "$2b$04$abcdefghijklmnopqrstuujydOTSfIH/d5oUHpsygqV5X9xJLQc6e";

    #[test]
    fn each_kind_of_hash_matches_its_password_only() {
        for text in [SHA512, PBKDF2, ARGON2, PLUGIN, SHORT_PLUGIN, BCRYPT] {
            let hash = ImportedHash::parse(text).expect("well formed");
            assert!(hash.matches(b"correct horse"), "{text}");
            assert!(
                !hash.matches(b"correct horsf") && !hash.matches(b""),
                "{text}"
            );
        }
    }

    #[test]
    fn malformed_or_too_costly_hashes_are_rejected_without_being_quoted() {
        let bad = [
            "hunter2".to_owned(),
            "$6$$".to_owned(),
            SHA512.replace("$6$", "$5$"),
            SHA512.replace("fdg==", ""),
            format!("{SHA512}$"),
            PBKDF2.replace("$101$", "$0$"),
            PBKDF2.replace("$101$", "$1000001$"),
            ARGON2.replace("argon2id", "argon2i"),
            ARGON2.replace("v=19", "v=16"),
            ARGON2.replace("m=64", "m=262145"),
            ARGON2.replace("t=1", "t=11"),
            ARGON2.replace("p=1", "p=16"),
            ARGON2.replace(",p=1", ""),
            PLUGIN.replace("sha512", "sha256"),
            BCRYPT.replace("$04$", "$15$"),
            BCRYPT.replace("$2b$", "$2x$"),
            BCRYPT.replace("6e", ""),
        ];
        for text in bad {
            let reason = ImportedHash::parse(&text).err().expect(&text).to_string();
            assert!(!reason.contains(&text), "{reason}");
        }
    }
}
