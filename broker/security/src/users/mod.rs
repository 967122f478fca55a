//! The stored users, with credentials and roles.
//!
//! Users live in the compacted topic `__mainstem_users`, one record each ([`record`] has the
//! format). Every broker follows the topic's only partition into memory, on one node as in a
//! cluster, and so logs clients in without asking the partition's leader.
//!
//! ```text
//! change ─► store ─► leader (compare-and-set) ─► the log ─► local ─► table ─► logins
//!             ▲                                                        │
//!             └───────────────── decides on ───────────────────────────┘
//! ```
//!
//! A node that is only a controller follows nothing, and has no users.

mod change;
pub(super) mod credential;
mod departure;
pub(super) mod imported;
mod leader;
mod local;
pub(super) mod passwords;
mod provision;
pub(super) mod record;
mod removed;
mod store;
pub(super) mod table;
#[cfg(test)]
pub(super) mod tests;
mod validate;
mod wire;

use std::{collections::BTreeMap, sync::Arc};

pub use mainstem_broker_core::rights::USERS_TOPIC;
use mainstem_broker_core::{BrokerError, Core};
use mainstem_broker_mapping::UserId;
use mainstem_metadata::FeatureLevel;
use mainstem_record::Offset;
use tokio::sync::watch;

pub use self::{
    credential::{PasswordId, ScramMechanism, generate_password},
    passwords::Revision,
    provision::{PlannedUser, Provisioned},
    removed::Roles,
    validate::USER_NAME_BYTES_MAX,
};
use self::{
    credential::{Tag, stable_salt},
    local::LocalCopy,
    passwords::PasswordIds,
    record::Record,
    store::Store,
};
pub(super) use self::{
    leader::stand_by,
    table::Stored,
    validate::{check_name, roles as check_roles},
};
use crate::Audit;

/// The details of a user that may be shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserInfo {
    /// The name, without `User:`.
    pub name: String,
    /// The roles, sorted.
    pub roles: Vec<String>,
    /// The mechanism and iteration count of each SCRAM credential.
    pub scram: Vec<(ScramMechanism, u32)>,
    /// Whether the user has an imported hash that is not yet converted to SCRAM credentials.
    pub is_imported: bool,
}

/// The password that a user is to have. Never `Debug`.
pub enum NewPassword {
    /// A password from [`generate_password`].
    Generate,
    /// The given password, of 1 to [`mainstem_config::PASSWORD_BYTES_MAX`] bytes.
    Chosen(String),
    /// No password: the user logs in with a certificate or a token.
    None,
}

/// One change of AlterUserScramCredentials. Never `Debug`.
pub enum ScramChange {
    /// Sets a credential.
    Upsert {
        mechanism: ScramMechanism,
        /// From 4,096 to 16,384.
        iterations: i32,
        /// From 1 to 1,024 bytes.
        salt: Vec<u8>,
        /// The result of PBKDF2.
        salted_password: Vec<u8>,
    },
    /// Deletes a credential.
    Delete { mechanism: ScramMechanism },
}

/// A line of a Mosquitto password file. Never `Debug`.
pub struct ImportedUser {
    /// The text before the colon.
    pub name: String,
    /// The text after the colon.
    pub hash: String,
}

/// The stored users. Cheap to clone.
///
/// Every change is audited, and is in force on this node when the call returns. A change fails with
/// `ClusterAuthorizationFailed` if it concerns the bootstrap user, or if it concerns a super user
/// and the caller is not one. `RequestTimedOut` means that the topic is unavailable.
#[derive(Clone)]
pub struct Users(Arc<UsersShared>);

struct UsersShared {
    core: Arc<Core>,
    audit: Audit,
    local: Arc<LocalCopy>,
    /// `None` on a node that is only a controller.
    store: Option<Store>,
}

// === impl Users ===

impl Users {
    /// Returns once the users are loaded, or the load has stalled ([`Self::is_loaded`]).
    pub(crate) async fn start(core: &Arc<Core>, audit: &Audit) -> Result<Self, BrokerError> {
        let local = Arc::new(LocalCopy::new(core.config.security.http_url.is_some()));
        let store = if core.config.cluster.roles.serves_clients() {
            Some(Store::open(core, &local).await?)
        } else {
            None
        };
        Ok(Self(Arc::new(UsersShared {
            core: core.clone(),
            audit: audit.clone(),
            local,
            store,
        })))
    }

    /// Whether this node has read all users that were stored at startup. Until then the node is not
    /// ready, users and roles may be missing or outdated, and only the bootstrap user can log in.
    pub fn is_loaded(&self) -> bool {
        !self.0.core.is_loading_users()
    }

    /// The user of this name.
    pub fn get(&self, name: &str) -> Option<UserInfo> {
        Some(UserInfo::of(name.to_owned(), self.stored(name)?.record))
    }

    /// At most `limit` users whose names sort after `after`, by name. Each call passes over all
    /// users, so ask for large pages.
    pub fn list(&self, after: Option<&str>, limit: usize) -> Vec<UserInfo> {
        self.list_where(after, limit, &|_| true)
    }

