//! The retirement of a user's name, which keeps a device out and clears what the device has left.
//!
//! The ban comes first, so that nothing is created again behind the clearing. Each node then waits
//! for the ban, which drops wills, ends the name's sessions, and waits for their last publishes. Only
//! then are the retained messages removed, and last the stored user. Every step can be repeated.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::future::join_all;
use mainstem_admin_types::{
    common::{Error, Unreachable},
    mqtt::UserRetired,
};
use mainstem_broker_core::{Caller, ErrorCode, Principal};
use mainstem_broker_mapping::User;
use mainstem_broker_mqtt_base::PublishError;
use mainstem_broker_security::{AdminError, BanTarget, Security};
use mainstem_env::BoxFuture;

use super::{
    MqttAdmin,
    rpc::{Answer, Request},
    sessions::{Scope, SessionAdmin},
};
use crate::{incidents::UserKey, session::state::SessionState};

/// The number of sessions that a node ends at once.
const ENDINGS_AT_ONCE: usize = 256;

/// Ends this node's sessions of the user `name`, and forgets the user's incidents. Returns the number
/// of persistent sessions.
pub(super) async fn here(
    admin: &SessionAdmin,
    name: &str,
    is_dry_run: bool,
) -> Result<usize, Error> {
    let sessions = &admin.sessions;
    if let Some(rules) = &admin.rules
        && !rules.catch_up().await
    {
        return Err(Error::Unavailable("the node may lack the ban".to_owned()));
    }

    let loaded = sessions.owners.apply_all_committed().await;
    let is_named = |user: &User| user.principal.name() == name;
    let is_own = |state: &SessionState| state.user().is_some_and(|user| is_named(user));
    let entries = sessions.entries.find(|entry| is_own(&entry.state.lock()));
    let stored = sessions.find_kept(|stored| stored.user().as_ref().is_some_and(is_named));
    let mut client_ids = BTreeSet::from_iter(stored.await);
    client_ids.extend(entries.iter().map(|entry| entry.client_id.clone()));

    let mut persistent = 0;
    for batch in Vec::from_iter(client_ids).chunks(ENDINGS_AT_ONCE) {
        let mut deletions = Vec::new();
        for client_id in batch {
            let view = admin.view(client_id, Scope::All);
            if view.is_some_and(|view| view.entry.state.lock().is_persistent()) {
                persistent += 1;
            }
            if !is_dry_run {
                deletions.push(admin.delete_if(client_id, is_own));
            }
        }

        for deleted in join_all(deletions).await {
            deleted
                .map_err(|error| Error::Unavailable(format!("failed to end a session: {error}")))?;
        }
        tokio::task::yield_now().await;
    }

    if !is_dry_run {
        for entry in entries {
            let pending = entry.state.lock().pending();
            if let Some(pending) = pending {
                pending.wait().await;
            }
        }
        let user = UserKey::of(Some(name));
        sessions.incidents.forget_user(user);
        sessions.devices.forget_user(user);
    }

    loaded.map_err(|code| Error::Unavailable(format!("some sessions are not loaded: {code}")))?;
    Ok(persistent)
}

/// Turns the outcome of a check or a removal into whether the user was stored.
fn was_stored<T>(outcome: Result<T, AdminError>) -> Result<bool, AdminError> {
    match outcome {
        Err(error) if error.code == ErrorCode::ResourceNotFound => Ok(false),
        outcome => outcome.map(|_| true),
    }
}

fn explained(state: &str, error: &AdminError) -> AdminError {
    AdminError::new(error.code, format!("{state}: {}", error.message))
}

impl MqttAdmin {
    /// Bans the user `name` for good, and clears its stored user, sessions, retained messages and
    /// incidents. No record of a Kafka topic is written or deleted.
    ///
    /// # Errors
    /// The name is invalid, a super user's or the caller's, or the ban or the removal has failed.
    pub fn retire_user<'a>(
        &'a self,
        security: &'a Security,
        caller: &'a Caller,
        name: &'a str,
        is_dry_run: bool,
    ) -> BoxFuture<'a, Result<UserRetired, AdminError>> {
        Box::pin(async move {
            let is_super_user = security.authorizer().is_super_user(&Principal::user(name));
            if is_super_user || caller.principal.name() == name {
                let message = "neither a super user nor your own user can be retired";
                return Err(AdminError::new(ErrorCode::InvalidRequest, message));
            }

            let users = security.users();
            was_stored(users.check_remove(caller, name))?;
            if !is_dry_run {
                let target = BanTarget::User(name.to_owned());
                security
                    .bans()
                    .add(caller, target, None)
                    .await
                    .map_err(|error| explained("the ban failed, so nothing is cleared", &error))?;
                self.audit(caller, "retire-user", "user", name);
            }

            let request = Request::Retire {
                name: name.to_owned(),
                is_dry_run,
            };
            let answers = self.ask_all(request).await.of(|answer| match answer {
                Answer::Retired(sessions) => Some(sessions),
                _ => None,
            });

            let mut retired = UserRetired {
                name: name.to_owned(),
                was_stored: was_stored(users.check_remove(caller, name))?,
                sessions: answers.answered.iter().map(|(_, sessions)| sessions).sum(),
                retained: 0,
                unreachable: answers.unreachable,
                warnings: Vec::new(),
            };
            if let Err(error) = self.clear_retained(&mut retired, is_dry_run).await {
                retired.unreachable.push(Unreachable {
                    node: self.0.core.node_id().0,
                    error: error.to_string(),
                });
            }

            if !is_dry_run && retired.unreachable.is_empty() {
                let outcome = users.retire(caller, name).await;
                let failed = "the name is banned, but repeat this to remove its user";
                retired.was_stored =
                    was_stored(outcome).map_err(|error| explained(failed, &error))?;
            }

            Ok(retired)
        })
    }

    /// Counts the retained messages that the name has published, and removes them unless this is a
    /// dry run.
    async fn clear_retained(
        &self,
        retired: &mut UserRetired,
        is_dry_run: bool,
    ) -> Result<(), PublishError> {
        let retained = &self.0.retained;
        let is_joined = self.0.starts.join_retained(&["#"]).await;
        let is_loaded = retained.catch_up(&["#"]).await && !retained.is_any_silent();
        let mut after: Option<Arc<str>> = None;
        loop {
            let (entries, next) = retained
                .published_as(&retired.name, after.as_deref())
                .await?;
            if !is_dry_run {
                retained.remove(&entries).await?;
            }
            retired.retained += entries.len();
            after = next;
            if after.is_none() {
                break;
            }
            tokio::task::yield_now().await;
        }
        let missing =
            || PublishError::Transient("some retained messages are not loaded".to_owned());
        (is_joined && is_loaded).then_some(()).ok_or_else(missing)
    }
}
