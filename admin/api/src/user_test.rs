//! `POST /users/test`, which reports the outcome that a login with a password would have.

use mainstem_admin_types::{
    mqtt::ShownRights,
    user_test::{TestResult, TestUser, UserTested},
};
use mainstem_broker::{
    Caller, Protocol,
    security::{LoginError, LoginTest},
};

use super::{
    call::{BODY_BYTES_MAX, Call},
    reply::{Reply, as_json},
};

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
