//! `mainstem mqtt publish`.

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use clap::Args;
use mainstem_admin_types::{
    common::Binary,
    mqtt::{
        Properties, PublishReport, Recipients,
        payloads::{NewMessage, NewPayload},
    },
};
use mainstem_process::{escape, settings::path};

use crate::remote_command::{
    CommandError, client::Client, input, listing, options::ConnectionOptions, output,
};

#[derive(Debug, Args)]
pub(crate) struct PublishArguments {
    /// The topic name.
    topic: String,
    #[command(flatten)]
    payload: Payload,
    /// Take the payload as JSON, and encode it by the topic's newest schema.
    #[arg(long)]
    encode: bool,
    /// The quality of service. Offline sessions get only 1 and 2.
    #[arg(long, short, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
    qos: u8,
    /// Make it the retained message of its topic.
    #[arg(long, short)]
    retain: bool,
    /// The Message Expiry Interval, such as 10m. A number counts seconds.
    #[arg(long, value_name = "DURATION", value_parser = crate::units::seconds::<u32>)]
    expiry: Option<u32>,
    /// The Content Type.
    #[arg(long, value_name = "TEXT")]
    content_type: Option<String>,
    /// The Response Topic.
    #[arg(long, value_name = "TOPIC")]
    response_topic: Option<String>,
    /// The Correlation Data.
    #[arg(long, value_name = "TEXT")]
    correlation_data: Option<OsString>,
    /// A User Property. May be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = input::name_and_value)]
    user_property: Vec<(String, String)>,
    /// Set the Payload Format Indicator, which says that the payload is UTF-8.
    #[arg(long)]
    utf8: bool,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Payload {
    /// The payload.
    #[arg(long, short, value_name = "TEXT", allow_hyphen_values = true)]
    message: Option<OsString>,
    /// Read the payload from this file.
    #[arg(long, short, value_parser = path())]
    file: Option<PathBuf>,
    /// Read the payload from standard input.
    #[arg(long, short)]
    stdin: bool,
}

fn has_any(recipients: &Recipients) -> bool {
    recipients.online + recipients.offline > 0
}

fn recipients_line(recipients: &Recipients) -> String {
    let bound = if recipients.complete { "" } else { "at least " };
    let online = recipients.online;
    let offline = output::counted(recipients.offline, "offline session");
    let mut clauses = vec![format!("{bound}{online} online and {offline} will get it")];
    clauses.extend_from_slice(&recipients.reasons);
    escape::line(&clauses.join("; "))
}

impl PublishArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;

        let of_argument = |argument: &OsString| Binary::of(argument.as_encoded_bytes());
        let payload = match &self.payload.message {
            Some(text) => of_argument(text),
            None => Binary::of(&input::payload(self.payload.file.as_deref())?),
        };
        let payload = match payload {
            Binary::Text(json) if self.encode => NewPayload::Encode(json),
            Binary::Text(text) => NewPayload::Text(text),
            Binary::Base64(_) if self.encode => {
                return Err(CommandError::Usage(
                    "--encode needs JSON in UTF-8".to_owned(),
                ));
            }
            Binary::Base64(text) => NewPayload::Base64(text),
        };

        let message = NewMessage {
            topic: self.topic.clone(),
            payload,
            qos: self.qos,
            retain: self.retain,
            properties: Properties {
                payload_format: self.utf8.then_some(1),
                expiry_seconds: self.expiry,
                content_type: self.content_type.clone(),
                response_topic: self.response_topic.clone(),
                correlation_data: self.correlation_data.as_ref().map(of_argument),
                user_properties: self.user_property.clone(),
            },
        };

        let report: PublishReport =
            client.post("/api/v1/mqtt/publish?recipients=true", &message)?;
        let code = output::show(
            options,
            &report,
            |PublishReport {
                 published,
                 recipients,
             }| {
                let bytes = output::counted(published.payload_bytes, "byte");
                let topic = escape::value(&published.topic);
                let mut lines = vec![format!("published {bytes} to {topic}")];
                let shown = recipients
                    .as_ref()
                    .filter(|found| output::has_tables() && has_any(found));
                lines.extend(shown.map(recipients_line));
                lines
            },
        )?;

        if let Some(warning) = &report.published.warning {
            output::warn(warning);
        }
        if let Some(recipients) = report.recipients {
            self.warn_of(recipients);
        }
        Ok(code)
    }

    fn warn_of(&self, recipients: Recipients) {
        if !has_any(&recipients) {
            let finding = if recipients.complete {
                "no MQTT session will get this message"
            } else {
                "the count is incomplete, and found no MQTT session that will get this message"
            };
            let mut clauses = vec![finding.to_owned()];
            clauses.extend(recipients.reasons);
            if self.retain {
                clauses.push("--retain still takes effect for later subscribers".to_owned());
            }
            output::warn(&clauses.join("; "));
        }
        listing::warn_of(recipients.unreachable, &mut Vec::new());
    }
}
