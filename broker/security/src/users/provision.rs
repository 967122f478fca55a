//! Creates and changes many users whose passwords are in clear text, as a spreadsheet has them.
//!
//! An import is planned minutes before its last user is stored, and a request may be repeated. So
//! each entry says whether its user is new. A new user never replaces a stored one, a change never
//! brings a removed user back, and an entry that already holds writes nothing.

use std::{
    collections::HashSet,
    num::NonZeroU32,
    sync::atomic::{AtomicBool, Ordering},
};

use mainstem_broker_core::{
    Caller,
    rights::{MayAlterCluster, op},
};
use mainstem_config::SecurityConfig;
use mainstem_env::{BoxFuture, Random, Timeline};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{
    Users,
    change::{describe, stopping},
    credential::has_generated_form,
    passwords::{ClearPassword, KeepPeriod},
    record::Record,
    validate::{self, check_name, invalid},
};
use crate::{AdminError, authenticate::hash_threads, super_users::is_super_user};

/// One user that an import creates or changes. Never `Debug`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlannedUser {
    pub name: String,
    /// Whether the user is to be created.
    pub new: bool,
    /// The password in clear text. `None` keeps the password of an existing user.
    pub password: Option<String>,
    /// Whether the password comes from [`generate_password`](super::generate_password), so that a
    /// login needs no slow hash.
    pub generated: bool,
    /// The roles that replace the user's roles. An empty list changes nothing.
    pub roles: Vec<String>,
}

/// The outcome of storing planned users.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Provisioned {
    pub added: usize,
    pub changed: usize,
    pub unchanged: usize,
    /// The changed users whose password was replaced by a different one.
    pub new_passwords: Vec<String>,
    /// The users that were left alone, because someone else has added, changed or removed them.
    pub conflicts: Vec<String>,
}

/// The write that one planned user needs.
struct UserWrite {
    /// The stored user from which `after` was derived.
    before: Option<Record>,
    after: Record,
    /// Whether the stored user differed from `before` at the last decision.
    has_conflict: AtomicBool,
}

// === impl PlannedUser ===

impl PlannedUser {
    /// Checks the entry, and sorts its roles.
    ///
    /// # Errors
    /// `InvalidRequest`, with a message that quotes no password.
    pub fn validated(mut self, config: &SecurityConfig) -> Result<Self, AdminError> {
        check_name(&self.name).map_err(invalid)?;
        if is_super_user(config, &self.name) {
            return Err(invalid(format!(
                "{} is a super user, which a spreadsheet cannot add or change",
                self.name
            )));
        }
        match &self.password {
            Some(password) => validate::password(password)?,
            None if self.new => return Err(invalid("a new user needs a password")),
            None => {}
        }
        if self.generated && !self.password.as_deref().is_some_and(has_generated_form) {
            let name = &self.name;
            return Err(invalid(format!(
                "the password of {name} is not a generated one"
            )));
        }
        self.roles = validate::roles(self.roles)?;
        Ok(self)
    }

    /// Hashes the password, which is slow. Returns `None` if `before` contradicts the plan.
    fn write(
        &self,
        before: Option<Record>,
        keep_period: Option<KeepPeriod>,
        time: &Timeline,
        random: &dyn Random,
    ) -> Option<UserWrite> {
        let is_stored = |password: &[u8]| {
            before.as_ref().is_some_and(|user| {
                user.credentials.matches_fast(password) || user.credentials.matches(password)
            })
        };
        let password = self.password.as_deref();
        let new_password = password.filter(|password| !is_stored(password.as_bytes()));

        let after = match &before {
            None if !self.new => return None,
            Some(_) if self.new && new_password.is_some() => return None,
            // An earlier attempt has created this user.
            Some(user) if self.new => user.clone(),
            _ => {
                let mut user = before.clone().unwrap_or_default();
                if let Some(text) = new_password {
                    let password = ClearPassword {
                        text: Zeroizing::new(text.to_owned()),
                        is_generated: self.generated,
                    };
                    user.set_password(&password, keep_period, time, random);
                }
                if !self.roles.is_empty() {
                    user.roles.clone_from(&self.roles);
                }
                user
            }
        };

        Some(UserWrite {
            before,
            after,
            has_conflict: AtomicBool::new(false),
        })
    }
}

// === impl Users ===

