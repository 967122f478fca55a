//! The passwords of one user, and how a change replaces them. There is no I/O.
//!
//! A new password must end the connections that used the old one. Credentials cannot tell which
//! those are, because a rehash changes the credentials and not the password. So each password has a
//! [`PasswordId`]. A login records the id, and holds for as long as the user's record lists it.
//!
//! ```text
//! change                                 id of the current password    kept password
//! another password or imported hash      new                           ends
//! another password, keeping the old one  new                           the former current one
//! the current password again             stays                         ends, or gets the new end
//! the kept password again                that of the kept password     ends, or the two swap
//! a rehash, roles, a repeated import     stays                         stays
//! AlterUserScramCredentials              stays, as Kafka closes none   ends
//! ```
//!
//! SCRAM sends a salt before the client proves anything. So a kept password has the same salts and
//! iterations as the current one, and the rehash of an imported hash takes those of the other.

use std::{num::NonZeroU32, time::Duration};

use mainstem_broker_mapping::UserId;
use mainstem_env::{Random, Timeline};
use zeroize::Zeroizing;

use super::{
    credential::{Credentials, PasswordId, ScramCredential, ScramMechanism, Tag},
    record::Record,
};

/// A password in clear text. Never `Debug`.
#[derive(Clone)]
pub(super) struct ClearPassword {
    pub(super) text: Zeroizing<String>,
    /// Whether the password comes from [`generate_password`](super::generate_password).
    pub(super) is_generated: bool,
}

/// A replaced password that still logs in for a while.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct KeptPassword {
    pub(crate) credentials: Credentials,
    pub(crate) period: KeepPeriod,
}

/// The time for which a replaced password logs in, in wall times as the clock showed them at its
/// start. A later step of the clock neither shortens nor lengthens it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeepPeriod {
    pub(super) from_ms: i64,
    pub(super) until_ms: i64,
}

/// The ids of a user's passwords.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PasswordIds {
    pub(crate) current: PasswordId,
    /// The id of the kept password, and its period, which may have ended.
    pub(crate) kept: Option<(PasswordId, KeepPeriod)>,
}

/// The parts of a stored user that a login session depends on. Never `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub struct Revision {
    user_id: Option<UserId>,
    roles: Vec<String>,
    /// The fingerprint of the login's password. `None` for a login without one, and once the user no
    /// longer has that password.
    password: Option<Tag>,
}

// === impl ClearPassword ===

impl ClearPassword {
    /// The password, if it was generated and so must be shown to the caller.
    pub(super) fn into_generated(self) -> Option<String> {
        self.is_generated.then(|| self.text.to_string())
    }
}

// === impl KeepPeriod ===

impl KeepPeriod {
    /// The period of `seconds` that begins at the wall time `from_ms`.
    pub(super) fn new(from_ms: i64, seconds: NonZeroU32) -> Self {
        Self {
            from_ms,
            until_ms: from_ms + i64::from(seconds.get()) * 1000,
        }
    }

    /// The rest of the period. `None` once it has ended.
    pub(crate) fn left(self, time: &Timeline) -> Option<Duration> {
        let due_ms = time.due_ms(self.from_ms, self.until_ms);
        let left_ms = due_ms.saturating_sub(time.now_ms());
        (left_ms > 0).then(|| Duration::from_millis(left_ms.unsigned_abs()))
    }
}

// === impl Record ===

impl Record {
    /// The credentials of the current password, and then those of the kept one.
    pub(crate) fn passwords(&self) -> impl Iterator<Item = &Credentials> {
        std::iter::once(&self.credentials).chain(self.kept_credentials())
    }

    pub(super) fn password_ids(&self) -> PasswordIds {
        PasswordIds {
            current: self.credentials.id,
            kept: self
                .kept
                .as_ref()
                .map(|kept| (kept.credentials.id, kept.period)),
        }
    }

    /// Whether `other` is the same user with the same credentials.
    pub(super) fn has_passwords_of(&self, other: &Self) -> bool {
        self.id == other.id && self.credentials == other.credentials && self.kept == other.kept
    }

    /// The credentials that `password` matches. This is slow.
    pub(crate) fn matching(&self, password: &[u8]) -> Option<&Credentials> {
        self.credentials.matching(self.kept_credentials(), password)
    }

    pub(super) fn revision(self, password_id: Option<PasswordId>) -> Revision {
        let password = self
            .passwords()
            .find(|credentials| Some(credentials.id) == password_id)
            .map(Credentials::fingerprint);
        Revision {
            user_id: self.id,
            roles: self.roles,
            password,
        }
    }

    /// Forgets the kept password if its time has ended.
    pub(super) fn expire_kept(&mut self, time: &Timeline) {
        self.kept.take_if(|kept| kept.period.left(time).is_none());
    }

