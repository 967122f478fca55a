//! The operations that change users, with the checks of the caller's rights.

use std::{
    collections::HashSet,
    num::NonZeroU32,
    sync::atomic::{AtomicBool, Ordering},
};

use mainstem_broker_core::{
    Caller, ErrorCode,
    rights::{MayAlterCluster, op},
};
use mainstem_broker_mapping::UserId;
use mainstem_env::BoxFuture;
use mainstem_metadata::FeatureLevel;
use uuid::Uuid;
use zeroize::Zeroizing;

use super::{
    ImportedUser, NewPassword, ScramChange, Users,
    credential::{Credentials, generate_password},
    passwords::{ClearPassword, KeepPeriod},
    record::Record,
    store::{Decision, Store},
    validate::{self, ScramEdit, check_name, invalid, unacceptable},
};
use crate::{AdminError, rfc3339, super_users::check_may_change};

/// The number of imported users that are stored together. A larger import is audited by batch, not
/// by user.
const IMPORT_BATCH_USERS: usize = 1000;

/// The maximum number of times that a new password is hashed, for a user whose credentials keep
/// changing meanwhile.
const HASH_ATTEMPTS_MAX: usize = 16;

/// The change that an import makes to one user.
struct ImportEdit {
    hash: String,
    /// Whether the hash replaces another password, according to the last decision.
    replaces: AtomicBool,
}

// === impl Users ===

