//! Withholds a retained message while the publisher lacks Write.
//!
//! The verdict is cached in the message until the rules change, so every subscriber after the first
//! pays only one atomic load.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering},
};

use mainstem_broker_core::{LoginRights, Principal};
use mainstem_broker_mapping::Author;
use mainstem_broker_security::{MqttRights, Subject};

use super::Rules;
use crate::limits::AUTHOR_RIGHTS_MAX;

/// A cache of the compiled ACL rights of the publishers of retained messages, by user and client
/// id.
#[derive(Default)]
pub(super) struct AuthorRights(HashMap<(Principal, Arc<str>), Arc<MqttRights>>);

// === impl Rules ===

impl Rules {
    /// Whether the publisher of a retained message may still write the MQTT `topic`, which is stored
    /// in the Kafka topic `stored_in`. A user who has left counts as a login with the roles that it had.
    pub(super) fn may_retain(&self, author: &Author, topic: &str, stored_in: &str) -> bool {
        if !self.knows_users() {
            return false;
        }
        // The version also changes when a user is removed. Adding 1 distinguishes the stamp from an
        // absent verdict.
        let stamp = self.version().wrapping_add(1) << 1;
        let known = author.verdict.load(Ordering::Relaxed);
        if known & !1 == stamp {
            return known & 1 == 1;
        }
        // Check the removal last, because the rights belong to the current user of that name.
        let mut rights = Some(self.rights_of_author(author));
        if self.is_removed(&author.user) {
            rights = self.rights_of_departed(author);
        }

        let may_write = rights.is_some_and(|rights| rights.may_write(topic, stored_in));
        let verdict = stamp | u64::from(may_write);
        author.verdict.store(verdict, Ordering::Relaxed);
        may_write
    }

    fn rights_of_departed(&self, author: &Author) -> Option<Arc<MqttRights>> {
        let user = &author.user;
        let users = self.security.users();
        let roles = users.departed_roles(user.principal.name(), user.id?)?;
        let login_rights = LoginRights::adding_roles(author.login_rights.as_deref(), roles);
        Some(self.compile_for_author(author, login_rights))
    }

    fn compile_for_author(
        &self,
        author: &Author,
        login_rights: Option<Arc<LoginRights>>,
    ) -> Arc<MqttRights> {
        Arc::new(self.security.authorizer().mqtt_rights(&Subject {
            principal: author.user.principal.clone(),
            host: None,
            client_id: Some(author.client_id.clone()),
            login_rights,
            user_id: None,
        }))
    }

    fn rights_of_author(&self, author: &Author) -> Arc<MqttRights> {
        let compile = || self.compile_for_author(author, author.login_rights.clone());

        // The rights from a login apply to this one message, so they are not cached.
        if author.login_rights.is_some() {
            return compile();
        }

        let key = (author.user.principal.clone(), author.client_id.clone());
        let known = self.authors.lock().0.get(&key).cloned();
        if let Some(known) = known.filter(|known| self.is_current(known)) {
            return known;
        }

        let rights = compile();
        let mut authors = self.authors.lock();
        if authors.0.len() >= AUTHOR_RIGHTS_MAX {
            authors.0.clear();
        }
        authors.0.insert(key, rights.clone());
        rights
    }
}
