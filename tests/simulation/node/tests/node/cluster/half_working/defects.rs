//! The faults that leave a node half working, and random patterns of them.

use std::{fmt, time::Duration};

use mainstem_simulation::{Dice, HostId};

use crate::{node::CLUSTER_PORT, nodes::Nodes};

/// The largest packet that passes a link with a wrong MTU.
const MTU_BYTES: usize = 1400;
const THIN_BYTES_PER_SECOND: u32 = 128_000;
/// The time of each write and sync on a slow disk.
const DISK_LATENCY: Duration = Duration::from_millis(500);

/// The fault of one direction of a link.
#[derive(Clone, Copy, Debug)]
pub(in crate::cluster) enum LinkFault {
    Cut,
    /// A firewall drops the packets to the receiver's peer port.
    ClosedPort,
    WrongMtu,
    Thin,
}

#[derive(Clone, Copy)]
pub(in crate::cluster) enum Defect {
    /// The packets from the first host to the second have this fault.
    Link(HostId, HostId, LinkFault),
    SlowDisk(HostId),
}

/// The fault on every link from a sender to a receiver.
pub(super) fn one_way(fault: LinkFault, senders: &[HostId], receivers: &[HostId]) -> Vec<Defect> {
    let mut defects = Vec::new();
    for from in senders {
        let others = receivers.iter().filter(|to| *to != from);
        defects.extend(others.map(|to| Defect::Link(*from, *to, fault)));
    }
    defects
}

/// The fault on both directions of every link between two sides.
pub(super) fn both_ways(fault: LinkFault, one: &[HostId], other: &[HostId]) -> Vec<Defect> {
    [one_way(fault, one, other), one_way(fault, other, one)].concat()
}

/// Draws defects of each victim's disk and links. The other hosts work well with each other.
pub(in crate::cluster) fn draw(
    dice: &mut Dice,
    victims: &[HostId],
    hosts: &[HostId],
) -> Vec<Defect> {
    let mut pattern = Vec::new();
    for victim in victims {
        let mut defects = Vec::new();
        while defects.is_empty() {
            defects = draw_for(dice, *victim, hosts);
        }
        pattern.extend(defects);
    }
    pattern
}

fn draw_for(dice: &mut Dice, victim: HostId, hosts: &[HostId]) -> Vec<Defect> {
    use LinkFault::{Cut, Thin, WrongMtu};
    // A cut hides milder faults, so most victims have faults of one kind.
    let mixes: [&[LinkFault]; 6] = [
        &[],
        &[Cut],
        &[Cut],
        &[WrongMtu],
        &[WrongMtu],
        &[Cut, WrongMtu, Thin],
    ];
    let mix = mixes[dice.index(mixes.len())];
    if mix.is_empty() {
        return vec![Defect::SlowDisk(victim)];
    }
    let mut defects = Vec::new();
    for peer in hosts {
        let fault = mix[dice.index(mix.len())];
        defects.extend(match dice.below(6) {
            0 => one_way(fault, &[victim], &[*peer]),
            1 => one_way(fault, &[*peer], &[victim]),
            2 | 3 => both_ways(fault, &[victim], &[*peer]),
            _ => Vec::new(),
        });
    }
    if dice.one_in(8) {
        defects.push(Defect::SlowDisk(victim));
    }
    defects
}

// === impl Defect ===

impl Defect {
    /// Begins or ends the defect.
    pub(in crate::cluster) fn apply(self, nodes: &mut Nodes, begins: bool) {
        let net = nodes.world.net().clone();
        match self {
            Self::Link(from, to, LinkFault::Cut) if begins => net.cut(from, to),
            Self::Link(from, to, LinkFault::Cut) => net.heal(from, to),
            Self::Link(from, to, LinkFault::ClosedPort) if begins => {
                net.close_port(from, to, CLUSTER_PORT);
            }
            Self::Link(from, to, LinkFault::ClosedPort) => net.open_port(from, to, CLUSTER_PORT),
            Self::Link(from, to, LinkFault::WrongMtu) => {
                net.set_mtu(from, to, begins.then_some(MTU_BYTES));
            }
            Self::Link(from, to, LinkFault::Thin) => {
                net.set_bandwidth(from, to, begins.then_some(THIN_BYTES_PER_SECOND));
            }
            Self::SlowDisk(host) if begins => nodes.set_disk_latency(host, DISK_LATENCY),
            Self::SlowDisk(host) => nodes.set_disk_latency(host, Duration::ZERO),
        }
    }
}

impl fmt::Debug for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link(from, to, fault) => write!(f, "{fault:?} {}->{}", from.0, to.0),
            Self::SlowDisk(host) => write!(f, "SlowDisk {}", host.0),
        }
    }
}
