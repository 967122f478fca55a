//! `mainstem mqtt tree`.

use std::{collections::BTreeMap, ops::ControlFlow, process::ExitCode};

use clap::Args;
use mainstem_admin_types::operator::Summary;
use mainstem_process::escape;
use serde_json::{Value, json};

use super::Reading;
use crate::remote_command::{
    CommandError,
    client::Client,
    decoding, listing,
    options::ConnectionOptions,
    output,
    parts::{self, WantedParts},
};

/// The memory limit for collected topics. The command stops at the page that exceeds the limit.
const BYTES_MAX: usize = 256 << 20;
/// An upper bound on the memory of one topic, excluding the name.
const TOPIC_BYTES: usize = 2 << 10;

#[derive(Debug, Args)]
pub(crate) struct TreeArguments {
    /// An MQTT topic filter. Needs the rights of a subscriber.
    #[arg(default_value = "#")]
    filter: String,
    #[command(flatten)]
    reading: Reading,
}

fn line(summary: &Summary) -> String {
    let decoded = summary.decoded.as_ref().map(|payload| &payload.json);
    let value = match decoded.or(summary.value.as_ref()) {
        Some(value) if value.truncated => listing::binary("value", &value.content) + "...",
        Some(value) => listing::binary("value", &value.content),
        None => "value=null".to_owned(),
    };
    let time = listing::time(Some(summary.last_ms).filter(|ms| *ms >= 0));
    let topic = escape::value(&summary.name);
    let count = summary.count;
    format!("topic={topic} count={count} last={time} {value}")
}

impl TreeArguments {
    pub(in crate::remote_command) fn run(
        &self,
        options: &ConnectionOptions,
    ) -> Result<ExitCode, CommandError> {
        let client = Client::for_reads(options)?;
        let query = json!({ "filter": self.filter });

        let mut topics = BTreeMap::<String, Summary>::new();
        let mut bytes = 0;
        let each =
            |summaries: Vec<Summary>, _: &mut Value| -> Result<ControlFlow<()>, CommandError> {
                for mut summary in summaries {
                    match topics.get_mut(&summary.name) {
                        Some(old) if old.last_ms > summary.last_ms => old.count += summary.count,
                        Some(old) => {
                            summary.count += old.count;
                            *old = summary;
                        }
                        None => {
                            bytes += TOPIC_BYTES + 2 * summary.name.len();
                            topics.insert(summary.name.clone(), summary);
                        }
                    }
                }

                if bytes > BYTES_MAX {
                    let text = "the result is incomplete: too many topics; give a narrower filter";
                    return Err(CommandError::rejected(text));
                }
                Ok(ControlFlow::Continue(()))
            };
        let parts = WantedParts::new(Some(parts::ALL));
        let read = self.reading.summaries(&client, &parts, query, each);

        let mut topics: Vec<_> = topics.into_values().collect();
        if !options.json {
            for topic in &mut topics {
                decoding::mark_or_remove_guess(&mut topic.decoded);
            }
        }

        if topics.is_empty() && read.is_ok() {
            eprintln!("mainstem: no stored message matches; try `mainstem mqtt publish`");
        }
        read.and(output::show_lines(options, &topics, line))
    }
}
