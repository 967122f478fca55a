//! Responses, and every way in which a request is rejected.

use std::time::Duration;

use axum::{
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use mainstem_admin_types::{
    common::{Error, Unreachable},
    security::Failure,
};
use mainstem_broker::{
    ErrorCode, Principal,
    security::{AdminError, LoginError, Operation},
};
use mainstem_record::BrokerId;
use serde::Serialize;

const CHALLENGES: [&str; 2] = [
    r#"Basic realm="mainstem", charset="UTF-8""#,
    r#"Bearer realm="mainstem""#,
];

/// The maximum length of an error text. An error may quote the request, and the response outlives
/// the request's lease on the budget.
const ERROR_BYTES_MAX: usize = 16 << 10;

pub(super) type Reply = Result<Response, Rejection>;

/// The reason that a request is not served. The text is shown to the caller.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("starting: {0}")]
    Starting(&'static str),
    #[error("the node is stopping")]
    Stopping,
    #[error("login required")]
    NoCredentials,
    #[error("the session has ended, or began at another node: log in again")]
    Lapsed,
    #[error("requests from pages of other sites are not allowed")]
    OtherSite,
    #[error(
        "without security, browsers must use an IP address, localhost or a name in admin.allowed.hosts"
    )]
    UnknownHost,
    #[error(transparent)]
    Login(#[from] LoginError),
    #[error("{} is not allowed to {} the cluster", .0, .1.name())]
    Denied(Principal, Operation),
    #[error(
        "the rules of a token depend on the mount points of node {0}, which has not reported them: \
         try again when that node is back or removed"
    )]
    UnknownMountPoints(BrokerId),
    #[error("no such route; GET /api/v1 lists them")]
    NoRoute,
    #[error("this route takes {0}")]
    Method(&'static str),
    #[error("this route takes Content-Type: application/json")]
    NotJson,
    #[error("the body is larger than {0} bytes")]
    TooLarge(usize),
    #[error("the body has more than {0} list items and fields: send it in several requests")]
    TooManyValues(usize),
    #[error("too many request bodies are in flight: try again")]
    Busy,
    #[error("the body did not arrive within {0:?}")]
    SlowBody(Duration),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NotFound(String),
    #[error("security is disabled: set mainstem.security.enable=true")]
    SecurityDisabled,
    #[error("this node is not a broker: send this request to a node that is")]
    NotBroker,
    /// The broker's own rejection.
    #[error("{}", .0.message)]
    Broker(#[from] AdminError),
    #[error(transparent)]
    Operator(#[from] Error),
    /// The rejection of the item at this index of the request's list.
    #[error("{1}")]
    Item(usize, Box<Rejection>),
}

/// Adds the nodes that a second query has not reached, so that a response names each node once.
pub(super) fn add_unreachable(known: &mut Vec<Unreachable>, more: Vec<Unreachable>) {
    known.extend(more);
    known.sort_by_key(|missing| missing.node);
    known.dedup_by_key(|missing| missing.node);
}

pub(super) fn as_json(body: &impl Serialize) -> Response {
    json_response(serde_json::to_string_pretty(body))
}

/// Like [`as_json`] without indentation, for a large response that only a program reads.
pub(super) fn as_compact_json(body: &impl Serialize) -> Response {
    json_response(serde_json::to_string(body))
}

fn json_response(text: serde_json::Result<String>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        // A body may hold a generated password.
        (header::CACHE_CONTROL, "no-store"),
    ];
    match text {
        Ok(text) => (headers, text + "\n").into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

fn status_of(code: ErrorCode) -> StatusCode {
    match code {
        ErrorCode::ClusterAuthorizationFailed => StatusCode::FORBIDDEN,
        ErrorCode::ResourceNotFound => StatusCode::NOT_FOUND,
        ErrorCode::DuplicateResource => StatusCode::CONFLICT,
        ErrorCode::UnknownServerError => StatusCode::INTERNAL_SERVER_ERROR,
        _ if code.is_retriable() => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_REQUEST,
    }
}

// === impl Rejection ===

impl Rejection {
    /// Attributes the rejection to the item at `index` of the request's list.
    pub(super) fn at(self, index: usize) -> Self {
        Self::Item(index, Box::new(self))
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::Starting(_)
            | Self::Stopping
            | Self::Busy
            | Self::UnknownMountPoints(_)
            | Self::Login(LoginError::Busy | LoginError::Unavailable) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Login(LoginError::Banned)
            | Self::Denied(..)
            | Self::OtherSite
            | Self::UnknownHost => StatusCode::FORBIDDEN,
            Self::NoCredentials | Self::Lapsed | Self::Login(_) => StatusCode::UNAUTHORIZED,
            Self::NoRoute | Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Method(_) => StatusCode::METHOD_NOT_ALLOWED,
            Self::NotJson => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::TooLarge(_) | Self::TooManyValues(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::SlowBody(_) => StatusCode::REQUEST_TIMEOUT,
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::SecurityDisabled | Self::NotBroker => StatusCode::CONFLICT,
            Self::Broker(error) => status_of(error.code),
            Self::Operator(error) => match error {
                Error::Invalid(_) => StatusCode::BAD_REQUEST,
                Error::Denied(_) => StatusCode::FORBIDDEN,
                Error::NotFound(_) => StatusCode::NOT_FOUND,
                Error::Conflict(_) => StatusCode::CONFLICT,
                Error::Exhausted(_) => StatusCode::TOO_MANY_REQUESTS,
                Error::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            },
            Self::Item(_, rejection) => rejection.status(),
        }
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let status = self.status();
        let mut error = self.to_string();
        if error.len() > ERROR_BYTES_MAX {
            // The reason may come before or after the quote.
            let head = error.floor_char_boundary(ERROR_BYTES_MAX / 2);
            let tail = error.floor_char_boundary(error.len() - ERROR_BYTES_MAX / 2);
            error.replace_range(head..tail, "...");
        }

        let index = match self {
            // This response is plain text, like every response of `/readyz`.
            Self::Starting(_) => return (status, error + "\n").into_response(),
            Self::Item(index, _) => Some(index),
            _ => None,
        };
        let mut response = (status, as_json(&Failure { error, index })).into_response();

        let headers = response.headers_mut();
        if let Self::Method(allowed) = self {
            headers.insert(header::ALLOW, HeaderValue::from_static(allowed));
        }
        if status == StatusCode::UNAUTHORIZED {
            for challenge in CHALLENGES.map(HeaderValue::from_static) {
                headers.append(header::WWW_AUTHENTICATE, challenge);
            }
        }
        response
    }
}
