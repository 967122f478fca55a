//! The records of `__mainstem_users`.
//!
//! Integers are big-endian, a varint is LEB128, and `bytes` and `text` begin with their length as a
//! varint.
//!
//! ```text
//! key of a user      u8 0, the name in UTF-8
//! its value          u8 version (1)
//!                    i64 user id; -1: the offset of this record, which creates the user
//!                    u8 flags: 1 SCRAM-SHA-256, 2 SCRAM-SHA-512, 4 fast HMAC, 8 imported hash
//!                    for each SCRAM flag: varint iterations, bytes salt,
//!                                         StoredKey and ServerKey (32 or 64 bytes each)
//!                    with flag 4: 16 bytes of HMAC-SHA-256(first salt, password)
//!                    with flag 8: text, the hash as Mosquitto writes it
//!                    varint number of roles, and each as text
//! no value           the user is removed
//!
//! key of the secret  u8 1
//! its value          32 random bytes, from which false SCRAM salts are derived
//! ```
//!
//! A value is the whole user, so compaction may keep just the last one.

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_broker_mapping::UserId;

use super::credential::{Credentials, ITERATIONS, ITERATIONS_MAX, ScramCredential, ScramMechanism};

const VERSION: u8 = 1;
const USER_KEY: u8 = 0;
const SECRET_KEY: u8 = 1;
/// The id of a user in the record that creates it.
const NEW_ID: i64 = -1;
/// The flag of the fast HMAC. The flags of the SCRAM credentials are the codes of the mechanisms.
const FAST: u8 = 4;
const IMPORTED: u8 = 8;
const FLAGS_MAX: u8 = 15;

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
    pub(crate) credentials: Credentials,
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
        let Credentials {
            scram,
            fast,
            imported,
        } = &self.credentials;
        let mut flags = scram.iter().fold(0, |all, one| all | one.mechanism as u8);
        flags |= fast.map_or(0, |_| FAST) | imported.as_ref().map_or(0, |_| IMPORTED);

        let mut writer = Writer::new(VERSION);
        writer.i64(self.id.map_or(NEW_ID, |id| id.0)).u8(flags);
        for one in scram {
            writer.varint(one.iterations.into()).bytes(&one.salt);
            writer.raw(&one.stored_key).raw(&one.server_key);
        }
        if let Some(fast) = fast {
            writer.raw(fast);
        }
        if let Some(imported) = imported {
            writer.text(imported);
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
        let id = read_id(&mut reader)?;
        let flags = reader.u8().filter(|flags| *flags <= FLAGS_MAX)?;
        let mut credentials = Credentials::default();
        for mechanism in ScramMechanism::VALUES {
            if flags & mechanism as u8 != 0 {
                credentials.scram.push(read_scram(&mut reader, mechanism)?);
            }
        }
        if flags & FAST != 0 {
            credentials.fast = Some(reader.id()?);
        }
        if flags & IMPORTED != 0 {
            credentials.imported = Some(reader.text()?.to_owned());
        }
        let roles = reader.list(|reader| reader.text().map(str::to_owned))?;
        reader.rest().is_empty().then_some(Self {
            id,
            credentials,
            roles,
        })
    }

    /// Re-encodes a value with `id`, unless the value already has an id.
    pub(super) fn with_id(value: &[u8], id: UserId) -> Option<Bytes> {
        let mut record = Self::decode(value)?;
        record.id.get_or_insert(id);
        Some(record.encode())
    }

    /// The id in a valid value, without decoding the rest.
    pub(super) fn id_in(value: &[u8]) -> Option<UserId> {
        read_id(&mut Reader::new(value)).flatten()
    }
}

fn read_id(reader: &mut Reader<'_>) -> Option<Option<UserId>> {
    reader.u8().filter(|version| *version == VERSION)?;
    match reader.i64()? {
        NEW_ID => Some(None),
        id => (id >= 0).then_some(Some(UserId(id))),
    }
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
        ) {
            let scram = ScramMechanism::VALUES.into_iter().zip(salts);
            let scram = scram.filter_map(|(mechanism, salt)| {
                Some(ScramCredential::from_salted(mechanism, iterations, salt?, b"salted"))
            });
            let credentials = Credentials { scram: scram.collect(), fast, imported };
            let record = Record { id: id.map(UserId), credentials, roles };
            let value = record.encode();
            assert_eq!(Record::id_in(&value), record.id);
            assert!(Record::decode(&value) == Some(record));
            assert!((0..value.len()).all(|end| Record::decode(&value[..end]).is_none()));
            assert!(Record::decode(&[&value[..], &[0]].concat()).is_none());
        }
    }

    #[test]
    fn the_format_is_as_documented() {
        let record = Record {
            id: Some(UserId(258)),
            credentials: Credentials {
                imported: Some("$6".to_owned()),
                ..Credentials::default()
            },
            roles: vec!["r".to_owned()],
        };
        assert_eq!(
            &record.encode()[..],
            b"\x01\0\0\0\0\0\0\x01\x02\x08\x02$6\x01\x01r"
        );
        assert_eq!(&Key::User("a").encode()[..], b"\0a");
        assert_eq!(Key::decode(b"\0a"), Some(Key::User("a")));
        assert_eq!(Key::decode(&Key::Secret.encode()), Some(Key::Secret));
    }
}
