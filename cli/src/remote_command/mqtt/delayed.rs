//! `mainstem mqtt delayed` lists and cancels delayed messages.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use mainstem_admin_api::mqtt::{delayed::CancelDelayed, requests::RetainedQuery};
use mainstem_broker::mqtt_api::{Cancelled, Delayed};
use mainstem_process::escape;

use crate::remote_command::{
    CommandError,
    client::Client,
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

fn cancel(body: &CancelDelayed, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?;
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
            DelayedAction::Cancel { id, filter } => {
                let id = id.clone();
                let filter = filter.clone();
                cancel(&CancelDelayed { id, filter }, options)
            }
        }
    }
}
