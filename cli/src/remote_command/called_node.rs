//! Chooses the node that a command calls, and names that node in a deletion.
//!
//! A request that got no response may have taken effect, and a trace or a job exists only at the
//! node that started it. So no request moves on to another address. The command finds a ready node
//! before its first request, and then stays with that node.

use std::{
    sync::{Once, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use hyper::{Request, StatusCode, Uri};
use mainstem_env::Env;
use mainstem_http_client::{Limits, Server};
use mainstem_process::escape;

use super::{job, output};

/// The limits of the request that finds out whether a node is ready.
const PROBE_LIMITS: Limits = Limits {
    response_bytes_max: 1 << 20,
    wait_max: Duration::from_secs(3),
};
/// The endings of the routes that delete something.
const DELETIONS: [&str; 6] = [
    "/delete",
    "/delete-matching",
    "/remove",
    "/cancel",
    "/retire",
    "/revoke",
];

/// The node that this process has called first.
static CALLED: OnceLock<Server> = OnceLock::new();

/// Returns the first node that is ready, or else the first that responds at all, or else `first`.
/// A single node is not probed.
pub(super) async fn choose(first: &Server, alternatives: &[Server]) -> Server {
    if alternatives.is_empty() {
        CALLED.get_or_init(|| first.clone());
        return first.clone();
    }
    if let Some(called) = CALLED.get() {
        return called.clone();
    }

    let mut chosen = None;
    for server in std::iter::once(first).chain(alternatives) {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = Uri::from_static("/readyz");
        let fault = match server.send(&Env::real(), request, PROBE_LIMITS).await {
            Ok(response) if response.status() == StatusCode::OK => {
                chosen = Some(server);
                break;
            }
            Ok(response) => {
                chosen.get_or_insert(server);
                format!("status {}", response.status())
            }
            Err(error) => error.to_string(),
        };
        output::warn(&format!("{} is not ready: {fault}", address(server)));
    }

    CALLED
        .get_or_init(|| chosen.unwrap_or(first).clone())
        .clone()
}

fn address(server: &Server) -> String {
    let port = server.addresses.first().map_or(0, |socket| socket.port());
    format!("{}:{port}", server.host)
}

/// Prints the address of the called node on standard error, once in a process. A background job
/// stays silent if the terminal would stop the job for that line.
pub(super) fn announce() {
    static ANNOUNCED: Once = Once::new();
    if let Some(address) = CALLED.get().map(address)
        && !job::is_stopped_by_output()
    {
        ANNOUNCED.call_once(|| eprintln!("mainstem: cluster at {}", escape::line(&address)));
    }
}

/// Announces the called node if the route `path` deletes something.
pub(super) fn announce_deletion(path: &str) {
    if DELETIONS.iter().any(|ending| path.ends_with(ending)) {
        announce();
    }
}
