//! MQTT links, in version 5 or 3.1.1.
//!
//! ```text
//!   frames.rs         bytes to packets, within a limit    outbound.rs  publishes, and what follows from answers
//!   login.rs          the address, and CONNECT            window/      the order within each topic
//!   subscriptions.rs  `--in` at the remote                flights.rs   packet ids and deadlines
//!   connection.rs     the loop of one connection          throttle.rs  the rate that the remote takes
//!   inbound.rs        storing what the remote sends       encode.rs    topics and properties
//!   two_way.rs        echoes and crossing messages        aliases.rs   topic aliases
//!   conflicts.rs      whose retained message stays        overwritten.rs  values to store again
//!   client.rs         an ordinary client, which is no link  lanes.rs  the rate that applies to a message
//!   unfit.rs          inbound messages that this cluster rejects
//!   report.rs         the link's own state, for a Mainstem remote
//!   clocks.rs         the clocks of a Mainstem remote, and the times of its messages
//!   response_topic.rs  the topic of a reply, on the other side
//!   oversized.rs      the sizes at which the remote closes the connection
//!   attempts.rs       the pace of logins, and the hosts that reject user properties
//!   local_state.rs    `--local-state-topic`
//! ```

mod aliases;
mod attempts;
pub(crate) mod client;
mod clocks;
mod conflicts;
mod connection;
mod encode;
mod flights;
mod frames;
mod inbound;
mod lanes;
pub(crate) mod local_state;
mod login;
mod outbound;
mod oversized;
mod overwritten;
mod report;
mod response_topic;
mod subscriptions;
mod throttle;
mod two_way;
mod unfit;
mod window;

use std::time::Duration;

use tokio::sync::mpsc;

pub use self::frames::fuzz;
pub(crate) use self::{
    attempts::Attempts,
    conflicts::Conflicts,
    login::probe,
    overwritten::SiteValues,
    unfit::{keep_newer_value, store_again},
};
use self::{
    clocks::ClockExchange,
    connection::Connection,
    login::{Login, Session},
    outbound::SendLimits,
    two_way::{Contests, Echoes},
};
use crate::{failure::Failure, restores, running::Running};

/// The interval at which a link at a standby address tries the first address.
const RETURN_EVERY: Duration = Duration::from_secs(10);

/// The state that a link keeps across reconnects.
#[derive(Debug, Default)]
pub(crate) struct ReconnectState {
    limits: SendLimits,
    echoes: Echoes,
    /// The connections in a row that the remote has closed at a SUBSCRIBE.
    subscribe_closes: u32,
}

/// Runs one attempt until a failure. The attempt may move from a standby address to the first
/// address.
pub(crate) async fn run(link: &Running, memory: &mut ReconnectState) -> Failure {
    let login = Login::of_link(link);
    let mut next = Box::pin(login.at_any()).await;
    loop {
        match next {
            Ok(session) => next = Box::pin(serve(link, &login, session, memory)).await,
            Err(failure) => return failure,
        }
        link.outbox.rewind();
        if next.is_ok() {
            link.note_denial(None);
        }
    }
}

/// Runs one connection until a failure, or until the link has a session at the first address.
async fn serve(
    link: &Running,
    login: &Login<'_>,
    session: Session,
    memory: &mut ReconnectState,
) -> Result<Session, Failure> {
    let is_at_standby = session.place > 0 && !link.remote.spec.round_robin;
    let returned = async {
        loop {
            link.remote.env.sleep(RETURN_EVERY).await;
            if let Ok(session) = Box::pin(login.at(0)).await {
                return session;
            }
        }
    };

    link.remote.note_login(session.place);
    let address = &link.remote.hosts[session.place];
    link.note_session(address, session.terms.session_present);
    link.note_session_expiry(session.terms.session_expiry_s);
    let clocks = session
        .clock
        .map(|clock| ClockExchange::new(link, address, clock, session.run, session.took));
    if let Some(restored) = &session.restored {
        Box::pin(restores::meet(link, address, restored)).await?;
    }
    Box::pin(link.outbox.freshness.note_login(link.feeds.ends())).await;

    let (arrived, arrivals) = mpsc::channel(inbound::QUEUE_MAX);
    let (stored, receipts) = mpsc::channel(inbound::QUEUE_MAX);
    let contests = Contests::default();
    let mut connection =
        Connection::new(link, session, clocks, memory, &contests, arrived, receipts);
    let mut storing = Box::pin(inbound::store(link, &contests, arrivals, stored));
    let ended = tokio::select! {
        biased;
        Err(failure) = connection.run() => {
            // Each attempt of a blocked link would otherwise store the same inbound messages again.
            if failure.is_blocked {
                tokio::select! {
                    biased;
                    () = connection.await_receipts() => {}
                    _ = &mut storing => {}
                }
            }
            Err(failure)
        }
        failure = &mut storing => Err(failure),
        session = returned, if is_at_standby => Ok(session),
    };

    drop(storing);
    connection.finish().await;
    ended
}

/// The other side's name for a topic that begins with `from`. A filter such as `a/#` also matches `a`.
pub(crate) fn rename(topic: &str, from: &str, to: &str) -> String {
    match topic.strip_prefix(from) {
        Some(rest) => format!("{to}{rest}"),
        None => to.strip_suffix('/').unwrap_or(to).to_owned(),
    }
}
