//! `POST /warnings`: what an operator should know before a change that is valid, but may not do what
//! the operator intends.
//!
//! The console and the command line both ask here, so each warning is written once. The route
//! changes nothing, and leaves the validation of a change to that change's own route.

pub mod acls;
pub mod filters;
pub mod similar;
pub(super) mod users;

use mainstem_admin_types::{
    cluster::Drain,
    security::{BanKind, Entity},
    warnings::{ChangeWarnings, PlannedChange},
};
use mainstem_broker::security::BanTarget;
use mainstem_process::escape;
use mainstem_record::BrokerId;

use super::{
    call::{BODY_BYTES_MAX, Call},
    reply::{Rejection, Reply, as_json},
    slips,
};

pub(super) async fn list(mut call: Call) -> Reply {
    let warnings = match call.json(BODY_BYTES_MAX).await? {
        PlannedChange::AddAcls(rules) => acls::of_new(&call, rules).await?,
        PlannedChange::AddUser { name, roles } => users::of_new(&call, &name, &roles)?,
        PlannedChange::SetRoles { name, roles } => users::of_roles(&call, &name, &roles)?,
        PlannedChange::RemoveUser(removal) => users::of_removal(&call, &removal).await?,
        PlannedChange::AddBan { kind, value } => of_ban(&call, kind, &value)?,
        PlannedChange::SetQuota(entity) => of_quota(&entity),
        PlannedChange::Drain(drain) => Vec::from_iter(of_drain(&call, &drain).await?),
        PlannedChange::AddRoute(route) => filters::of_route(&call, &route)?,
        PlannedChange::SetLink(spec) => filters::of_link(&spec),
        PlannedChange::DeleteTopic { name } => Vec::from_iter(of_topic_deletion(&call, &name)?),
    };
    Ok(as_json(&ChangeWarnings { warnings }))
}

fn of_ban(call: &Call, kind: BanKind, value: &str) -> Result<Vec<String>, Rejection> {
    call.security()?;

    let mut warnings = Vec::new();
    match kind.target(value).map_err(Rejection::Invalid)? {
        BanTarget::Ip(address) if address == call.caller.address.ip().to_canonical() => {
            warnings.push(format!(
                "your own requests come from {address}; from there, only the bootstrap user can \
                 then log in and lift the ban"
            ));
        }
        BanTarget::User(name) => {
            warnings.extend(of_star(&name));
            warnings.extend(users::of_own_user(call, &name));
            warnings.extend(users::of_links(call, &name)?);
        }
        BanTarget::Client(id) => warnings.extend(of_star(&id)),
        BanTarget::Ip(_) => {}
    }
    Ok(warnings)
}

/// Warns of the names that probably no client has, so that the quota would limit nobody.
fn of_quota(entity: &Entity) -> Vec<String> {
    let mut warnings = Vec::new();
    for (kind, name) in &entity.0 {
        let Some(name) = name else {
            continue;
        };
        let target = match kind.as_str() {
            "user" => BanTarget::User(name.clone()),
            "client-id" => BanTarget::Client(name.clone()),
            _ => continue,
        };

        warnings.extend(of_star(name));
        warnings.extend(slips::in_ban(&target).map(|slip| slip.explanation()));
    }
    warnings
}

fn of_star(name: &str) -> Option<String> {
    if !name.contains('*') {
        return None;
    }
    let name = escape::quoted(name);
    Some(format!(
        "* is no wildcard here, so this applies only to the exact name {name}"
    ))
}

async fn of_drain(call: &Call, drain: &Drain) -> Result<Option<String>, Rejection> {
    let core = call.admin().node()?.core.clone();
    let status = core
        .cluster_admin
        .drain_status(BrokerId(drain.node))
        .await?;
    if drain.cancel || status.under_replicated == 0 {
        return Ok(None);
    }

    Ok(Some(format!(
        "the drain leaves {} with too few replicas until another broker joins",
        counted(status.under_replicated, "partition")
    )))
}

fn of_topic_deletion(call: &Call, name: &str) -> Result<Option<String>, Rejection> {
    let image = call.admin().node()?.metadata.image();
    let Some(dead_letters) = image.dead_letter_topic(name) else {
        return Ok(None);
    };
    if !call.rights()?.may_describe_topic(&dead_letters.name) {
        return Ok(None);
    }

    Ok(Some(format!(
        "the topic's dead letters stay in {}; unless you delete that topic too, a new topic named \
         {name} lists them as its own",
        dead_letters.name
    )))
}

/// Formats a count with a noun, such as `1 user` or `2 users`.
pub fn counted(count: impl ToString, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}
