//! Request bodies, within bounds of size, time and memory.
//!
//! A parsed value can take far more memory than its JSON. So a body is limited in values as well as in
//! bytes, and is charged to a budget for what it may become, before any of it is read.

use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use mainstem_env::Env;
use mainstem_net::{ByteBudget, ByteLease};
use serde::de::DeserializeOwned;

use super::reply::Rejection;

/// The maximum size of a body about one user, quota, ban or client.
pub(super) const BODY_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a body that lists ACLs or imported users, or holds a message. All ACLs of a cluster fit.
pub(super) const LIST_BODY_BYTES_MAX: usize = 64 << 20;
/// A body may have one value for so many bytes of its maximum size.
pub(super) const VALUE_BYTES: usize = 32;
/// How long a body may wait for the budget, and then how long it may take to arrive.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The bytes of the bodies in flight. Large ones have their own budget, so that they delay no login.
pub(super) struct Budgets {
    small: ByteBudget,
    large: ByteBudget,
}

/// Parses a body of at most `values_max` values.
pub(super) fn parse<T: DeserializeOwned>(json: &[u8], values_max: usize) -> Result<T, Rejection> {
    if count_values(json) > values_max {
        return Err(Rejection::TooManyValues(values_max));
    }
    serde_json::from_slice(json).map_err(invalid)
}

/// The items of all lists and the fields of all objects. An empty list or object counts as having one.
fn count_values(json: &[u8]) -> usize {
    let (mut count, mut is_in_string, mut bytes) = (0, false, json.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            b',' | b'[' | b'{' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

fn invalid(error: impl std::fmt::Display) -> Rejection {
    Rejection::Invalid(format!("invalid body: {error}"))
}

async fn collect(body: &mut Incoming, bytes_max: usize) -> Result<Vec<u8>, Rejection> {
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(bytes_max);
    let mut bytes = Vec::with_capacity(announced);
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(invalid)?.into_data().unwrap_or_default();
        if bytes.len() + data.len() > bytes_max {
            return Err(Rejection::TooLarge(bytes_max));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

// === impl Budgets ===

impl Budgets {
    pub(super) fn new() -> Self {
        Self {
            small: ByteBudget::new(64 * BODY_BYTES_MAX),
            large: ByteBudget::new(2 * LIST_BODY_BYTES_MAX),
        }
    }

    /// Reads a body of at most `bytes_max` bytes. The lease must outlive what is parsed from it.
    pub(super) async fn read(
        &self,
        env: &Env,
        body: &mut Incoming,
        bytes_max: usize,
    ) -> Result<(Vec<u8>, ByteLease), Rejection> {
        let announced = body.size_hint().exact().map(usize::try_from);
        let bytes = announced.map_or(bytes_max, |it| it.unwrap_or(usize::MAX));
        if bytes > bytes_max {
            return Err(Rejection::TooLarge(bytes_max));
        }
        let charge = (bytes * VALUE_BYTES).min(bytes_max);
        let budget = match charge > BODY_BYTES_MAX {
            true => &self.large,
            false => &self.small,
        };
        let lease = env.timeout(WAIT_MAX, budget.acquire(charge)).await;
        let lease = lease.map_err(|_| Rejection::Busy)?;
        let bytes = env.timeout(WAIT_MAX, collect(body, bytes_max)).await;
        Ok((bytes.map_err(|_| Rejection::SlowBody(WAIT_MAX))??, lease))
    }
}

#[cfg(test)]
mod tests {
    use super::count_values;

    #[test]
    fn values_are_counted_outside_of_strings() {
        assert_eq!(count_values(br#"{"a":[1,2,3],"b":{"c":null}}"#), 6);
        assert_eq!(count_values(br#"["[,{\",","\\",0]"#), 3);
    }
}