    /// Like [`Self::list`], for only the names that pass `is_wanted`.
    pub fn list_where(
        &self,
        after: Option<&str>,
        limit: usize,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Vec<UserInfo> {
        self.0
            .local
            .table
            .page(after, limit, is_wanted)
            .into_iter()
            .map(|(name, record)| UserInfo::of(name, record))
            .collect()
    }

    /// The roles of a user. Empty for an unknown user.
    pub fn roles(&self, name: &str) -> Vec<String> {
        self.roles_of(name, None).held
    }

    /// The roles whose rules bind a name. With an `id`, the roles of an earlier or later user of the
    /// same name are never held.
    pub fn roles_of(&self, name: &str, id: Option<UserId>) -> Roles {
        self.0.local.table.roles(name, id)
    }

    /// The removed users that keep a Deny, each with its roles that have one. This passes over all
    /// users.
    pub fn removed_with_denies(&self) -> BTreeMap<String, Vec<String>> {
        removed::with_denies(&self.0.core.image(), self.0.local.table.removed_users())
    }

    /// Whether any user has `role`. This passes over all users.
    pub fn has_member(&self, role: &str) -> bool {
        self.0.local.table.has_member(role)
    }

    /// Whether the value of a record of the users' topic holds only the roles of a removed user.
    pub fn is_removal(value: &[u8]) -> bool {
        removed::decode(value).is_some()
    }

    /// The name and the id in a record of the users' topic. The record that creates a user has no id.
    pub fn id_in_record<'a>(key: &'a [u8], value: &[u8]) -> Option<(&'a str, UserId)> {
        Self::name_in_record(key).zip(Record::id_in(value))
    }

    /// The name in a record of the users' topic. `None` for the secret and for a departure, which hold
    /// only in this cluster.
    pub fn name_in_record(key: &[u8]) -> Option<&str> {
        match record::Key::decode(key)? {
            record::Key::User(name) if !departure::is_name(name) => Some(name),
            _ => None,
        }
    }

    /// Returns the value of a user's record at `offset`, with the id filled in if the record
    /// creates the user.
    pub fn record_with_id(value: &[u8], offset: Offset) -> Option<Vec<u8>> {
        Record::with_id(value, UserId(offset.0)).map(Vec::from)
    }

    /// Returns a value that differs once the user is replaced, has other roles, or no longer has the
    /// credentials of the password `password_id`. `None` if the user is not stored.
    pub fn revision(&self, name: &str, password_id: Option<PasswordId>) -> Option<Revision> {
        Some(self.for_login(name)?.record.revision(password_id))
    }

    /// The ids of a user's passwords. `None` if the user is not stored.
    pub(crate) fn password_ids(&self, name: &str) -> Option<PasswordIds> {
        self.0.local.table.password_ids(name)
    }

    /// The id of a user. `None` if the user is not stored.
    pub fn id_of(&self, name: &str) -> Option<UserId> {
        self.0.local.table.id_of(name)
    }

    /// Whether the user `id` is known to be removed, even if the name was reused. False until this
    /// node's copy has reached `id`.
    pub fn is_removed(&self, name: &str, id: UserId) -> bool {
        match id {
            UserId::OF_SERVICE => false,
            UserId::REMOVED => true,
            _ => self.0.local.is_removed(name, id),
        }
    }

    /// The roles that the removed user `id` had, if its retained messages are still delivered.
    pub fn departed_roles(&self, name: &str, id: UserId) -> Option<Vec<String>> {
        self.0.local.table.departure(name)?.roles_of(id)
    }

    /// Whether a removal leaves the user's retained messages in force.
    pub fn records_departures(&self) -> bool {
        self.0.core.image().feature_level >= FeatureLevel::V9
    }

    /// Waits, without a limit, until every change that has been acknowledged by now holds on this node.
    pub async fn catch_up(&self) {
        if let Some(store) = &self.0.store {
            store.catch_up().await;
        }
    }

    /// Returns a receiver whose value grows when a user is removed, gets another password or has its
    /// roles changed, which includes adding a user with roles.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.local.changes.subscribe()
    }

    /// The current value of [`Self::changes`], read with one atomic load. The value has already
    /// grown when a change returns.
    pub fn version(&self) -> u64 {
        self.0.local.version()
    }

    /// A user with its credentials.
    pub(super) fn stored(&self, name: &str) -> Option<Stored> {
        self.0.local.table.get(name)
    }

    /// A user with only the credentials that log in at this time.
    pub(super) fn for_login(&self, name: &str) -> Option<Stored> {
        let mut user = self.stored(name)?;
        user.record.expire_kept(&self.0.core.env.timeline());
        Some(user)
    }

    /// Keeps the tag of the verified password `id` until the user's record at `offset` is replaced.
    pub(super) fn remember(&self, name: &str, offset: Offset, id: PasswordId, tag: Tag) {
        self.0.local.table.remember(name, offset, id, tag);
    }

    /// The SCRAM salt to present for a user without such a credential. Like a real salt, it is the
    /// same on every node and after a restart.
    pub(super) fn false_salt(&self, mechanism: ScramMechanism, name: &str) -> Vec<u8> {
        match self.0.local.secret.get() {
            Some(secret) => stable_salt(secret, mechanism, name),
            // No user has ever been stored, so there is none to hide.
            None => stable_salt(self.0.core.image().cluster_id.as_bytes(), mechanism, name),
        }
    }
}

// === impl UserInfo ===

impl UserInfo {
    fn of(name: String, record: Record) -> Self {
        let scram = record.credentials.scram.iter();
        Self {
            name,
            scram: scram.map(|one| (one.mechanism, one.iterations)).collect(),
            is_imported: record.credentials.imported.is_some(),
            roles: record.roles,
        }
    }
}
