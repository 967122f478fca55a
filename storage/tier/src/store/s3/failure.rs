//! Classifies the failures of requests to S3, and decides which failures are worth a retry.

use std::{error::Error, time::Duration};

use object_store::client::HttpError;

use crate::store::StoreError;

/// The maximum number of characters that are kept of a reason.
const REASON_CHARS_MAX: usize = 200;

/// The HTTP statuses after which S3 expects a retry.
const TRANSIENT_STATUSES: [u16; 6] = [408, 429, 500, 502, 503, 504];

/// The error codes after which S3 expects a retry, although the status is 200, 400 or 409.
const TRANSIENT_CODES: [&str; 8] = [
    "BadDigest",
    "ConditionalRequestConflict",
    "InternalError",
    "OperationAborted",
    "RequestTimeout",
    "SlowDown",
    // These codes come from STS, which issues a role's keys, and from KMS.
    "Throttling",
    "ThrottlingException",
];

/// A failed request. The type has no `Debug`, because a response may quote the access key id and
/// the session token.
pub(super) enum S3Failure {
    /// The connection could not be made, or broke. The text is the innermost error.
    Transport(String),
    /// The server's error response, or another error of the library.
    Other(String),
    /// The request made no progress for this long.
    TimedOut(Duration),
}

impl S3Failure {
    /// The HTTP status of the response.
    pub(super) fn status(&self) -> Option<u16> {
        let Self::Other(cause) = self else {
            return None;
        };
        status_line(cause)?.split(' ').next()?.parse().ok()
    }

    /// S3's error code in the response.
    pub(super) fn code(&self) -> Option<&str> {
        let Self::Other(cause) = self else {
            return None;
        };
        error_code(cause)
    }

    pub(super) fn is_transient(&self) -> bool {
        !matches!(self, Self::Other(_))
            || self
                .status()
                .is_some_and(|status| TRANSIENT_STATUSES.contains(&status))
            || self
                .code()
                .is_some_and(|code| TRANSIENT_CODES.contains(&code))
    }

    /// Converts the failure to an error that is safe to show.
    pub(super) fn shown(&self) -> StoreError {
        match self {
            Self::Transport(cause) | Self::Other(cause) => {
                StoreError::Unavailable(format!("S3: {}", reason(cause)))
            }
            Self::TimedOut(limit) => StoreError::timed_out(*limit),
        }
    }
}

impl From<object_store::Error> for S3Failure {
    fn from(error: object_store::Error) -> Self {
        let mut cause: &(dyn Error + 'static) = &error;
        let mut is_transport = false;
        while let Some(source) = cause.source() {
            is_transport |= source.is::<HttpError>();
            cause = source;
        }
        if is_transport {
            Self::Transport(cause.to_string())
        } else {
            Self::Other(cause.to_string())
        }
    }
}

impl From<S3Failure> for StoreError {
    fn from(failure: S3Failure) -> Self {
        failure.shown()
    }
}

/// Extracts the status line, such as `403 Forbidden`. The library provides the status only as text.
fn status_line(cause: &str) -> Option<&str> {
    cause.split_once("status code: ")?.1.split(':').next()
}

/// Extracts the code from the body of an error response. The library provides the body only as
/// text.
fn error_code(text: &str) -> Option<&str> {
    let (code, _) = text.split_once("<Code>")?.1.split_once("</Code>")?;
    let is_word = code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_word.then_some(code)
}

/// Returns a reason that is safe to show. An error response is reduced to the status and the code,
/// because the body may quote the access key id and the session token.
fn reason(cause: &str) -> String {
    let reason = match (status_line(cause), error_code(cause)) {
        (Some(status), Some(code)) => format!("{status} ({code})"),
        (Some(only), None) | (None, Some(only)) => only.to_owned(),
        (None, None) if cause.contains("error response") => "error response".to_owned(),
        (None, None) => cause.to_owned(),
    };
    let printable = reason.chars().filter(|c| !c.is_control());
    printable.take(REASON_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_quotes_no_body() {
        let body =
            "<Error><Code>InvalidAccessKeyId</Code><AWSAccessKeyId>KEY</AWSAccessKeyId></Error>";
        let status = "Server returned non-2xx status code: 403 Forbidden";
        for (cause, expected) in [
            (
                format!("{status}: {body}"),
                "403 Forbidden (InvalidAccessKeyId)",
            ),
            (format!("{status}: a proxy quotes KEY"), "403 Forbidden"),
            (
                format!("Server returned error response: {body}"),
                "InvalidAccessKeyId",
            ),
            (
                "Server returned error response: KEY".to_owned(),
                "error response",
            ),
            ("connection\n reset".to_owned(), "connection reset"),
        ] {
            assert_eq!(reason(&cause), expected);
        }
    }
}
