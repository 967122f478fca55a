//! The requests and responses of ShareFetch and ShareAcknowledge, and the share session.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use mainstem_broker_core::ErrorCode;
use mainstem_record::{Offset, PartitionId};

/// A member's ShareFetch or ShareAcknowledge request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShareRequest {
    /// The group id.
    pub group: Arc<str>,
    /// The member id.
    pub member: Arc<str>,
    /// The session epoch. Starts at [`ShareSession::OPEN`], rises by one with each request, and
    /// ends with [`ShareSession::CLOSE`].
    pub epoch: i32,
    /// Whether acknowledgements may renew locks.
    pub is_renewal: bool,
    /// The named partitions, with their acknowledgements. A ShareFetch adds these partitions to the
    /// session.
    pub partitions: BTreeMap<PartitionId, Vec<Acknowledgement>>,
    /// The partitions that leave the session.
    pub forgotten: Vec<PartitionId>,
    /// The limits of a ShareFetch. `None` for ShareAcknowledge.
    pub fetch: Option<ShareLimits>,
}

/// The limits of a ShareFetch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShareLimits {
    /// The longest wait for records, in milliseconds.
    pub wait_ms: i32,
    /// The approximate number of bytes to wait for.
    pub bytes_min: i32,
    /// The most bytes of records. Only the first batch may exceed this limit.
    pub bytes_max: i32,
    /// The most records to acquire. With 0, the fetch only waits until records are available.
    pub records_max: i32,
    /// Whether `records_max` holds exactly. Otherwise the last batch is acquired whole.
    pub is_exact: bool,
}

/// A member's acknowledgement of consecutive records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    pub first: Offset,
    /// The last offset, inclusive.
    pub last: Offset,
    /// One kind for all offsets, or one for each: 0 gap, 1 accept, 2 release, 3 reject, 4 renew.
    pub kinds: Bytes,
}

/// The response to a request that was admitted to its session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShareResponse {
    /// The time for which acquired records stay locked, in milliseconds.
    pub lock_ms: i32,
    /// The partitions that the request names, and any others with records or an error.
    pub partitions: BTreeMap<PartitionId, ShareOutcome>,
}

/// The result for one partition of a response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShareOutcome {
    /// The error of reading the partition.
    pub error: Option<ErrorCode>,
    /// The reason why the partition's acknowledgements are not confirmed.
    pub acknowledge_error: Option<ErrorCode>,
    /// Runs of whole batches, which may include records that are not acquired.
    pub batches: Vec<Bytes>,
    /// The acquired offsets in ascending order, with their delivery counts.
    pub acquired: Vec<(Range<Offset>, i16)>,
}

/// The epoch and the partitions of a share session.
#[derive(Debug, Default)]
pub struct ShareSession {
    /// The epoch expected of the next request.
    epoch: i32,
    partitions: BTreeSet<PartitionId>,
    /// The number of fetches, which rotates the partition that is read first.
    turn: usize,
}

// === impl ShareRequest ===

impl ShareRequest {
    /// The limits of the fetch, or `None` if the request only acknowledges.
    pub fn limits(&self) -> Option<ShareLimits> {
        let is_closing = self.epoch == ShareSession::CLOSE;
        self.fetch
            .filter(|limits| !is_closing && limits.bytes_max > 0)
    }

    /// Validates the parts of the request that do not depend on the session.
    pub(super) fn check(&self) -> Result<(), ErrorCode> {
        let opens = self.epoch == ShareSession::OPEN;
        let fetches = |limits: ShareLimits| {
            [
                limits.wait_ms,
                limits.bytes_min,
                limits.bytes_max,
                limits.records_max,
            ] != [0; 4]
        };
        if opens && self.fetch.is_none() {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        let is_invalid = (opens && self.partitions.values().any(|acks| !acks.is_empty()))
            || (self.is_renewal && self.fetch.is_some_and(fetches))
            || self.forgotten.len() > ShareSession::FORGOTTEN_MAX
            || self.partitions.len() > ShareSession::PARTITIONS_MAX;
        if is_invalid {
            Err(ErrorCode::InvalidRequest)
        } else {
            Ok(())
        }
    }
}

// === impl ShareOutcome ===

impl ShareOutcome {
    /// The total size of the batches, in bytes.
    pub fn bytes(&self) -> usize {
        self.batches.iter().map(Bytes::len).sum()
    }

    /// The number of acquired offsets.
    pub fn records(&self) -> usize {
        self.acquired
            .iter()
            .map(|run| mainstem_broker_core::share::count(&run.0))
            .sum()
    }
}

// === impl ShareSession ===

impl ShareSession {
    /// The epoch of the request that opens a session.
    pub const OPEN: i32 = 0;
    /// The epoch of the request that closes a session.
    pub const CLOSE: i32 = -1;
    /// The most partitions in a session.
    pub const PARTITIONS_MAX: usize = 10_000;
    /// The most sessions that a connection opens. Clients open one.
    pub const PER_CONNECTION_MAX: usize = 16;
    /// The most partitions that a request may forget: the session's partitions plus the request's
    /// own.
    pub const FORGOTTEN_MAX: usize = 2 * Self::PARTITIONS_MAX;

    /// The epoch that follows `epoch`.
    pub fn next_epoch(epoch: i32) -> i32 {
        epoch.checked_add(1).unwrap_or(1)
    }

    /// Applies a request and returns the partitions that were added. A failed request changes
    /// nothing.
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
        self.turn += usize::from(
            request
                .limits()
                .is_some_and(|limits| limits.records_max > 0),
        );

        Ok(added)
    }

    /// The session's partitions, in the order in which the current fetch reads them.
    pub fn wanted(&self) -> Vec<PartitionId> {
        let mut all: Vec<_> = self.partitions.iter().copied().collect();
        all.rotate_left(self.turn % self.partitions.len().max(1));
        all
    }
}
