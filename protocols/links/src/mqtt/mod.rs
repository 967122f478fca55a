//! MQTT links, in version 5 or 3.1.1.
//!
//! ```text
//!   frames.rs      bytes to packets, within a limit      outbound.rs  publishes and their acknowledgements
//!   login.rs       CONNECT and the subscriptions         inbound.rs   storing what the remote sends
//!   connection.rs  the loop of one connection
//! ```

mod connection;
mod frames;
mod inbound;
mod login;
mod outbound;

use tokio::sync::mpsc;

use self::connection::Connection;
pub use self::frames::fuzz;
pub(crate) use self::{login::probe, outbound::Caution};
use crate::{failure::Failure, running::Running};

/// One connection, until it fails.
pub(crate) async fn run(link: &Running, caution: &mut Caution) -> Failure {
    let packet_bytes_max = link.broker.core().config.mqtt.packet_bytes_max;
    let session = match Box::pin(login::log_in(&link.remote, packet_bytes_max)).await {
        Ok(session) => session,
        Err(failure) => return failure,
    };
    let (arrived, arrivals) = mpsc::channel(inbound::QUEUE_MAX);
    let (stored, receipts) = mpsc::channel(inbound::QUEUE_MAX);
    let mut connection = Connection::new(link, session, caution, arrived, receipts);
    let failure = tokio::select! {
        biased;
        Err(failure) = connection.run() => failure,
        failure = inbound::store(link, arrivals, stored) => failure,
    };
    connection.finish().await;
    failure
}

/// The other side's name for a topic that begins with `from`. A filter such as `a/#` also matches `a`.
pub(crate) fn rename(topic: &str, from: &str, to: &str) -> String {
    match topic.strip_prefix(from) {
        Some(rest) => format!("{to}{rest}"),
        None => to.strip_suffix('/').unwrap_or(to).to_owned(),
    }
}
