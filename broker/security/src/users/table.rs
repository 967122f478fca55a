//! The local copy of the users: the last record of each, still encoded, in one allocation.
//!
//! ```text
//! entry   i64 offset of the record, 16 bytes remembered tag each for the current and the kept
//!         password, u16 bytes of the name, name, value
//! ```
//!
//! A [removed](super::removed) user that had roles keeps an entry, but counts as no user.
//!
//! The table is sharded, so that neither growth nor a listing holds up logins for long.

use std::{
    collections::BinaryHeap,
    hash::{BuildHasher, RandomState},
};

use hashbrown::HashTable;
use mainstem_broker_mapping::UserId;
use mainstem_record::{Offset, murmur2};
use parking_lot::RwLock;

use super::{
    credential::{PasswordId, Tag},
    departure::{self, Departure},
    passwords::PasswordIds,
    record::Record,
    removed::{self, Roles},
};

const SHARDS: usize = 256;
/// The position of the current password's tag in an entry.
const TAG_AT: usize = 8;
const KEPT_TAG_AT: usize = TAG_AT + size_of::<Tag>();
const NAME_LENGTH_AT: usize = KEPT_TAG_AT + size_of::<Tag>();
const NAME_AT: usize = NAME_LENGTH_AT + 2;

/// All users.
pub(super) struct Table {
    shards: Box<[RwLock<Shard>]>,
    /// A keyed hasher, because anybody can choose the name in a login.
    hasher: RandomState,
}

#[derive(Default)]
struct Shard {
    entries: HashTable<Entry>,
    /// The offset of the last tombstone of any name in this shard.
    removed_at: Option<Offset>,
}

struct Entry(Box<[u8]>);

/// A user as stored in the table.
pub(crate) struct Stored {
    /// The user's record, with `id` always set.
    pub(crate) record: Record,
    /// The offset of the record.
    pub(crate) offset: Offset,
    /// The tag of a password that has matched the current credentials of this record.
    pub(crate) remembered: Option<Tag>,
    /// The same for the kept password, so that a fleet that uses both needs no further hashes.
    pub(crate) remembered_kept: Option<Tag>,
}

/// The result of checking a write that was decided on an older copy of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Precondition {
    /// The user has not changed since.
    Holds,
    /// The user already has the value that the write would store.
    Done,
    /// The user has changed since, or may have.
    Fails,
}

// === impl Table ===

