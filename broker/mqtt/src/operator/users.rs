//! The removal of a user, and its effect on the user's retained messages. They stay in force, except
//! below feature level 9. The operator can also detach them from the user, and so from its ACLs.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_admin_types::mqtt::{Removal, UserRemoved};
use mainstem_broker_core::{Caller, ErrorCode, Principal};
use mainstem_broker_mapping::{User, UserId};
use mainstem_broker_mqtt_base::PublishError;
use mainstem_broker_security::{AdminError, Users};
use mainstem_env::BoxFuture;

use super::MqttAdmin;

/// The longest time that the response to a user's removal waits for the count of the user's
/// retained messages that are now withheld.
const COUNT_WAIT: Duration = Duration::from_secs(5);

/// The MQTT topics on which a user who is being removed has retained messages, split into withheld
/// and kept.
#[derive(Default)]
struct UserTopics {
    withheld: BTreeSet<Arc<str>>,
    kept: BTreeSet<Arc<str>>,
    /// True once the user is removed. A message that was not withheld by then was published with
    /// valid rights, and is kept.
    is_removed: bool,
}

impl MqttAdmin {
    /// Removes a user from `users`, and reports the effect on the user's retained messages.
    ///
    /// # Errors
    /// The errors of [`Users::remove`]. If retained messages are to be kept but are unavailable,
    /// the user stays, and the call can be repeated.
    pub fn remove_user<'a>(
        &'a self,
        users: &'a Users,
        caller: &'a Caller,
        name: &'a str,
        mut how: Removal,
    ) -> BoxFuture<'a, Result<UserRemoved, AdminError>> {
        Box::pin(async move {
            let withholds_none = users.records_departures();
            how.keeps_retained |= withholds_none && how.is_dry_run;

            let mut topics = UserTopics::default();
            let is_counted = if how.keeps_retained || how.is_dry_run {
                let id = users.check_remove(caller, name)?;
                let visited = self.visit_retained(name, id, how, &mut topics).await;
                visited.map_err(|error| {
                    let message = format!("the user is not removed: {error}");
                    AdminError::new(ErrorCode::RequestTimedOut, message)
                })?;

                if !how.is_dry_run {
                    self.audit(caller, "keep-retained", "user", name);
                    users.remove(caller, name).await?;
                    topics.is_removed = true;
                }

                // The user's clients may have published until their connections were closed.
                let mut found = Ok(topics.is_removed);
                while matches!(found, Ok(true)) {
                    found = self.visit_retained(name, id, how, &mut topics).await;
                }
                found.is_ok()
            } else if withholds_none {
                users.remove(caller, name).await?;
                true
            } else {
                // The removal comes first: a revocation must not wait for retained messages.
                let id = users.id_of(name);
                users.remove(caller, name).await?;

                let counting =
                    async { self.visit_retained(name, id?, how, &mut topics).await.ok() };
                let env = &self.0.core.env;
                let counted = env.timeout(COUNT_WAIT, Box::pin(counting)).await;
                counted.ok().flatten().is_some()
            };

            Ok(UserRemoved {
                name: name.to_owned(),
                retained_withheld: is_counted.then_some(topics.withheld.len()),
                retained_kept: topics.kept.len(),
            })
        })
    }

    /// Sorts the retained messages of a user who is being removed into `topics` as withheld or
    /// kept. Unless `how` is a dry run, the kept messages are detached from the user. Returns
    /// whether any message to keep was found.
    async fn visit_retained(
        &self,
        name: &str,
        id: UserId,
        how: Removal,
        topics: &mut UserTopics,
    ) -> Result<bool, PublishError> {
        // A partition without a leader must not prevent the removal of a user.
        self.0.starts.join_retained(&["#"]).await;
        if !self.load_stored_retained("#").await {
            let reason = "some retained messages are not loaded";
            return Err(PublishError::Transient(reason.to_owned()));
        }

        let user = User {
            principal: Principal::user(name),
            id: Some(id),
        };
        let parts = &self.0;
        let mut has_found = false;
        let mut after: Option<Arc<str>> = None;
        loop {
            let step = parts.retained.published_by(&user, after.as_deref());
            let (mut entries, next) = step.await?;
            entries.retain(|entry| {
                let is_kept = if topics.is_removed {
                    !topics.withheld.contains(&entry.topic)
                } else {
                    how.keeps_retained && !parts.is_withheld(entry)
                };
                let set = if is_kept {
                    &mut topics.kept
                } else {
                    &mut topics.withheld
                };
                set.insert(entry.topic.clone());
                is_kept
            });
            has_found |= !entries.is_empty();
            if !how.is_dry_run && !entries.is_empty() {
                parts.retained.disown(&entries).await?;
            }
            if next.is_none() {
                return Ok(has_found);
            }
            after = next;
            tokio::task::yield_now().await;
        }
    }
}
