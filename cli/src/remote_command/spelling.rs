//! Detects names that a node would accept, but that do not mean what the operator probably intends.

use super::CommandError;

/// Rejects a principal where a user name is expected.
pub(super) fn check_user(name: &str) -> Result<(), CommandError> {
    let problem = match name.split_once(':') {
        Some(("User", bare)) => format!("a user is named without User: here; write `{bare}`"),
        Some(("Role", _)) => format!("`{name}` is a role, but a user's name is expected"),
        _ => return Ok(()),
    };
    Err(CommandError::Usage(problem))
}

/// Rejects a wildcard or a principal where the user of a quota is expected.
pub(super) fn check_quota_user(name: &str) -> Result<(), CommandError> {
    if matches!(name, "*" | "User:*") {
        let problem = "* is no wildcard in a quota; for every user write `--user-default`";
        return Err(CommandError::Usage(problem.to_owned()));
    }
    check_user(name)
}

/// Rejects a principal or a list where a role name is expected.
pub(super) fn check_role(role: &str) -> Result<(), CommandError> {
    let problem = match (role.contains(','), role.starts_with("Role:")) {
        (true, _) => "--role takes one role, and may be repeated",
        (false, true) => "a role is named without Role: here",
        (false, false) => return Ok(()),
    };
    let names = role
        .split(',')
        .map(|one| one.trim().trim_start_matches("Role:"));
    let options: Vec<_> = names
        .filter(|name| !name.is_empty())
        .map(|name| format!("--role {name}"))
        .collect();
    Err(CommandError::Usage(format!(
        "{problem}; write `{}`",
        options.join(" ")
    )))
}
