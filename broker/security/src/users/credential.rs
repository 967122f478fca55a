//! The stored forms of a password, and the checks of a password against those forms. There is no
//! I/O, but the functions that run PBKDF2 are slow.

use std::num::NonZeroU32;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use mainstem_env::Random;
use ring::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::imported::ImportedHash;

/// The iterations of the credentials that are derived here, and Kafka's minimum.
pub(crate) const ITERATIONS: u32 = 4096;
/// Kafka's maximum number of iterations.
pub(super) const ITERATIONS_MAX: u32 = 16_384;
/// The length of the salts that are created here.
pub(crate) const SALT_BYTES: usize = 16;
/// The maximum length of a salt that a client chooses.
pub(super) const SALT_BYTES_MAX: usize = 1024;
/// The number of random bytes in a generated password.
const GENERATED_BYTES: usize = 24;

/// An HMAC-SHA-256, truncated to 128 bits.
pub(crate) type Tag = [u8; 16];

/// A SCRAM mechanism, with Kafka's wire code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScramMechanism {
    /// SCRAM-SHA-256.
    Sha256 = 1,
    /// SCRAM-SHA-512.
    Sha512 = 2,
}

/// The server's stored credential for one SCRAM mechanism (RFC 5802, section 3).
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ScramCredential {
    pub(crate) mechanism: ScramMechanism,
    pub(crate) iterations: u32,
    pub(crate) salt: Vec<u8>,
    pub(crate) stored_key: Vec<u8>,
    pub(crate) server_key: Vec<u8>,
}

/// Tells the passwords that a user has had apart, however they are hashed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PasswordId(pub(super) u64);

/// The stored forms of one password. Kafka's request can also give each mechanism a password of its
/// own.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Credentials {
    /// At most one per mechanism, in the order of the mechanisms.
    pub(crate) scram: Vec<ScramCredential>,
    /// The HMAC of a generated password, under the salt of the first SCRAM credential. Such a
    /// password cannot be guessed, and so needs no slow hash.
    pub(crate) fast: Option<Tag>,
    /// An imported hash as text. A user that has one has no other credential.
    pub(crate) imported: Option<String>,
    pub(crate) id: PasswordId,
    /// Whether logins with `id` may have used another password, which Kafka's request has replaced.
    pub(crate) shares_id: bool,
    /// The digest of the imported hash that `scram` has replaced, by which a repeated import is
    /// recognised.
    pub(crate) rehashed_import: Option<Tag>,
}

/// Generates a password of 192 random bits in URL-safe characters. The password cannot be mistaken
/// for a command-line option or a JWT.
pub fn generate_password(random: &dyn Random) -> String {
    let mut bytes = Zeroizing::new([0; GENERATED_BYTES]);
    loop {
        random.fill(&mut *bytes);
        let password = BASE64_URL_SAFE_NO_PAD.encode(bytes.as_slice());
        if !password.starts_with('-') && !password.starts_with("eyJ") {
            return password;
        }
    }
}

/// Whether `password` has the length and the alphabet of [`generate_password`].
pub(super) fn has_generated_form(password: &str) -> bool {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(password);
    bytes.is_ok_and(|bytes| bytes.len() == GENERATED_BYTES)
}

/// The tag of `parts`, joined.
pub(crate) fn tag(key: &hmac::Key, parts: &[&[u8]]) -> Tag {
    let mut context = hmac::Context::with_key(key);
    parts.iter().for_each(|part| context.update(part));
    let mut tag = Tag::default();
    tag.copy_from_slice(&context.sign().as_ref()[..size_of::<Tag>()]);
    tag
}

/// A salt that is always the same for one key, mechanism and name.
pub(crate) fn stable_salt(key: &[u8], mechanism: ScramMechanism, name: &str) -> Vec<u8> {
    const _: () = assert!(size_of::<Tag>() == SALT_BYTES);
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    tag(&key, &[&[mechanism as u8], name.as_bytes()]).to_vec()
}

/// Compares in a time that depends on the lengths only.
pub(crate) fn are_equal(left: &[u8], right: &[u8]) -> bool {
    left.ct_eq(right).into()
}

/// A digest of `parts`, joined.
fn digest_of(parts: &[&[u8]]) -> Tag {
    tag(&hmac::Key::new(hmac::HMAC_SHA256, &[]), parts)
}

// === impl PasswordId ===

impl PasswordId {
    pub(super) fn generate(random: &dyn Random) -> Self {
        let mut bytes = [0; size_of::<u64>()];
        random.fill(&mut bytes);
        Self(u64::from_be_bytes(bytes))
    }
}

// === impl ScramMechanism ===

impl ScramMechanism {
    /// Both mechanisms.
    pub const VALUES: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// The length of the mechanism's hash, and so of the keys and proofs.
    pub(crate) fn key_bytes(self) -> usize {
        self.digest().output_len()
    }

