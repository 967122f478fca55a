//! The routes under `/users`.

use mainstem_admin_types::{
    mqtt::Removal,
    name_search::NameSearch,
    security::{
        HashedUser, ImportUsers, RemoveUser, RetireUser, SetUser, USERS_PAGE_MAX, User,
        UserChanged, UserSet, UsersImported, UsersPage, UsersQuery,
    },
};
use mainstem_broker::{
    Caller, ErrorCode, Principal,
    security::{AdminError, ImportedUser, NewPassword, ScramMechanism, Security, UserInfo},
};
use mainstem_config::{ClientAuth, Config, SaslMechanism};
use serde::Deserialize;

use super::{
    call::{BODY_BYTES_MAX, Call, LIST_BODY_BYTES_MAX},
    certificate_users,
    reply::{Rejection, Reply, as_json},
    slips,
    user_import::warnings::of_names,
    warnings,
};

/// The number of users in a page if the query has no `limit`.
const USERS_PAGE_DEFAULT: usize = 1000;

/// The parameters of `/users`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WithSearch {
    #[serde(flatten)]
    query: UsersQuery,
    #[serde(default)]
    search: NameSearch,
}

pub(super) async fn list(call: Call) -> Reply {
    let security = call.security()?;
    security.users().check_held()?;

    let WithSearch { query, search } = call.query()?;
    let UsersQuery {
        prefix,
        after,
        limit,
    } = query;
    let invalid = || Rejection::Invalid(format!("limit must be from 1 to {USERS_PAGE_MAX}"));
    let limit = limit
        .map_or(Some(USERS_PAGE_DEFAULT), |text| text.parse().ok())
        .filter(|limit| (1..=USERS_PAGE_MAX).contains(limit))
        .ok_or_else(invalid)?;

    let other_logins = other_logins(&call.admin().node()?.config);
    let page = move || {
        let prefix = prefix.unwrap_or_default();
        let is_wanted = |name: &str| name.starts_with(&prefix) && search.finds(name);
        let mut users = security
            .users()
            .list_where(after.as_deref(), limit + 1, &is_wanted);
        let has_more = users.len() > limit;
        users.truncate(limit);
        let next = match users.last() {
            Some(last) if has_more => Some(last.name.clone()),
            _ => None,
        };

        let users = users.into_iter().map(shown).collect();
        as_json(&UsersPage {
            users,
            next,
            other_logins,
        })
    };
    call.blocking(page).await
}

/// Returns the configured kinds of login that need no stored user.
pub(super) fn other_logins(config: &Config) -> Vec<String> {
    let listeners = config.mqtt_listeners();
    let mut with_tls = listeners.iter().filter(|one| one.transport.has_tls());
    let has_certificates = config.tls.kafka_client_auth != ClientAuth::None
        || listeners.iter().any(|one| one.proxy_identity)
        || with_tls
            .clone()
            .any(|one| one.tls.mqtt_client_auth != ClientAuth::None);
    let kinds = [
        ("certificate", has_certificates),
        (
            "pre-shared key",
            with_tls.any(|one| one.tls.mqtt_psk_file.is_some()),
        ),
        ("token", config.security.has_tokens()),
        ("login service", config.security.http_url.is_some()),
    ];
    let configured = kinds
        .into_iter()
        .filter(|(_, is_configured)| *is_configured);
    configured.map(|(kind, _)| kind.to_owned()).collect()
}

pub(super) async fn add(mut call: Call) -> Reply {
    let security = call.security()?;
    let body: SetUser = call.json(BODY_BYTES_MAX).await?;
    if body.keep_password || body.keep_old_seconds.is_some() {
        let reason = "a new user has no password to keep; keep_password and keep_old_seconds are \
                      for /users/passwd";
        return Err(Rejection::Invalid(reason.to_owned()));
    }
    let password = new_password(body.password, body.no_password)?;
    let name = body.name;
    let roles = body.roles.unwrap_or_default();
    if !body.verbatim {
        slips::check(&call, slips::in_user(&name, &roles)).await?;
    }

    let warnings = warnings::users::of_new(&call, &name, &roles)?;
    let password = security
        .users()
        .add(&call.caller, &name, password, roles)
        .await?;
    let user = UserChanged { name, password };
    Ok(as_json(&UserSet { user, warnings }))
}

pub(super) async fn passwd(mut call: Call) -> Reply {
    let security = call.security()?;
    let body: SetUser = call.json(BODY_BYTES_MAX).await?;
    if body.keep_password && body.keep_old_seconds.is_some() {
        let reason = "keep_password and keep_old_seconds exclude each other";
        return Err(Rejection::Invalid(reason.to_owned()));
    }
    if !body.verbatim {
        let found = slips::in_roles(body.roles.as_deref().unwrap_or_default());
        slips::check(&call, found).await?;
    }
    if body.keep_password {
        return set_roles(&security, &call.caller, body).await;
    }

    let password = new_password(body.password, body.no_password)?;
    let name = body.name;
    let users = security.users();
    let caller = &call.caller;
    let roles = body.roles.clone();
    let changed = match body.keep_old_seconds {
        Some(seconds) => users.set_password_keeping_old(caller, &name, password, roles, seconds),
        None => users.set_password(caller, &name, password, roles),
    };
    let password = changed.await?;

    let warnings = of_names(&security, [], body.roles.iter().flatten());
    let user = UserChanged { name, password };
    Ok(as_json(&UserSet { user, warnings }))
}

