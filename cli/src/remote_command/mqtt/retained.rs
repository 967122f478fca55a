//! `mainstem mqtt retained`.

use std::{
    io::{self, IsTerminal as _},
    process::ExitCode,
};

use clap::{Args, Subcommand};
use mainstem_admin_types::mqtt::{
    Message, Retained, RetainedDeletion,
    payloads::WithDecoded,
    requests::{DeleteMatching, OfTopic},
};
use mainstem_process::escape;
use serde_json::json;

use crate::remote_command::{
    CommandError,
    client::Client,
    confirm::{self, Confirmation},
    decoding, job,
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
    /// Only those whose topic contains this, in any case.
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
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
    /// Delete one retained message, or all that a filter matches.
    ///
    /// Each is deleted by an empty retained publish that subscribers get too.
    ///
    /// A Sparkplug certificate is deleted without a publish, and needs Write on its birth's topic.
    ///
    /// Needs Write on its topic. Fails if there is no such message.
    Delete {
        /// The topic name.
        #[arg(required_unless_present = "filter", conflicts_with = "filter")]
        topic: Option<String>,
        /// Count the messages that this topic filter matches and that you may delete, and then
        /// delete those. A message that is published after the count stays.
        #[arg(long)]
        filter: Option<String>,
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
    let message: Message = client.look_up("/api/v1/mqtt/retained/show", &OfTopic { topic })?;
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
    let mut found: WithDecoded<Message> =
        Client::new(options)?.look_up("/api/v1/mqtt/retained/show", &query)?;
    if !options.json {
        decoding::mark_or_remove_guess(&mut found.decoded);
    }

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
        let read = || {
            let found =
                confirm::figures(client.look_up::<Message>("/api/v1/mqtt/retained/show", &body));
            found.map(|found| found.and_then(|message| message.payload.into_bytes()))
        };
        let payload = read()?;
        let size = payload
            .as_ref()
            .map(|bytes| format!(" ({})", output::counted(bytes.len(), "byte")))
            .unwrap_or_default();
        confirm::ask(&format!(
            "This deletes the retained message of {topic}{size}."
        ))?;

        // A script has seen no value, and means whichever one is there.
        if job::is_typed() && read()? != payload {
            return Err(CommandError::rejected(
                "a new value has arrived in the meantime, so nothing was deleted",
            ));
        }
    }

    let deleted: OfTopic = client.post("/api/v1/mqtt/retained/delete", &body)?;
    output::show(options, &deleted, |deleted| {
        let topic = escape::value(&deleted.topic);
        vec![format!("deleted the retained message of {topic}")]
    })
}

fn delete_matching(
    filter: &str,
    confirmation: &Confirmation,
    options: &ConnectionOptions,
) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?;
    let request = |plan: Option<String>| -> Result<RetainedDeletion, CommandError> {
        let body = DeleteMatching {
            filter: filter.to_owned(),
            dry_run: plan.is_none(),
            plan,
        };
        client.post("/api/v1/mqtt/retained/delete-matching", &body)
    };
    let messages = |count| output::counted(count, "retained message");
    let filter = escape::value(filter);

    let counted = request(None)?;
    if counted.messages == 0 {
        let reason = match counted.denied {
            0 => format!("no retained message matches {filter}"),
            denied => format!("you may not delete the {} of {filter}", messages(denied)),
        };
        return Err(CommandError::rejected(reason));
    }
    if confirmation.is_needed() {
        let examples: Vec<_> = counted
            .examples
            .iter()
            .map(|topic| escape::value(topic))
            .collect();
        confirm::ask(&format!(
            "This deletes {} of {filter}, starting with {}.",
            messages(counted.messages),
            examples.join(", ")
        ))?;
    }

    let mut total = RetainedDeletion::default();
    let mut plan = counted.plan;
    while plan.is_some() {
        let part = request(plan)?;
        total.messages += part.messages;
        total.denied += part.denied;
        plan = part.plan;
    }

    if total.denied > 0 {
        output::warn(&format!(
            "kept {} that you may not delete",
            messages(total.denied)
        ));
    }
    output::show(options, &total, |total| {
        let deleted = format!("deleted {} of {filter}", messages(total.messages));
        if total.messages < counted.messages {
            vec![format!(
                "{deleted}; the rest of the {} counted had changed",
                counted.messages
            )]
        } else {
            vec![deleted]
        }
    })
}

// === impl TopicSelection ===

impl TopicSelection {
    fn list(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let fetch = |(limit, cursor)| {
            let mut query = json!({ "filter": self.filter, "limit": limit, "cursor": cursor });
            if let Some(search) = &self.search {
                query["search"] = json!(search);
            }
            client.look_up("/api/v1/mqtt/retained", &query)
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
            } if output::has_tables() && !options.json => show_decoded(topic, options),
            RetainedAction::Show { topic, raw, .. } => show(topic, *raw, options),
            RetainedAction::Delete {
                topic,
                filter,
                confirmation,
            } => match filter {
                Some(filter) => delete_matching(filter, confirmation, options),
                None => delete(topic.as_deref().unwrap_or_default(), confirmation, options),
            },
        }
    }
}
