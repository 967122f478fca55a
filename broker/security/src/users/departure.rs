//! Remembers that a user has left in good standing, so that its retained messages are still delivered.
//!
//! A retained message is withheld once its author's user is removed. A departure lifts that for the
//! users of one name: their messages are judged by the name's ACLs and by the roles that they had. It
//! is stored before the removal, beside the users, under a name that no user can have. So it outlasts a
//! new user of that name. Retiring the name deletes it.
//!
//! ```text
//! name of a departure    U+0000, the user's name
//! its value              u8 129, i64 id of the first user who has left, varint number of roles, and
//!                        each as text
//! ```
//!
//! Departures belong to feature level 9.

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_broker_mapping::UserId;

use super::validate::ROLES_MAX;

/// The first byte of the value, where the value of a user has its version.
const DEPARTURE: u8 = 129;

/// The start of a departure's name.
const PREFIX: char = '\0';

/// The users of one name who have left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Departure {
    /// A user with a lower id was removed below level 9, or retired.
    first_id: UserId,
    /// The roles that those users had, the last user's first.
    roles: Vec<String>,
}

/// Returns the name under which the departure of the user `name` is stored.
pub(super) fn name_of(name: &str) -> String {
    format!("{PREFIX}{name}")
}

pub(super) fn is_name(name: &str) -> bool {
    name.starts_with(PREFIX)
}

impl Departure {
    /// Returns the departure of the user `id`, which includes the `earlier` one of its name.
    pub(super) fn new(id: UserId, mut roles: Vec<String>, earlier: Option<Self>) -> Self {
        let Some(earlier) = earlier.filter(|earlier| earlier.first_id != id) else {
            return Self {
                first_id: id,
                roles,
            };
        };

        for role in earlier.roles {
            if roles.len() < ROLES_MAX && !roles.contains(&role) {
                roles.push(role);
            }
        }
        Self {
            first_id: earlier.first_id,
            roles,
        }
    }

    /// Returns the roles of the removed user `id`, if it is one of those who have left.
    pub(super) fn roles_of(self, id: UserId) -> Option<Vec<String>> {
        (self.first_id.0 <= id.0).then_some(self.roles)
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(DEPARTURE);
        writer.i64(self.first_id.0).varint(self.roles.len() as u64);
        for role in &self.roles {
            writer.text(role);
        }
        writer.finish()
    }

    /// Returns `None` for any other kind of value.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(value);
        reader.u8().filter(|kind| *kind == DEPARTURE)?;
        let first_id = UserId(reader.i64()?);
        let roles = reader.list(|reader| reader.text().map(str::to_owned))?;
        reader.rest().is_empty().then_some(Self { first_id, roles })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roles(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn the_format_is_as_documented() {
        let departure = Departure::new(UserId(258), roles(&["r"]), None);
        let value = departure.encode();
        assert_eq!(&value[..], b"\x81\0\0\0\0\0\0\x01\x02\x01\x01r");
        assert_eq!(Departure::decode(&value), Some(departure));
        assert!((0..value.len()).all(|end| Departure::decode(&value[..end]).is_none()));
    }

    #[test]
    fn a_departure_covers_the_users_of_a_name_from_the_first_who_left() {
        let first = Departure::new(UserId(5), roles(&["a", "b"]), None);
        let both = Departure::new(UserId(9), roles(&["b", "c"]), Some(first));
        assert_eq!(both.clone().roles_of(UserId(2)), None);
        assert_eq!(both.clone().roles_of(UserId::REMOVED), None);
        assert_eq!(both.roles_of(UserId(5)), Some(roles(&["b", "c", "a"])));
    }
}
