//! `mainstem link rewind` makes an MQTT link send its outbound records again.

use std::process::ExitCode;

use clap::Args;
use mainstem_admin_types::{
    links::{RewindLink, Rewound},
    operator::Origin,
};
use mainstem_process::escape;

use super::{
    CommandError,
    client::Client,
    confirm::{self, Confirmation},
    listing::time,
    options::ConnectionOptions,
    origin, output,
};

#[derive(Debug, Args)]
pub(crate) struct RewindArguments {
    /// The link.
    name: String,
    /// The first record to send again: earliest, an age such as 2h, or a time such as 2026-01-31T08:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = time_ms)]
    to: i64,
    /// Change nothing, and print what would be sent and skipped.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

fn time_ms(text: &str) -> Result<i64, &'static str> {
    match origin::parse(text) {
        Ok(Origin::Earliest) => Ok(0),
        Ok(Origin::TimeMs(ms)) => Ok(ms),
        _ => Err("expected earliest, an age such as 2h, or a time such as 2026-01-31T08:00:00Z"),
    }
}

/// Returns the summary, in which `verb` says what the link does with the records, and the notes.
fn lines(rewound: &Rewound, verb: &str) -> Vec<String> {
    let counts = &rewound.counts;
    let name = escape::value(&rewound.name);
    let bound = if counts.uncounted > 0 {
        "at least "
    } else {
        ""
    };
    let records = output::counted(counts.records, "record");

    let mut summary = format!("link {name} {verb} {bound}{records} again");
    if counts.oldest_ms.is_some() {
        summary = format!("{summary}, from {} on", time(counts.oldest_ms));
    }

    let notes = rewound.notes.iter().map(|note| escape::line(note));
    [summary].into_iter().chain(notes).collect()
}

impl RewindArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        if !self.dry_run && self.confirmation.is_needed() {
            let preview = lines(&self.call(&client, true)?, "will send").join("; ");
            confirm::ask(&format!("The {preview}."))?;
        }

        let verb = if self.dry_run { "would send" } else { "sends" };
        let rewound = self.call(&client, self.dry_run)?;
        output::show(options, &rewound, |rewound| lines(rewound, verb))
    }

    fn call(&self, client: &Client, dry_run: bool) -> Result<Rewound, CommandError> {
        let body = RewindLink {
            name: self.name.clone(),
            to_ms: self.to,
            dry_run,
        };
        client.post("/api/v1/links/rewind", &body)
    }
}
