//! ShareFetch and ShareAcknowledge, as the broker takes and answers them, and the share session.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use mainstem_broker_core::ErrorCode;
use mainstem_record::{Offset, PartitionId};

/// A request of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShareRequest {
    /// The group id.
    pub group: Arc<str>,
    /// The member id.
    pub member: Arc<str>,
    /// The epoch of the session: [`ShareSession::OPEN`], one more each time, or [`ShareSession::CLOSE`].
    pub epoch: i32,
    /// Whether acknowledgements may renew locks.
    pub is_renewal: bool,
    /// The partitions that it names, with their acknowledgements. A ShareFetch adds them to the session.
    pub partitions: BTreeMap<PartitionId, Vec<Acknowledgement>>,
    /// The partitions that leave the session.
    pub forgotten: Vec<PartitionId>,
    /// `None` for ShareAcknowledge.
    pub fetch: Option<ShareLimits>,
}

/// What bounds a ShareFetch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShareLimits {
    /// How long it waits for records.
    pub wait_ms: i32,
    /// It waits for about so many bytes.
    pub bytes_min: i32,
    /// Only the first batch may exceed it.
    pub bytes_max: i32,
    /// With 0 it acquires nothing, and only waits until records are available.
    pub records_max: i32,
    /// Whether `records_max` holds exactly. Otherwise the last batch is acquired whole.
    pub is_exact: bool,
}

/// A member's report of consecutive records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    /// The first offset.
    pub first: Offset,
    /// The last offset.
    pub last: Offset,
    /// One for all or one for each: 0 gap, 1 accept, 2 release, 3 reject, 4 renew.
    pub kinds: Bytes,
}

/// The answer to a request that its session has admitted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShareResponse {
    /// How long acquired records stay locked.
    pub lock_ms: i32,
    /// The partitions that the request names, and those with records or an error.
    pub partitions: BTreeMap<PartitionId, ShareOutcome>,
}

/// What a response says of one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShareOutcome {
    /// Why it could not be read.
    pub error: Option<ErrorCode>,
    /// Why its acknowledgements are not confirmed.
    pub acknowledge_error: Option<ErrorCode>,
    /// Runs of whole batches. They may hold records that are not acquired.
    pub batches: Vec<Bytes>,
    /// The acquired offsets in ascending order, with their delivery counts.
    pub acquired: Vec<(Range<Offset>, i16)>,
}

/// The epoch and the partitions of a share session.
#[derive(Debug, Default)]
pub struct ShareSession {
    /// That of the next request.
    epoch: i32,
    partitions: BTreeSet<PartitionId>,
    /// Counts the fetches, so that the partitions take turns to go first.
    turn: usize,
}

// === impl ShareRequest ===

impl ShareRequest {
    /// The limits of its fetch, unless it only acknowledges.
    pub fn limits(&self) -> Option<ShareLimits> {
        let is_closing = self.epoch == ShareSession::CLOSE;
        self.fetch.filter(|it| !is_closing && it.bytes_max > 0)
    }

    /// What its session need not be known for.
    pub(super) fn check(&self) -> Result<(), ErrorCode> {
        let opens = self.epoch == ShareSession::OPEN;
        let fetches =
            |it: ShareLimits| [it.wait_ms, it.bytes_min, it.bytes_max, it.records_max] != [0; 4];
        if opens && self.fetch.is_none() {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        let is_invalid = (opens && self.partitions.values().any(|it| !it.is_empty()))
            || (self.is_renewal && self.fetch.is_some_and(fetches))
            || self.forgotten.len() > ShareSession::FORGOTTEN_MAX
            || self.partitions.len() > ShareSession::PARTITIONS_MAX;
        match is_invalid {
            true => Err(ErrorCode::InvalidRequest),
            false => Ok(()),
        }
    }
}

// === impl ShareOutcome ===

impl ShareOutcome {
    /// The length of its batches.
    pub fn bytes(&self) -> usize {
        self.batches.iter().map(Bytes::len).sum()
    }

    /// The number of acquired offsets.
    pub fn records(&self) -> usize {
        let all = self.acquired.iter();
        all.map(|it| mainstem_broker_core::share::count(&it.0))
            .sum()
    }
}

// === impl ShareSession ===

impl ShareSession {
    /// The epoch of the request that opens a session.
    pub const OPEN: i32 = 0;
    /// The epoch of the request that closes it.
    pub const CLOSE: i32 = -1;
    /// The most partitions in a session.
    pub const PARTITIONS_MAX: usize = 10_000;
    /// The most sessions that a connection opens. Clients open one.
    pub const PER_CONNECTION_MAX: usize = 16;
    /// The most partitions that a request forgets: those of the session, and those that it names.
    pub const FORGOTTEN_MAX: usize = 2 * Self::PARTITIONS_MAX;

    /// The epoch that follows `epoch`.
    pub fn next_epoch(epoch: i32) -> i32 {
        epoch.checked_add(1).unwrap_or(1)
    }

    /// Applies a request, or changes nothing. Returns the partitions that it adds.
    pub fn advance(&mut self, request: &ShareRequest) -> Result<Vec<PartitionId>, ErrorCode> {
        if request.epoch == Self::CLOSE {
            return Ok(Vec::new());
        }
        if request.epoch != self.epoch {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        let named = request.partitions.keys().copied();
        let is_added = |id: &PartitionId| request.fetch.is_some() && !self.partitions.contains(id);
        let added: Vec<_> = named.filter(is_added).collect();
        if self.partitions.len() + added.len() > Self::PARTITIONS_MAX {
            return Err(ErrorCode::InvalidRequest);
        }
        self.partitions.extend(&added);
        for id in &request.forgotten {
            self.partitions.remove(id);
        }
        self.epoch = Self::next_epoch(self.epoch);
        self.turn += usize::from(request.limits().is_some_and(|it| it.records_max > 0));
        Ok(added)
    }

    /// Its partitions, in the order of this fetch.
    pub fn wanted(&self) -> Vec<PartitionId> {
        let mut all: Vec<_> = self.partitions.iter().copied().collect();
        all.rotate_left(self.turn % self.partitions.len().max(1));
        all
    }
}
