//! `POST /users/test`, which reports the outcome that a login with a password would have.

use mainstem_broker::{
    Caller, Protocol,
    mqtt_api::ShownRights,
    security::{LoginError, LoginTest},
};
use serde::{Deserialize, Serialize};

use super::{
    call::{BODY_BYTES_MAX, Call},
    reply::{Reply, as_json},
};

/// The request. It holds a password, so it is not `Debug`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestUser {
    pub name: String,
    pub password: String,
    /// The client id of the login, by default the user's name.
    pub client_id: Option<String>,
    /// Whether to test a SASL PLAIN login instead of an MQTT login.
    #[serde(default)]
    pub kafka: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TestResult {
    Allowed,
    Denied,
    Unavailable,
}

#[derive(Serialize, Deserialize)]
pub struct UserTested {
    pub result: TestResult,
    /// Whether the login service was asked.
    pub by_service: bool,
    /// The reason that the login is not allowed.
    pub reason: Option<String>,
    pub expires_at_ms: Option<i64>,
    /// The rights that come with the login, if there are any.
    pub rights: Option<ShownRights>,
}

pub(super) async fn test(mut call: Call) -> Reply {
    let security = call.security()?;
    let body: TestUser = call.json(BODY_BYTES_MAX).await?;
    security.users().check_held()?;
    call.audit("test-user", &body.name);

    let protocol = if body.kafka {
        Protocol::Kafka
    } else {
        Protocol::Mqtt
    };
    let client_id = body.client_id.as_ref().unwrap_or(&body.name);
    let mut caller = Caller::anonymous(protocol, call.caller.address, client_id);

    let authenticator = security.authenticator();
    let password = body.password.as_bytes();
    let LoginTest {
        is_of_service,
        outcome,
    } = authenticator.test(&caller, &body.name, password).await;
    let outcome = outcome.and_then(|login| {
        login.apply(&mut caller);
        if security.bans().is_banned(&caller) {
            Err((LoginError::Banned, LoginError::Banned.to_string()))
        } else {
            Ok(login)
        }
    });

    let login = outcome.as_ref().ok();
    let rights = login.and_then(|login| login.rights.as_deref());
    Ok(as_json(&UserTested {
        result: match &outcome {
            Ok(_) => TestResult::Allowed,
            Err((LoginError::BadCredentials | LoginError::Banned | LoginError::Revoked, _)) => {
                TestResult::Denied
            }
            Err((LoginError::Busy | LoginError::Unavailable, _)) => TestResult::Unavailable,
        },
        by_service: is_of_service,
        reason: outcome.as_ref().err().map(|(_, reason)| reason.clone()),
        expires_at_ms: login.and_then(|login| login.expires_at_ms),
        rights: rights
            .filter(|rights| rights.has_any())
            .map(ShownRights::from),
    }))
}
