//! The user that a session or a retained message names.

use std::sync::{Arc, atomic::AtomicU64};

use mainstem_broker_core::{
    LoginRights, Principal,
    codec::{Reader, Writer},
};

/// Tells a user from an earlier one of the same name: the offset of the record that created it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct UserId(pub i64);

/// A user, told from an earlier one of the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// Its name.
    pub principal: Principal,
    /// `None` if it is not stored, and so cannot be removed.
    pub id: Option<UserId>,
}

/// Who published a retained message while security was on.
#[derive(Debug)]
pub struct Author {
    /// The publisher's user.
    pub user: User,
    /// What `%c` stood for.
    pub client_id: Arc<str>,
    /// The roles of its login, and whether the login's rules allowed the message.
    pub login_rights: Option<Arc<LoginRights>>,
    /// The stamp of the rules that were last asked, and in the lowest bit whether they allow it.
    pub verdict: AtomicU64,
}

// === impl UserId ===

impl UserId {
    /// Stands for whom the login service has admitted, who is never a stored user.
    pub const OF_SERVICE: Self = Self(-1);
    /// In a backup and after its restore, a user that had been removed. The first record is no user's.
    pub const REMOVED: Self = Self(0);
}

// === impl User ===

impl User {
    /// Writes it as the internal topics store it.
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

    /// Reads the user with which a value ends, if it goes on at all. `None` if it is corrupt.
    pub fn read_trailing(reader: &mut Reader<'_>) -> Option<Option<Self>> {
        match reader.rest().is_empty() {
            true => Some(None),
            false => Self::read(reader).map(Some),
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
