//! The user that a session or a retained message names.

use std::sync::{Arc, atomic::AtomicU64};

use mainstem_broker_core::{
    LoginRights, Principal,
    codec::{Reader, Writer},
};

/// The offset of the record that created a user, which distinguishes the user from an earlier one
/// of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct UserId(pub i64);

/// A user, with the id that distinguishes it from an earlier user of the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub principal: Principal,
    /// `None` if the user is not stored, and so cannot be removed.
    pub id: Option<UserId>,
}

/// The publisher of a retained message that was published while security was on.
#[derive(Debug)]
pub struct Author {
    pub user: User,
    /// The publisher's client id, which is the value of `%c`.
    pub client_id: Arc<str>,
    /// The roles of the publisher's login, and whether the login's rules allowed the message.
    pub login_rights: Option<Arc<LoginRights>>,
    /// The cached verdict: the stamp of the rules that were last checked, and in the lowest bit
    /// whether those rules allow the message.
    pub verdict: AtomicU64,
}

// === impl UserId ===

impl UserId {
    /// The id of every user that the login service has admitted. Such a user is never stored.
    pub const OF_SERVICE: Self = Self(-1);
    /// The id of a removed user in a backup and after a restore. The record at offset 0 belongs to
    /// no user.
    pub const REMOVED: Self = Self(0);
}

// === impl User ===

impl User {
    /// Writes the user in the format of the internal topics.
    pub fn write(&self, writer: &mut Writer) {
        writer.text(&self.principal.0).optional(self.id, |w, id| {
            w.i64(id.0);
        });
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            principal: Principal(reader.text()?.into()),
            id: reader.optional(Reader::i64)?.map(UserId),
        })
    }

    /// Reads the optional user at the end of a value. Returns `Some(None)` if no bytes are left,
    /// and `None` if the value is corrupt.
    pub fn read_trailing(reader: &mut Reader<'_>) -> Option<Option<Self>> {
        if reader.rest().is_empty() {
            Some(None)
        } else {
            Self::read(reader).map(Some)
        }
    }
}

// === impl Author ===

impl Author {
    /// An author whose rights have not been checked yet.
    pub fn new(user: User, client_id: Arc<str>) -> Self {
        Self {
            user,
            client_id,
            login_rights: None,
            verdict: AtomicU64::new(0),
        }
    }
}