impl Users {
    /// Like [`Self::catch_up`], within the timeout of a change.
    ///
    /// # Errors
    /// The node holds no users, or their topic is unavailable.
    pub fn refresh(&self) -> BoxFuture<'_, Result<(), AdminError>> {
        Box::pin(async move {
            self.store()?
                .update(&[], |(): &(), present| Ok(present))
                .await
        })
    }

    /// Stores planned users, and audits each change. A replaced password logs in for
    /// `keep_old_seconds` more.
    ///
    /// # Errors
    /// All users are checked before any is written. If the topic becomes unavailable, some users
    /// may be stored, and the call can be repeated.
    pub fn provision<'a>(
        &'a self,
        caller: &'a Caller,
        users: Vec<PlannedUser>,
        keep_old_seconds: Option<NonZeroU32>,
    ) -> BoxFuture<'a, Result<Provisioned, AdminError>> {
        Box::pin(async move {
            let core = &self.0.core;
            let permit = core.rights(caller).cluster(op::Alter)?;

            let mut users = users
                .into_iter()
                .map(|user| user.validated(&core.config.security))
                .collect::<Result<Vec<_>, _>>()?;
            let mut names = HashSet::new();
            if let Some(user) = users.iter().find(|user| !names.insert(&user.name)) {
                return Err(invalid(format!("user {} is listed twice", user.name)));
            }

            self.refresh().await?;
            let keep_period =
                keep_old_seconds.map(|seconds| KeepPeriod::new(core.env.wall_ms(), seconds));
            let this = self.clone();
            let caller = caller.clone();
            let storing = async move {
                let mut outcome = Provisioned::default();
                this.store_planned(&permit, &caller, &users, keep_period, &mut outcome)
                    .await?;

                // A conflict may be with an earlier attempt that was still running, or with a login
                // that has converted an imported hash. A second look tells those from real ones.
                let conflicts = std::mem::take(&mut outcome.conflicts);
                users.retain(|user| conflicts.contains(&user.name));
                if !users.is_empty() {
                    this.store_planned(&permit, &caller, &users, keep_period, &mut outcome)
                        .await?;
                }
                Ok(outcome)
            };

            core.node.to_the_end("provision users", storing).await
        })
    }

    /// Prepares each user's write, on as many threads as logins have for their hashes.
    async fn hash_planned(
        &self,
        users: &[PlannedUser],
        keep_period: Option<KeepPeriod>,
    ) -> Result<Vec<(String, Option<UserWrite>)>, AdminError> {
        let core = &self.0.core;
        let share = users.len().div_ceil(hash_threads(core)).max(1);

        let mut jobs = Vec::new();
        for part in users.chunks(share).map(<[_]>::to_vec) {
            let this = self.clone();
            let hash = move || {
                let writes = part.into_iter().map(|user| {
                    let before = this.stored(&user.name).map(|stored| stored.record);
                    let env = &this.0.core.env;
                    let write = user.write(before, keep_period, &env.timeline(), &*env.random);
                    (user.name, write)
                });
                writes.collect::<Vec<_>>()
            };
            let env = core.env.clone();
            let hashing = async move { env.blocking("derive credentials", hash).await };
            jobs.push(core.env.start("hash users", hashing));
        }

        let mut writes = Vec::new();
        for job in jobs {
            writes.extend(job.await.ok().flatten().ok_or_else(stopping)?);
        }
        Ok(writes)
    }

    async fn store_planned(
        &self,
        _: &MayAlterCluster,
        caller: &Caller,
        users: &[PlannedUser],
        keep_period: Option<KeepPeriod>,
        outcome: &mut Provisioned,
    ) -> Result<(), AdminError> {
        let mut edits = Vec::new();
        for (name, write) in self.hash_planned(users, keep_period).await? {
            match write {
                None => outcome.conflicts.push(name),
                Some(write) if write.before.as_ref() == Some(&write.after) => {
                    outcome.unchanged += 1
                }
                Some(write) => edits.push((name, write)),
            }
        }

        let decide = |write: &UserWrite, present: Option<Record>| {
            let has_conflict = present != write.before;
            write.has_conflict.store(has_conflict, Ordering::Relaxed);
            Ok(if has_conflict {
                present
            } else {
                Some(write.after.clone())
            })
        };
        self.store()?.update(&edits, decide).await?;

        for (name, write) in edits {
            if write.has_conflict.into_inner() {
                outcome.conflicts.push(name);
                continue;
            }

            match write.before {
                Some(before) => {
                    outcome.changed += 1;
                    if before.credentials != write.after.credentials {
                        outcome.new_passwords.push(name.clone());
                    }
                }
                None => outcome.added += 1,
            }

            let resource = describe(&name, Some(&write.after.roles));
            self.0.audit.changed(caller, "import-user", &resource);
        }
        Ok(())
    }
}
