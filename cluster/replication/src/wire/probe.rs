//! Probes between nodes, which carry each node's report on its work.

use bytes::Bytes;
use mainstem_peers::{
    codec::{Input, Output},
    layout,
};
use mainstem_record::{BrokerId, Member};

use super::{
    WireError,
    fields::{Reader, Rest, Writer},
};

const PROBE: u8 = 1;
const ANSWER: u8 = 2;
const RATES: u8 = 3;

/// A node's observations of its own work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) member: Member,
    /// The nodes that do not answer this node's probes.
    pub(crate) stuck: Vec<BrokerId>,
    /// True if the node's disk is slow enough to hurt. The peers then time their disks too.
    pub(crate) is_slow: bool,
    /// The time that a synced write takes. `None` while the node does not time its disk.
    pub(crate) sync_ms: Option<u32>,
    /// The nodes that are not stuck, but whose answers or own probes arrive late.
    pub(crate) delayed: Vec<BrokerId>,
}

/// The message that a node sends to every broker and controller once a second.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Probe {
    /// The sender's report. A probe to the controller also has the reports of the nodes that cannot
    /// reach the controller.
    pub(crate) reports: Vec<Report>,
    /// Bytes that make the probe larger than a packet. The answer repeats them.
    pub(crate) padding: Bytes,
}

/// The answer to a probe, which tells a node with outdated metadata how it stands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProbeAnswer {
    /// The version of the responder's image.
    pub(crate) image: u64,
    /// True if the prober is sidelined in that image.
    pub(crate) is_sidelined: bool,
    /// True if a controller answers the responder's heartbeats.
    pub(crate) has_controller: bool,
    pub(crate) padding: Bytes,
}

/// The rates of a node's lines, which it sends to the controller while probes are delayed anywhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LineRates {
    /// The rate at which bytes have arrived from each peer, in the best of the last rounds.
    pub(crate) received: Vec<LineRate>,
    /// The result of the node's last trial, which shows what a line without delays can move.
    pub(crate) tried: Option<LineRate>,
}

/// The rate of the line to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LineRate {
    pub(crate) peer: BrokerId,
    pub(crate) bytes_per_second: u64,
}

layout! {
    struct LineRates { received, tried }
    struct LineRate { peer, bytes_per_second }
    struct Report { member, stuck, is_slow, sync_ms, delayed }
    struct Probe { reports, padding with Rest }
    struct ProbeAnswer { image, is_sidelined, has_controller, padding with Rest }
}

// === impl Probe ===

impl Probe {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.put(&PROBE).put(self);
        writer.finish()
    }

    pub(crate) fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::whole(&body, |reader| {
            reader.expect_kind(PROBE)?;
            reader.get()
        })
    }
}

// === impl ProbeAnswer ===

impl ProbeAnswer {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.put(&ANSWER).put(self);
        writer.finish()
    }

    pub(crate) fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::whole(&body, |reader| {
            reader.expect_kind(ANSWER)?;
            reader.get()
        })
    }
}

// === impl LineRates ===

impl LineRates {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.put(&RATES).put(self);
        writer.finish()
    }

    pub(crate) fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::whole(&body, |reader| {
            reader.expect_kind(RATES)?;
            reader.get()
        })
    }
}
