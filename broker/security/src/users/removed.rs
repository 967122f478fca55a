//! Keeps the Denies of a removed user's roles with the name.
//!
//! A certificate or a token logs in without a stored user, but only a stored user has roles. So a
//! plain removal would lift the Denies of those roles, and a device would gain rights by it. Instead
//! of a tombstone, the removal of a user with roles therefore stores a value that lists them. The
//! name is then no user, and is bound only by the Denies of those roles until it is added again.
//!
//! ```text
//! value of a removed user   u8 128, varint number of roles, and each as text
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_metadata::Image;

use crate::{AclFilter, Permission};

/// The first byte of the value, where the value of a user has its version.
const REMOVED: u8 = 128;

/// The roles whose rules bind a name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roles {
    /// The roles whose Allows and Denies apply.
    pub held: Vec<String>,
    /// The roles that the name had when its user was removed. Only their Denies apply.
    pub former: Vec<String>,
}

pub(super) fn encode(roles: &[String]) -> Bytes {
    let mut writer = Writer::new(REMOVED);
    writer.varint(roles.len() as u64);
    for role in roles {
        writer.text(role);
    }
    writer.finish()
}

/// Returns the roles in the value of a removed user, or `None` for any other value.
pub(super) fn decode(value: &[u8]) -> Option<Vec<String>> {
    let mut reader = Reader::new(value);
    reader.u8().filter(|kind| *kind == REMOVED)?;
    let roles = reader.list(|reader| reader.text().map(str::to_owned))?;
    reader.rest().is_empty().then_some(roles)
}

/// Returns the value that removes a user who has `roles`. `None` is a tombstone.
pub(super) fn value(roles: &[String]) -> Option<Bytes> {
    if roles.is_empty() {
        return None;
    }
    Some(encode(roles))
}

/// Returns those of the `removed` users that keep a Deny, each with its roles that have one.
pub(super) fn with_denies(
    image: &Image,
    removed: Vec<(String, Vec<String>)>,
) -> BTreeMap<String, Vec<String>> {
    let mut denied_roles: BTreeMap<String, bool> = BTreeMap::new();
    let mut names = BTreeMap::new();
    for (name, mut roles) in removed {
        roles.retain(|role| {
            *denied_roles
                .entry(role.clone())
                .or_insert_with_key(|role| has_deny(image, role))
        });
        if !roles.is_empty() {
            names.insert(name, roles);
        }
    }
    names
}

fn has_deny(image: &Image, role: &str) -> bool {
    let filter = AclFilter {
        principal: Some(format!("Role:{role}")),
        ..AclFilter::default()
    };
    let mut acls = filter.candidates(&image.security);
    acls.any(|acl| acl.permission == Permission::Deny)
}

#[cfg(test)]
mod tests {
    use super::{super::record::Record, *};

    #[test]
    fn the_format_is_as_documented_and_is_not_that_of_a_user() {
        let roles = vec!["r".to_owned()];
        let value = encode(&roles);
        assert_eq!(&value[..], b"\x80\x01\x01r");
        assert_eq!(decode(&value), Some(roles));
        assert!((0..value.len()).all(|end| decode(&value[..end]).is_none()));
        assert!(Record::decode(&value).is_none());
        assert_eq!(decode(&Record::default().encode()), None);
    }
}
