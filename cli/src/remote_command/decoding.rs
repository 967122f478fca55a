//! Asks a node for decoded records, in the widest form that the node's version knows.

use hyper::StatusCode;
use mainstem_broker::operator_api::Decoded;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{CommandError, client::Client};

/// Returns the pair that names a decoded payload's encoding.
pub(super) fn note(decoded: &Decoded) -> String {
    format!(
        "encoding={}",
        json!(decoded.encoding).as_str().unwrap_or_default()
    )
}

/// Looks up a page with the `encoding` of `--decode`. The flag's `auto` is the API's `all`.
pub(super) fn look_up<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    query: &Value,
    encoding: &str,
) -> Result<T, CommandError> {
    let mut query = query.clone();
    if encoding == "auto" {
        query["decode"] = json!("all");
        match client.look_up(path, &query) {
            // An older node knows no schemas, and rejects the value.
            Err(error) if error.status() == Some(StatusCode::BAD_REQUEST) => {}
            page => return page,
        }
    }
    query["decode"] = json!(encoding);
    client.look_up(path, &query)
}
