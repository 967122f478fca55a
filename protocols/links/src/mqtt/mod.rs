//! MQTT links, in version 5 or 3.1.1.
//!
//! ```text
//!   frames.rs         bytes to packets, within a limit    outbound.rs  publishes, and what follows from answers
//!   login.rs          the address, and CONNECT            window.rs    the order within each topic
//!   subscriptions.rs  `--in` at the remote                flights.rs   packet ids and deadlines
//!   connection.rs     the loop of one connection          throttle.rs  the rate that the remote takes
//!   inbound.rs        storing what the remote sends       encode.rs    topics and properties
//!   two_way.rs        echoes and crossing messages        aliases.rs   topic aliases
//!   conflicts.rs      whose retained message stays
//! ```

mod aliases;
mod conflicts;
mod connection;
mod encode;
mod flights;
mod frames;
mod inbound;
mod login;
mod outbound;
mod subscriptions;
mod throttle;
mod two_way;
mod window;

use std::{sync::Arc, time::Duration};

use tokio::sync::mpsc;

pub use self::frames::fuzz;
pub(crate) use self::login::probe;
use self::{
    conflicts::Restored,
    connection::Connection,
    login::{Login, Session},
    outbound::Caution,
    two_way::{Contests, Echoes},
};
use crate::{failure::Failure, running::Running};

/// The interval at which a link that is at a later address tries its first one.
const RETURN_EVERY: Duration = Duration::from_secs(10);

/// The state that a link keeps between its connections.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    caution: Caution,
    echoes: Echoes,
    restored: Arc<Restored>,
    /// The connections in a row that the remote has closed at a SUBSCRIBE.
    subscribe_closes: u32,
}

/// One attempt, until it fails. It may move from a later address to the first one.
pub(crate) async fn run(link: &Running, memory: &mut Memory) -> Failure {
    let login = Login::of_link(link);
    let mut next = Box::pin(login.at_any()).await;
    loop {
        match next {
            Ok(session) => next = Box::pin(serve(link, &login, session, memory)).await,
            Err(failure) => return failure,
        }
        link.outbox.rewind();
    }
}

/// Runs one connection until it fails, or until the link has a session at its first address.
async fn serve(
    link: &Running,
    login: &Login<'_>,
    session: Session,
    memory: &mut Memory,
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
    let (arrived, arrivals) = mpsc::channel(inbound::QUEUE_MAX);
    let (stored, receipts) = mpsc::channel(inbound::QUEUE_MAX);
    let contests = Contests::default();
    let restored = memory.restored.clone();
    let mut connection = Connection::new(link, session, memory, &contests, arrived, receipts);
    let ended = tokio::select! {
        biased;
        Err(failure) = connection.run() => Err(failure),
        failure = inbound::store(link, &contests, &restored, arrivals, stored) => Err(failure),
        session = returned, if is_at_standby => Ok(session),
    };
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
