//! The MQTT part of backup and restore. A backup is restored into another cluster, where node ids,
//! connections and user ids differ. These functions select the portable records of sessions,
//! retained messages and delayed messages, and adapt the records for a restore.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstem_broker_core::{ErrorCode, codec::Reader, coordinator::KeyValue};
use mainstem_broker_mapping::{User, UserId};
use mainstem_broker_mqtt_delayed::{Envelope, Id};
use mainstem_broker_mqtt_retained::{with_roles_for_id, with_user};
use mainstem_broker_security::Users;
use mainstem_metadata::Image;
use mainstem_record::PartitionIndex;

use crate::{
    Mqtt,
    presence::records::{EVENT, POSITION},
    session::records::{Key, SessionHead, SessionRecord, is_of_partition, packed::reference},
};
pub use mainstem_broker_mqtt_delayed::{DELAYED_PARTITIONS, DELAYED_TOPIC};
pub use mainstem_broker_mqtt_retained::{RETAINED_TOPIC, kafka_topic_of};

pub use crate::{restore_fence::restore_guard, session::store::SESSIONS_TOPIC};

/// Whether a key of `__mqtt_sessions` has a meaning in another cluster. A claim names a node, and a
/// will or a presence event describes a connection to this cluster.
pub fn is_portable(key: &[u8]) -> bool {
    key != EVENT
        && key != POSITION
        && !matches!(Key::decode(key), Some(Key::Claim { .. } | Key::Will { .. }))
}

/// Whether a value of `__mqtt_retained` is derived from `mqtt.presence`. A restore derives such
/// entries again, because an entry without a record in the backup would show the client as
/// connected for ever.
pub fn is_presence_entry(image: &Image, value: &[u8]) -> bool {
    let topic = image.presence_topic();
    topic.is_some_and(|topic| kafka_topic_of(value) == Some(topic.id))
}

/// Whether a key of `__mqtt_sessions` belongs to a session's main record, rather than to a
/// subscription, position, claim or other record.
pub fn is_session(key: &[u8]) -> bool {
    matches!(Key::decode(key), Some(Key::Session { .. }))
}

/// Returns the user who owns the MQTT session in a record of `__mqtt_sessions`. Returns `None` for
/// an anonymous session, and for any other kind of record.
pub fn user_of_session(key: &[u8], value: &[u8]) -> Option<User> {
    let session = is_session(key).then(|| SessionRecord::decode(value))??;
    Some(session.user?.0)
}

/// Returns the user who published the retained message in a value of `__mqtt_retained`, if the
/// value names one.
pub fn user_of_retained(value: &[u8]) -> Option<User> {
    let mut found = None;
    with_user(value, |user| found = Some(user.clone()));
    found
}

/// Selects the keys to back up from one partition of `__mqtt_sessions`, leaving out the records of
/// sessions that end with the connection. Each key comes after the keys that it refers to.
pub fn persistent<'a>(records: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone) -> Vec<Vec<u8>> {
    let sessions = records
        .clone()
        .filter_map(|(key, value)| match Key::decode(key)? {
            Key::Session { client } => (SessionHead::decode(value)?.expiry_s > 0).then_some(client),
            _ => None,
        });
    let sessions: BTreeSet<&str> = sessions.collect();
    let kept = records
        .map(|(key, _)| key)
        .filter(|key| match Key::decode(key) {
            Some(
                Key::Session { client }
                | Key::Subscription { client, .. }
                | Key::Intent { client, .. }
                | Key::Outbound { client }
                | Key::SiteReport { client },
            ) => sessions.contains(client),
            _ => true,
        });
    let mut kept: Vec<Vec<u8>> = kept.map(<[u8]>::to_vec).collect();
    kept.sort_by_key(|key| !matches!(Key::decode(key), Some(Key::Vector { .. })));
    kept
}

/// Returns the client id, shared subscription or link name that decides the partition of a key of
/// `__mqtt_sessions`. Returns `None` for a record that belongs to its partition as a whole.
pub fn hashed_name(key: &[u8]) -> Option<&str> {
    let mut reader = Reader::new(key);
    reader.u8().filter(|kind| !is_of_partition(*kind))?;
    reader.text()
}