async fn set_roles(security: &Security, caller: &Caller, body: SetUser) -> Reply {
    let (None, false, Some(roles)) = (body.password, body.no_password, body.roles) else {
        let reason = "keep_password needs roles, and excludes password and no_password";
        return Err(Rejection::Invalid(reason.to_owned()));
    };
    let name = body.name;
    let password = None;
    security
        .users()
        .set_roles(caller, &name, roles.clone())
        .await?;
    let warnings = of_names(security, [], &roles);
    let user = UserChanged { name, password };
    Ok(as_json(&UserSet { user, warnings }))
}

pub(super) async fn remove(mut call: Call) -> Reply {
    let security = call.security()?;
    let body: RemoveUser = call.json(BODY_BYTES_MAX).await?;
    security.users().check_held()?;
    let how = Removal {
        keeps_retained: body.keep_retained,
        is_dry_run: body.dry_run,
    };
    let mqtt = call.mqtt()?;
    let admin = mqtt.admin();
    let removed = admin.remove_user(security.users(), &call.caller, &body.name, how);
    Ok(as_json(&removed.await?))
}

pub(super) async fn retire(mut call: Call) -> Reply {
    let security = call.security()?;
    let RetireUser { name, dry_run } = call.json(BODY_BYTES_MAX).await?;
    security.users().check_held()?;
    let mqtt = call.mqtt()?;
    let admin = mqtt.admin();
    let mut retired = admin
        .retire_user(&security, &call.caller, &name, dry_run)
        .await?;
    let of_certificates =
        certificate_users::retirement_warnings(&call.admin().node()?.config, &name);
    retired.warnings.extend(of_certificates);
    retired
        .warnings
        .extend(warnings::users::of_links(&call, &name)?);
    Ok(as_json(&retired))
}

pub(super) async fn import(mut call: Call) -> Reply {
    let security = call.security()?;
    let body: ImportUsers = call.json(LIST_BODY_BYTES_MAX).await?;
    let config = call.admin().node()?.config.clone();
    let checker = security.clone();
    let caller = call.caller.clone();
    let users = body.users;
    let checked = call.blocking(move || {
        let users = users.into_iter().enumerate().map(|(index, user)| {
            importable(&checker, &caller, &config.security.bootstrap_user, user)
                .map_err(|rejection| rejection.at(index))
        });
        users.collect::<Result<Vec<_>, _>>()
    });
    let users = checked.await??;
    let found = users
        .iter()
        .flat_map(|user| slips::in_user(&user.name, &[]))
        .collect();
    slips::check(&call, found).await?;

    if body.validate_only {
        return Ok(as_json(&UsersImported::default()));
    }
    let imported = users.len();
    let importing = security
        .users()
        .import(&call.caller, users, body.keep_old_seconds);
    let replaced = importing.await?;
    Ok(as_json(&UsersImported { imported, replaced }))
}

/// Checks one user as the import would, so that a file sent in several requests can be validated
/// whole before any user is written.
fn importable(
    security: &Security,
    caller: &Caller,
    bootstrap_user: &str,
    HashedUser { name, hash }: HashedUser,
) -> Result<ImportedUser, Rejection> {
    if name == bootstrap_user {
        return Err(Rejection::Invalid(format!(
            "{name} is the bootstrap user, whose password is in mainstem.bootstrap.password.file: \
             leave it out, or give mainstem.bootstrap.user another name"
        )));
    }
    let authorizer = security.authorizer();
    let principal = Principal::user(&name);
    if authorizer.is_super_user(&principal) && !authorizer.is_super_user(&caller.principal) {
        security
            .audit()
            .denied(caller, "alter", &format_args!("user {name}"));
        return Err(Rejection::Broker(AdminError {
            code: ErrorCode::ClusterAuthorizationFailed,
            message: format!("only a super user may change the super user {name}"),
        }));
    }
    let user = ImportedUser { name, hash };
    user.check().map_err(Rejection::Invalid)?;
    Ok(user)
}

fn new_password(password: Option<String>, no_password: bool) -> Result<NewPassword, Rejection> {
    match (password, no_password) {
        (Some(password), false) => Ok(NewPassword::Chosen(password)),
        (None, false) => Ok(NewPassword::Generate),
        (None, true) => Ok(NewPassword::None),
        (Some(_), true) => Err(Rejection::Invalid(
            "password and no_password exclude each other".to_owned(),
        )),
    }
}

fn shown(user: UserInfo) -> User {
    let scram = user.scram.iter().map(|(mechanism, _)| match mechanism {
        ScramMechanism::Sha256 => SaslMechanism::ScramSha256.name(),
        ScramMechanism::Sha512 => SaslMechanism::ScramSha512.name(),
    });
    let credentials = scram.chain(user.is_imported.then_some("imported"));
    User {
        credentials: credentials.map(str::to_owned).collect(),
        name: user.name,
        roles: user.roles,
    }
}
