//! The reasons for which a login fails. The audit log gets the reason, and the client never does.

use super::LoginError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// A SASL message or a token cannot be parsed.
    Malformed,
    /// The name is missing or illegal, or a token or certificate names the bootstrap user.
    BadName,
    /// The authorization id, or the user name sent with a token, names another user.
    NameMismatch,
    UnknownUser,
    /// The user is stored, but has no credential for this SCRAM mechanism.
    NoScramCredential,
    BadPassword,
    /// The client left before its password was checked.
    Abandoned,
    BadNonce,
    /// The user was removed or got another password during the login.
    CredentialChanged,
    DelegationToken,
    NoJwks,
    /// The issuer has not served its keys since this node started.
    JwksNotLoaded,
    BadAlgorithm,
    UnknownKey,
    BadSignature,
    BadIssuer,
    BadAudience,
    NoExpiry,
    Expired,
    NotYetValid,
    /// The rules or roles of a token are not understood.
    BadRights,
    DeniedByService,
    /// The login service cannot be reached, or its answer is not understood.
    ServiceFailed,
    /// The login timed out before the call to the login service ended.
    ServiceSlow,
    QueueFull,
    UsersNotLoaded,
}

// === impl Failure ===

impl Failure {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::BadName => "bad_name",
            Self::NameMismatch => "name_mismatch",
            Self::UnknownUser => "unknown_user",
            Self::NoScramCredential => "no_scram_credential",
            Self::BadPassword => "bad_password",
            Self::Abandoned => "abandoned",
            Self::BadNonce => "bad_nonce",
            Self::CredentialChanged => "credential_changed",
            Self::DelegationToken => "delegation_token",
            Self::NoJwks => "no_jwks",
            Self::JwksNotLoaded => "jwks_not_loaded",
            Self::BadAlgorithm => "bad_algorithm",
            Self::UnknownKey => "unknown_key",
            Self::BadSignature => "bad_signature",
            Self::BadIssuer => "bad_issuer",
            Self::BadAudience => "bad_audience",
            Self::NoExpiry => "no_expiry",
            Self::Expired => "expired",
            Self::NotYetValid => "not_yet_valid",
            Self::BadRights => "bad_rights",
            Self::DeniedByService => "denied_by_service",
            Self::ServiceFailed => "service_failed",
            Self::ServiceSlow => "service_slow",
            Self::QueueFull => "queue_full",
            Self::UsersNotLoaded => "users_not_loaded",
        }
    }

    /// The error that the client is told.
    pub(super) fn error(self) -> LoginError {
        match self {
            Self::QueueFull | Self::UsersNotLoaded | Self::JwksNotLoaded => LoginError::Busy,
            Self::ServiceFailed | Self::ServiceSlow => LoginError::Unavailable,
            _ => LoginError::BadCredentials,
        }
    }
}
