//! The operations that change users, with the checks of the caller's rights.

use std::{
    collections::HashSet,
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
    imported::ImportedHash,
    record::Record,
    store::{Decision, Store},
    validate::{self, ScramEdit, check_name, invalid, unacceptable},
};
use crate::{AdminError, super_users::check_may_change};

/// The number of imported users that are stored together. A larger import is audited by batch, not
/// by user.
const IMPORT_BATCH_USERS: usize = 1000;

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

            let (credentials, generated) = self.credentials_of(password).await?;
            let resource = describe(name, Some(&roles).filter(|roles| !roles.is_empty()));
            let record = Record {
                id: None,
                credentials,
                roles,
            };

            let exists =
                AdminError::new(ErrorCode::DuplicateResource, format!("user {name} exists"));
            let decide = move |present: Option<Record>| match present {
                Some(_) => Err(exists.clone()),
                None => Ok(Some(record.clone())),
            };
            self.change(permit, caller, "add-user", resource, name, decide)
                .await?;
            Ok(generated)
        })
    }

    /// Replaces all credentials of a user, and the roles if `roles` is given. Returns the password
    /// if it was generated. Removing the last credential revokes the user's logins, as removing the
    /// user does.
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
        Box::pin(async move {
            let permit = self.0.core.rights(caller).cluster(op::Alter)?;
            check_name(name).map_err(invalid)?;
            self.check_right(caller, name)?;

            let roles = roles.map(validate::roles).transpose()?;
            let (credentials, generated) = self.credentials_of(password).await?;
            let resource = describe(name, roles.as_ref());
            let missing = not_found(name);

            let decide = move |present: Option<Record>| {
                let present = present.ok_or_else(|| missing.clone())?;
                let is_revoked = credentials.is_empty() && !present.credentials.is_empty();
                Ok(Some(Record {
                    id: if is_revoked { None } else { present.id },
                    credentials: credentials.clone(),
                    roles: roles.clone().unwrap_or(present.roles),
                }))
            };

            self.change(permit, caller, "set-password", resource, name, decide)
                .await?;
            Ok(generated)
        })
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

    /// Checks that the Denies of the user's roles can stay with the name after a removal.
    ///
    /// # Errors
    /// `InvalidRequest` if they cannot, because the cluster is below feature level 8.
    pub fn check_denies_stay(&self, name: &str) -> Result<(), AdminError> {
        self.store()?.removal(name).map(drop)
    }

    /// Removes a user. The Denies of its roles stay with the name until it is added again.
    ///
    /// # Errors
    /// `ResourceNotFound` if there is no such user, and the error of [`Self::check_denies_stay`].
    pub fn remove<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), AdminError>> {
        Box::pin(async move {
            let permit = self.0.core.rights(caller).cluster(op::Alter)?;
            check_name(name).map_err(invalid)?;
            self.check_right(caller, name)?;
            let missing = not_found(name);
            let decide = move |present: Option<Record>| match present {
                Some(_) => Ok(None),
                None => Err(missing.clone()),
            };
            self.change(
                permit,
                caller,
                "remove-user",
                describe(name, None),
                name,
                decide,
            )
            .await
        })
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
        let _: MayAlterCluster = self.0.core.rights(caller).cluster(op::Alter)?;
        check_name(name).map_err(invalid)?;
        self.check_right(caller, name)?;
        self.id_of(name).ok_or_else(|| not_found(name))
    }

    /// Replaces users' credentials with the hashes of a Mosquitto password file. Existing users
    /// keep the roles and id. Returns the number of users whose password was replaced.
    ///
    /// # Errors
    /// All users are checked before any is written. If the topic becomes unavailable midway, the
    /// error says how many are stored, and the import can be repeated.
    pub fn import<'a>(
        &'a self,
        caller: &'a Caller,
        users: Vec<ImportedUser>,
    ) -> BoxFuture<'a, Result<usize, AdminError>> {
        Box::pin(async move {
            let permit = self.0.core.rights(caller).cluster(op::Alter)?;
            self.store()?;
            let this = self.clone();
            let caller = caller.clone();
            let importing = async move {
                let checker = this.clone();
                let importer = caller.clone();
                let check = move || checker.check_import(&importer, users);
                let checked = this.0.core.env.blocking("check users", check).await;
                this.store_import(permit, &caller, &checked.ok_or_else(stopping)??)
                    .await
            };
            self.0.core.to_the_end("import users", importing).await
        })
    }

    /// Replaces the imported hash in `verified` by `credentials` of the same password, unless the
    /// user has been removed or has got another password meanwhile.
    pub(crate) async fn upgrade(
        &self,
        name: &str,
        verified: &Record,
        credentials: &Credentials,
    ) -> Result<(), AdminError> {
        let decide = |(): &(), present: Option<Record>| match present {
            Some(user) if user.id == verified.id && user.credentials == verified.credentials => {
                let credentials = credentials.clone();
                Ok(Some(Record {
                    credentials,
                    ..user
                }))
            }
            _ => Err(not_found(name)),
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
        self.0.core.to_the_end("change user", changing).await
    }

    /// Checks that every node can verify the hash of `user`.
    ///
    /// # Errors
    /// `InvalidRequest` if the kind of hash needs a higher feature level.
    pub fn check_level(&self, user: &ImportedUser) -> Result<(), AdminError> {
        let level = self.0.core.image().feature_level;
        if level >= FeatureLevel::V3 || ImportedHash::is_of_level_2(&user.hash) {
            return Ok(());
        }
        let reason = "EMQX's hashes, and bcrypt and PBKDF2$sha512$ hashes need feature level 3";
        Err(invalid(reason.to_owned()))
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
            self.check_level(user)?;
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
    ) -> Result<usize, AdminError> {
        let decide = |edit: &ImportEdit, present: Option<Record>| {
            let credentials = Credentials {
                imported: Some(edit.hash.clone()),
                ..Credentials::default()
            };
            let user = present.unwrap_or_default();
            let replaces = !user.credentials.is_empty() && user.credentials != credentials;
            edit.replaces.store(replaces, Ordering::Relaxed);
            Ok(Some(Record {
                credentials,
                ..user
            }))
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

    /// Derives the credentials for `password`. Also returns the password if it was generated.
    async fn credentials_of(
        &self,
        password: NewPassword,
    ) -> Result<(Credentials, Option<String>), AdminError> {
        let env = &self.0.core.env;
        let random = env.random.clone();
        let chosen = match password {
            NewPassword::None => return Ok((Credentials::default(), None)),
            NewPassword::Generate => None,
            NewPassword::Chosen(password) => Some(Zeroizing::new(password)),
        };
        chosen
            .iter()
            .try_for_each(|chosen| validate::password(chosen))?;
        let derive = move || match chosen {
            Some(password) => (Credentials::derive(password.as_bytes(), &*random), None),
            None => {
                let password = generate_password(&*random);
                let credentials = Credentials::derive_generated(password.as_bytes(), &*random);
                (credentials, Some(password))
            }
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
    /// unchanged.
    pub fn restore(
        &self,
        records: Vec<(Vec<u8>, Vec<u8>)>,
    ) -> BoxFuture<'_, Result<(), AdminError>> {
        self.restore_in(None, records)
    }

    /// Like [`Users::restore`]. With `run`, no user is created once that run of a restore has
    /// finished or was taken over.
    pub fn restore_in(
        &self,
        run: Option<Uuid>,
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

/// Returns the user after `edits`. An imported hash and the fast HMAC belong to an older password,
/// and are dropped.
fn with_scram(present: Option<Record>, edits: &[ScramEdit]) -> Decision {
    let mut user = present.unwrap_or_default();
    let mut scram = user.credentials.scram;
    for (mechanism, credential) in edits {
        let before = scram.len();
        scram.retain(|one| one.mechanism != *mechanism);
        if credential.is_none() && scram.len() == before {
            let message = "Attempt to delete a user credential that does not exist";
            return Err(AdminError::new(ErrorCode::ResourceNotFound, message));
        }
        scram.extend(credential.clone());
    }
    scram.sort_by_key(|one| one.mechanism);
    user.credentials = Credentials {
        scram,
        ..Credentials::default()
    };
    Ok(Some(user).filter(|user| !user.credentials.is_empty()))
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
