//! Rejects a new user, ban or rule whose name can only be a slip.
//!
//! A ban of `dev-013 ` or of the user `User:dev-014` would report success and stop nobody. But such
//! names are legal, and a client that really has one must be bannable. So a name that looks like a
//! slip is rejected only if nothing in the cluster has exactly that name.

use std::collections::BTreeSet;

use mainstem_admin_types::mqtt::Selection;
use mainstem_broker::{
    Principal,
    security::{Acl, AclFilter, BanTarget, FILTER_PREFIX, PatternType, ResourceType, Security},
};
use mainstem_broker_core::query::page::Paging;
use mainstem_process::escape;

use super::{call::Call, reply::Rejection};

const USER_PREFIX: &str = "User:";
const ROLE_PREFIX: &str = "Role:";

/// A name that looks like a slip, by what it names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slip {
    User(String),
    ClientId(String),
    Role(String),
    /// An MQTT filter, a group or a transactional id.
    Resource(String),
}

fn has_blanks_around(name: &str) -> bool {
    name.trim() != name
}

fn in_user_name(name: &str) -> Option<Slip> {
    let is_suspect = has_blanks_around(name) || name.starts_with(USER_PREFIX);
    is_suspect.then(|| Slip::User(name.to_owned()))
}

fn in_role(role: &str) -> Option<Slip> {
    has_blanks_around(role).then(|| Slip::Role(role.to_owned()))
}

fn in_resource(acl: &Acl) -> Option<Slip> {
    let name = match acl.resource {
        ResourceType::Topic | ResourceType::Group => {
            acl.name.strip_prefix(FILTER_PREFIX).unwrap_or(&acl.name)
        }
        _ => &acl.name,
    };
    let is_suspect = match acl.pattern {
        PatternType::Literal => has_blanks_around(name),
        // The end of a prefix lies inside the names that it matches.
        PatternType::Prefixed => name.starts_with(char::is_whitespace),
    };
    is_suspect.then(|| Slip::Resource(name.to_owned()))
}

/// Returns what looks like a slip in the roles that a user is to have.
pub fn in_roles(roles: &[String]) -> Vec<Slip> {
    roles.iter().filter_map(|role| in_role(role)).collect()
}

/// Returns what looks like a slip in the name and the roles of a new user.
pub fn in_user(name: &str, roles: &[String]) -> Vec<Slip> {
    in_user_name(name)
        .into_iter()
        .chain(in_roles(roles))
        .collect()
}

/// Returns what looks like a slip in the principal and the resource of an ACL.
pub fn in_acl(acl: &Acl) -> Vec<Slip> {
    let in_principal = match acl.principal.strip_prefix(USER_PREFIX) {
        Some(name) => in_user_name(name),
        None => acl.principal.strip_prefix(ROLE_PREFIX).and_then(in_role),
    };
    in_principal.into_iter().chain(in_resource(acl)).collect()
}

pub(super) fn in_ban(target: &BanTarget) -> Option<Slip> {
    match target {
        BanTarget::User(name) => in_user_name(name),
        BanTarget::Client(id) => has_blanks_around(id).then(|| Slip::ClientId(id.clone())),
        BanTarget::Ip(_) => None,
    }
}

/// Rejects the first of `slips` whose name nothing in the cluster has.
pub(super) async fn check(call: &Call, slips: Vec<Slip>) -> Result<(), Rejection> {
    for slip in BTreeSet::from_iter(slips) {
        if !Box::pin(slip.is_in_use(call)).await? {
            return Err(Rejection::Invalid(slip.explanation()));
        }
    }
    Ok(())
}

// === impl Slip ===

impl Slip {
    async fn is_in_use(&self, call: &Call) -> Result<bool, Rejection> {
        let security = call.security()?;
        match self {
            Self::User(name) => {
                let is_known = security.users().id_of(name).is_some()
                    || security.authorizer().is_super_user(&Principal::user(name));
                Ok(is_known || has_client(call, BanTarget::User(name.clone())).await?)
            }
            Self::ClientId(id) => has_client(call, BanTarget::Client(id.clone())).await,
            Self::Role(role) => {
                let role = role.clone();
                call.blocking(move || is_role_in_use(&security, &role))
                    .await
            }
            Self::Resource(_) => Ok(false),
        }
    }

    pub(super) fn explanation(&self) -> String {
        let (what, name) = match self {
            Self::User(name) => ("user name", name),
            Self::ClientId(id) => ("client id", id),
            Self::Role(role) => ("role", role),
            Self::Resource(name) => ("name or filter", name),
        };
        let problem = if has_blanks_around(name) {
            "begins or ends with a blank; remove the blank"
        } else {
            "begins with User:; remove that prefix"
        };
        format!("the {what} {} {problem}", escape::quoted(name))
    }
}

/// Whether a connection of any protocol or an MQTT session has the user or client id of `target`.
async fn has_client(call: &Call, target: BanTarget) -> Result<bool, Rejection> {
    if call.operator()?.has_connection(target.clone()).await {
        return Ok(true);
    }

    let mut selection = Selection::default();
    match target {
        BanTarget::User(name) => selection.user = Some(name),
        BanTarget::Client(id) => selection.prefix = id,
        BanTarget::Ip(_) => return Ok(false),
    }

    let mqtt = call.mqtt()?;
    let admin = mqtt.admin();
    let mut paging = Paging {
        cursor: None,
        limit: 1,
    };
    loop {
        let page = admin
            .sessions(&call.caller, selection.clone(), &paging)
            .await?;
        // A client id sorts before all others that begin with it.
        if let Some(first) = page.items.first() {
            return Ok(selection.user.is_some() || first.client_id == selection.prefix);
        }
        if page.next.is_none() {
            return Ok(false);
        }
        paging.cursor = page.next;
    }
}

/// Whether an ACL or a stored user has the role.
fn is_role_in_use(security: &Security, role: &str) -> bool {
    let filter = AclFilter {
        principal: Some(format!("{ROLE_PREFIX}{role}")),
        ..AclFilter::default()
    };
    !security.authorizer().acls(&filter).is_empty() || security.users().has_member(role)
}
