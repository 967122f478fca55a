//! Routes around nodes that half work: their heartbeats pass, but their work does not.
//!
//! ```text
//!   every node: Probes ── Report ──> controller: Judge ── SetSideline ──> metadata
//!                 │  <── the answers of its peers, and the image ───────────┘
//!                 └──> Standing: whether this node sends its clients away
//! ```
//!
//! A judgement decides only where segments are opened and where clients connect. So a wrong one
//! costs a move, and never a record.
//!
//! A probe carries its sender's report, and a node relays to the controller the reports of nodes
//! that cannot reach it. The answer has the responder's image version, whether the prober is
//! sidelined in that image, and whether the responder has a controller. So a node whose own
//! metadata is outdated still learns that it must send its clients away.

mod choice;
mod full_lines;
mod judge;
mod meter;
mod probes;
mod standing;
#[cfg(test)]
mod tests;

use std::time::Duration;

use mainstem_metadata::{Broker, Image, Sideline};

pub(crate) use self::{
    judge::{Judge, Quorum},
    meter::Meter,
    probes::{Outcome, Probes, ROUND},
    standing::{OwnState, Standing, Unable, Verdict},
};
use crate::wire::Report;

/// The factor by which a slow disk is slower than those of its peers.
const SLOW_FACTOR: u32 = 10;
/// The least value of [`patience`].
const PATIENCE_MIN: Duration = Duration::from_secs(3);

/// Returns the time after which a silent node counts as absent. The other waits for the network
/// derive from it, so that a longer `broker.session.timeout.ms` lengthens them too.
pub(crate) fn patience(session_timeout: Duration) -> Duration {
    session_timeout.max(PATIENCE_MIN)
}

/// Returns whether a node has clients, and is not on its way out of the cluster.
fn serves_clients(node: &Broker) -> bool {
    (node.roles.broker || node.roles.gateway) && !node.lost && !node.draining
}

/// Compares a broker's disk with the median of the other available brokers' disks, and returns the
/// evidence if it is slow. A peer that reports no time counts as slow itself, unless the broker
/// cannot reach that peer to ask for one.
fn slow_disk<'a>(
    image: &Image,
    own: &Report,
    report_of: impl Fn(&Broker) -> Option<&'a Report>,
) -> Option<Sideline> {
    if !own.is_slow {
        return None;
    }
    let sync_ms = own.sync_ms?;

    let mut times: Vec<u32> = image
        .brokers
        .values()
        .filter(|peer| peer.is_available() && peer.id != own.member.broker)
        .filter(|peer| !own.stuck.contains(&peer.id))
        .map(|peer| report_of(peer).and_then(|report| report.sync_ms))
        .map(|time| time.unwrap_or(u32::MAX))
        .collect();
    times.sort_unstable();

    let peers_sync_ms = *times.get(times.len() / 2)?;
    (peers_sync_ms <= sync_ms / SLOW_FACTOR).then_some(Sideline::SlowDisk {
        sync_ms,
        peers_sync_ms,
    })
}
