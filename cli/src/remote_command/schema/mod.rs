//! `mainstem schema`.

mod references;
mod source;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use mainstem_admin_types::operator::{
    CHECKED_RECORDS_MAX, CheckSchema, SchemaChecked, SchemaInfo, SetSchema,
};
use mainstem_metadata::schemas::{OnInvalid, SchemaFormat, SchemaVersion};
use mainstem_process::escape;
use serde_json::json;

pub(super) use self::source::SourceArguments;
use super::{
    Action, CommandError,
    client::Client,
    confirm::{self, Confirmation},
    listing::number,
    options::ConnectionOptions,
    output,
};

/// The exit code of a check that has found invalid records.
const HAS_INVALID: u8 = 3;

#[derive(Debug, Subcommand)]
pub(crate) enum SchemaAction {
    /// Add a version to a topic's schema, or change what the schema does.
    ///
    /// A topic keeps its last 8 versions, and a payload is valid if one of them fits. Options that
    /// are left out stay as they are.
    Set(SetArguments),
    /// List the topics that have a schema, one per line.
    List,
    /// Print the versions of a topic's schema, and the files of the newest.
    Show {
        /// The Kafka topic.
        topic: String,
    },
    /// Remove a topic's schema. Its records and its dead letters stay.
    Remove {
        /// The Kafka topic.
        topic: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Try a topic's newest records against a schema, or against the topic's own.
    Check(CheckArguments),
}

#[derive(Debug, Args)]
pub(crate) struct SetArguments {
    /// The Kafka topic.
    topic: String,
    #[command(flatten)]
    source: SourceArguments,
    /// Add the file to the registry as TOPIC-value, which gives it an id.
    #[arg(long, requires = "file")]
    register: bool,
    /// Check MQTT publishes: `count` invalid ones, move them to TOPIC.invalid with `dead-letter`, or
    /// `reject` them, which an MQTT 3 device may answer by resending for ever [at first: off].
    #[arg(long, value_name = "ACTION", value_parser = on_invalid)]
    on_invalid: Option<OnInvalid>,
    /// Give Kafka readers the registry's prefix, and MQTT readers the bare payload. This needs an
    /// id, and implies `--on-invalid dead-letter` unless that is `reject`.
    #[arg(long)]
    frame: bool,
    /// Stop framing new records.
    #[arg(long, conflicts_with = "frame")]
    no_frame: bool,
    /// Keep only the newest version, so that the older ones admit no more payloads.
    #[arg(long)]
    drop_older: bool,
}

#[derive(Debug, Args)]
pub(crate) struct CheckArguments {
    /// The Kafka topic.
    topic: String,
    #[command(flatten)]
    source: SourceArguments,
    /// The number of records to try.
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=CHECKED_RECORDS_MAX))]
    limit: u64,
}

pub(super) fn on_invalid(text: &str) -> Result<OnInvalid, &'static str> {
    serde_json::from_value(text.into()).map_err(|_| "expected off, count, dead-letter or reject")
}

fn optional(text: Option<&str>) -> String {
    text.map_or_else(|| "-".to_owned(), escape::value)
}

fn line(schema: &SchemaInfo) -> String {
    let format = match schema.format {
        SchemaFormat::Protobuf => "protobuf",
        SchemaFormat::Avro => "avro",
        SchemaFormat::Json => "json",
    };
    let newest = schema.versions.first();
    format!(
        "topic={} format={format} version={} id={} on_invalid={} frame={}",
        escape::value(&schema.topic),
        number(newest.map(|newest| newest.version)),
        number(newest.and_then(|newest| newest.id)),
        schema.on_invalid.name(),
        schema.frame,
    )
}

fn version_line(version: &SchemaVersion) -> String {
    format!(
        "version={} id={} subject={} message={}",
        version.version,
        number(version.id),
        optional(version.subject.as_deref()),
        optional(version.message.as_deref()),
    )
}

fn show(options: &ConnectionOptions, schema: &SchemaInfo) -> Result<ExitCode, CommandError> {
    if options.json {
        return output::show(options, schema, |_| Vec::new());
    }
    let mut lines = vec![line(schema)];
    lines.extend(schema.versions.iter().map(version_line));
    let mut lines = output::laid_out(lines);
    for file in schema
        .versions
        .iter()
        .take(1)
        .flat_map(|newest| &newest.files)
    {
        lines.push(format!("\n{}:", escape::line(&file.name)));
        let text = file.text.replace('\t', "    ");
        lines.extend(text.lines().map(|line| format!("  {}", escape::line(line))));
    }
    output::show_verbatim(&lines)
}

fn checked_lines(result: &SchemaChecked) -> Vec<String> {
    let examples = result.examples.iter().map(|record| {
        format!(
            "partition={} offset={} mqtt_topic={} client_id={} error={}",
            record.partition,
            record.offset,
            optional(record.mqtt_topic.as_deref()),
            optional(record.client_id.as_deref()),
            escape::value(&record.error),
        )
    });
    let SchemaChecked {
        checked,
        invalid,
        complete,
        ..
    } = result;
    let total = format!("checked={checked} invalid={invalid} complete={complete}");
    examples.chain([total]).collect()
}

impl SetArguments {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let body = SetSchema {
            topic: self.topic.clone(),
            source: self.source.read()?,
            register: self.register,
            on_invalid: self.on_invalid,
            frame: (self.frame || self.no_frame).then_some(self.frame),
            drop_older: self.drop_older,
        };
        let schema: SchemaInfo = Client::new(options)?.post("/api/v1/schemas/set", &body)?;
        for warning in &schema.warnings {
            output::warn(warning);
        }
        output::show(options, &schema, |schema| {
            vec![format!("set {}", line(schema))]
        })
    }
}

impl CheckArguments {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let body = CheckSchema {
            topic: self.topic.clone(),
            source: self.source.read()?,
            limit: self.limit,
        };
        let result: SchemaChecked = Client::new(options)?.post("/api/v1/schemas/check", &body)?;
        for warning in &result.warnings {
            output::warn(warning);
        }
        output::show(options, &result, checked_lines)?;
        if let Some(missing) = result.unavailable.first() {
            let reason = format!(
                "partition {} was not checked: {}",
                missing.partition, missing.error
            );
            return Err(CommandError::rejected(reason));
        }
        Ok(match result.invalid {
            0 => ExitCode::SUCCESS,
            _ => ExitCode::from(HAS_INVALID),
        })
    }
}

impl Action for SchemaAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match self {
            Self::Set(arguments) => arguments.run(options),
            Self::Check(arguments) => arguments.run(options),
            Self::List => {
                let all: Vec<SchemaInfo> = Client::new(options)?.get("/api/v1/schemas")?;
                output::note_if_empty(options, &all, "no topic has a schema");
                output::show(options, &all, |all| all.iter().map(line).collect())
            }
            Self::Show { topic } => {
                let query = json!({ "topic": topic });
                show(
                    options,
                    &Client::new(options)?.query("/api/v1/schemas/show", &query)?,
                )
            }
            Self::Remove {
                topic,
                confirmation,
            } => {
                let client = Client::new(options)?;
                if confirmation.is_needed() {
                    confirm::ask(&format!(
                        "This removes every version of the schema of {topic}. New messages are \
                         then neither checked nor framed."
                    ))?;
                }
                let body = json!({ "topic": topic });
                let gone: SchemaInfo = client.post("/api/v1/schemas/remove", &body)?;
                output::show(options, &gone, |gone| {
                    vec![format!("removed {}", line(gone))]
                })
            }
        }
    }
}