    fn digest(self) -> &'static digest::Algorithm {
        match self {
            Self::Sha256 => &digest::SHA256,
            Self::Sha512 => &digest::SHA512,
        }
    }

    /// `H` of RFC 5802.
    pub(crate) fn hash(self, bytes: &[u8]) -> digest::Digest {
        digest::digest(self.digest(), bytes)
    }

    /// `HMAC` of RFC 5802.
    pub(crate) fn hmac(self, key: &[u8], bytes: &[u8]) -> hmac::Tag {
        let algorithm = match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        };
        hmac::sign(&hmac::Key::new(algorithm, key), bytes)
    }

    /// `Hi` of RFC 5802, which is PBKDF2. As in Kafka, the password is not normalised.
    pub(crate) fn salted_password(
        self,
        password: &[u8],
        salt: &[u8],
        iterations: u32,
    ) -> Zeroizing<Vec<u8>> {
        let algorithm = match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let iterations = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
        let mut salted = Zeroizing::new(vec![0; self.key_bytes()]);
        pbkdf2::derive(algorithm, iterations, salt, password, &mut salted);
        salted
    }
}

// === impl ScramCredential ===

impl ScramCredential {
    /// Creates a credential from a password that the client has already salted.
    pub(crate) fn from_salted(
        mechanism: ScramMechanism,
        iterations: u32,
        salt: Vec<u8>,
        salted_password: &[u8],
    ) -> Self {
        let client_key = mechanism.hmac(salted_password, b"Client Key");
        let server_key = mechanism.hmac(salted_password, b"Server Key");
        Self {
            mechanism,
            iterations,
            salt,
            stored_key: mechanism.hash(client_key.as_ref()).as_ref().to_vec(),
            server_key: server_key.as_ref().to_vec(),
        }
    }

    /// Derives a credential from a password. This is slow.
    pub(crate) fn derive(mechanism: ScramMechanism, password: &[u8], salt: Vec<u8>) -> Self {
        let salted = mechanism.salted_password(password, &salt, ITERATIONS);
        Self::from_salted(mechanism, ITERATIONS, salt, &salted)
    }

    /// Creates a credential that looks and costs like a real one, but that no password or proof
    /// matches.
    pub(crate) fn decoy(mechanism: ScramMechanism, salt: Vec<u8>) -> Self {
        Self {
            mechanism,
            iterations: ITERATIONS,
            salt,
            stored_key: vec![0; mechanism.key_bytes()],
            server_key: vec![0; mechanism.key_bytes()],
        }
    }

    /// Derives the credential of `password` with this salt and these iterations. This is slow.
    fn derive_with_same_salt(&self, password: &[u8]) -> Self {
        let mechanism = self.mechanism;
        let salted = mechanism.salted_password(password, &self.salt, self.iterations);
        Self::from_salted(mechanism, self.iterations, self.salt.clone(), &salted)
    }

    fn has_key_of(&self, other: &Self) -> bool {
        are_equal(&self.stored_key, &other.stored_key)
    }
}

// === impl Credentials ===

impl Credentials {
    /// Derives both SCRAM credentials of a password, with new salts. This is slow.
    pub(crate) fn derive(password: &[u8], random: &dyn Random) -> Self {
        Self::default().derive_with_same_salts(password, random)
    }

    /// Like [`Self::derive`], with the salt and iterations of each mechanism that `self` has.
    pub(super) fn derive_with_same_salts(&self, password: &[u8], random: &dyn Random) -> Self {
        let derive = |mechanism| match self.scram(mechanism) {
            Some(credential) => credential.derive_with_same_salt(password),
            None => {
                let mut salt = vec![0; SALT_BYTES];
                random.fill(&mut salt);
                ScramCredential::derive(mechanism, password, salt)
            }
        };
        Self {
            scram: ScramMechanism::VALUES.map(derive).into(),
            ..Self::default()
        }
    }

    /// Stores the fast HMAC of `password`, which must come from [`generate_password`].
    pub(super) fn allow_fast_check(&mut self, password: &[u8]) {
        self.fast = self.fast_tag(password);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.scram.is_empty() && self.imported.is_none()
    }

    /// Whether each mechanism that both credentials have has the same salt in both.
    pub(super) fn has_salts_of(&self, other: &Self) -> bool {
        self.scram.iter().all(|own| {
            let other = other.scram(own.mechanism);
            other.is_none_or(|other| other.salt == own.salt)
        })
    }

    /// Whether the node itself has derived both SCRAM credentials, from one password.
    pub(super) fn is_one_password_for_both(&self) -> bool {
        self.scram.len() == ScramMechanism::VALUES.len() && !self.shares_id
    }

    pub(crate) fn scram(&self, mechanism: ScramMechanism) -> Option<&ScramCredential> {
        self.scram.iter().find(|one| one.mechanism == mechanism)
    }

