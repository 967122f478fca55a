//! `mainstem cluster transactions`.

use std::process::ExitCode;

use mainstem_admin_types::operator::OpenTransaction;
use mainstem_process::escape;
use serde_json::json;

use crate::remote_command::{
    CommandError,
    client::Client,
    listing::{PageArguments, time},
    options::ConnectionOptions,
    output,
};

fn line(open: &OpenTransaction) -> String {
    format!(
        "transactional_id={} state={} started_at={} timeout_ms={} producer_id={} coordinator={} topics={}",
        escape::value(&open.id),
        escape::value(&open.state),
        time(Some(open.started_ms)),
        open.timeout_ms,
        open.producer_id,
        open.node,
        output::list(&open.topics),
    )
}

pub(super) fn run(
    page: &PageArguments,
    options: &ConnectionOptions,
) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?;
    let fetch = |(limit, cursor)| {
        let query = json!({ "limit": limit, "cursor": cursor });
        client.look_up("/api/v1/cluster/transactions", &query)
    };
    page.list(options, fetch, line)
}
