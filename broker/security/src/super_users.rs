//! Super users: no ACL restricts them, and only they change each other.

use mainstem_broker_core::{Caller, ErrorCode};
use mainstem_config::SecurityConfig;

use crate::{AdminError, Audit};

/// Whether the user of this name is the bootstrap user or one of `super.users`.
pub(crate) fn is_super_user(config: &SecurityConfig, name: &str) -> bool {
    let mut others = config.super_user_principals();
    name == config.bootstrap_user || others.any(|one| one.strip_prefix("User:") == Some(name))
}

/// Denies a change of a super user, such as its password, ban or quota, to all others.
pub(crate) fn check_may_change(
    config: &SecurityConfig,
    audit: &Audit,
    caller: &Caller,
    name: &str,
) -> Result<(), AdminError> {
    if !is_super_user(config, name) || is_super_user(config, caller.principal.name()) {
        return Ok(());
    }
    audit.denied(caller, "alter", &format_args!("user {name}"));
    let message = format!("only a super user may change the super user {name}");
    Err(AdminError::new(
        ErrorCode::ClusterAuthorizationFailed,
        message,
    ))
}
