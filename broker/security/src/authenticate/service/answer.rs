//! Parses the answer of a login service.

use std::sync::Arc;

use mainstem_broker_core::LoginRights;
use mainstem_config::ResponseMode;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::authenticate::rights::{self, RightsError};

/// The maximum size of the body of a login service's response.
pub const ANSWER_BYTES_MAX: usize = 64 << 10;
/// The latest valid `expire_at`. A later value is in milliseconds by mistake, and would never end
/// the login.
const EXPIRY_S_MAX: f64 = u32::MAX as f64;

/// A valid answer of the login service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::authenticate) enum Answer {
    Allow {
        rights: Option<Arc<LoginRights>>,
        /// The wall time at which the login ends.
        expires_at_ms: Option<i64>,
        /// The value of `clientid_override`.
        client_id: Option<Arc<str>>,
    },
    Deny,
}

/// Tells the login service's operator what is wrong with a response.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::authenticate) enum AnswerError {
    #[error("the service responded with status {0}")]
    Status(u16),
    #[error("the body is larger than {ANSWER_BYTES_MAX} bytes")]
    TooLarge,
    #[error("the body is not a JSON object or a form with distinct keys")]
    Syntax,
    #[error("`result` must be allow, deny or ignore")]
    Result,
    #[error("`is_superuser` must be true or false")]
    Superuser,
    #[error("`expire_at` must be seconds since the Unix epoch")]
    Expiry,
    #[error("`clientid_override` must be a text")]
    ClientId,
    #[error(transparent)]
    Rights(#[from] RightsError),
}

/// The fields of a response body. Deserializing rejects a duplicate key, and unknown keys grant
/// nothing.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Body {
    result: Value,
    is_superuser: Value,
    expire_at: Value,
    acl: Value,
    roles: Value,
    client_attrs: Value,
    clientid_override: Value,
}

// === impl Body ===

impl Body {
    /// Parses a form such as `result=allow&is_superuser=true`. Returns `None` without `result`, or
    /// with a duplicate key.
    fn of_form(form: &[u8]) -> Option<Self> {
        let mut fields = Map::new();
        for (key, text) in form_urlencoded::parse(form.trim_ascii_end()) {
            let value = match text.parse::<u64>() {
                Ok(seconds) if key == "expire_at" => Value::from(seconds),
                _ => Value::from(text),
            };
            if fields.insert(key.into_owned(), value).is_some() {
                return None;
            }
        }
        fields.get("result")?;
        serde_json::from_value(Value::Object(fields)).ok()
    }
}

// === impl Answer ===

impl Answer {
    /// Parses a response. The error quotes nothing from the body, which may repeat the password.
    pub(in crate::authenticate) fn parse(
        mode: ResponseMode,
        status: u16,
        body: &[u8],
    ) -> Result<Self, AnswerError> {
        match (mode, status) {
            (_, 400 | 401 | 403 | 404) => Ok(Self::Deny),
            (ResponseMode::Status, 200..=299) | (ResponseMode::Emqx, 204) => Ok(Self::Allow {
                rights: None,
                expires_at_ms: None,
                client_id: None,
            }),
            (ResponseMode::Emqx, 200) => Self::of_body(body),
            _ => Err(AnswerError::Status(status)),
        }
    }

    fn of_body(body: &[u8]) -> Result<Self, AnswerError> {
        if body.len() > ANSWER_BYTES_MAX {
            return Err(AnswerError::TooLarge);
        }

        // The body is not decoded as a whole, because a field that is not read may have any encoding.
        let unmarked = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
        let text = unmarked.trim_ascii_start();

        // The body must be checked for an object, because serde also reads a struct from an array.
        let body = if text.starts_with(b"{") {
            serde_json::from_slice(text).ok()
        } else {
            Body::of_form(text)
        };
        let body = body.ok_or(AnswerError::Syntax)?;

        match body.result.as_str() {
            Some("allow") => {}
            Some("deny" | "ignore") => return Ok(Self::Deny),
            None if body.result.is_null() => return Ok(Self::Deny),
            _ => return Err(AnswerError::Result),
        }

        let mut rights = rights::parse(&body.acl, &body.roles, &body.client_attrs)?;
        let is_superuser = match &body.is_superuser {
            value if value.is_null() || value == "" => false,
            value => rights::boolean(value).ok_or(AnswerError::Superuser)?,
        };
        if is_superuser {
            (rights.allows_all, rights.denies_rest) = (true, false);
            rights.rules = Vec::new();
        }

        let expires_at_ms = match body.expire_at.as_f64() {
            None if body.expire_at.is_null() => None,
            Some(seconds) if seconds <= EXPIRY_S_MAX => Some((seconds * 1000.0) as i64),
            _ => return Err(AnswerError::Expiry),
        };
        let client_id = match &body.clientid_override {
            Value::Null => None,
            Value::String(id) => Some(id.as_str()).filter(|id| !id.is_empty()),
            _ => return Err(AnswerError::ClientId),
        };

        Ok(Self::Allow {
            client_id: client_id.map(Arc::from),
            rights: rights.unless_empty(),
            expires_at_ms,
        })
    }

    /// Whether the answer allows a login that has expired by `now_ms`.
    pub(super) fn is_expired(&self, now_ms: i64) -> bool {
        matches!(self, Self::Allow { expires_at_ms: Some(end), .. } if *end <= now_ms)
    }
}
