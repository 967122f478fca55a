//! `mainstem topic`. Each module defines the arguments and the output of one subcommand.

mod change;
mod consume;
mod create;
mod delete;
mod describe;
mod format;
mod last;
mod produce;

use std::process::ExitCode;

use clap::Subcommand;
use mainstem_admin_types::operator::Topic;
use mainstem_process::escape;
use serde_json::json;

use self::{
    consume::ConsumeArguments, create::CreateArguments, describe::DescribeArguments,
    produce::ProduceArguments,
};
use super::{
    Action, CommandError,
    client::Client,
    listing::{PageArguments, number},
    options::ConnectionOptions,
    output,
    telemetry::{PlotArguments, SearchArguments},
};

pub(crate) use self::{consume::SubscribeArguments, create::rename_topic_configs};

#[derive(Debug, Subcommand)]
pub(crate) enum TopicAction {
    /// List the topics, by name.
    List {
        /// Only topics whose name contains this text, in any case.
        #[arg(long, value_name = "TEXT")]
        search: Option<String>,
        /// Include the broker's internal topics.
        #[arg(long)]
        internal: bool,
        #[command(flatten)]
        page: PageArguments,
    },
    /// Create a topic.
    Create(CreateArguments),
    /// Show a topic's partitions and the configs that are set on it.
    Describe(DescribeArguments),
    /// Change a topic's configs, or add partitions.
    ///
    /// If the new values delete records, the command warns, and on a terminal it first asks or pauses.
    Alter(change::AlterArguments),
    /// Protect a topic against deletion, also by Kafka clients.
    Protect(change::ProtectArguments),
    /// Delete a topic's oldest records for good, for Kafka and MQTT clients.
    Trim(change::TrimArguments),
    /// Move a topic's partitions to other brokers, or change its replication factor.
    ///
    /// Without --replicas, --replication-factor and --cancel, it lists the moves in progress.
    /// Balancing leaves a reassigned partition where it is.
    Reassign(change::ReassignArguments),
    /// Delete a topic with all its records.
    Delete(delete::DeleteArguments),
    /// Append each line of standard input as a record, with acks=all. Needs Write on the topic.
    ///
    /// A line ends at a line feed, and may hold any other bytes. Lines are sent as they arrive, in
    /// order, and nothing is sent twice. After a failure, the message says which were stored.
    Produce(ProduceArguments),
    /// Print the committed records of a Kafka topic, or the messages of an MQTT topic filter.
    ///
    /// Reads from the start to the present end, and joins no group. A terminal gets the time, the
    /// topic and the value of each record, and a pipe gets the values as they are. With --json each
    /// record is one line. Fails if a partition cannot be read.
    Consume(ConsumeArguments),
    /// Find records by text or by a field's value, or export them as JSON lines or CSV.
    ///
    /// The node searches, oldest first, up to the present end. Binary payloads are decoded.
    /// Progress goes to standard error, and Ctrl-C cancels. With --json each record is one line.
    Search(SearchArguments),
    /// Print the mean, the least and the greatest value of a numeric field over time.
    Plot(PlotArguments),
}

fn line(topic: &Topic) -> String {
    format!(
        "topic={} partitions={} replication_factor={} records={} leaderless={} under_replicated={}",
        escape::value(&topic.name),
        topic.partitions,
        topic.replication_factor,
        number(topic.records),
        topic.leaderless,
        topic.under_replicated,
    )
}

/// Formats a topic for `topic list`. Only a terminal gets the size, because scripts rely on the
/// pairs in piped output.
fn listed_line(topic: &Topic) -> String {
    if output::has_tables() {
        format!("{} {}", line(topic), output::size("size", topic.size_bytes))
    } else {
        line(topic)
    }
}

// === impl TopicAction ===

impl Action for TopicAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match self {
            Self::List {
                search,
                internal,
                page,
            } => {
                let client = Client::new(options)?;
                let internal = internal.then_some("true");
                let fetch = |(limit, cursor)| {
                    let query = json!({
                        "search": search, "internal": internal, "limit": limit, "cursor": cursor,
                    });
                    client.look_up("/api/v1/topics", &query)
                };
                let hint = match search {
                    Some(_) => "no topic name contains that text; try without --search",
                    None => {
                        "no topics that you may describe; try `mainstem topic create NAME`, or publish with MQTT"
                    }
                };
                page.list_or_hint(options, fetch, listed_line, Some(hint))
            }
            Self::Create(arguments) => arguments.run(options),
            Self::Describe(arguments) => arguments.run(options),
            Self::Alter(arguments) => arguments.run(options),
            Self::Protect(arguments) => arguments.run(options),
            Self::Trim(arguments) => arguments.run(options),
            Self::Reassign(arguments) => arguments.run(options),
            Self::Delete(arguments) => arguments.run(options),
            Self::Produce(arguments) => arguments.run(options),
            Self::Consume(arguments) => arguments.run(options),
            Self::Search(arguments) => arguments.run(options),
            Self::Plot(arguments) => arguments.run(options),
        }
    }
}
