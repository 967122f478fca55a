//! Warnings about adding, changing and removing one user.

use std::time::Duration;

use mainstem_admin_types::{mqtt::Removal, security::RemoveUser};
use mainstem_broker::security::{AclFilter, Security};
use mainstem_process::escape;

use super::counted;
use crate::{
    call::Call,
    reply::Rejection,
    user_import::{naming, warnings::of_names},
    users::other_logins,
};

/// The time for counting a user's retained messages, which must not hold up a revocation.
const COUNT_WAIT: Duration = Duration::from_secs(3);

pub(crate) fn of_new(
    call: &Call,
    name: &String,
    roles: &[String],
) -> Result<Vec<String>, Rejection> {
    let security = call.security()?;
    let mut warnings = of_names(&security, [name], roles);

    let filter = AclFilter {
        principal: Some(format!("User:{name}")),
        ..AclFilter::default()
    };
    let inherited = security.authorizer().acls(&filter).len();
    if inherited > 0 && security.users().id_of(name).is_none() {
        warnings.push(format!(
            "the new user inherits the existing {} of User:{}",
            counted(inherited, "ACL"),
            escape::value(name)
        ));
    }

    if security.bans().is_user_banned(name) {
        let remedy = "it cannot log in until `mainstem ban remove user` lifts the ban";
        warnings.push(format!("the name is retired or banned, so {remedy}"));
    }
    Ok(warnings)
}

pub(super) fn of_roles(
    call: &Call,
    name: &str,
    roles: &[String],
) -> Result<Vec<String>, Rejection> {
    let mut warnings = of_names(&call.security()?, [], roles);
    warnings.extend(of_own_user(call, name));
    Ok(warnings)
}

pub(super) async fn of_removal(
    call: &Call,
    removal: &RemoveUser,
) -> Result<Vec<String>, Rejection> {
    let security = call.security()?;
    security.users().check_held()?;
    let name = &removal.name;
    let Some(user) = security.users().get(name) else {
        return Ok(Vec::new());
    };

    let mut kinds = other_logins(&call.admin().node()?.config);
    // Another node, such as a gateway, may accept logins that this one does not.
    if kinds.is_empty() && user.scram.is_empty() && !user.is_imported {
        kinds.push("certificate or token".to_owned());
    }

    let mut warnings = Vec::new();
    if !kinds.is_empty() {
        warnings.push(format!(
            "a {} can still log {} in after the removal; `mainstem user retire` keeps it out",
            kinds.join(" or "),
            escape::value(name)
        ));
    }
    warnings.extend(of_own_user(call, name));
    warnings.extend(of_links(call, name)?);

    // A dry run reports the count itself.
    let withholds = !removal.keep_retained && !security.users().records_departures();
    if withholds && !removal.dry_run {
        warnings.extend(of_retained(call, &security, name).await);
    }
    Ok(warnings)
}

/// Warns of the retained messages that a removal withholds, if they can be counted in time.
async fn of_retained(call: &Call, security: &Security, name: &str) -> Option<String> {
    let how = Removal {
        keeps_retained: false,
        is_dry_run: true,
    };
    let mqtt = call.mqtt().ok()?;
    let admin = mqtt.admin();
    let trial = admin.remove_user(security.users(), &call.caller, name, how);
    let removed = call.env().timeout(COUNT_WAIT, trial).await.ok()?.ok()?;

    let count = removed.retained_withheld.filter(|count| *count > 0)?;
    Some(format!(
        "this would withhold {}; --keep-retained keeps them",
        counted(count, "retained message")
    ))
}

pub(super) fn of_own_user(call: &Call, name: &str) -> Option<String> {
    if call.caller.principal.name() != name {
        return None;
    }
    Some("you are logged in as this user, and may lock yourself out".to_owned())
}

/// Warns of the links that block without the user `name`.
pub(crate) fn of_links(call: &Call, name: &str) -> Result<Option<String>, Rejection> {
    let image = call.admin().node()?.metadata.image();
    let links = image
        .links
        .iter()
        .filter(|(_, link)| link.spec.local_user.as_deref() == Some(name))
        .map(|(link_name, _)| link_name);
    let text = "these links run as this user, and are then blocked in both directions";
    Ok(naming(text, links))
}