impl Users {
    /// Creates a user, and returns its password if that was generated.
    ///
    /// # Errors
    /// `DuplicateResource` if the user exists.
    pub fn add<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        password: NewPassword,
        roles: Vec<String>,
    ) -> BoxFuture<'a, Result<Option<String>, AdminError>> {
        Box::pin(async move {
            let permit = self.0.core.rights(caller).cluster(op::Alter)?;
            check_name(name).map_err(invalid)?;
            self.check_right(caller, name)?;
            let roles = validate::roles(roles)?;

            let password = self.clear_password(password)?;
            let resource = describe(name, Some(&roles).filter(|roles| !roles.is_empty()));
            let record = Record {
                roles,
                ..Record::default()
            };
            let record = self.with_password(record, password.clone(), None).await?;

            let exists =
                AdminError::new(ErrorCode::DuplicateResource, format!("user {name} exists"));
            let decide = move |present: Option<Record>| match present {
                Some(_) => Err(exists.clone()),
                None => Ok(Some(record.clone())),
            };
            self.change(permit, caller, "add-user", resource, name, decide)
                .await?;
            Ok(password.and_then(ClearPassword::into_generated))
        })
    }

    /// Replaces all credentials of a user, and the roles if `roles` is given. Returns the password
    /// if it was generated. The logins with any other password are revoked. Removing the last
    /// credential revokes all of the user's logins, as removing the user does.
    ///
    /// # Errors
    /// `ResourceNotFound` if there is no such user.
    pub fn set_password<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        password: NewPassword,
        roles: Option<Vec<String>>,
    ) -> BoxFuture<'a, Result<Option<String>, AdminError>> {
        Box::pin(self.change_password(caller, name, password, roles, None))
    }

    /// Like [`Self::set_password`], but the replaced password logs in for `seconds` more, and its
    /// logins are revoked only then.
    ///
    /// # Errors
    /// Also `InvalidRequest` if the old or the new password is missing.
    pub fn set_password_keeping_old<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        password: NewPassword,
        roles: Option<Vec<String>>,
        seconds: NonZeroU32,
    ) -> BoxFuture<'a, Result<Option<String>, AdminError>> {
        let period = KeepPeriod::new(self.0.core.env.wall_ms(), seconds);
        Box::pin(self.change_password(caller, name, password, roles, Some(period)))
    }

    async fn change_password(
        &self,
        caller: &Caller,
        name: &str,
        password: NewPassword,
        roles: Option<Vec<String>>,
        keep_period: Option<KeepPeriod>,
    ) -> Result<Option<String>, AdminError> {
        let _: MayAlterCluster = self.0.core.rights(caller).cluster(op::Alter)?;
        check_name(name).map_err(invalid)?;
        self.check_right(caller, name)?;

        let roles = roles.map(validate::roles).transpose()?;
        let password = self.clear_password(password)?;
        if keep_period.is_some() && password.is_none() {
            return Err(invalid("the old password is kept only beside a new one"));
        }

        let mut attempts = 1;
        loop {
            let trying =
                self.try_password(caller, name, password.clone(), roles.clone(), keep_period);
            match trying.await {
                Ok(()) => return Ok(password.and_then(ClearPassword::into_generated)),
                Err(error)
                    if error.code == ErrorCode::DuplicateResource
                        && attempts < HASH_ATTEMPTS_MAX =>
                {
                    attempts += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Hashes a new password against the user's credentials, and stores the result. Fails with
    /// `DuplicateResource`, and stores nothing, if those credentials have changed meanwhile.
    async fn try_password(
        &self,
        caller: &Caller,
        name: &str,
        password: Option<ClearPassword>,
        roles: Option<Vec<String>>,
        keep_period: Option<KeepPeriod>,
    ) -> Result<(), AdminError> {
        let permit = self.0.core.rights(caller).cluster(op::Alter)?;
        let before = self
            .stored(name)
            .map(|stored| stored.record)
            .unwrap_or_default();
        let after = self
            .with_password(before.clone(), password, keep_period)
            .await?;

        let mut resource = describe(name, roles.as_ref());
        if let Some(kept) = &after.kept {
            let until = rfc3339(kept.period.until_ms);
            resource = format!("{resource}, keeping the old password until {until}");
        }

        let user = name.to_owned();
        let decide = move |present: Option<Record>| {
            let present = present.ok_or_else(|| not_found(&user))?;
            if !present.has_passwords_of(&before) {
                let message = format!("someone else is changing the password of user {user}");
                return Err(AdminError::new(ErrorCode::DuplicateResource, message));
            }
            if keep_period.is_some() && present.credentials.is_empty() {
                return Err(invalid(format!("user {user} has no password to keep")));
            }

            Ok(Some(Record {
                roles: roles.clone().unwrap_or(present.roles),
                ..after.clone()
            }))
        };
        self.change(permit, caller, "set-password", resource, name, decide)
            .await
    }

    /// Replaces the roles of a user, and keeps its credentials.
    ///
    /// # Errors
    /// `ResourceNotFound` if there is no such user.
    pub fn set_roles<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        roles: Vec<String>,
    ) -> BoxFuture<'a, Result<(), AdminError>> {
        Box::pin(async move {
            let permit = self.0.core.rights(caller).cluster(op::Alter)?;
            check_name(name).map_err(invalid)?;
            self.check_right(caller, name)?;
            let roles = validate::roles(roles)?;
            let resource = describe(name, Some(&roles));
            let missing = not_found(name);
            let decide = move |present: Option<Record>| {
                let present = present.ok_or_else(|| missing.clone())?;
                let roles = roles.clone();
                Ok(Some(Record { roles, ..present }))
            };
            self.change(permit, caller, "set-roles", resource, name, decide)
                .await
        })
    }

    /// Removes a user. The Denies of its roles stay with the name until it is added again. From
    /// feature level 9, its retained messages stay in force.
    ///
    /// # Errors
    /// `ResourceNotFound` if there is no such user.
    pub fn remove<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), AdminError>> {
        Box::pin(async move {
            let permit = self.check_may_remove(caller, name)?;
            self.record_departure(name).await?;
            self.delete(permit, caller, name).await
        })
    }

    /// Like [`Self::remove`], but withholds what any stored user of this name has retained, even if
    /// the name has no user now.
    ///
    /// # Errors
    /// `ResourceNotFound` if there is no such user.
    pub fn retire<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), AdminError>> {
        Box::pin(async move {
            let permit = self.check_may_remove(caller, name)?;
            self.store()?.forget_departure(name).await?;
            self.delete(permit, caller, name).await
        })
    }

    async fn record_departure(&self, name: &str) -> Result<(), AdminError> {
        if self.records_departures() {
            self.store()?.record_departure(name).await?;
        }
        Ok(())
    }

    async fn delete(
        &self,
        permit: MayAlterCluster,
        caller: &Caller,
        name: &str,
    ) -> Result<(), AdminError> {
        let missing = not_found(name);
        let decide = move |present: Option<Record>| match present {
            Some(_) => Ok(None),
            None => Err(missing.clone()),
        };
        let resource = describe(name, None);
        self.change(permit, caller, "remove-user", resource, name, decide)
            .await
    }

    fn check_may_remove(&self, caller: &Caller, name: &str) -> Result<MayAlterCluster, AdminError> {
        let permit = self.0.core.rights(caller).cluster(op::Alter)?;
        check_name(name).map_err(invalid)?;
        self.check_right(caller, name)?;
        Ok(permit)
    }

    /// Applies one user's part of AlterUserScramCredentials, all or nothing. The user is created if
    /// needed, and is removed with the last credential.
    ///
    /// # Errors
    /// Kafka's: `UnacceptableCredential`, `DuplicateResource` and `ResourceNotFound`.
    pub fn alter_scram<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        changes: Vec<ScramChange>,
    ) -> BoxFuture<'a, Result<(), AdminError>> {
        Box::pin(async move {
            let permit = self.0.core.rights(caller).cluster(op::Alter)?;
            if name.is_empty() {
                return Err(unacceptable("Username must not be empty".to_owned()));
            }
            check_name(name).map_err(unacceptable)?;
            self.check_right(caller, name)?;

            let edits = validate::scram_changes(changes)?;
            let operation = match edits.first() {
                Some((_, Some(_))) => "set-scram-credential",
                Some((_, None)) => "delete-scram-credential",
                None => return Ok(()),
            };

            let present = self.stored(name).map(|stored| stored.record);
            if matches!(with_scram(present, &edits), Ok(None)) {
                self.record_departure(name).await?;
            }

            let decide = move |present| with_scram(present, &edits);
            self.change(
                permit,
                caller,
                operation,
                describe(name, None),
                name,
                decide,
            )
            .await
        })
    }

    /// Checks that `caller` may remove the user, and returns the user's id as this node knows it.
    ///
    /// # Errors
    /// The errors with which [`Self::remove`] would reject the request.
    pub fn check_remove(&self, caller: &Caller, name: &str) -> Result<UserId, AdminError> {
        let _: MayAlterCluster = self.check_may_remove(caller, name)?;
        self.id_of(name).ok_or_else(|| not_found(name))
    }

    /// Replaces users' credentials with the hashes of a Mosquitto password file. Existing users
    /// keep the roles and id, and a hash that a user already has changes nothing, even after its
    /// rehash. A replaced password logs in for `keep_old_seconds` more. Returns the number of users
    /// whose password was replaced.
    ///
    /// # Errors
    /// All users are checked before any is written. If the topic becomes unavailable midway, the
    /// error says how many are stored, and the import can be repeated.
    pub fn import<'a>(
        &'a self,
        caller: &'a Caller,
        users: Vec<ImportedUser>,
        keep_old_seconds: Option<NonZeroU32>,
    ) -> BoxFuture<'a, Result<usize, AdminError>> {
        Box::pin(async move {
            let core = &self.0.core;
            let permit = core.rights(caller).cluster(op::Alter)?;
            self.store()?;

            // A node of level 8 does not try a kept password beside an imported hash.
            if keep_old_seconds.is_some() && core.image().feature_level < FeatureLevel::V9 {
                return Err(invalid(
                    "keeping the old password in an import of hashes needs feature level 9",
                ));
            }
            let keep_period =
                keep_old_seconds.map(|seconds| KeepPeriod::new(core.env.wall_ms(), seconds));

            let this = self.clone();
            let caller = caller.clone();
            let importing = async move {
                let checker = this.clone();
                let importer = caller.clone();
                let check = move || checker.check_import(&importer, users);
                let env = &this.0.core.env;
                let checked = env
                    .blocking("check users", check)
                    .await
                    .ok_or_else(stopping)??;
                this.store_import(permit, &caller, &checked, keep_period)
                    .await
            };
            self.0.core.node.to_the_end("import users", importing).await
        })
    }

    /// Replaces an imported hash in `verified` by `credentials` of the same password, unless the
    /// user has been removed or has got another password meanwhile.
    pub(crate) async fn upgrade(
        &self,
        name: &str,
        verified: &Record,
        credentials: &Credentials,
    ) -> Result<(), AdminError> {
        let decide = |(): &(), present: Option<Record>| {
            let mut user = present
                .filter(|user| user.id == verified.id && user.credentials == verified.credentials)
                // Another login may have rehashed the kept password, with salts of its own.
                .filter(|user| user.passwords().all(|one| one.has_salts_of(credentials)))
                .ok_or_else(|| not_found(name))?;
            let imported = user.imported_mut(credentials.id);
            imported
                .ok_or_else(|| not_found(name))?
                .clone_from(credentials);
            Ok(Some(user))
        };
        self.store()?.update(&[(name.to_owned(), ())], decide).await
    }

    /// Stores and audits one change, even if the caller goes away meanwhile.
    async fn change(
        &self,
        _: MayAlterCluster,
        caller: &Caller,
        operation: &'static str,
        resource: String,
        name: &str,
        decide: impl Fn(Option<Record>) -> Decision + Send + Sync + 'static,
    ) -> Result<(), AdminError> {
        let this = self.clone();
        let caller = caller.clone();
        let edits = [(name.to_owned(), ())];
        let changing = async move {
            this.store()?
                .update(&edits, |(), present| decide(present))
                .await?;
            this.0.audit.changed(&caller, operation, &resource);
            Ok(())
        };
        self.0.core.node.to_the_end("change user", changing).await
    }

    /// Validates an import, and returns the edit for each name.
    fn check_import(
        &self,
        caller: &Caller,
        users: Vec<ImportedUser>,
    ) -> Result<Vec<(String, ImportEdit)>, AdminError> {
        let mut names = HashSet::with_capacity(users.len());
        for (number, user) in (1_usize..).zip(&users) {
            user.check()
                .map_err(|reason| invalid(format!("user {number} of the import: {reason}")))?;
            self.check_right(caller, &user.name)?;
            if !names.insert(&user.name) {
                return Err(invalid(format!("user {} is listed twice", user.name)));
            }
        }
        let edits = users.into_iter().map(|ImportedUser { name, hash }| {
            let replaces = AtomicBool::new(false);
            (name, ImportEdit { hash, replaces })
        });
        Ok(edits.collect())
    }

    async fn store_import(
        &self,
        _: MayAlterCluster,
        caller: &Caller,
        users: &[(String, ImportEdit)],
        keep_period: Option<KeepPeriod>,
    ) -> Result<usize, AdminError> {
        let env = &self.0.core.env;
        let decide = |edit: &ImportEdit, present: Option<Record>| {
            let mut user = present.unwrap_or_default();
            let replaces = user.import_hash(&edit.hash, keep_period, &env.timeline(), &*env.random);
            edit.replaces.store(replaces, Ordering::Relaxed);
            Ok(Some(user))
        };

        let audit = &self.0.audit;
        let mut stored = 0;
        for batch in users.chunks(IMPORT_BATCH_USERS) {
            self.store()?.update(batch, decide).await.map_err(|error| {
                let message = format!("after {stored} of {} users: {}", users.len(), error.message);
                AdminError::new(error.code, message)
            })?;
            stored += batch.len();

            match batch {
                [(first, _), .., (last, _)] if users.len() > IMPORT_BATCH_USERS => {
                    let resource = format!("{} users, from {first} to {last}", batch.len());
                    audit.changed(caller, "import-users", &resource);
                }
                _ => batch.iter().for_each(|(name, _)| {
                    audit.changed(caller, "import-user", &describe(name, None));
                }),
            }
        }

        let replaced = users
            .iter()
            .filter(|(_, edit)| edit.replaces.load(Ordering::Relaxed));
        Ok(replaced.count())
    }

    /// Validates a chosen password, or generates one.
    fn clear_password(&self, password: NewPassword) -> Result<Option<ClearPassword>, AdminError> {
        let (text, is_generated) = match password {
            NewPassword::None => return Ok(None),
            NewPassword::Generate => (generate_password(&*self.0.core.env.random), true),
            NewPassword::Chosen(text) => (text, false),
        };
        let text = Zeroizing::new(text);
        validate::password(&text)?;
        Ok(Some(ClearPassword { text, is_generated }))
    }

    /// Returns `user` with `password`, which is hashed on another thread, or without any password.
    async fn with_password(
        &self,
        mut user: Record,
        password: Option<ClearPassword>,
        keep_period: Option<KeepPeriod>,
    ) -> Result<Record, AdminError> {
        let Some(password) = password else {
            user.remove_passwords();
            return Ok(user);
        };

        let env = &self.0.core.env;
        let time = env.timeline();
        let random = env.random.clone();
        let derive = move || {
            user.set_password(&password, keep_period, &time, &*random);
            user
        };
        env.blocking("derive credentials", derive)
            .await
            .ok_or_else(stopping)
    }

    /// Checks that the caller may change this user. Alter on Cluster must not be enough to become a
    /// super user.
    fn check_right(&self, caller: &Caller, name: &str) -> Result<(), AdminError> {
        let config = &self.0.core.config.security;
        check_may_change(config, &self.0.audit, caller, name)?;
        if name != config.bootstrap_user {
            return Ok(());
        }
        self.0.audit.denied(caller, "alter", &describe(name, None));
        let message = format!("{name} is the bootstrap user, which only the configuration changes");
        Err(AdminError::new(
            ErrorCode::ClusterAuthorizationFailed,
            message,
        ))
    }

    /// Checks that this node holds users at all.
    ///
    /// # Errors
    /// The node is only a controller.
    pub fn check_held(&self) -> Result<(), AdminError> {
        self.store().map(drop)
    }

    /// Creates the users of a backup from the stored records. A user that already exists stays
    /// unchanged. No user is created once that `run` of a restore has finished or was taken over.
    pub fn restore_in(
        &self,
        run: Uuid,
        records: Vec<(Vec<u8>, Vec<u8>)>,
    ) -> BoxFuture<'_, Result<(), AdminError>> {
        Box::pin(async move {
            let values = records
                .into_iter()
                .filter_map(|(key, value)| Some((Self::name_in_record(&key)?.to_owned(), value)));
            let values: Vec<_> = values.collect();
            self.store()?.restore(run, &values).await
        })
    }

    pub(super) fn store(&self) -> Result<&Store, AdminError> {
        let reason =
            || "this node is only a controller and holds no users; ask a broker".to_owned();
        self.0.store.as_ref().ok_or_else(|| invalid(reason()))
    }
}

