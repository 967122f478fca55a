//! `mainstem mqtt retained`.

use std::{
    io::{self, IsTerminal as _},
    process::ExitCode,
};

use clap::{Args, Subcommand};
use hyper::StatusCode;
use mainstem_admin_api::mqtt::{
    payloads::WithDecoded,
    requests::{OfTopic, RetainedQuery},
};
use mainstem_broker::mqtt_api::{Message, Retained};
use mainstem_process::escape;
use serde_json::json;

use crate::remote_command::{
    CommandError,
    client::Client,
    confirm::{self, Confirmation},
    decoding,
    listing::{self, PageArguments, binary, time},
    options::ConnectionOptions,
    output,
};

#[derive(Debug, Args)]
pub(crate) struct RetainedArguments {
    #[command(subcommand)]
    action: Option<RetainedAction>,
    #[command(flatten)]
    selection: TopicSelection,
}

#[derive(Debug, Default, PartialEq, Eq, Args)]
struct TopicSelection {
    /// Only those that this topic filter matches [default: #, which omits topics that start with $].
    #[arg(long)]
    filter: Option<String>,
    #[command(flatten)]
    page: PageArguments,
}

#[derive(Debug, Subcommand)]
enum RetainedAction {
    /// List the retained messages, as without a subcommand.
    List(TopicSelection),
    /// Show one retained message with its payload and its properties. Needs Read on its topic.
    Show {
        /// The topic name.
        topic: String,
        /// Write only the bytes of the payload, to a file or a pipe.
        #[arg(long)]
        raw: bool,
        /// Print a binary payload as JSON, as on a terminal. With --json, it is added as `decoded`.
        #[arg(long, conflicts_with = "raw")]
        decode: bool,
    },
    /// Delete one retained message, by an empty retained publish that subscribers get too.
    ///
    /// A Sparkplug certificate is deleted without a publish, and needs Write on its birth's topic.
    ///
    /// Needs Write on its topic. Fails if there is no such message.
    Delete {
        /// The topic name.
        topic: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

fn line(retained: &Retained) -> String {
    format!(
        "topic={} qos={} payload_bytes={} published_at={} expires_at={}{}",
        escape::value(&retained.topic),
        retained.qos,
        retained.payload_bytes,
        time(Some(retained.published_at_ms)),
        time(retained.expires_at_ms),
        if retained.withheld {
            " withheld=true"
        } else {
            ""
        },
    )
}

fn message_lines(message: &Message) -> Vec<String> {
    let properties = &message.properties;
    let pair =
        |name: &str, value: &dyn ToString| format!("{name}={}", escape::value(&value.to_string()));

    let mut lines = vec![pair("topic", &message.topic), pair("qos", &message.qos)];
    let optional = [
        properties
            .payload_format
            .map(|format| pair("payload_format", &format)),
        properties
            .expiry_seconds
            .map(|seconds| pair("expiry", &seconds)),
        properties
            .content_type
            .as_ref()
            .map(|kind| pair("content_type", kind)),
        properties
            .response_topic
            .as_ref()
            .map(|topic| pair("response_topic", topic)),
        properties
            .correlation_data
            .as_ref()
            .map(|data| binary("correlation_data", data)),
    ];
    lines.extend(optional.into_iter().flatten());

    lines.extend(
        properties
            .user_properties
            .iter()
            .map(|(name, value)| pair("user_property", &format!("{name}:{value}"))),
    );
    lines.push(binary("payload", &message.payload));
    lines
}

fn show(topic: &str, is_raw: bool, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    if is_raw && (options.json || io::stdout().is_terminal()) {
        let text = "--raw writes to a file or a pipe, and not as JSON";
        return Err(CommandError::Usage(text.to_owned()));
    }

    let topic = topic.to_owned();
    let client = Client::new(options)?;
    let message: Message = client.look_up("/mqtt/retained/show", &OfTopic { topic })?;
    if !is_raw {
        return output::show(options, &message, message_lines);
    }

    let payload = message
        .payload
        .into_bytes()
        .ok_or_else(|| client.unexpected("invalid base64"))?;
    listing::print(|out| out.write_all(&payload).map_err(CommandError::Output))
}

fn show_decoded(topic: &str, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let query = json!({ "topic": topic, "decode": "true" });
    let found: WithDecoded<Message> =
        Client::new(options)?.look_up("/mqtt/retained/show", &query)?;
    output::show(options, &found, |found| {
        let mut message = found.item.clone();
        if let Some(decoded) = &found.decoded {
            message.payload = decoded.json.content.clone();
        }
        let mut lines = message_lines(&message);
        lines.extend(found.decoded.as_ref().map(decoding::note));
        lines
    })
}

fn delete(
    topic: &str,
    confirmation: &Confirmation,
    options: &ConnectionOptions,
) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?;
    let body = OfTopic {
        topic: topic.to_owned(),
    };
    let topic = escape::value(topic);

    if confirmation.is_needed() {
        let message = confirm::figures(client.look_up::<Message>("/mqtt/retained/show", &body))?;
        let payload = message.and_then(|message| message.payload.into_bytes());
        let size = payload
            .map(|bytes| format!(" ({})", output::counted(bytes.len(), "byte")))
            .unwrap_or_default();
        confirm::ask(&format!(
            "This deletes the retained message of {topic}{size}."
        ))?;
    }

    let deleted: OfTopic = client.post("/mqtt/retained/delete", &body)?;
    output::show(options, &deleted, |deleted| {
        let topic = escape::value(&deleted.topic);
        vec![format!("deleted the retained message of {topic}")]
    })
}

// === impl TopicSelection ===

impl TopicSelection {
    fn list(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let fetch = |(limit, cursor)| {
            let query = RetainedQuery {
                filter: self.filter.clone(),
                limit,
                cursor,
            };
            client.look_up("/mqtt/retained", &query)
        };
        self.page.list(options, fetch, line)
    }
}

// === impl RetainedArguments ===

impl RetainedArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let Some(action) = &self.action else {
            return self.selection.list(options);
        };
        listing::check_unused(&self.selection)?;
        match action {
            RetainedAction::List(selection) => selection.list(options),
            RetainedAction::Show {
                topic,
                decode: true,
                ..
            } => show_decoded(topic, options),
            RetainedAction::Show {
                topic, raw: false, ..
            } if output::has_tables() && !options.json => match show_decoded(topic, options) {
                // An older node cannot decode, and rejects the parameter.
                Err(error) if error.status() == Some(StatusCode::BAD_REQUEST) => {
                    show(topic, false, options)
                }
                shown => shown,
            },
            RetainedAction::Show { topic, raw, .. } => show(topic, *raw, options),
            RetainedAction::Delete {
                topic,
                confirmation,
            } => delete(topic, confirmation, options),
        }
    }
}
