//! Asks the node for its warnings about a change, before the command makes the change.

use hyper::StatusCode;
use mainstem_admin_api::warnings::{ChangeWarnings, PlannedChange};

use super::{CommandError, client::Client, output};

/// Returns the warnings about `change`, or `None` if the node does not give them. That never stops
/// a change, so the only errors are those that the change itself would get.
pub(super) fn fetch(
    client: &Client,
    change: &PlannedChange,
) -> Result<Option<Vec<String>>, CommandError> {
    match client.post("/api/v1/warnings", change) {
        Ok(ChangeWarnings { warnings }) => Ok(Some(warnings)),
        Err(error @ CommandError::Unreachable { .. }) => Err(error),
        Err(error) if error.status() == Some(StatusCode::FORBIDDEN) => Err(error),
        Err(_) => Ok(None),
    }
}

/// Prints the warnings about `change`.
pub(super) fn show(client: &Client, change: &PlannedChange) -> Result<(), CommandError> {
    for warning in fetch(client, change)?.unwrap_or_default() {
        output::warn(&warning);
    }
    Ok(())
}
