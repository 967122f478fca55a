//! `mainstem mqtt trace`.

use std::{io::Write, process::ExitCode, time::Duration};

use clap::Args;
use mainstem_admin_api::mqtt::requests::{EventsQuery, OfTrace, StartTrace};
use mainstem_broker::mqtt_api::{
    Event, EventKind, TRACE_SECONDS_DEFAULT, TRACE_SECONDS_MAX, Trace, TracePage,
};
use mainstem_process::escape;

use crate::remote_command::{
    CommandError,
    client::Client,
    listing::{self, binary, time, warn_of},
    options::ConnectionOptions,
    output,
};
use crate::units;

/// The interval between reads of the trace's events.
const READ_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(crate) struct TraceArguments {
    /// The client id. It need not be connected.
    client_id: String,
    /// The duration of the trace, such as 5m, and at most 1h. A number counts seconds.
    #[arg(
        long = "for",
        value_name = "DURATION",
        default_value_t = TRACE_SECONDS_DEFAULT,
        value_parser = parse_length,
    )]
    seconds: u32,
}

fn parse_length(text: &str) -> Result<u32, String> {
    let seconds = units::seconds(text)?;
    if (1..=TRACE_SECONDS_MAX).contains(&seconds) {
        Ok(seconds)
    } else {
        Err(format!("expected 1 to {TRACE_SECONDS_MAX} seconds"))
    }
}

fn line(event: &Event) -> String {
    let kind = match event.kind {
        EventKind::Received => "received",
        EventKind::Sent => "sent",
        EventKind::Unsent => "unsent",
        EventKind::Closed => "closed",
    };
    let pair = |(name, value): &(String, String)| {
        format!("{}={}", escape::line(name), escape::value(value))
    };

    let at = time(Some(event.time_ms));
    let node = event.node;
    let address = event.address;
    let mut words = vec![format!("{at} node={node} address={address} {kind}")];
    words.extend(event.packet.as_deref().map(escape::line));
    words.extend(event.fields.iter().map(pair));
    if let Some(message) = &event.message {
        words.push(format!("topic={}", escape::value(&message.topic)));
        words.extend(message.properties.iter().map(pair));
        words.push(format!("payload_bytes={}", message.payload_bytes));
        if let Some(payload) = &message.payload {
            words.push(binary("payload", payload));
        }
    }
    words.join(" ")
}

/// Prints the events until the trace ends.
fn follow(
    client: &Client,
    trace: Trace,
    is_json: bool,
    out: &mut dyn Write,
) -> Result<(), CommandError> {
    let mut unreachable = Vec::new();
    warn_of(trace.unreachable, &mut unreachable);
    let mut query = EventsQuery {
        id: trace.id,
        cursor: None,
    };

    loop {
        let TracePage { page, dropped } = client.look_up("/mqtt/traces/events", &query)?;
        warn_of(page.unreachable, &mut unreachable);
        if dropped > 0 {
            let events = output::counted(dropped as usize, "event");
            output::warn(&format!("dropped {events}: the buffer was full"));
        }

        for event in &page.items {
            let text = if is_json {
                listing::json(event)?
            } else {
                line(event)
            };
            writeln!(out, "{text}").map_err(CommandError::Output)?;
        }
        out.flush().map_err(CommandError::Output)?;

        query.cursor = page.next;
        if query.cursor.is_none() {
            return Ok(());
        }
        std::thread::sleep(READ_PAUSE);
    }
}

impl TraceArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let start = StartTrace {
            client_id: self.client_id.clone(),
            seconds: Some(self.seconds),
        };
        let trace: Trace = client.post("/mqtt/traces/start", &start)?;
        let client_id = escape::value(&trace.client_id);
        eprintln!("mainstem: tracing {client_id} for {} s", trace.seconds);
        let id = trace.id.clone();
        let code = listing::print(|out| follow(&client, trace, options.json, out))?;
        // A failure is ignored, because the nodes remove a trace that nobody reads.
        let _ = client.post::<OfTrace>("/mqtt/traces/stop", &OfTrace { id });
        Ok(code)
    }
}
