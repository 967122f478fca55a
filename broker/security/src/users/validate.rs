//! The limits of names, roles, passwords and SCRAM credentials.

use std::fmt::Display;

use mainstem_broker_core::ErrorCode;
use mainstem_config::PASSWORD_BYTES_MAX;
use zeroize::Zeroizing;

use super::{
    ImportedUser, ScramChange, ScramMechanism,
    credential::{ITERATIONS, ITERATIONS_MAX, SALT_BYTES_MAX, ScramCredential},
    imported::ImportedHash,
};
use crate::AdminError;

/// The maximum length of a user's name, which fits the subject of a certificate.
pub const USER_NAME_BYTES_MAX: usize = 1024;
/// The maximum number of roles of one user.
pub(super) const ROLES_MAX: usize = 256;
const ROLE_BYTES_MAX: usize = 255;

/// A checked [`ScramChange`]: the new credential of a mechanism, or none.
pub(super) type ScramEdit = (ScramMechanism, Option<ScramCredential>);

/// The reason why the name of a user or of a role is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NameError {
    #[error("the user name ANONYMOUS is reserved")]
    Anonymous,
    #[error("a {what} must have 1 to {bytes_max} bytes")]
    Length {
        what: &'static str,
        bytes_max: usize,
    },
    #[error("the {what} * is reserved")]
    Wildcard { what: &'static str },
    #[error("a {what} must not contain control characters")]
    Control { what: &'static str },
}

/// Checks that `name` is a valid user name for any kind of credential.
pub(crate) fn check_name(name: &str) -> Result<(), NameError> {
    if name == "ANONYMOUS" {
        return Err(NameError::Anonymous);
    }
    check_text("user name", name, USER_NAME_BYTES_MAX)
}

fn check_text(what: &'static str, text: &str, bytes_max: usize) -> Result<(), NameError> {
    if text.is_empty() || text.len() > bytes_max {
        Err(NameError::Length { what, bytes_max })
    } else if text == "*" {
        Err(NameError::Wildcard { what })
    } else if text.contains(char::is_control) {
        Err(NameError::Control { what })
    } else {
        Ok(())
    }
}

/// Validates the roles, and returns them sorted and without duplicates.
pub(crate) fn roles(mut roles: Vec<String>) -> Result<Vec<String>, AdminError> {
    roles.sort_unstable();
    roles.dedup();
    if roles.len() > ROLES_MAX {
        return Err(invalid(format!("a user has at most {ROLES_MAX} roles")));
    }
    for role in &roles {
        check_text("role", role, ROLE_BYTES_MAX).map_err(invalid)?;
    }
    Ok(roles)
}

pub(super) fn password(password: &str) -> Result<(), AdminError> {
    match password.len() {
        1..=PASSWORD_BYTES_MAX => Ok(()),
        _ => Err(invalid(format!(
            "a password must have 1 to {PASSWORD_BYTES_MAX} bytes"
        ))),
    }
}

/// Validates changes by KIP-554: one change per mechanism, and either only upserts or only
/// deletions.
pub(super) fn scram_changes(changes: Vec<ScramChange>) -> Result<Vec<ScramEdit>, AdminError> {
    let mut edits: Vec<ScramEdit> = Vec::new();
    for change in changes {
        let edit = scram_change(change)?;
        let clashes =
            |other: &ScramEdit| other.0 == edit.0 || other.1.is_some() != edit.1.is_some();
        if edits.iter().any(clashes) {
            let message = "A user credential cannot be altered twice in the same request";
            return Err(AdminError::new(ErrorCode::DuplicateResource, message));
        }
        edits.push(edit);
    }
    Ok(edits)
}

fn scram_change(change: ScramChange) -> Result<ScramEdit, AdminError> {
    let (mechanism, iterations, salt, salted) = match change {
        ScramChange::Delete { mechanism } => return Ok((mechanism, None)),
        ScramChange::Upsert {
            mechanism,
            iterations,
            salt,
            salted_password,
        } => (mechanism, iterations, salt, Zeroizing::new(salted_password)),
    };
    let iterations = u32::try_from(iterations).unwrap_or(0);
    let reason = if iterations < ITERATIONS {
        "Too few iterations".to_owned()
    } else if iterations > ITERATIONS_MAX {
        "Too many iterations".to_owned()
    } else if !(1..=SALT_BYTES_MAX).contains(&salt.len()) {
        format!("The salt must have 1 to {SALT_BYTES_MAX} bytes")
    } else if salted.len() != mechanism.key_bytes() {
        format!(
            "The salted password must have {} bytes",
            mechanism.key_bytes()
        )
    } else {
        let credential = ScramCredential::from_salted(mechanism, iterations, salt, &salted);
        return Ok((mechanism, Some(credential)));
    };
    Err(unacceptable(reason))
}

pub(super) fn invalid(reason: impl Display) -> AdminError {
    AdminError::new(ErrorCode::InvalidRequest, reason.to_string())
}

pub(super) fn unacceptable(reason: impl Display) -> AdminError {
    AdminError::new(ErrorCode::UnacceptableCredential, reason.to_string())
}

// === impl ImportedUser ===

impl ImportedUser {
    /// Checks that the name is legal and the hash of a known kind and well formed.
    ///
    /// # Errors
    /// The reason, which quotes nothing from the hash.
    pub fn check(&self) -> Result<(), String> {
        check_name(&self.name).map_err(|error| error.to_string())?;
        ImportedHash::parse(&self.hash)
            .map(drop)
            .map_err(|error| error.to_string())
    }
}
