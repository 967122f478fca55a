//! `mainstem link` manages the links to other brokers.

use std::{ffi::OsString, process::ExitCode, time::Duration};

use clap::{Args, Subcommand};
use mainstem_admin_types::{
    links::{AddLink, AlterLink, LinkInfo, LinkName, RetryLink, SkipLink},
    operator::Origin,
    warnings::PlannedChange,
};
use mainstem_links::LinkSpec;
use mainstem_process::escape;
use serde::Serialize;
use serde_json::{Map, Value};

use super::{
    Action, CommandError,
    client::Client,
    confirm::{self, Confirmation},
    link_rewind::RewindArguments,
    link_sites,
    listing::{number, optional},
    options::ConnectionOptions,
    origin, output, warnings,
};
use crate::units;

#[derive(Debug, Subcommand)]
pub(crate) enum LinkAction {
    /// Add a link, which copies messages to and from another MQTT broker or a Kafka cluster.
    ///
    /// It tries the connection first. Files are read by the brokers, from mainstem.link.secrets.dir.
    Add {
        #[command(flatten)]
        link: Box<LinkArguments>,
        /// Where to begin: now, earliest, an age such as 15m, or a time such as 2026-01-31T08:00:00Z
        /// [default: now].
        #[arg(long, value_name = "WHEN", value_parser = start)]
        from: Option<String>,
        /// Do not start the link until `link resume`.
        #[arg(long)]
        paused: bool,
    },
    /// Change the given options of a link, which keeps its positions. A list is replaced whole.
    Alter {
        #[command(flatten)]
        link: Box<LinkArguments>,
        /// Set an option back to its default, as in `--reset max-bytes-per-second`. Repeatable.
        #[arg(long, value_name = "OPTION")]
        reset: Vec<String>,
    },
    /// Remove a link and its positions. Its session at an MQTT remote stays there.
    Remove {
        #[command(flatten)]
        link: Named,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Disconnect a link. It keeps its positions, and retention goes on.
    Pause(Named),
    /// Start a paused link, or have another try again at once.
    Resume(Named),
    /// Pass the one record at which a link is blocked. That record is not copied.
    Skip {
        #[command(flatten)]
        link: Named,
        /// Instead, delete the first set-aside message of this topic, and retry the others.
        #[arg(long, value_name = "TOPIC")]
        topic: Option<String>,
        /// Delete all set-aside messages of --topic.
        #[arg(long, requires = "topic")]
        all: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Send the messages that a link has set aside. A topic's live messages resume after them.
    Retry {
        #[command(flatten)]
        link: Named,
        /// Only this topic, as `link show` names it [default: all topics].
        #[arg(long, value_name = "TOPIC")]
        topic: Option<String>,
    },
    /// Send an MQTT link's outbound records again, for example after a restore of the remote.
    ///
    /// The remote's subscribers get them again, so commands repeat. They replace no retained
    /// message. No position moves forward, and new records wait behind the resent ones.
    Rewind(RewindArguments),
    /// Print a link's state, figures, last error and options.
    Show(Named),
    /// List the links, one per line.
    List,
    /// List the sites whose links report to this cluster, the worst first.
    Sites,
}

#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The link.
    name: String,
}

/// In JSON, the options of the API.
#[derive(Debug, Args, Serialize)]
pub(crate) struct LinkArguments {
    /// The link.
    #[serde(skip)]
    name: String,
    /// Do not try the connection first.
    #[arg(long)]
    #[serde(skip)]
    no_check: bool,
    /// mqtt://, mqtts://, kafka:// or kafkas://, and HOST[:PORT] with commas between several.
    #[arg(long)]
    url: Option<String>,
    /// An MQTT filter or a Kafka topic to send, without its prefix. Repeatable.
    #[arg(long, value_name = "FILTER")]
    out: Vec<String>,
    /// An MQTT filter or a Kafka topic to receive, without its prefix. Repeatable.
    #[arg(long = "in", value_name = "FILTER")]
    #[serde(rename = "in")]
    inbound: Vec<String>,
    /// What the topics begin with here.
    #[arg(long, value_name = "PREFIX")]
    local_prefix: Option<String>,
    /// What the topics begin with at the remote.
    #[arg(long, value_name = "PREFIX")]
    remote_prefix: Option<String>,
    /// The user name at the remote.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// The file whose first line is that user's password, or the token for OAUTHBEARER.
    #[arg(long, value_name = "FILE")]
    password_file: Option<String>,
    /// The PEM file of the remote's CAs [default: the system's]. After `add` or `alter`, --ca means
    /// this; the admin listener's --ca goes before that word.
    #[arg(long, value_name = "FILE")]
    #[serde(rename = "ca")]
    remote_ca: Option<String>,
    /// The PEM file of the client certificate.
    #[arg(long, value_name = "FILE")]
    cert: Option<String>,
    /// The PEM file of its unencrypted key.
    #[arg(long, value_name = "FILE")]
    key: Option<String>,
    /// A protocol to offer in the TLS handshake. Repeatable.
    #[arg(long, value_name = "PROTOCOL")]
    alpn: Vec<String>,
    /// rustls, or openssl for certificates that rustls rejects. Both verify the remote
    /// [default: rustls].
    #[arg(long, value_name = "NAME")]
    tls_provider: Option<String>,
    /// The name that the remote's certificate must have, which is also sent as SNI [default: the
    /// host of --url].
    #[arg(long, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// The local user whose ACLs bind the link in both directions. Required with security.
    #[arg(long = "as", value_name = "USER")]
    #[serde(rename = "as")]
    local_user: Option<String>,
    /// The most messages in a second, in each direction [default: no limit].
    #[arg(long, value_name = "N")]
    max_messages_per_second: Option<u64>,
    /// The most bytes of messages in a second, such as 1MB, in each direction [default: no limit].
    #[arg(long, value_name = "SIZE", value_parser = units::bytes::<u64>)]
    max_bytes_per_second: Option<u64>,
    /// block or set-aside: whether a message that its destination rejects stops the link, or waits
    /// with the rest of its topic for `link retry` [default: a denied or throttled topic is set aside
    /// and tried again every minute, and a message that is too large or invalid is set aside alone].
    #[arg(long, value_name = "ACTION")]
    on_reject: Option<String>,
    /// Skip the records of --out that are older than this, except present retained values. A
    /// number counts seconds [default: no limit].
    #[arg(long, value_name = "DURATION", value_parser = units::seconds::<u32>)]
    max_age: Option<u32>,
    /// MQTT: a part of --out, without its prefix, that is sent only while the link is connected.
    /// Present retained values, and narrower filters of --out, still wait. Repeatable.
    #[arg(long, value_name = "FILTER")]
    live: Vec<String>,
    /// MQTT: like --live, for all messages that were published at QoS 0.
    #[arg(long)]
    live_qos0: bool,
    /// The client id at the remote [default: mainstem-CLUSTER-NAME].
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// MQTT: 5 or 3.1.1 [default: 5].
    #[arg(long, value_name = "VERSION")]
    protocol: Option<String>,
    /// MQTT: the QoS of publishes and subscriptions; 0 can lose messages [default: 1].
    #[arg(long, value_name = "QOS")]
    qos: Option<u8>,
    /// MQTT: the keep alive. A number counts seconds [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = units::seconds::<u16>)]
    keep_alive: Option<u16>,
    /// MQTT: the most unacknowledged messages, within the remote's Receive Maximum [default: 100].
    #[arg(long, value_name = "N")]
    max_inflight: Option<u16>,
    /// MQTT: send every message without RETAIN.
    #[arg(long)]
    no_retain: bool,
    /// MQTT: the largest packet that the remote accepts, which an MQTT 3 remote cannot advertise.
    #[arg(long, value_name = "SIZE", value_parser = units::bytes::<u32>)]
    max_packet_size: Option<u32>,
    /// MQTT: the topic at the remote, without prefix, that retains 1 while the link is connected,
    /// and otherwise 0.
    #[arg(long, value_name = "TOPIC")]
    state_topic: Option<String>,
    /// MQTT: the same, for a topic of this cluster.
    #[arg(long, value_name = "TOPIC")]
    local_state_topic: Option<String>,
    /// MQTT: leave no session at the remote, which then keeps no messages of --in during an outage.
    #[arg(long)]
    clean_session: bool,
    /// MQTT: take the hosts of --url in turn, instead of returning to the first.
    #[arg(long)]
    round_robin: bool,
    /// MQTT 3.1.1: log in as an ordinary client, without the bridge bit.
    #[arg(long)]
    no_bridge_bit: bool,
    /// MQTT 5: the properties not to send: all, mainstem-link, origin-time-ms, user, content-type,
    /// payload-format, response-topic, correlation-data or message-expiry. Repeatable, or with commas.
    #[arg(long, value_name = "PROPERTY", value_delimiter = ',')]
    drop_properties: Vec<String>,
    /// Kafka: PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER [default: PLAIN].
    #[arg(long, value_name = "NAME")]
    sasl_mechanism: Option<String>,
    /// Kafka: an extension of OAUTHBEARER, such as logicalCluster=lkc-123. Repeatable.
    #[arg(long, value_name = "NAME=VALUE")]
    sasl_extension: Vec<String>,
    /// Kafka: create missing topics.
    #[arg(long)]
    create_topics: bool,
}

/// Rewrites `--ca` to `--remote-ca` after `link add` or `link alter`, because clap would read
/// `--ca` as the connection option. `hoist_command` must run first.
pub(crate) fn rename_ca(mut arguments: Vec<OsString>) -> Vec<OsString> {
    if arguments.get(1).is_none_or(|command| command != "link") {
        return arguments;
    }

    let first = arguments
        .iter()
        .position(|word| word == "add" || word == "alter")
        .unwrap_or(arguments.len());
    for argument in &mut arguments[first..] {
        let rest = argument.to_str().and_then(|word| word.strip_prefix("--ca"));
        if let Some(rest) = rest.filter(|rest| rest.is_empty() || rest.starts_with('=')) {
            *argument = format!("--remote-ca{rest}").into();
        }
    }
    arguments
}

/// Converts the value of `--from` to the API's form.
fn start(text: &str) -> Result<String, &'static str> {
    match (text, origin::parse(text)) {
        ("now" | "earliest", _) => Ok(text.to_owned()),
        (_, Ok(Origin::TimeMs(ms))) => Ok(ms.to_string()),
        _ => Err(
            "expected now, earliest, an age such as 15m, or a time such as 2026-01-31T08:00:00Z",
        ),
    }
}

