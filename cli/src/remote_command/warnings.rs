//! Asks the node for its warnings about a change, before the command makes the change.

use hyper::StatusCode;
use mainstem_admin_types::warnings::{ChangeWarnings, PlannedChange};

use super::{CommandError, client::Client, output};

/// The start of a node's error for a route that it does not serve.
const NO_ROUTE: &str = "no such route";

/// Returns the warnings about `change`, or `None` if the node does not give them. That is said, but
/// never stops a change, so the only errors are those that the change itself would get.
pub(super) fn fetch(
    client: &Client,
    change: &PlannedChange,
) -> Result<Option<Vec<String>>, CommandError> {
    let error = match client.post("/api/v1/warnings", change) {
        Ok(ChangeWarnings { warnings }) => return Ok(Some(warnings)),
        Err(error @ CommandError::Unreachable { .. }) => return Err(error),
        Err(error) => error,
    };

    match error.status() {
        Some(StatusCode::FORBIDDEN) => return Err(error),
        Some(StatusCode::NOT_FOUND) if error.to_string().starts_with(NO_ROUTE) => {
            output::warn("the node is too old to check this change for mistakes");
        }
        // The change itself gets the same error.
        Some(status) if status.is_client_error() => {}
        _ => output::warn(&format!(
            "failed to check this change for mistakes: {error}"
        )),
    }
    Ok(None)
}

/// Prints the warnings about `change`.
pub(super) fn show(client: &Client, change: &PlannedChange) -> Result<(), CommandError> {
    for warning in fetch(client, change)?.unwrap_or_default() {
        output::warn(&warning);
    }
    Ok(())
}