    /// Whether `password` is the user's generated password. This costs one HMAC.
    pub(crate) fn matches_fast(&self, password: &[u8]) -> bool {
        let is_same = |fast: Tag| {
            self.fast_tag(password)
                .is_some_and(|tag| are_equal(&tag, &fast))
        };
        self.fast.is_some_and(is_same)
    }

    /// Whether the password matches any credential. This is slow.
    pub(crate) fn matches(&self, password: &[u8]) -> bool {
        self.matching(None, password).is_some()
    }

    /// Returns `self` or `kept`, whichever has a credential that the password matches. Where both
    /// have a mechanism, they must have the same salt and iterations.
    ///
    /// This is slow. A wrong password takes about the same time for any set of credentials, so that
    /// the timing does not reveal whether a user exists.
    pub(super) fn matching<'a>(
        &'a self,
        kept: Option<&'a Self>,
        password: &[u8],
    ) -> Option<&'a Self> {
        if self.matches_imported(password) {
            return Some(self);
        }

        for mechanism in ScramMechanism::VALUES {
            let current = self.scram(mechanism);
            let old = kept.and_then(|kept| kept.scram(mechanism));
            let Some(salted) = current.or(old) else {
                let decoy = ScramCredential::decoy(mechanism, vec![0; SALT_BYTES]);
                std::hint::black_box(decoy.derive_with_same_salt(password));
                continue;
            };

            let derived = salted.derive_with_same_salt(password);
            if current.is_some_and(|current| derived.has_key_of(current)) {
                return Some(self);
            }
            if old.is_some_and(|old| derived.has_key_of(old)) {
                return kept;
            }
        }

        kept.filter(|kept| kept.matches_imported(password))
    }

    /// Whether every login with these credentials' id has used `password`. This is slow.
    pub(super) fn is_only_of(&self, password: &[u8]) -> bool {
        if self.shares_id {
            return false;
        }
        if self.scram.is_empty() {
            return self.matches_imported(password);
        }
        self.scram
            .iter()
            .all(|one| one.derive_with_same_salt(password).has_key_of(one))
    }

    /// The digest of the imported hash that these credentials are, or have replaced.
    pub(super) fn import_digest(&self) -> Option<Tag> {
        match &self.imported {
            Some(hash) => Some(digest_of(&[hash.as_bytes()])),
            None => self.rehashed_import,
        }
    }

    /// The [`Self::import_digest`] that may be stored after a rehash. Without a salt in the hash,
    /// the digest would let its reader test guesses of the password much faster than SCRAM keys do.
    pub(super) fn storable_import_digest(&self) -> Option<Tag> {
        let imported = self.imported.as_deref().map(ImportedHash::parse);
        if matches!(imported, Some(Ok(hash)) if !hash.is_salted()) {
            return None;
        }
        self.import_digest()
    }

    /// A digest that changes with any credential, except at the rehash of a salted imported one.
    pub(super) fn fingerprint(&self) -> Tag {
        self.import_digest().unwrap_or_else(|| {
            let keys: Vec<&[u8]> = self.scram.iter().map(|one| &*one.stored_key).collect();
            digest_of(&keys)
        })
    }

    fn matches_imported(&self, password: &[u8]) -> bool {
        let imported = self.imported.as_deref().map(ImportedHash::parse);
        matches!(imported, Some(Ok(hash)) if hash.matches(password))
    }

    fn fast_tag(&self, password: &[u8]) -> Option<Tag> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.scram.first()?.salt);
        Some(tag(&key, &[password]))
    }
}

#[cfg(test)]
mod tests {
    use mainstem_env::SeededRandom;

    use super::*;

    #[test]
    fn generated_passwords_are_url_safe_and_never_look_like_an_option() {
        let random = SeededRandom::new(1);
        for _ in 0..2000 {
            let password = generate_password(&random);
            let decoded = BASE64_URL_SAFE_NO_PAD.decode(&password).expect("base64url");
            assert_eq!(decoded.len() * 8, 192);
            assert!(!password.starts_with('-'), "{password}");
        }
    }

    #[test]
    fn only_a_generated_password_has_a_fast_path() {
        let random = SeededRandom::new(2);
        let mut generated = Credentials::derive(b"secret", &random);
        generated.allow_fast_check(b"secret");
        assert!(generated.matches_fast(b"secret") && generated.matches(b"secret"));
        assert!(!generated.matches_fast(b"secreT") && !generated.matches(b"secreT"));
        let chosen = Credentials::derive(b"secret", &random);
        assert!(!chosen.matches_fast(b"secret") && chosen.matches(b"secret"));
    }

    #[test]
    fn either_scram_credential_serves_a_password_and_none_serves_nothing() {
        let mut credentials = Credentials::default();
        assert!(!credentials.matches(b"") && !credentials.matches_fast(b""));
        let sha512 = ScramCredential::derive(ScramMechanism::Sha512, b"b", vec![2]);
        credentials.scram.push(sha512);
        assert!(credentials.matches(b"b") && !credentials.matches(b"a"));
    }
}