/// Returns the user after `edits`. Kafka's tools mostly know of one mechanism. So if the node has
/// stored a password for both, an edit of either ends that password, and the user stays.
fn with_scram(present: Option<Record>, edits: &[ScramEdit]) -> Decision {
    let mut user = present.unwrap_or_default();
    let mut scram = user.credentials.scram.clone();
    for (mechanism, credential) in edits {
        let before = scram.len();
        scram.retain(|one| one.mechanism != *mechanism);
        if credential.is_none() && scram.len() == before {
            let message = "Attempt to delete a user credential that does not exist";
            return Err(AdminError::new(ErrorCode::ResourceNotFound, message));
        }
        scram.extend(credential.clone());
    }

    let was_one_password = user.credentials.is_one_password_for_both();
    if was_one_password {
        scram.retain(|one| edits.iter().any(|(edited, _)| *edited == one.mechanism));
    }
    let is_removed = scram.is_empty() && !(was_one_password && edits.len() == 1);

    scram.sort_by_key(|one| one.mechanism);
    user.set_scram(scram);
    Ok((!is_removed).then_some(user))
}

/// Describes a user and any new roles for the audit log.
pub(super) fn describe(name: &str, roles: Option<&Vec<String>>) -> String {
    match roles {
        Some(roles) => format!("user {name} with roles [{}]", roles.join(", ")),
        None => format!("user {name}"),
    }
}

fn not_found(name: &str) -> AdminError {
    AdminError::new(
        ErrorCode::ResourceNotFound,
        format!("user {name} does not exist"),
    )
}

pub(super) fn stopping() -> AdminError {
    AdminError::new(ErrorCode::UnknownServerError, "the node is shutting down")
}
