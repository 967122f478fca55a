//! Writes logs to standard error, as human-readable text or as JSON lines.
//!
//! An event that a client caused is rate-limited (`limit`). Each event becomes one line in which
//! all text is escaped and bounded (`format`), and a dedicated thread writes the line (`writer`).
//! The last warnings also stay in memory (`recent`).

mod format;
mod limit;
mod recent;
#[cfg(test)]
mod tests;
mod writer;

use std::sync::{Arc, OnceLock};

use mainstem_broker_security::AUDIT_TARGET;
use mainstem_config::{Config, LogFormat};
use mainstem_env::{Clock, RealClock};
use tracing::{Event, Subscriber};
use tracing_subscriber::{EnvFilter, Layer, Registry, layer::Context, prelude::*, reload};

use self::{limit::Limiter, writer::LogWriter};

pub use self::recent::warnings;

static STDERR: OnceLock<LogWriter> = OnceLock::new();
/// Replaces the filter. Each call site caches the filter's verdict, so a disabled event takes no
/// lock.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// The manual's name for the MQTT engine in a filter.
const MQTT_ALIAS: &str = "mainstem_broker::mqtt";
/// The start of the names of the MQTT engine's crates.
const MQTT_CRATES: &str = "mainstem_broker_mqtt";

/// Turns events into lines.
struct LineLayer {
    format: LogFormat,
    limiter: Limiter,
    writer: LogWriter,
}

/// Installs the process's subscriber.
pub fn start(config: &Config) -> Result<(), String> {
    let (filter, handle) = reload::Layer::new(filter(config)?);
    FILTER.get_or_init(|| handle);
    let writer = LogWriter::start(std::io::stderr(), config.log_format)
        .map_err(|error| format!("failed to start the log writer: {error}"))?;
    let writer = STDERR.get_or_init(|| writer).clone();
    let lines = LineLayer::new(config.log_format, Arc::new(RealClock::new()), writer);
    tracing_subscriber::registry()
        .with(filter)
        .with(lines)
        .init();
    Ok(())
}

/// Applies a `dynamic` value of `mainstem.log.level`, or else the value in `config`.
pub fn set_level(config: &Config, dynamic: Option<&str>) -> Result<(), String> {
    let filter = dynamic.map_or_else(|| filter(config), dynamic_filter)?;
    let reloaded = FILTER.get().map_or(Ok(()), |handle| handle.reload(filter));
    reloaded.map_err(|error| error.to_string())
}

/// Builds the filter that decides which events are logged.
pub fn filter(config: &Config) -> Result<EnvFilter, String> {
    filter_of(&config.log_level)
}

/// The last directive for a target counts, so no admin request can switch the audit log off.
fn dynamic_filter(level: &str) -> Result<EnvFilter, String> {
    filter_of(&format!("{level},{AUDIT_TARGET}=info"))
}

fn filter_of(level: &str) -> Result<EnvFilter, String> {
    let directives = level.replace(MQTT_ALIAS, MQTT_CRATES);

    // openraft logs routine events as errors, although the caller handles each: a peer that has not
    // started yet, a membership change that waits for another, a call during shutdown. The metadata
    // service logs the real failures. An operator who wants openraft's lines must name openraft in
    // the filter. Audit events are written at every level.
    EnvFilter::try_new(format!(
        "openraft=off,openraft::replication=off,{AUDIT_TARGET}=info,{directives}"
    ))
    .map_err(|error| format!("mainstem.log.level '{level}': {error}"))
}

/// Waits briefly until all lines are written. Returns false if standard error is blocked, in which
/// case a direct write would not return.
pub fn flush() -> bool {
    STDERR.get().is_none_or(LogWriter::flush)
}

// === impl LineLayer ===

impl LineLayer {
    fn new(format: LogFormat, clock: Arc<dyn Clock>, writer: LogWriter) -> Self {
        Self {
            format,
            limiter: Limiter::new(clock),
            writer,
        }
    }
}

impl<S: Subscriber> Layer<S> for LineLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().target() == AUDIT_TARGET {
            self.writer.write(&format::audit(event));
        } else if let Some(suppressed) = self.limiter.admit(event) {
            recent::keep(event, suppressed);
            let line = format::event(self.format, event, suppressed);
            self.writer.write(&line);
        }
    }
}
