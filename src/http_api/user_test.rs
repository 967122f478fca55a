//! `POST /users/test`: what a login with a password would get.

use mainstem_broker::{
    Caller, LoginRights, LoginRule, Protocol,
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
pub(crate) struct TestUser {
    pub(crate) name: String,
    pub(crate) password: String,
    /// Absent: the user's name.
    pub(crate) client_id: Option<String>,
    /// Whether it is a login by SASL PLAIN, and not by MQTT.
    #[serde(default)]
    pub(crate) kafka: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TestResult {
    Allowed,
    Denied,
    Unavailable,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct UserTested {
    pub(crate) result: TestResult,
    /// Whether the login service was asked.
    pub(crate) by_service: bool,
    /// Why it is not allowed.
    pub(crate) reason: Option<String>,
    pub(crate) expires_at_ms: Option<i64>,
    /// `None` if the login brings none.
    pub(crate) rights: Option<ShownRights>,
}

/// The rights that come with a login.
#[derive(Serialize, Deserialize)]
pub(crate) struct ShownRights {
    pub(crate) is_superuser: bool,
    pub(crate) roles: Vec<String>,
    pub(crate) acl: Vec<ShownRule>,
    /// Whether what no rule matches is denied.
    pub(crate) denies_rest: bool,
}

/// A rule in the form in which a login service sends it.
#[derive(Serialize, Deserialize)]
pub(crate) struct ShownRule {
    pub(crate) permission: String,
    pub(crate) action: String,
    pub(crate) topic: String,
    pub(crate) qos: Vec<u8>,
    pub(crate) retain: Option<bool>,
}

impl From<&LoginRights> for ShownRights {
    fn from(rights: &LoginRights) -> Self {
        Self {
            is_superuser: rights.allows_all,
            roles: rights.roles.clone(),
            acl: rights.rules.iter().map(ShownRule::from).collect(),
            denies_rest: rights.denies_rest,
        }
    }
}

impl From<&LoginRule> for ShownRule {
    fn from(rule: &LoginRule) -> Self {
        let action = match (rule.on_publish, rule.on_subscribe) {
            (true, true) => "all",
            (true, false) => "publish",
            (false, _) => "subscribe",
        };
        Self {
            permission: if rule.is_allow { "allow" } else { "deny" }.to_owned(),
            action: action.to_owned(),
            topic: format!("{}{}", if rule.is_exact { "eq " } else { "" }, rule.topic),
            qos: (0..=2).filter(|qos| rule.qos & (1 << qos) != 0).collect(),
            retain: rule.retain,
        }
    }
}

pub(super) async fn test(mut call: Call) -> Reply {
    let security = call.security()?;
    let body: TestUser = call.json(BODY_BYTES_MAX).await?;
    security.users().check_held()?;
    call.audit("test-user", &body.name);
    let protocol = match body.kafka {
        true => Protocol::Kafka,
        false => Protocol::Mqtt,
    };
    let client_id = body.client_id.as_ref().unwrap_or(&body.name);
    let mut caller = Caller::anonymous(protocol, call.caller.address, client_id);
    let (authenticator, password) = (security.authenticator(), body.password.as_bytes());
    let LoginTest {
        is_of_service,
        outcome,
    } = authenticator.test(&caller, &body.name, password).await;
    let outcome = outcome.and_then(|login| {
        login.apply(&mut caller);
        match security.bans().is_banned(&caller) {
            true => Err((LoginError::Banned, LoginError::Banned.to_string())),
            false => Ok(login),
        }
    });
    let login = outcome.as_ref().ok();
    Ok(as_json(&UserTested {
        result: match &outcome {
            Ok(_) => TestResult::Allowed,
            Err((LoginError::BadCredentials | LoginError::Banned, _)) => TestResult::Denied,
            Err((LoginError::Busy | LoginError::Unavailable, _)) => TestResult::Unavailable,
        },
        by_service: is_of_service,
        reason: outcome.as_ref().err().map(|(_, reason)| reason.clone()),
        expires_at_ms: login.and_then(|login| login.expires_at_ms),
        rights: login.and_then(|login| login.rights.as_deref().map(ShownRights::from)),
    }))
}
