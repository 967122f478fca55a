//! `mainstem mqtt route`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use mainstem_admin_types::{
    mqtt::routes::{AddRoute, MqttRoute, RemoveRoute, TestQuery, Tested},
    warnings::PlannedChange,
};
use mainstem_process::escape;

use crate::remote_command::{
    Action, CommandError, client::Client, options::ConnectionOptions, output, warnings,
};

#[derive(Debug, Subcommand)]
pub(crate) enum RouteAction {
    /// Store the MQTT topics that a filter matches in a Kafka topic.
    ///
    /// The first match in the list wins. The route goes in front of the first one that matches all
    /// of its topics, or else to the end. Subscribers keep seeing the original MQTT topics.
    Add(AddArguments),
    /// Remove a route. Its records stay readable under their MQTT topics.
    Remove {
        /// The route's filter; the names of its wildcards do not matter.
        #[arg(long)]
        filter: String,
    },
    /// List the routes in the order in which they are tried, one per line.
    List,
    /// Print where a publish to an MQTT topic goes, and why.
    Test {
        /// The MQTT topic.
        topic: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct AddArguments {
    /// An MQTT filter. `{name}` or + matches one level, and a final `{name...}` or # all the rest.
    #[arg(long)]
    filter: String,
    /// The Kafka topic. It is created if it does not exist.
    #[arg(long)]
    topic: String,
    /// The record key: text with the filter's names, such as `{d}` [default: the whole MQTT topic].
    #[arg(long, value_name = "TEMPLATE")]
    key: Option<String>,
    /// The partitions of a new topic [default: 1]. An existing topic must have this many.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// Accept a filter that covers topics with stored data. That data stays where it is, and
    /// subscribers still get it.
    #[arg(long)]
    from_now: bool,
}

fn optional(text: Option<&str>) -> String {
    text.map_or_else(|| "-".to_owned(), escape::value)
}

fn line(route: &MqttRoute) -> String {
    format!(
        "filter={} topic={} key={} partitions={} from_now={}",
        escape::value(&route.filter),
        escape::value(&route.topic),
        optional(route.key.as_deref()),
        route.partitions,
        route.from_now
    )
}

fn lines(tested: &Tested) -> Vec<String> {
    let place = format!(
        "topic={} key={} partition={} rule={}",
        escape::value(&tested.topic),
        optional(tested.key.as_deref()),
        tested.partition,
        escape::value(&tested.rule)
    );
    vec![place, escape::line(&tested.reason)]
}

// === impl RouteAction ===

impl Action for RouteAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        match self {
            Self::Add(arguments) => {
                let body = AddRoute {
                    filter: arguments.filter.clone(),
                    topic: arguments.topic.clone(),
                    key: arguments.key.clone(),
                    partitions: arguments.partitions,
                    from_now: arguments.from_now,
                };
                warnings::show(&client, &PlannedChange::AddRoute(body.clone()))?;

                let added: MqttRoute = client.post("/api/v1/mqtt/routes/add", &body)?;
                output::show(options, &added, |route| {
                    vec![format!("added {}", line(route))]
                })
            }
            Self::Remove { filter } => {
                let filter = filter.clone();
                let gone: MqttRoute =
                    client.post("/api/v1/mqtt/routes/remove", &RemoveRoute { filter })?;
                output::show(options, &gone, |route| {
                    vec![format!("removed {}", line(route))]
                })
            }
            Self::List => {
                let routes: Vec<MqttRoute> = client.get("/api/v1/mqtt/routes")?;
                let note = "no routes; the first level of an MQTT topic names its Kafka topic";
                output::note_if_empty(options, &routes, note);
                output::show(options, &routes, |all| all.iter().map(line).collect())
            }
            Self::Test { topic } => {
                let topic = topic.clone();
                let tested: Tested =
                    client.query("/api/v1/mqtt/routes/test", &TestQuery { topic })?;
                output::show(options, &tested, lines)
            }
        }
    }
}
