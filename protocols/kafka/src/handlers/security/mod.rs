//! The administration of ACLs, SCRAM credentials and quotas, and SASL requests outside a login.

pub(super) mod acls;
pub(super) mod quotas;
pub(super) mod scram;

use kafka_protocol::messages::{SaslAuthenticateResponse, SaslHandshakeResponse};
use mainstem_broker_kafka::{
    ErrorCode, TopicError,
    security::{Resource, Security},
};

use super::text;
use crate::context::Call;

/// Answers a SaslHandshake on a listener without SASL, or of a login that needs no renewal.
pub(super) fn unexpected_handshake(call: &Call<'_>) -> SaslHandshakeResponse {
    SaslHandshakeResponse::default().with_error_code(call.code(ErrorCode::IllegalSaslState))
}

/// Answers a SaslAuthenticate that follows no handshake.
pub(super) fn unexpected_authenticate(call: &Call<'_>) -> SaslAuthenticateResponse {
    SaslAuthenticateResponse::default()
        .with_error_code(call.code(ErrorCode::IllegalSaslState))
        .with_error_message(Some(text("no SASL exchange is in progress")))
}

/// Checks the API's operation on the cluster, for an API that needs security.
fn authorized<'a>(call: &'a Call<'_>) -> Result<&'a Security, TopicError> {
    call.authorize(Resource::Cluster)?;
    call.broker().security().ok_or_else(|| TopicError {
        code: ErrorCode::SecurityDisabled,
        message: "security is disabled: users and ACLs need mainstem.security.enable=true".into(),
    })
}