impl Table {
    pub(super) fn new() -> Self {
        Self {
            shards: (0..SHARDS).map(|_| RwLock::default()).collect(),
            hasher: RandomState::new(),
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<Stored> {
        self.with(name, Entry::decode).flatten()
    }

    pub(super) fn id_of(&self, name: &str) -> Option<UserId> {
        self.with(name, |entry| entry.is_user().then(|| entry.id()))
            .flatten()
    }

    /// The roles of a name. With an `id`, the roles of another user of that name are not held.
    pub(super) fn roles(&self, name: &str, id: Option<UserId>) -> Roles {
        let read = |entry: &Entry| {
            let mut roles = Roles::default();
            if let Some(former) = removed::decode(entry.value()) {
                roles.former = former;
            } else if id.is_none_or(|id| id == entry.id())
                && let Some(record) = Record::decode(entry.value())
            {
                roles.held = record.roles;
            }
            roles
        };
        self.with(name, read).unwrap_or_default()
    }

    /// The departure of the users that had this name.
    pub(super) fn departure(&self, name: &str) -> Option<Departure> {
        let read = |entry: &Entry| Departure::decode(entry.value());
        self.with(&departure::name_of(name), read).flatten()
    }

    /// The name and the roles of each removed user that had roles.
    pub(super) fn removed_users(&self) -> Vec<(String, Vec<String>)> {
        let mut found = Vec::new();
        for shard in &self.shards {
            for entry in &shard.read().entries {
                if let Some(roles) = removed::decode(entry.value()) {
                    found.push((String::from_utf8_lossy(entry.name()).into_owned(), roles));
                }
            }
        }
        found
    }

    /// Whether any user has `role`.
    pub(super) fn has_member(&self, role: &str) -> bool {
        self.shards.iter().any(|shard| {
            shard
                .read()
                .entries
                .iter()
                .filter_map(|entry| Record::decode(entry.value()))
                .any(|record| record.roles.iter().any(|held| held == role))
        })
    }

    pub(super) fn password_ids(&self, name: &str) -> Option<PasswordIds> {
        self.with(name, |entry| Record::password_ids_in(entry.value()))
            .flatten()
    }

    /// Applies a record, and returns whether any user's rights or logins may have changed.
    pub(super) fn apply(&self, name: &str, offset: Offset, value: Option<&[u8]>) -> bool {
        let Some(value) = value else {
            self.remove(name, offset);
            return true;
        };

        if departure::is_name(name) || removed::decode(value).is_some() {
            if let Some(entry) = Entry::new(name, offset, value) {
                self.insert(name, entry);
            }
            return true;
        }

        let Some(record) = Record::decode(value) else {
            tracing::error!(
                user = %name,
                offset = offset.0,
                "failed to decode user record; locking the user"
            );
            // The user is locked: the old password must not stay valid, and a removal would end the
            // user's sessions.
            let locked = Record {
                id: self.id_of(name),
                ..Record::default()
            };
            return self.apply(name, offset, Some(&locked.encode()));
        };

        let Some(entry) = Entry::new(name, offset, value) else {
            return false;
        };
        let id = entry.id();
        let replaced = self.insert(name, entry);
        if replaced.as_ref().is_some_and(|old| !old.is_user()) {
            // The Denies of the removed user's roles end here.
            return true;
        }
        match replaced.and_then(|old| old.decode()) {
            Some(old) => {
                old.record.id != Some(id)
                    || old.record.roles != record.roles
                    || old.record.password_ids() != record.password_ids()
            }
            None => !record.roles.is_empty(),
        }
    }

    /// Remembers `tag` for the password `id`, for as long as the record at `offset` is the user's
    /// last.
    pub(super) fn remember(&self, name: &str, offset: Offset, id: PasswordId, tag: Tag) {
        let hash = self.hash(name.as_bytes());
        let mut shard = self.shard(name).write();
        if let Some(entry) = shard.entries.find_mut(hash, |entry| entry.is(name))
            && entry.offset() == offset
        {
            let ids = Record::password_ids_in(entry.value());
            let is_current = ids.is_some_and(|ids| ids.current == id);
            let at = if is_current { TAG_AT } else { KEPT_TAG_AT };
            entry.0[at..at + tag.len()].copy_from_slice(&tag);
        }
    }

    /// Checks a write of `value` that was decided with knowledge of all records below `seen`.
    pub(super) fn check(&self, name: &str, seen: Offset, value: Option<&[u8]>) -> Precondition {
        let hash = self.hash(name.as_bytes());
        let shard = self.shard(name).read();
        let entry = shard.entries.find(hash, |entry| entry.is(name));
        let changed_at = entry.map(Entry::offset).or(shard.removed_at);
        if entry.map(Entry::value) == value {
            Precondition::Done
        } else if changed_at.is_some_and(|offset| offset >= seen) {
            Precondition::Fails
        } else {
            Precondition::Holds
        }
    }

    /// The first `limit` users whose names sort after `after` and pass `is_wanted`, in one pass over
    /// the table.
    pub(super) fn page(
        &self,
        after: Option<&str>,
        limit: usize,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Vec<(String, Record)> {
        let mut first: BinaryHeap<(Vec<u8>, Vec<u8>)> = BinaryHeap::new();
        for shard in &self.shards {
            for entry in &shard.read().entries {
                let name = entry.name();
                let is_after = after.is_none_or(|after| name > after.as_bytes());
                let precedes = |(last, _): &(Vec<u8>, Vec<u8>)| name < last.as_slice();
                if is_after
                    && (first.len() < limit || first.peek().is_some_and(precedes))
                    && entry.is_user()
                    && str::from_utf8(name).is_ok_and(is_wanted)
                {
                    first.push((name.to_vec(), entry.value().to_vec()));
                }
                if first.len() > limit {
                    first.pop();
                }
            }
        }
        first
            .into_sorted_vec()
            .into_iter()
            .filter_map(|(name, value)| {
                Some((String::from_utf8(name).ok()?, Record::decode(&value)?))
            })
            .collect()
    }

    fn with<T>(&self, name: &str, read: impl FnOnce(&Entry) -> T) -> Option<T> {
        let hash = self.hash(name.as_bytes());
        let shard = self.shard(name).read();
        shard.entries.find(hash, |entry| entry.is(name)).map(read)
    }

    /// Inserts an entry, and returns the entry that was replaced.
    fn insert(&self, name: &str, new: Entry) -> Option<Entry> {
        let hash = self.hash(name.as_bytes());
        let entries = &mut self.shard(name).write().entries;
        if let Some(old) = entries.find_mut(hash, |entry| entry.is(name)) {
            return Some(std::mem::replace(old, new));
        }
        entries.insert_unique(hash, new, |entry| self.hash(entry.name()));
        None
    }

    fn remove(&self, name: &str, offset: Offset) {
        let hash = self.hash(name.as_bytes());
        let mut shard = self.shard(name).write();
        shard.removed_at = Some(offset);
        if let Ok(entry) = shard.entries.find_entry(hash, |entry| entry.is(name)) {
            entry.remove();
        }
    }

    fn hash(&self, name: &[u8]) -> u64 {
        self.hasher.hash_one(name)
    }

    /// The shard of `name`. This hash is not keyed, because the shard affects [`Self::check`],
    /// which must be deterministic.
    fn shard(&self, name: &str) -> &RwLock<Shard> {
        &self.shards[murmur2(name.as_bytes()).unsigned_abs() as usize % SHARDS]
    }
}

// === impl Entry ===

impl Entry {
    /// Builds an entry. Returns `None` for a name far beyond the limit.
    fn new(name: &str, offset: Offset, value: &[u8]) -> Option<Self> {
        let length = u16::try_from(name.len()).ok()?.to_be_bytes();
        let offset = offset.0.to_be_bytes();
        let tag = Tag::default();
        let parts: [&[u8]; 6] = [&offset, &tag, &tag, &length, name.as_bytes(), value];
        Some(Self(parts.concat().into()))
    }

    fn array<const N: usize>(&self, at: usize) -> [u8; N] {
        std::array::from_fn(|index| self.0[at + index])
    }

    fn offset(&self) -> Offset {
        Offset(i64::from_be_bytes(self.array(0)))
    }

    fn value_at(&self) -> usize {
        NAME_AT + usize::from(u16::from_be_bytes(self.array(NAME_LENGTH_AT)))
    }

    fn name(&self) -> &[u8] {
        &self.0[NAME_AT..self.value_at()]
    }

    fn is(&self, name: &str) -> bool {
        self.name() == name.as_bytes()
    }

    fn value(&self) -> &[u8] {
        &self.0[self.value_at()..]
    }

    /// False if the entry holds only the roles of a removed user, or a departure.
    fn is_user(&self) -> bool {
        removed::decode(self.value()).is_none() && Departure::decode(self.value()).is_none()
    }

    fn id(&self) -> UserId {
        Record::id_in(self.value()).unwrap_or(UserId(self.offset().0))
    }

    fn decode(&self) -> Option<Stored> {
        let mut record = Record::decode(self.value())?;
        record.id = Some(self.id());
        Some(Stored {
            record,
            offset: self.offset(),
            remembered: self.tag(TAG_AT),
            remembered_kept: self.tag(KEPT_TAG_AT),
        })
    }

    fn tag(&self, at: usize) -> Option<Tag> {
        let tag: Tag = self.array(at);
        (tag != Tag::default()).then_some(tag)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use mainstem_env::SeededRandom;
    use proptest::{collection::vec, option, prelude::*};

    use super::{super::credential::Credentials, *};

    fn value(id: Option<i64>, roles: &[&str]) -> Bytes {
        let record = Record {
            id: id.map(UserId),
            roles: roles.iter().map(|role| (*role).to_owned()).collect(),
            ..Record::default()
        };
        record.encode()
    }

    #[test]
    fn a_user_with_every_credential_takes_at_most_400_bytes() {
        let mut record = Record {
            credentials: Credentials::derive(b"password", &SeededRandom::new(1)),
            roles: vec!["devices".to_owned()],
            ..Record::default()
        };
        record.credentials.allow_fast_check(b"password");
        let (table, value) = (Table::new(), record.encode());
        // Most shards have just doubled at this size, which is the worst case.
        let users = 30_000;
        for number in 0..users {
            table.apply(&format!("{number:036}"), Offset(number), Some(&value));
        }
        let bytes = table.shards.iter().map(|shard| {
            let entries = &shard.read().entries;
            // An allocator adds a word and rounds up.
            let sizes = entries
                .iter()
                .map(|entry| (entry.0.len() + 8).next_multiple_of(16));
            entries.allocation_size() + sizes.sum::<usize>()
        });
        let per_user = bytes.sum::<usize>() as i64 / users;
        assert!((300..=400).contains(&per_user), "{per_user}");
    }

    #[test]
    fn only_removals_and_changes_of_roles_or_identity_concern_rights() {
        let table = Table::new();
        assert!(!table.apply("a", Offset(3), Some(&value(None, &[]))));
        assert!(!table.apply("a", Offset(4), Some(&value(Some(3), &[]))));
        assert!(table.apply("a", Offset(5), Some(&value(Some(3), &["r"]))));
        assert_eq!(table.id_of("a"), Some(UserId(3)));
        assert!(table.apply("a", Offset(6), Some(&value(None, &["r"]))));
        assert_eq!(table.id_of("a"), Some(UserId(6)));
        assert!(table.apply("b", Offset(7), Some(&value(None, &["r"]))));
        assert!(table.apply("a", Offset(8), None));
        assert_eq!(table.id_of("a"), None);
    }

    #[test]
    fn a_removed_user_leaves_only_its_roles_until_the_name_is_added_again() {
        let (table, roles) = (Table::new(), vec!["r".to_owned()]);
        table.apply("a", Offset(0), Some(&value(None, &["r"])));
        table.apply("b", Offset(1), Some(&value(None, &[])));
        assert!(table.apply("a", Offset(2), Some(&removed::encode(&roles))));
        assert!(table.get("a").is_none() && table.id_of("a").is_none());
        assert_eq!(table.page(None, 1, &|_| true)[0].0, "b");
        assert_eq!(table.roles("a", None).former, roles);
        assert!(table.roles("a", None).held.is_empty());

        assert!(table.apply("a", Offset(3), Some(&value(None, &[]))));
        assert_eq!(table.id_of("a"), Some(UserId(3)));
        assert_eq!(table.roles("a", None), Roles::default());
    }

    #[test]
    fn a_late_write_undoes_neither_a_change_nor_a_removal() {
        let (table, first, second) = (Table::new(), value(None, &[]), value(Some(0), &["r"]));
        assert_eq!(
            table.check("a", Offset(0), Some(&first)),
            Precondition::Holds
        );
        table.apply("a", Offset(0), Some(&first));
        assert_eq!(
            table.check("a", Offset(0), Some(&first)),
            Precondition::Done
        );
        assert_eq!(
            table.check("a", Offset(1), Some(&second)),
            Precondition::Holds
        );
        table.apply("a", Offset(1), Some(&second));
        assert_eq!(
            table.check("a", Offset(1), Some(&first)),
            Precondition::Fails
        );
        assert_eq!(table.check("a", Offset(1), None), Precondition::Fails);
        table.apply("a", Offset(2), None);
        assert_eq!(
            table.check("a", Offset(0), Some(&first)),
            Precondition::Fails
        );
        assert_eq!(
            table.check("a", Offset(2), Some(&second)),
            Precondition::Fails
        );
        assert_eq!(table.check("a", Offset(2), None), Precondition::Done);
        assert_eq!(
            table.check("a", Offset(3), Some(&first)),
            Precondition::Holds
        );
    }

    #[test]
    fn a_remembered_password_is_bound_to_one_record() {
        let table = Table::new();
        let remembered = || table.get("a").expect("stored").remembered;
        table.apply("a", Offset(0), Some(&value(None, &[])));
        table.remember("a", Offset(0), PasswordId::default(), [1; 16]);
        assert_eq!(remembered(), Some([1; 16]));
        table.apply("a", Offset(1), Some(&value(Some(0), &[])));
        table.remember("a", Offset(0), PasswordId::default(), [1; 16]);
        assert_eq!(remembered(), None);
    }

    #[test]
    fn a_corrupt_record_locks_its_user_without_removing_it() {
        let table = Table::new();
        table.apply("a", Offset(0), Some(&value(None, &["r"])));
        assert!(table.apply("a", Offset(1), Some(b"\x09")));
        let record = table.get("a").expect("stored").record;
        assert!(record.credentials.is_empty() && record.roles.is_empty());
        assert_eq!(record.id, Some(UserId(0)));
    }

    proptest! {
        #[test]
        fn pages_list_what_a_map_holds(
            records in vec(("[a-cé]{1,3}", option::of("[r-t]")), 0..80),
            limit in 1..9_usize,
        ) {
            let (table, mut model) = (Table::new(), BTreeMap::new());
            for (offset, (name, role)) in (0..).zip(records) {
                let value = role.as_deref().map(|role| value(None, &[role]));
                table.apply(&name, Offset(offset), value.as_deref());
                match role {
                    Some(role) => model.insert(name, vec![role]),
                    None => model.remove(&name),
                };
            }
            let mut listed: Vec<(String, Vec<String>)> = Vec::new();
            loop {
                let page = table.page(listed.last().map(|(name, _)| name.as_str()), limit, &|_| true);
                let is_last = page.len() < limit;
                listed.extend(page.into_iter().map(|(name, record)| (name, record.roles)));
                if is_last {
                    break;
                }
            }
            prop_assert_eq!(listed, model.into_iter().collect::<Vec<_>>());
            prop_assert!(table.page(None, 0, &|_| true).is_empty());
        }
    }
}
