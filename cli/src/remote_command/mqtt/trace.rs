//! `mainstem mqtt trace`.

use std::{
    io::{self, Write},
    process::ExitCode,
    thread,
    time::Duration,
};

use clap::Args;
use mainstem_admin_types::mqtt::{
    Event, EventKind, TRACE_SECONDS_DEFAULT, TRACE_SECONDS_MAX, Trace, TraceList, TracePage,
    requests::{EventsQuery, OfTrace, StartTrace},
};
use mainstem_env::Env;
use mainstem_process::escape;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
};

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
/// The timeout of a request. A node waits half as long for the others.
const RESPONSE_WAIT: Duration = Duration::from_secs(20);
/// The time for which the ending command waits for the node to stop the trace.
const STOP_WAIT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct TraceArguments {
    /// The client id. It need not be connected.
    #[arg(required_unless_present = "list")]
    client_id: Option<String>,
    /// List the running traces, and the ended ones whose packets are still kept.
    #[arg(long, conflicts_with_all = ["client_id", "seconds"])]
    list: bool,
    /// The duration of the trace, such as 5m, and at most 1h. A number counts seconds.
    #[arg(
        long = "for",
        value_name = "DURATION",
        default_value_t = TRACE_SECONDS_DEFAULT,
        value_parser = parse_length,
    )]
    seconds: u32,
}

/// The signals that end the command. They are caught, because the trace would otherwise go on.
struct Interruptions {
    interrupt: Signal,
    terminate: Signal,
}

impl Interruptions {
    fn catch() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for a signal, and returns the exit code that a shell reports for it.
    async fn next(&mut self) -> ExitCode {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => ExitCode::from(130),
            _ = self.terminate.recv() => ExitCode::from(143),
        }
    }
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

/// Runs `work` on a thread, so that neither a hung node nor a full pipe holds up the caller.
fn in_background<T, F>(
    client: &Client,
    work: F,
) -> impl Future<Output = Result<T, CommandError>> + use<T, F>
where
    T: Send + 'static,
    F: FnOnce(&Client) -> Result<T, CommandError> + Send + 'static,
{
    let (sender, receiver) = oneshot::channel();
    let started = client.duplicate().and_then(|client| {
        thread::Builder::new()
            .spawn(move || drop(sender.send(work(&client))))
            .map_err(CommandError::Runtime)
    });
    async move {
        started?;
        receiver.await.map_err(CommandError::rejected)?
    }
}

fn stop(client: &Client, id: String) {
    let stopping = in_background(client, |client| {
        client.post::<OfTrace>("/api/v1/mqtt/traces/stop", &OfTrace { id })
    });
    let answer = client.block_on(async { Env::real().timeout(STOP_WAIT, stopping).await });

    // Any other failure has ended the reads too, and is reported for them.
    if answer.is_err() {
        output::warn("the node does not answer, so the trace may go on until its time is over");
    }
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
        let TracePage { page, dropped } = client.look_up("/api/v1/mqtt/traces/events", &query)?;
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
        thread::sleep(READ_PAUSE);
    }
}

fn list(client: &Client, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let traces: TraceList = client.get("/api/v1/mqtt/traces")?;
    warn_of(traces.unreachable.clone(), &mut Vec::new());
    if traces.items.is_empty() && !options.json {
        eprintln!("mainstem: no traces; start one with `mainstem mqtt trace CLIENT_ID`");
    }

    output::show(options, &traces, |traces| {
        let lines = traces.items.iter().map(|trace| {
            format!(
                "client_id={} recording={} ends_at={} id={}",
                escape::value(&trace.client_id),
                trace.remaining_ms > 0,
                time(Some(trace.ends_at_ms)),
                escape::value(&trace.id),
            )
        });
        lines.collect()
    })
}

impl TraceArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?.waiting(RESPONSE_WAIT);
        let Some(client_id) = self.client_id.clone() else {
            return list(&client, options);
        };

        let start = StartTrace {
            client_id,
            seconds: Some(self.seconds),
        };
        let trace: Trace = client.post("/api/v1/mqtt/traces/start", &start)?;
        let mut interruptions = client
            .block_on(async { Interruptions::catch() })
            .map_err(CommandError::Runtime)?;
        let client_id = escape::value(&trace.client_id);
        eprintln!("mainstem: tracing {client_id} for {} s", trace.seconds);

        let id = trace.id.clone();
        let is_json = options.json;
        let following = in_background(&client, move |client| {
            listing::print(|out| follow(client, trace, is_json, out))
        });
        let outcome = client.block_on(async {
            tokio::select! {
                biased;
                code = interruptions.next() => Ok(code),
                printed = following => printed,
            }
        });

        stop(&client, id);
        outcome
    }
}
