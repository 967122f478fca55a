//! The records of `__mainstem_users`.
//!
//! Integers are big-endian, a varint is LEB128, and `bytes` and `text` begin with their length as a
//! varint.
//!
//! ```text
//! key of a user      u8 0, the name in UTF-8
//! its value          u8 version (1 or 2)
//!                    i64 user id; -1: the offset of this record, which creates the user
//!                    in version 2: u64 id of the password; u8 1 if a password is kept, else 0
//!                    with a kept password: u64 its id, i64 start and i64 end of its period in ms
//!                    the credentials, and then those of the kept password
//!                    varint number of roles, and each as text
//! no value           the user is removed
//!
//! credentials        u8 flags: 1 SCRAM-SHA-256, 2 SCRAM-SHA-512, 4 fast HMAC, 8 imported hash;
//!                              in version 2 also 16 rehashed import, 32 shared password id
//!                    for each SCRAM flag: varint iterations, bytes salt,
//!                                         StoredKey and ServerKey (32 or 64 bytes each)
//!                    with flag 4: 16 bytes of HMAC-SHA-256(first salt, password)
//!                    with flag 8: text, the hash as Mosquitto writes it
//!                    with flag 16: 16 bytes of HMAC-SHA-256(empty key, text of the imported hash)
//!
//! key of the secret  u8 1
//! its value          32 random bytes, from which false SCRAM salts are derived
//! ```
//!
//! A value is the whole user, so compaction may keep just the last one. Version 2 belongs to feature
//! level 8, and is written only for a user that version 1 cannot describe. In version 1, the id of
//! the password is 0.

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_broker_mapping::UserId;

use super::{
    credential::{
        Credentials, ITERATIONS, ITERATIONS_MAX, PasswordId, ScramCredential, ScramMechanism,
    },
    passwords::{KeepPeriod, KeptPassword, PasswordIds},
};

const VERSION_1: u8 = 1;
const VERSION_2: u8 = 2;
const USER_KEY: u8 = 0;
const SECRET_KEY: u8 = 1;
/// The id of a user in the record that creates it.
const NEW_ID: i64 = -1;
/// The flag of the fast HMAC. The flags of the SCRAM credentials are the codes of the mechanisms.
const FAST: u8 = 4;
const IMPORTED: u8 = 8;
const REHASHED_IMPORT: u8 = 16;
const SHARES_ID: u8 = 32;
const FLAGS_MAX: u8 = 63;

/// The key of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Key<'a> {
    User(&'a str),
    Secret,
}

/// One user.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Record {
    /// `None` in the record that creates the user.
    pub(crate) id: Option<UserId>,
    /// The credentials of the current password.
    pub(crate) credentials: Credentials,
    /// The password before the current one, whose time may have ended.
    pub(crate) kept: Option<Box<KeptPassword>>,
    pub(crate) roles: Vec<String>,
}

// === impl Key ===

impl<'a> Key<'a> {
    pub(super) fn encode(self) -> Bytes {
        match self {
            Self::User(name) => [&[USER_KEY], name.as_bytes()].concat().into(),
            Self::Secret => Bytes::from_static(&[SECRET_KEY]),
        }
    }

    pub(super) fn decode(key: &'a [u8]) -> Option<Self> {
        match key {
            [USER_KEY, name @ ..] => std::str::from_utf8(name).ok().map(Self::User),
            [SECRET_KEY] => Some(Self::Secret),
            _ => None,
        }
    }
}

// === impl Record ===

impl Record {
    pub(crate) fn encode(&self) -> Bytes {
        let is_version_2 = self.needs_version_2();
        let mut writer = Writer::new(if is_version_2 { VERSION_2 } else { VERSION_1 });
        writer.i64(self.id.map_or(NEW_ID, |id| id.0));
        if is_version_2 {
            let ids = self.password_ids();
            writer.u64(ids.current.0);
            writer.optional(ids.kept, |writer, (id, period)| {
                writer.u64(id.0).i64(period.from_ms).i64(period.until_ms);
            });
        }

        for credentials in self.passwords() {
            write_credentials(&mut writer, credentials);
        }

        writer.varint(self.roles.len() as u64);
        for role in &self.roles {
            writer.text(role);
        }
        writer.finish()
    }