    /// Makes `password` the current password, and keeps the replaced one for `keep_period`.
    /// This is slow.
    pub(super) fn set_password(
        &mut self,
        password: &ClearPassword,
        keep_period: Option<KeepPeriod>,
        time: &Timeline,
        random: &dyn Random,
    ) {
        self.expire_kept(time);

        let text = password.text.as_bytes();
        let known = self.passwords().find(|known| known.is_only_of(text));
        let new = match known {
            Some(known) if known.scram.len() == ScramMechanism::VALUES.len() => known.clone(),
            Some(known) => self.rehash(known, text, random),
            None => {
                let mut new = match keep_period {
                    Some(_) => self.credentials.derive_with_same_salts(text, random),
                    None => Credentials::derive(text, random),
                };
                new.id = self.new_password_id(random);
                if password.is_generated {
                    new.allow_fast_check(text);
                }
                new
            }
        };

        self.replace_credentials(new, keep_period);
    }

    /// Makes `new` the current credentials, and keeps the replaced ones for `keep_period`.
    fn replace_credentials(&mut self, new: Credentials, keep_period: Option<KeepPeriod>) {
        let old = std::mem::replace(&mut self.credentials, new);
        let old_kept = self.kept.take();
        let Some(period) = keep_period else {
            return;
        };

        // A repeated change must not push the old password out.
        let to_keep = if old.id == self.credentials.id {
            old_kept.map(|kept| kept.credentials)
        } else {
            Some(old).filter(|old| !old.is_empty())
        };
        self.kept = to_keep.map(|credentials| {
            Box::new(KeptPassword {
                credentials,
                period,
            })
        });
    }

    /// Removes both passwords. A user that had one gets a new id, which revokes all of its logins.
    pub(super) fn remove_passwords(&mut self) {
        if !self.credentials.is_empty() {
            self.id = None;
        }
        self.credentials = Credentials::default();
        self.kept = None;
    }

    /// Makes an imported `hash` the current password, and keeps the replaced one for `keep_period`.
    /// Returns whether the hash replaces another password.
    pub(super) fn import_hash(
        &mut self,
        hash: &str,
        keep_period: Option<KeepPeriod>,
        time: &Timeline,
        random: &dyn Random,
    ) -> bool {
        let mut new = Credentials {
            imported: Some(hash.to_owned()),
            ..Credentials::default()
        };
        let digest = new.import_digest();
        if self.credentials.import_digest() == digest {
            return false;
        }

        self.expire_kept(time);
        match self.kept.take() {
            Some(kept) if kept.credentials.import_digest() == digest => new = kept.credentials,
            _ => new.id = self.new_password_id(random),
        }

        let replaces = !self.credentials.is_empty();
        self.replace_credentials(new, keep_period);
        replaces
    }

    /// Stores the SCRAM credentials that Kafka's request leaves. An imported hash and the fast HMAC
    /// belong to an older password, and are dropped. If none is left, the password's logins end.
    pub(super) fn set_scram(&mut self, scram: Vec<ScramCredential>) {
        let old = &self.credentials;
        self.credentials = if scram.is_empty() {
            Credentials {
                id: PasswordId(old.id.0.wrapping_add(1)),
                ..Credentials::default()
            }
        } else {
            Credentials {
                shares_id: !old.is_empty() || scram.len() > 1,
                scram,
                id: old.id,
                ..Credentials::default()
            }
        };
        self.kept = None;
    }

    /// Derives both SCRAM credentials of `password`, which `known` of this user has matched. This is
    /// slow.
    pub(crate) fn rehash(
        &self,
        known: &Credentials,
        password: &[u8],
        random: &dyn Random,
    ) -> Credentials {
        let salted = self
            .passwords()
            .find(|one| !one.scram.is_empty())
            .unwrap_or(&self.credentials);
        Credentials {
            id: known.id,
            rehashed_import: known.storable_import_digest(),
            ..salted.derive_with_same_salts(password, random)
        }
    }

    /// The credentials with this id, if they are still an imported hash.
    pub(super) fn imported_mut(&mut self, id: PasswordId) -> Option<&mut Credentials> {
        let kept = self.kept.as_mut().map(|kept| &mut kept.credentials);
        std::iter::once(&mut self.credentials)
            .chain(kept)
            .find(|credentials| credentials.id == id && credentials.imported.is_some())
    }

    fn kept_credentials(&self) -> Option<&Credentials> {
        self.kept.as_ref().map(|kept| &kept.credentials)
    }

