//! Finds the records of removed users in a backup file whose writer did not mark such records.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_broker_mqtt::backup as mqtt;
use mainstem_broker_security::{UserId, Users};

use super::{Chunk, Store};

/// Collects the user ids that occur in a backup, to find the records that belong to a removed user
/// of the same name.
#[derive(Default)]
pub struct UserIds {
    /// The highest id of each user name. A lower id belongs to a removed user.
    highest: BTreeMap<String, i64>,
    /// The names of the users whose record in the backup has no user id.
    without_id: BTreeSet<String>,
    /// The names of the stored users that have published the backup's retained messages.
    publishers: BTreeSet<String>,
}

impl UserIds {
    /// Collects ids from users and sessions. The id in a retained message is not trusted, because
    /// the message may derive from a record that another cluster wrote with that cluster's id.
    pub fn add(&mut self, chunk: &Chunk) {
        for (key, value) in &chunk.records {
            let found = match chunk.store {
                Store::Users => {
                    let found = Users::id_in_record(&key.0, &value.0);
                    if found.is_none()
                        && !Users::is_removal(&value.0)
                        && let Some(name) = Users::name_in_record(&key.0)
                    {
                        self.without_id.insert(name.to_owned());
                    }
                    found.map(|(name, id)| (name.to_owned(), id))
                }
                Store::Retained => {
                    let user = mqtt::user_of_retained(&value.0).filter(|user| user.id.is_some());
                    self.publishers
                        .extend(user.map(|user| user.principal.name().to_owned()));
                    None
                }
                Store::Sessions => mqtt::user_of_session(&key.0, &value.0)
                    .and_then(|user| Some((user.principal.name().to_owned(), user.id?))),
                _ => None,
            };

            if let Some((name, UserId(id))) = found {
                let highest = self.highest.entry(name).or_insert(id);
                *highest = id.max(*highest);
            }
        }
    }

    /// Returns the users whose retained messages may belong to a removed user of the same name. A
    /// user with a session is certain, because a session ends when the user is removed.
    pub fn uncertain(&self) -> Vec<String> {
        self.publishers
            .intersection(&self.without_id)
            .filter(|name| !self.highest.contains_key(*name))
            .cloned()
            .collect()
    }

    /// Marks the records of removed users in `chunk`. All chunks must have been added first.
    pub fn mark_removed(&self, mut chunk: Chunk) -> Chunk {
        let is_removed = |name: &str, id: UserId| {
            id != UserId::OF_SERVICE
                && self
                    .highest
                    .get(name)
                    .is_some_and(|highest| id.0 < *highest)
        };
        let topic = chunk.store.topic_name();
        for (key, value) in &mut chunk.records {
            if let Some(marked) = mqtt::of_removed_user(topic, &key.0, &value.0, is_removed) {
                value.0 = marked.into();
            }
        }
        chunk
    }
}

#[cfg(test)]
mod tests {
    use super::{super::records::Blob, *};

    /// A session of `ann`, as the first release stores it.
    fn session(id: i64) -> Chunk {
        let head = [&[1][..], &[7; 16], &[0, 0, 0, 2, 0, 0, 0, 60, 0, 0]].concat();
        let user = [
            &b"\x08User:ann\x01"[..],
            &id.to_be_bytes(),
            &[4, 10, 0, 0, 9],
        ]
        .concat();
        chunk(Store::Sessions, b"\0\x01c", [head, user].concat())
    }

    fn user(id: i64) -> Chunk {
        let value = [&[1][..], &id.to_be_bytes(), &[0, 0]].concat();
        chunk(Store::Users, b"\0ann", value)
    }

    fn chunk(store: Store, key: &[u8], value: Vec<u8>) -> Chunk {
        Chunk {
            store,
            partition: 0,
            records: vec![(Blob(key.to_vec()), Blob(value))],
        }
    }

    #[test]
    fn a_session_is_a_removed_users_if_the_backup_has_a_later_id_of_its_name() {
        let (removed, of_service) = (UserId::REMOVED.0, UserId::OF_SERVICE.0);
        for (other, id, expected) in [
            (user(9), 5, removed),
            (session(9), 5, removed),
            (user(5), 5, 5),
            (user(-1), 5, 5),
            (session(2), 5, 5),
            (user(9), of_service, of_service),
        ] {
            let mut ids = UserIds::default();
            ids.add(&other);
            ids.add(&session(id));
            let marked = ids.mark_removed(session(id));
            let (key, value) = &marked.records[0];
            let user = mqtt::user_of_session(&key.0, &value.0).expect("a user");
            assert_eq!(user.id, Some(UserId(expected)));
        }
    }
}