    /// Decodes a value. Returns `None` if the value is corrupt or of an unknown version.
    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(value);
        let (id, password_ids) = read_ids(&mut reader)?;
        let credentials = read_credentials(&mut reader, password_ids.current)?;
        let kept = match password_ids.kept {
            Some((kept_id, period)) => Some(Box::new(KeptPassword {
                credentials: read_credentials(&mut reader, kept_id)?,
                period,
            })),
            None => None,
        };

        let roles = reader.list(|reader| reader.text().map(str::to_owned))?;
        reader.rest().is_empty().then_some(Self {
            id,
            credentials,
            kept,
            roles,
        })
    }

    /// Whether the user has anything that version 1 cannot describe.
    fn needs_version_2(&self) -> bool {
        self.password_ids() != PasswordIds::default()
            || self.credentials.shares_id
            || self.credentials.rehashed_import.is_some()
    }

    /// Re-encodes a value with `id`, unless the value already has an id.
    pub(super) fn with_id(value: &[u8], id: UserId) -> Option<Bytes> {
        let mut record = Self::decode(value)?;
        record.id.get_or_insert(id);
        Some(record.encode())
    }

    /// The id in a valid value, without decoding the rest.
    pub(super) fn id_in(value: &[u8]) -> Option<UserId> {
        read_ids(&mut Reader::new(value))?.0
    }

    /// The ids of the passwords in a valid value, without decoding the rest.
    pub(super) fn password_ids_in(value: &[u8]) -> Option<PasswordIds> {
        Some(read_ids(&mut Reader::new(value))?.1)
    }
}

fn write_credentials(writer: &mut Writer, credentials: &Credentials) {
    let mut flags = 0;
    for one in &credentials.scram {
        flags |= one.mechanism as u8;
    }
    for (flag, is_set) in [
        (FAST, credentials.fast.is_some()),
        (IMPORTED, credentials.imported.is_some()),
        (REHASHED_IMPORT, credentials.rehashed_import.is_some()),
        (SHARES_ID, credentials.shares_id),
    ] {
        if is_set {
            flags |= flag;
        }
    }
    writer.u8(flags);

    for one in &credentials.scram {
        writer.varint(one.iterations.into()).bytes(&one.salt);
        writer.raw(&one.stored_key).raw(&one.server_key);
    }
    if let Some(fast) = &credentials.fast {
        writer.raw(fast);
    }
    if let Some(imported) = &credentials.imported {
        writer.text(imported);
    }
    if let Some(digest) = &credentials.rehashed_import {
        writer.raw(digest);
    }
}

/// Reads the start of a value: the ids of the user and of its passwords.
fn read_ids(reader: &mut Reader<'_>) -> Option<(Option<UserId>, PasswordIds)> {
    let version = reader.u8()?;
    let user_id = match reader.i64()? {
        NEW_ID => None,
        id if id >= 0 => Some(UserId(id)),
        _ => return None,
    };

    let password_ids = match version {
        VERSION_1 => PasswordIds::default(),
        VERSION_2 => PasswordIds {
            current: PasswordId(reader.u64()?),
            kept: reader.optional(read_kept)?,
        },
        _ => return None,
    };
    Some((user_id, password_ids))
}

fn read_kept(reader: &mut Reader<'_>) -> Option<(PasswordId, KeepPeriod)> {
    let id = PasswordId(reader.u64()?);
    let period = KeepPeriod {
        from_ms: reader.i64()?,
        until_ms: reader.i64()?,
    };
    Some((id, period))
}

fn read_credentials(reader: &mut Reader<'_>, id: PasswordId) -> Option<Credentials> {
    let flags = reader.u8().filter(|flags| *flags <= FLAGS_MAX)?;
    let mut credentials = Credentials {
        id,
        shares_id: flags & SHARES_ID != 0,
        ..Credentials::default()
    };

    for mechanism in ScramMechanism::VALUES {
        if flags & mechanism as u8 != 0 {
            credentials.scram.push(read_scram(reader, mechanism)?);
        }
    }
    if flags & FAST != 0 {
        credentials.fast = Some(reader.id()?);
    }
    if flags & IMPORTED != 0 {
        credentials.imported = Some(reader.text()?.to_owned());
    }
    if flags & REHASHED_IMPORT != 0 {
        credentials.rehashed_import = Some(reader.id()?);
    }
    Some(credentials)
}