fn object(value: &impl Serialize) -> Result<Map<String, Value>, serde_json::Error> {
    serde_json::from_value(serde_json::to_value(value)?)
}

fn line(link: &LinkInfo) -> String {
    let status = &link.status;
    let skipped = status.sent.map(|_| status.skipped.values().sum::<u64>());
    format!(
        "name={} state={} url={} node={} lag_records={} lag_seconds={} sent={} received={} skipped={}",
        escape::value(&link.name),
        status.state.name(),
        escape::value(&link.options.url),
        number(link.node),
        number(status.lag_records),
        number(status.lag_seconds),
        number(status.sent),
        number(status.received),
        number(skipped),
    )
}

fn set_aside_lines(link: &LinkInfo) -> Vec<String> {
    let Some(count) = link.status.set_aside else {
        return Vec::new();
    };
    let name = escape::value(&link.name);
    let mut lines = vec![format!(
        "set aside: {count}; `mainstem link retry {name}` sends them"
    )];
    for held in &link.status.set_aside_topics {
        lines.push(format!(
            "set aside {} of {}: {}",
            held.messages,
            escape::value(&held.topic),
            escape::line(&held.reason),
        ));
    }
    lines
}

/// Formats the value of an option. A terminal gets sizes and durations with units.
fn option_text(option: &str, value: &Value) -> String {
    if output::has_tables()
        && let Some(amount) = value.as_u64()
    {
        match option {
            "max_bytes_per_second" | "max_packet_size" => return units::readable_size(amount),
            "keep_alive" | "max_age" => {
                return units::readable_duration(Duration::from_secs(amount));
            }
            _ => {}
        }
    }

    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// Describes what the removal of a link loses.
fn removal_loss(link: &LinkInfo) -> String {
    let name = escape::value(&link.name);
    let mut sentences = vec![format!("This removes link {name} with its positions.")];
    if let Some(count) = link.status.lag_records.filter(|count| *count > 0) {
        let records = output::counted(count, "record");
        sentences.push(format!(
            "It has a lag of {records}, which will not be copied."
        ));
    }
    if let Some(count) = link.status.set_aside {
        let messages = output::counted(count, "set-aside message");
        sentences.push(format!("It deletes {messages}."));
    }
    sentences.join(" ")
}

/// Describes what `skip` loses.
fn skip_loss(link: &LinkInfo, skip: &SkipLink) -> String {
    let name = escape::value(&link.name);
    let Some(topic) = &skip.topic else {
        let record = link
            .status
            .blocked_record
            .as_deref()
            .unwrap_or("the record at which it is blocked, if there is one");
        return format!("Link {name} will never copy {record}.");
    };

    let held = link
        .status
        .set_aside_topics
        .iter()
        .find(|held| held.topic == *topic);
    let messages = match held {
        _ if !skip.all => "the first set-aside message".to_owned(),
        Some(held) => output::counted(held.messages, "set-aside message"),
        None => "all set-aside messages".to_owned(),
    };
    let topic = escape::value(topic);
    format!("This deletes {messages} of {topic}, which link {name} will never copy.")
}

fn details(link: &LinkInfo) -> Vec<String> {
    let status = &link.status;
    let mut lines = vec![line(link)];
    if let Some(address) = &status.address {
        lines.push(format!("address: {}", escape::line(address)));
    }

    let duration = |seconds: u64| {
        if output::has_tables() {
            units::readable_duration(Duration::from_secs(seconds))
        } else {
            format!("{seconds} s")
        }
    };
    if let Some(seconds) = status.stalled_seconds {
        lines.push(format!("stalled: no progress for {}", duration(seconds)));
    }
    if let Some(seconds) = status.session_expiry_seconds {
        let expiry = duration(seconds.into());
        lines.push(format!(
            "session expiry: the remote drops waiting messages after an outage of {expiry}"
        ));
    }
    if let Some(count) = status.lost_sessions {
        lines.push(format!(
            "lost sessions: {count}; messages that waited at the remote were lost with them"
        ));
    }

    if let Some(error) = &status.last_error {
        lines.push(format!("last error: {}", escape::line(error)));
    }
    if let Some(record) = &status.blocked_record {
        let record = escape::line(record);
        let name = escape::value(&link.name);
        lines.push(format!("`mainstem link skip {name}` passes {record}"));
    }
    lines.extend(set_aside_lines(link));
    for (reason, count) in &status.skipped {
        lines.push(format!("skipped {count}: {}", escape::line(reason)));
    }

    for (option, value) in object(&link.options).unwrap_or_default() {
        let values = value.as_array().cloned().unwrap_or_else(|| vec![value]);
        lines.extend(values.iter().map(|value| {
            let text = option_text(&option, value);
            format!(
                "option={} value={}",
                option.replace('_', "-"),
                optional(Some(&text))
            )
        }));
    }

    lines
}

impl LinkArguments {
    /// Returns the options given on the command line, as the API's JSON fields.
    fn given(&self) -> Result<Map<String, Value>, CommandError> {
        let mut options = object(self)?;
        options.retain(|_, value| match value {
            Value::Null | Value::Bool(false) => false,
            Value::Array(items) => !items.is_empty(),
            _ => true,
        });
        if let Some(Value::String(mechanism)) = options.get_mut("sasl_mechanism") {
            mechanism.make_ascii_uppercase();
        }
        Ok(options)
    }

    fn spec(&self) -> Result<LinkSpec, CommandError> {
        Ok(serde_json::from_value(Value::Object(self.given()?))?)
    }

    pub(super) fn to_add(
        &self,
        from: Option<String>,
        paused: bool,
    ) -> Result<AddLink, CommandError> {
        let mut options = self.spec()?;
        options.from = from;
        mainstem_links::validate(&self.name, &options).map_err(CommandError::Usage)?;
        Ok(AddLink {
            name: self.name.clone(),
            options,
            paused,
            check: Some(!self.no_check),
        })
    }

    fn to_alter(&self, reset: &[String]) -> Result<AlterLink, CommandError> {
        let mut options = self.given()?;
        let known = object(self)?;
        for option in reset {
            let key = option.replace('-', "_");
            if !known.contains_key(&key) || options.insert(key, Value::Null).is_some() {
                let mistake = format!("--reset {option}: no such option, or it is also given");
                return Err(CommandError::Usage(mistake));
            }
        }
        if options.is_empty() {
            return Err(CommandError::Usage("give an option to change".to_owned()));
        }
        Ok(AlterLink {
            name: self.name.clone(),
            options,
            check: Some(!self.no_check),
        })
    }
}

impl Named {
    fn body(&self) -> LinkName {
        let name = self.name.clone();
        LinkName { name }
    }

    fn look_up(&self, options: &ConnectionOptions) -> Result<LinkInfo, CommandError> {
        Client::new(options)?.query("/api/v1/links/show", &self.body())
    }
}

impl Action for LinkAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let send = |client: &Client, route: &str, body: Value, done: &str| {
            let path = format!("/api/v1/links/{route}");
            let link: LinkInfo = client.post(&path, &body)?;
            output::show(options, &link, |link| {
                let notes = link.notes.iter().map(|note| escape::line(note));
                [format!("{done}{}", line(link))]
                    .into_iter()
                    .chain(notes)
                    .collect()
            })
        };
        let change =
            |route: &str, body: Value, done: &str| send(&Client::new(options)?, route, body, done);
        let set = |link: &LinkArguments, route: &str, body: Value, done: &str| {
            let client = Client::new(options)?;
            warnings::show(&client, &PlannedChange::SetLink(Box::new(link.spec()?)))?;
            send(&client, route, body, done)
        };
        let named = |link: &Named| serde_json::to_value(link.body());

        match self {
            Self::Add { link, from, paused } => {
                let body = link.to_add(from.clone(), *paused)?;
                set(link, "add", serde_json::to_value(body)?, "added ")
            }
            Self::Alter { link, reset } => {
                let body = link.to_alter(reset)?;
                set(link, "alter", serde_json::to_value(body)?, "altered ")
            }
            Self::Pause(link) => change("pause", named(link)?, "paused "),
            Self::Resume(link) => change("resume", named(link)?, "resumed "),
            Self::Skip {
                link,
                topic,
                all,
                confirmation,
            } => {
                let body = SkipLink {
                    name: link.name.clone(),
                    topic: topic.clone(),
                    all: *all,
                };

                if confirmation.is_needed() {
                    let loss = skip_loss(&link.look_up(options)?, &body);
                    confirm::ask(&loss)?;
                    // The link keeps running during the question or the pause.
                    if skip_loss(&link.look_up(options)?, &body) != loss {
                        return Err(CommandError::rejected(
                            "the link has moved on in the meantime, so nothing was changed",
                        ));
                    }
                }

                change("skip", serde_json::to_value(body)?, "")
            }
            Self::Retry { link, topic } => {
                let body = RetryLink {
                    name: link.name.clone(),
                    topic: topic.clone(),
                };
                change("retry", serde_json::to_value(body)?, "")
            }
            Self::Remove { link, confirmation } => {
                if confirmation.is_needed() {
                    confirm::ask(&removal_loss(&link.look_up(options)?))?;
                }

                let gone: LinkName =
                    Client::new(options)?.post("/api/v1/links/remove", &link.body())?;
                output::show(options, &gone, |link| {
                    vec![format!("removed link {}", escape::value(&link.name))]
                })
            }
            Self::Rewind(arguments) => arguments.run(options),
            Self::Show(link) => output::show(options, &link.look_up(options)?, details),
            Self::Sites => link_sites::list(options),
            Self::List => {
                let links: Vec<LinkInfo> = Client::new(options)?.get("/api/v1/links")?;
                output::note_if_empty(options, &links, "no links; try `mainstem link add --help`");
                output::show(options, &links, |all| all.iter().map(line).collect())
            }
        }
    }
}