/// Puts the offset vectors that `records` refer to in front of them, so that the records can be
/// restored into any partition of `__mqtt_sessions`. The vectors are read from the partition `home`.
///
/// # Errors
/// The partition `home` is unavailable.
pub async fn prepend_vectors(
    mqtt: &Mqtt,
    home: PartitionIndex,
    records: &mut Vec<KeyValue>,
) -> Result<(), ErrorCode> {
    let ids: BTreeSet<_> = records
        .iter()
        .filter_map(|record| reference(&record.key, record.value.as_ref()?))
        .collect();
    if ids.is_empty() {
        return Ok(());
    }

    let owners = &mqtt.connections.sessions.owners;
    let part = owners
        .part(home)
        .ok_or(ErrorCode::UnknownTopicOrPartition)?;
    owners.apply_committed(part).await?;

    let known = part.known.lock();
    // A session whose vector the backup lacks resumes earlier, as it would have in the old cluster.
    let vectors = ids.into_iter().filter_map(|id| {
        let key = Key::Vector { id }.encode();
        let value = Some(Bytes::copy_from_slice(known.table.vector(id)?));
        Some(KeyValue { key, value })
    });
    records.splice(..0, vectors);
    Ok(())
}

/// Adapts a value of `__mqtt_sessions` for a restore, or returns `None` if the value is corrupt. A
/// session is offline from `now_ms` on. The will is removed, because the client may never have lost
/// a connection to this cluster.
pub fn restored_session(
    key: &[u8],
    value: Vec<u8>,
    users: Option<&Users>,
    now_ms: i64,
) -> Option<Bytes> {
    if !is_session(key) {
        return Some(value.into());
    }
    let mut session = SessionRecord::decode(&value)?;
    (session.offline_since_ms, session.will) = (Some(now_ms), None);
    if let Some((user, _)) = &mut session.user {
        renumber(user, users);
    }
    Some(session.encode())
}

/// Adapts a value of `__mqtt_retained` for a restore, or returns `None` if the value is corrupt.
pub fn restored_retained(value: &[u8], users: Option<&Users>) -> Option<Bytes> {
    with_user(value, |user| renumber(user, users))
}

/// Whether a key of `__mqtt_delayed` belongs to a message. The other keys describe appends to this
/// cluster.
pub fn is_delayed_message(key: &[u8]) -> bool {
    Id::parse(key).is_some()
}

/// Adapts a value of `__mqtt_delayed` for a restore, or returns `None` if the value is corrupt.
pub fn restored_delayed(value: Vec<u8>, users: Option<&Users>) -> Option<Bytes> {
    let mut envelope = Envelope::decode(&value.into())?;
    if let Some(user) = &mut envelope.user {
        renumber(user, users);
    }
    Some(envelope.encode())
}

/// Returns the value that a backup stores in place of a value of `topic` that names a removed user.
/// Returns `None` for any other value. A restore finds users by name, and would otherwise give the
/// record to a later user of that name.
pub fn of_removed_user(
    topic: &str,
    key: &[u8],
    value: &[u8],
    is_removed: impl Fn(&str, UserId) -> bool,
) -> Option<Bytes> {
    let mark = |user: &mut User| {
        is_removed(user.principal.name(), user.id?).then(|| user.id = Some(UserId::REMOVED))
    };
    match topic {
        SESSIONS_TOPIC if is_session(key) => {
            let mut session = SessionRecord::decode(value)?;
            mark(&mut session.user.as_mut()?.0)?;
            Some(session.encode())
        }
        RETAINED_TOPIC => {
            let mut marked = None;
            let value = with_user(value, |user| marked = mark(user));
            marked.and(value)
        }
        DELAYED_TOPIC => {
            let mut envelope = Envelope::decode(&Bytes::copy_from_slice(value))?;
            mark(envelope.user.as_mut()?)?;
            Some(envelope.encode())
        }
        _ => None,
    }
}

/// Returns the value that a backup stores in place of a value of `topic` that is the retained message
/// of a user who has left. The message takes that user's roles along, since a backup has no departures.
pub fn of_departed_user(topic: &str, value: &[u8], users: &Users) -> Option<Bytes> {
    if topic != RETAINED_TOPIC {
        return None;
    }

    with_roles_for_id(value, |user| {
        let name = user.principal.name();
        let id = user.id.filter(|id| users.is_removed(name, *id))?;
        users.departed_roles(name, id)
    })
}

/// Replaces the id of a stored session's or message's `user` with the id that the restore assigned
/// to that user name. A user that the backup lacks was removed, and stays removed.
fn renumber(user: &mut User, users: Option<&Users>) {
    if let (Some(id), Some(users)) = (&mut user.id, users)
        && ![UserId::OF_SERVICE, UserId::REMOVED].contains(id)
    {
        let restored = users.id_of(user.principal.name());
        *id = restored.unwrap_or(UserId::REMOVED);
    }
}
