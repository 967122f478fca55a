//! `mainstem mqtt delayed` lists and cancels delayed messages.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use mainstem_admin_types::{
    common::{PAGE_ITEMS_MAX, Page},
    mqtt::{
        Cancelled, Delayed,
        requests::{CancelDelayed, RetainedQuery},
    },
};
use mainstem_process::escape;

use crate::remote_command::{
    CommandError,
    client::Client,
    confirm::{self, Confirmation},
    listing::{self, PageArguments, time},
    options::ConnectionOptions,
    output,
};

#[derive(Debug, Args)]
pub(crate) struct DelayedArguments {
    #[command(subcommand)]
    action: Option<DelayedAction>,
    #[command(flatten)]
    selection: DelayedSelection,
}

#[derive(Debug, Default, PartialEq, Eq, Args)]
struct DelayedSelection {
    /// Only those for the topics that this filter matches, without $delayed/SECONDS/.
    #[arg(long)]
    filter: Option<String>,
    #[command(flatten)]
    page: PageArguments,
}

#[derive(Debug, Subcommand)]
enum DelayedAction {
    /// List the delayed messages, as without a subcommand.
    List(DelayedSelection),
    /// Cancel one delayed message, or all for the topics that a filter matches.
    ///
    /// Needs Write on their topics. A message that is being published cannot be cancelled.
    Cancel {
        /// The id that the list shows.
        #[arg(required_unless_present = "filter", conflicts_with = "filter")]
        id: Option<String>,
        /// A topic filter, without $delayed/SECONDS/.
        #[arg(long)]
        filter: Option<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

fn line(delayed: &Delayed) -> String {
    format!(
        "id={} due_at={} topic={} qos={} retain={} payload_bytes={} client_id={}",
        escape::value(&delayed.id),
        time(Some(delayed.due_at_ms)),
        escape::value(&delayed.topic),
        delayed.qos,
        delayed.retain,
        delayed.payload_bytes,
        escape::value(&delayed.client_id),
    )
}

/// Describes the messages that `body` cancels. Only the first page of the listing is counted.
fn loss(client: &Client, body: &CancelDelayed) -> Result<String, CommandError> {
    let Some(filter) = &body.filter else {
        let id = escape::value(body.id.as_deref().unwrap_or_default());
        return Ok(format!("This cancels the delayed message {id}."));
    };
    let query = RetainedQuery {
        filter: Some(filter.clone()),
        limit: Some(PAGE_ITEMS_MAX.to_string()),
        cursor: None,
    };
    let page = client.look_up::<Page<Delayed>>("/api/v1/mqtt/delayed", &query);
    let count = confirm::figures(page)?.map(|page| {
        let is_complete = page.next.is_none() && page.unreachable.is_empty();
        let bound = if is_complete { "" } else { "at least " };
        format!(", of which there are {bound}{} now", page.items.len())
    });
    let count = count.unwrap_or_default();
    let filter = escape::value(filter);
    Ok(format!(
        "This cancels all delayed messages for {filter}{count}."
    ))
}

fn cancel(
    body: &CancelDelayed,
    confirmation: &Confirmation,
    options: &ConnectionOptions,
) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?;
    if confirmation.is_needed() {
        confirm::ask(&loss(&client, body)?)?;
    }
    let mut total: Cancelled = client.post("/api/v1/mqtt/delayed/cancel", body)?;
    while total.more {
        let next: Cancelled = client.post("/api/v1/mqtt/delayed/cancel", body)?;
        total = Cancelled {
            cancelled: total.cancelled + next.cancelled,
            too_late: total.too_late.max(next.too_late),
            more: next.more,
        };
    }
    output::show(options, &total, |total| {
        let cancelled = output::counted(total.cancelled, "delayed message");
        vec![match total.too_late {
            0 => format!("cancelled {cancelled}"),
            late => format!("cancelled {cancelled}; it was too late for at least {late}"),
        }]
    })
}

// === impl DelayedSelection ===

impl DelayedSelection {
    fn list(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let fetch = |(limit, cursor)| {
            let query = RetainedQuery {
                filter: self.filter.clone(),
                limit,
                cursor,
            };
            client.look_up("/api/v1/mqtt/delayed", &query)
        };
        self.page.list(options, fetch, line)
    }
}

// === impl DelayedArguments ===

impl DelayedArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let Some(action) = &self.action else {
            return self.selection.list(options);
        };
        listing::check_unused(&self.selection)?;
        match action {
            DelayedAction::List(selection) => selection.list(options),
            DelayedAction::Cancel {
                id,
                filter,
                confirmation,
            } => {
                let id = id.clone();
                let filter = filter.clone();
                cancel(&CancelDelayed { id, filter }, confirmation, options)
            }
        }
    }
}
