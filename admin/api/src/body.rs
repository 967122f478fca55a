//! Request bodies, within bounds of size, time and memory.
//!
//! A parsed value can take far more memory than its JSON. So a body is limited in values as well as
//! in bytes. Before a body is read, the node's share for requests is charged for the memory that the
//! parsed body may take.

use std::{ops::Range, time::Duration};

use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use mainstem_env::{Env, MemoryKind, MemoryLease};
use mainstem_net::{ByteBudget, ByteLease};
use serde::de::DeserializeOwned;

use super::{parse_errors, reply::Rejection};

/// The maximum size of a body about one user, quota, ban or client.
pub(super) const BODY_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a body that lists ACLs or imported users, or holds a message. All ACLs of a cluster fit.
pub(super) const LIST_BODY_BYTES_MAX: usize = 64 << 20;
/// The bytes of a body's maximum size that allow one JSON value.
pub(super) const VALUE_BYTES: usize = 32;
/// The longest string that a parser error may quote. The parser validates a route's filter, so
/// every filter must fit, however it is escaped.
const QUOTED_BYTES_MAX: usize = 8 << 10;
/// The placeholder for a longer string. It must be accepted wherever the original is, so it is also
/// valid base64.
const MASK: &[u8] = br#""VeryLongText""#;
/// The timeout for acquiring the budget, and again for receiving the body.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// A body with at most this charge never waits for the node's share, so that an operator can log in
/// and give commands while clients hold all of it.
const COMMAND_BYTES_MAX: usize = 64 << 10;

/// The memory of one body, which is released on drop.
pub(super) struct BodyLease {
    _budget: ByteLease,
    _share: MemoryLease,
}

/// The further caps on the bodies in flight. Large bodies have a separate budget, so that they delay no
/// login.
pub(super) struct Budgets {
    small: ByteBudget,
    large: ByteBudget,
}

/// Parses a body of at most `values_max` values.
pub(super) fn parse<T: DeserializeOwned>(json: &[u8], values_max: usize) -> Result<T, Rejection> {
    let (values, long_strings) = scan(json);
    if values > values_max {
        return Err(Rejection::TooManyValues(values_max));
    }

    let explained = |error| invalid(parse_errors::of_body(json, &error));
    // An error of serde quotes a misplaced string whole, at up to six times its size. So the shape is
    // checked without the long strings first.
    if !long_strings.is_empty() {
        serde_json::from_slice::<T>(&masked(json, long_strings)).map_err(explained)?;
    }
    serde_json::from_slice(json).map_err(explained)
}

/// Counts the items of all lists and the fields of all objects, and finds the ranges of the long
/// strings, including the quotes. An empty list or object counts as one value.
fn scan(json: &[u8]) -> (usize, Vec<Range<usize>>) {
    let mut values = 0;
    let mut long_strings = Vec::new();
    let mut string_start = None;
    let mut bytes = json.iter().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (byte, string_start) {
            (b'"', None) => string_start = Some(at),
            (b'"', Some(start)) => {
                string_start = None;
                let end = at + 1;
                if end - start > QUOTED_BYTES_MAX {
                    long_strings.push(start..end);
                }
            }
            (b'\\', _) => _ = bytes.next(),
            (b',' | b'[' | b'{', None) => values += 1,
            _ => {}
        }
    }
    (values, long_strings)
}

/// Copies `json` with [`MASK`] in place of each of `strings`. Padding with spaces preserves the
/// columns that an error reports.
fn masked(json: &[u8], strings: Vec<Range<usize>>) -> Vec<u8> {
    let mut copy = json.to_vec();
    for Range { start, end } in strings {
        let mask_start = end - MASK.len();
        copy[start..mask_start].fill(b' ');
        copy[mask_start..end].copy_from_slice(MASK);
    }
    copy
}

fn invalid(error: impl std::fmt::Display) -> Rejection {
    Rejection::Invalid(format!("invalid body: {error}"))
}

async fn reserve(env: &Env, budget: &ByteBudget, charge: usize) -> BodyLease {
    let capped = budget.acquire(charge).await;
    let share = env.memory().share(MemoryKind::Request);
    let mut lease = share.lease();
    if charge <= COMMAND_BYTES_MAX {
        lease.set(charge);
    } else {
        // Kafka's requests never use the share's overdraft, so one body always proceeds.
        lease = share.take(charge).await;
    }
    BodyLease {
        _budget: capped,
        _share: lease,
    }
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

    /// Reads a body of at most `bytes_max` bytes. The lease must outlive the value that is parsed
    /// from the body.
    pub(super) async fn read(
        &self,
        env: &Env,
        body: &mut Incoming,
        bytes_max: usize,
    ) -> Result<(Vec<u8>, BodyLease), Rejection> {
        let announced = body.size_hint().exact().map(usize::try_from);
        let bytes = announced.map_or(bytes_max, |size| size.unwrap_or(usize::MAX));
        if bytes > bytes_max {
            return Err(Rejection::TooLarge(bytes_max));
        }

        let charge = (bytes * VALUE_BYTES).min(bytes_max);
        let budget = if charge > BODY_BYTES_MAX {
            &self.large
        } else {
            &self.small
        };
        let lease = env
            .timeout(WAIT_MAX, reserve(env, budget, charge))
            .await
            .map_err(|_| Rejection::Busy)?;

        let bytes = env.timeout(WAIT_MAX, collect(body, bytes_max)).await;
        Ok((bytes.map_err(|_| Rejection::SlowBody(WAIT_MAX))??, lease))
    }
}

#[cfg(test)]
mod tests {
    use super::{QUOTED_BYTES_MAX, parse, scan};

    #[test]
    fn values_are_counted_outside_of_strings() {
        assert_eq!(scan(br#"{"a":[1,2,3],"b":{"c":null}}"#).0, 6);
        assert_eq!(scan(br#"["[,{\",","\\",0]"#).0, 3);
    }

    #[test]
    fn a_long_string_is_parsed_whole_and_never_quoted() {
        let long = "\"ü\\".repeat(QUOTED_BYTES_MAX);
        let json = serde_json::to_vec(&(&long, "short")).expect("encoded");
        let parsed: (String, String) = parse(&json, 2).expect("valid");
        assert_eq!(parsed.0, long);

        let error = parse::<((), String)>(&json, 2).expect_err("not null");
        assert!(
            error
                .to_string()
                .contains("\"VeryLongText\", expected unit")
        );

        let error = parse::<(String, ())>(&json, 2).expect_err("not null");
        let plain = serde_json::from_slice::<(String, ())>(&json).expect_err("not null");
        assert_eq!(error.to_string(), format!("invalid body: {plain}"));
    }
}
