//! Downloads a small document, such as a JWKS, and follows redirects.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Request, Response, StatusCode};
use mainstem_env::Env;
use reqwest::redirect::{Action, Attempt, Policy};

use super::{HttpError, Limits, Trust, client_builder, exchange, urls, within};

const LIMITS: Limits = Limits {
    response_bytes_max: 1 << 20,
    wait_max: Duration::from_secs(10),
};
const REDIRECTS_MAX: usize = 5;

/// Downloads `url` and returns the body of the response.
///
/// The URL must be `https:` with a certificate from one of the system's CAs, or `http:` on
/// loopback. The download fails if the final status is not 200, if the body exceeds 1 MiB, or after
/// 10 s for all redirects together.
pub async fn get(env: Env, url: String) -> Result<Bytes, String> {
    let response = within(&env, LIMITS.wait_max, fetch(&env, &url))
        .await
        .map_err(|error| error.to_string())?;

    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => Err(format!("the server responded with status {status}")),
    }
}

async fn fetch(env: &Env, url: &str) -> Result<Response<Bytes>, HttpError> {
    let url = urls::parse(url)?;
    urls::check_protected(&url)?;

    // A plain URL may redirect to HTTPS, but must also work on a machine that has no CAs.
    let system = env.blocking("system-cas", || Trust::System.config()).await;
    let tls = system.and_then(Result::ok);
    if tls.is_none() && urls::is_https(&url) {
        return Err(HttpError::NoAuthority);
    }

    let client = client_builder(tls.as_deref(), LIMITS)?
        .redirect(Policy::custom(judge_redirect))
        // The query can hold a secret, which the next server must not get.
        .referer(false)
        .build()?;
    exchange(&client, url, Request::default(), LIMITS.response_bytes_max).await
}

fn judge_redirect(attempt: Attempt<'_>) -> Action {
    if attempt.previous().len() > REDIRECTS_MAX {
        return attempt.error(format!("more than {REDIRECTS_MAX} redirects"));
    }

    let checked = attempt
        .previous()
        .iter()
        .try_for_each(|from| urls::check_redirect(from, attempt.url()));
    match checked {
        Ok(()) => attempt.follow(),
        Err(error) => attempt.error(format!("the server redirects to an {error}")),
    }
}
