//! Super users, whom no ACL restricts, and whom only a super user may change.

use mainstem_broker_core::{Caller, ErrorCode};
use mainstem_config::SecurityConfig;

use crate::{AdminError, Audit};

/// Whether the user of this name is the bootstrap user or one of `super.users`.
pub(crate) fn is_super_user(config: &SecurityConfig, name: &str) -> bool {
    let mut others = config.super_user_principals();
    name == config.bootstrap_user || others.any(|one| one.strip_prefix("User:") == Some(name))
}

/// Fails if `name` is a super user and the caller is not. This protects a super user's password,
/// ban and quota.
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
