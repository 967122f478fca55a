//! Asks a node for decoded records, and keeps a guess from passing for a payload.

use mainstem_admin_types::{common::Binary, operator::Decoded};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{CommandError, client::Client, output};

/// On a terminal, this precedes each value that comes from Protobuf without a schema.
const GUESS_MARK: &str = "Protobuf? ";

pub(super) fn mark_as_guess(content: &Binary) -> Binary {
    match content {
        Binary::Text(text) => Binary::Text(format!("{GUESS_MARK}{text}")),
        Binary::Base64(text) => Binary::Text(format!("{GUESS_MARK}base64:{text}")),
    }
}

/// Prepares `decoded` for being printed in place of its payload. A guess is marked on a terminal,
/// and is removed for a pipe or a file, which then get the payload's bytes.
pub(super) fn mark_or_remove_guess(decoded: &mut Option<Decoded>) {
    match decoded {
        Some(guess) if guess.encoding.is_guess() && output::has_tables() => {
            guess.json.content = mark_as_guess(&guess.json.content);
        }
        Some(guess) if guess.encoding.is_guess() => *decoded = None,
        _ => {}
    }
}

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
    query["decode"] = json!(if encoding == "auto" { "all" } else { encoding });
    client.look_up(path, &query)
}