    /// A new user has no connections to end, and the default id takes no room in its record.
    fn new_password_id(&self, random: &dyn Random) -> PasswordId {
        match self.id {
            Some(_) => PasswordId::generate(random),
            None => PasswordId::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_env::{ClockStep, ClockSteps, SeededRandom};

    use super::{super::imported::tests::SHA512, *};

    const ONE_SECOND: KeepPeriod = KeepPeriod {
        from_ms: 0,
        until_ms: 1000,
    };

    fn set(user: &mut Record, text: &str, keep_period: Option<KeepPeriod>, random: &dyn Random) {
        let password = ClearPassword {
            text: Zeroizing::new(text.to_owned()),
            is_generated: false,
        };
        user.set_password(&password, keep_period, &Timeline::at(0), random);
    }

    fn id_of(user: &Record, password: &str) -> Option<PasswordId> {
        Some(user.matching(password.as_bytes())?.id)
    }

    fn stored() -> Record {
        Record {
            id: Some(UserId(1)),
            ..Record::default()
        }
    }

    #[test]
    fn a_password_has_one_id_for_as_long_as_it_logs_in() {
        let (mut user, random) = (stored(), SeededRandom::new(1));
        set(&mut user, "a", None, &random);
        let first = id_of(&user, "a").expect("current");

        for _ in 0..2 {
            set(&mut user, "b", Some(ONE_SECOND), &random);
            assert_eq!(id_of(&user, "a"), Some(first));
            assert_eq!(id_of(&user, "b"), Some(user.credentials.id));
            assert_ne!(user.credentials.id, first);
        }

        set(&mut user, "a", None, &random);
        assert_eq!((id_of(&user, "a"), id_of(&user, "b")), (Some(first), None));

        set(&mut user, "b", None, &random);
        set(&mut user, "a", None, &random);
        assert_ne!(id_of(&user, "a"), Some(first));
    }

    #[test]
    fn a_step_of_the_clock_neither_shortens_nor_lengthens_the_period() {
        for to_ms in [-1_000_000, 1_000_000] {
            let steps = ClockSteps::new(
                vec![ClockStep {
                    from_ms: 400,
                    to_ms,
                }],
                false,
            );
            let left = |after_ms| ONE_SECOND.left(&Timeline::new(to_ms + after_ms, steps.clone()));
            assert_eq!(left(100), Some(Duration::from_millis(500)));
            assert_eq!(left(600), None);
        }
    }

    #[test]
    fn an_expired_password_is_not_revived() {
        let (mut user, random) = (stored(), SeededRandom::new(2));
        set(&mut user, "a", None, &random);
        let ended = KeepPeriod {
            from_ms: -1000,
            until_ms: 0,
        };
        set(&mut user, "b", Some(ended), &random);
        set(&mut user, "b", Some(ONE_SECOND), &random);
        assert_eq!(id_of(&user, "a"), None);
    }

    #[test]
    fn the_id_that_kafka_has_shared_between_passwords_ends_at_the_next_change() {
        let (mut user, random) = (stored(), SeededRandom::new(3));
        set(&mut user, "a", None, &random);
        let first = id_of(&user, "a");

        user.set_scram(Credentials::derive(b"b", &random).scram);
        assert_eq!((id_of(&user, "a"), id_of(&user, "b")), (None, first));

        set(&mut user, "b", None, &random);
        assert_ne!(id_of(&user, "b"), first);
    }

    #[test]
    fn an_unsalted_hash_leaves_no_digest_after_its_rehash() {
        // The MD5 of "password".
        let hash = "$salted$md5$prefix$$X03MO1qnZdYdgyfeuILPmQ==";
        let (mut user, random) = (stored(), SeededRandom::new(5));
        user.import_hash(hash, None, &Timeline::at(0), &random);
        assert_eq!(id_of(&user, "password"), Some(user.credentials.id));

        let rehashed = user.rehash(&user.credentials, b"password", &random);
        assert_eq!(rehashed.id, user.credentials.id);
        assert_eq!(rehashed.rehashed_import, None);
    }

    #[test]
    fn a_password_that_an_imported_hash_replaces_logs_in_before_and_after_the_rehash() {
        let (mut user, random) = (stored(), SeededRandom::new(6));
        set(&mut user, "old", None, &random);
        let old = id_of(&user, "old");
        assert!(user.import_hash(SHA512, Some(ONE_SECOND), &Timeline::at(0), &random));
        let new = Some(user.credentials.id);
        assert_ne!(old, new);

        for _ in 0..2 {
            assert_eq!(
                (id_of(&user, "old"), id_of(&user, "correct horse")),
                (old, new)
            );
            user.credentials = user.rehash(&user.credentials, b"correct horse", &random);
        }
    }

    #[test]
    fn an_import_is_recognised_after_its_rehash() {
        let (mut user, random) = (stored(), SeededRandom::new(4));
        assert!(!user.import_hash(SHA512, None, &Timeline::at(0), &random));
        let id = user.credentials.id;
        let revision = user.clone().revision(Some(id));

        user.credentials = user.rehash(&user.credentials, b"correct horse", &random);
        let rehashed = user.clone();
        assert!(!user.import_hash(SHA512, None, &Timeline::at(0), &random));
        assert!(user == rehashed);
        assert!(rehashed.revision(Some(id)) == revision);

        set(&mut user, "other", None, &random);
        assert!(user.import_hash(SHA512, None, &Timeline::at(0), &random));
        assert_ne!(user.credentials.id, id);
    }
}