fn read_scram(reader: &mut Reader<'_>, mechanism: ScramMechanism) -> Option<ScramCredential> {
    let iterations = u32::try_from(reader.varint()?).ok();
    Some(ScramCredential {
        mechanism,
        iterations: iterations.filter(|count| (ITERATIONS..=ITERATIONS_MAX).contains(count))?,
        salt: reader.bytes()?.to_vec(),
        stored_key: reader.raw(mechanism.key_bytes())?.to_vec(),
        server_key: reader.raw(mechanism.key_bytes())?.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_record_round_trips_and_no_prefix_or_extension_of_it_decodes(
            id in option::of(0..i64::MAX),
            salts in vec(option::of(vec(any::<u8>(), 1..200)), 2),
            iterations in ITERATIONS..=ITERATIONS_MAX,
            fast in any::<Option<[u8; 16]>>(),
            imported in option::of(".{0,40}"),
            roles in vec(".{1,10}", 0..4),
            version_2 in any::<Option<(u64, bool, Option<[u8; 16]>)>>(),
            period in any::<Option<(i64, i64)>>(),
        ) {
            let scram = ScramMechanism::VALUES.into_iter().zip(salts);
            let scram = scram.filter_map(|(mechanism, salt)| {
                Some(ScramCredential::from_salted(mechanism, iterations, salt?, b"salted"))
            });
            let (password_id, shares_id, rehashed_import) = version_2.unwrap_or_default();
            let credentials = Credentials {
                scram: scram.collect(),
                fast,
                imported,
                id: PasswordId(password_id),
                shares_id,
                rehashed_import,
            };
            let kept = period.map(|(from_ms, until_ms)| {
                let credentials = Credentials { id: PasswordId(7), ..credentials.clone() };
                Box::new(KeptPassword { credentials, period: KeepPeriod { from_ms, until_ms } })
            });
            let record = Record { id: id.map(UserId), credentials, kept, roles };

            let value = record.encode();
            assert_eq!(Record::password_ids_in(&value), Some(record.password_ids()));
            assert_eq!(Record::id_in(&value), record.id);
            assert!(Record::decode(&value) == Some(record));
            assert!((0..value.len()).all(|end| Record::decode(&value[..end]).is_none()));
            assert!(Record::decode(&[&value[..], &[0]].concat()).is_none());
        }
    }

    #[test]
    fn the_format_is_as_documented() {
        let mut record = Record {
            id: Some(UserId(258)),
            credentials: Credentials {
                imported: Some("$6".to_owned()),
                ..Credentials::default()
            },
            kept: None,
            roles: vec!["r".to_owned()],
        };
        assert_eq!(
            &record.encode()[..],
            b"\x01\0\0\0\0\0\0\x01\x02\x08\x02$6\x01\x01r"
        );

        let new = Credentials {
            id: PasswordId(3),
            shares_id: true,
            ..Credentials::default()
        };
        record.kept = Some(Box::new(KeptPassword {
            credentials: std::mem::replace(&mut record.credentials, new),
            period: KeepPeriod {
                from_ms: 4,
                until_ms: 5,
            },
        }));
        let parts: [&[u8]; 5] = [
            b"\x02\0\0\0\0\0\0\x01\x02",
            b"\0\0\0\0\0\0\0\x03",
            b"\x01\0\0\0\0\0\0\0\0",
            b"\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x05",
            b"\x20\x08\x02$6\x01\x01r",
        ];
        assert_eq!(record.encode(), parts.concat());

        assert_eq!(&Key::User("a").encode()[..], b"\0a");
        assert_eq!(Key::decode(b"\0a"), Some(Key::User("a")));
        assert_eq!(Key::decode(&Key::Secret.encode()), Some(Key::Secret));
    }
}
