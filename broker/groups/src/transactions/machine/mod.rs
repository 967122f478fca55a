//! The state machine of one transactional id, without I/O. Each request yields a [`Step`], and the
//! next state takes effect only once it is durable.
//!
//! ```text
//!  init ──> Empty ──add──> Ongoing ──end, init, timeout──> Prepare ──markers──> Complete
//!             ▲              ▲                                                     │
//!             │              └─────────────────────── add ─────────────────────────┤
//!             └────────────────────────────────────── init ────────────────────────┘
//! ```
//!
//! The epoch is bumped by InitProducerId, by every abort that the producer did not request, and by
//! every end in transaction version 2 (KIP-890). The highest epoch appears only in markers: the
//! producer continues with a new producer id.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_broker_core::{ErrorCode, Producer};
use mainstem_record::{Offset, PartitionId, PartitionIndex, ProducerId, TopicId};

pub(crate) use self::ended::{Ended, Fate, Orphan, Span};

mod ended;
#[cfg(test)]
mod tests;

/// The most partitions in one transaction. Every state record of the transaction lists all
/// partitions.
pub const TRANSACTION_PARTITIONS_MAX: usize = 10_000;

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Commit,
    Abort,
}

/// The status of an id's latest transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    /// No transaction has begun since InitProducerId.
    Empty,
    Ongoing,
    /// The outcome is final, and the markers are being written.
    Prepare(Outcome),
    Complete(Outcome),
}

/// The partitions of one topic in a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicPartitions {
    pub(crate) name: Arc<str>,
    pub(crate) indexes: BTreeSet<PartitionIndex>,
}

/// Partitions by topic id, so that a marker never reaches another topic of the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Partitions(pub(crate) BTreeMap<TopicId, TopicPartitions>);

/// The stored state of a transactional id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TransactionState {
    /// The current producer id and epoch. In [`Status::Prepare`], the markers carry these values.
    pub(crate) producer: Producer,
    /// The id and epoch before the latest bump. That producer may have missed the bump, and may ask
    /// for the result (KIP-360). `None` if the bump fenced the producer, or once a transaction has
    /// begun.
    pub(crate) previous: Option<Producer>,
    /// The producer id to use after the markers, if the markers exhaust the epochs.
    pub(crate) next_id: Option<ProducerId>,
    pub(crate) timeout_ms: i32,
    pub(crate) status: Status,
    pub(crate) partitions: Partitions,
    /// The base offset of each partition's open segment when the partition was added. Includes the
    /// coordinator's own partition, as of the start of the transaction. Empty for a transaction
    /// that began below feature level 3.
    pub(crate) bases: BTreeMap<PartitionId, Offset>,
    /// Whether the end of the latest transaction bumped the epoch.
    pub(crate) is_bumped: bool,
    /// The time of the last change, in milliseconds since the Unix epoch.
    pub(crate) updated_ms: i64,
    /// The start of the latest transaction, in milliseconds since the Unix epoch, or -1.
    pub(crate) started_ms: i64,
    /// The ended transactions. Kept across InitProducerId, because a power cut restarts the
    /// application too.
    pub(crate) ended: Ended,
    /// Whether `ended` lacks a partition of an earlier transaction of the current epoch. An orphan
    /// of the producer then need not be the open transaction.
    pub(crate) has_unknown_ends: bool,
}

/// The inputs of a step besides the state and the request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Inputs {
    /// Milliseconds since the Unix epoch.
    pub(crate) now_ms: i64,
    /// An unused producer id, after [`Step::NeedsId`].
    pub(crate) new_id: Option<ProducerId>,
}

/// A request to the coordinator.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// InitProducerId. `current` is the id and epoch of a running producer that asks for a bump.
    Init {
        timeout_ms: i32,
        current: Option<Producer>,
    },
    /// Adds partitions, and begins a transaction if none is open.
    Add(Producer, Partitions),
    /// EndTxn. `bumps` is true in transaction version 2.
    End {
        producer: Producer,
        outcome: Outcome,
        bumps: bool,
    },
    /// The open transaction has reached its timeout.
    TimeOut,
}

/// The result of a request that is not rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Nothing changes: answer with the present state.
    Done,
    /// Store this state, then answer with it.
    Store(TransactionState),
    /// Store this state, which aborts a transaction. Repeat the request after the markers.
    Fence(TransactionState),
    /// Repeat the request with [`Inputs::new_id`].
    NeedsId,
}

/// Decides a request. `state` is `None` for an unknown transactional id.
pub(crate) fn step(
    state: Option<&TransactionState>,
    request: &Request,
    inputs: Inputs,
) -> Result<Step, ErrorCode> {
    let Some(state) = state else {
        return match (request, inputs.new_id) {
            (Request::Init { timeout_ms, .. }, Some(id)) => {
                let state = TransactionState::empty(Producer::first(id), *timeout_ms, inputs);
                Ok(Step::Store(state))
            }
            (Request::Init { .. }, None) => Ok(Step::NeedsId),
            _ => Err(ErrorCode::InvalidProducerIdMapping),
        };
    };
    match *request {
        Request::Init {
            timeout_ms,
            current,
        } => state.init(timeout_ms, current, inputs),
        Request::Add(producer, ref partitions) => state.add(producer, partitions, inputs),
        Request::End {
            producer,
            outcome,
            bumps,
        } => state.end(producer, outcome, bumps, inputs),
        Request::TimeOut if state.status == Status::Ongoing => {
            let aborted = state.prepare_bumped(Outcome::Abort, Some(state.producer), inputs);
            Ok(aborted.map_or(Step::NeedsId, Step::Store))
        }
        Request::TimeOut => Ok(Step::Done),
    }
}

// === impl Status ===

impl Status {
    /// Kafka's name of the status.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Ongoing => "Ongoing",
            Self::Prepare(Outcome::Commit) => "PrepareCommit",
            Self::Prepare(Outcome::Abort) => "PrepareAbort",
            Self::Complete(Outcome::Commit) => "CompleteCommit",
            Self::Complete(Outcome::Abort) => "CompleteAbort",
        }
    }

    /// Whether a transaction has begun and still lacks markers.
    pub(crate) fn is_open(self) -> bool {
        matches!(self, Self::Ongoing | Self::Prepare(_))
    }
}

// === impl Partitions ===

impl Partitions {
    pub(crate) fn insert(&mut self, id: PartitionId, topic: &str) {
        let entry = self.0.entry(id.topic).or_insert_with(|| TopicPartitions {
            name: topic.into(),
            indexes: BTreeSet::new(),
        });
        entry.indexes.insert(id.index);
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = PartitionId> {
        self.0.iter().flat_map(|(&topic, partitions)| {
            partitions
                .indexes
                .iter()
                .map(move |&index| PartitionId { topic, index })
        })
    }

    pub(crate) fn contains(&self, id: PartitionId) -> bool {
        let topic = self.0.get(&id.topic);
        topic.is_some_and(|topic| topic.indexes.contains(&id.index))
    }

    fn len(&self) -> usize {
        self.0.values().map(|topic| topic.indexes.len()).sum()
    }

    fn extend(&mut self, more: &Self) {
        for (&topic, partitions) in &more.0 {
            for &index in &partitions.indexes {
                self.insert(PartitionId { topic, index }, &partitions.name);
            }
        }
    }
}

// === impl TransactionState ===

impl TransactionState {
    fn empty(producer: Producer, timeout_ms: i32, inputs: Inputs) -> Self {
        Self {
            producer,
            previous: None,
            next_id: None,
            timeout_ms,
            status: Status::Empty,
            partitions: Partitions::default(),
            bases: BTreeMap::new(),
            is_bumped: false,
            updated_ms: inputs.now_ms,
            started_ms: -1,
            ended: Ended::default(),
            has_unknown_ends: false,
        }
    }

    /// The id and epoch with which the producer continues.
    pub(crate) fn successor(&self) -> Producer {
        self.next_id.map_or(self.producer, Producer::first)
    }

    /// Returns the state after all markers are committed. `spans` locates the transaction's
    /// records. Returns `None` unless the status is [`Status::Prepare`].
    pub(crate) fn completed(&self, spans: &[(PartitionId, Span)], now_ms: i64) -> Option<Self> {
        let Status::Prepare(outcome) = self.status else {
            return None;
        };
        let ended = self.ended.with(outcome, spans);
        Some(Self {
            producer: self.successor(),
            next_id: None,
            status: Status::Complete(outcome),
            partitions: Partitions::default(),
            bases: BTreeMap::new(),
            updated_ms: now_ms,
            has_unknown_ends: !self.is_bumped && self.forgets(&ended, spans),
            ended,
            ..*self
        })
    }

    /// The milliseconds until the open transaction times out. A clock that is behind the
    /// transaction's start does not extend the timeout.
    pub(crate) fn remaining_ms(&self, now_ms: i64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.started_ms).max(0);
        u64::try_from(i64::from(self.timeout_ms).saturating_sub(elapsed_ms)).unwrap_or(0)
    }

    /// Whether the id has been idle for `expiration_ms`.
    pub(crate) fn is_expired(&self, now_ms: i64, expiration_ms: i64) -> bool {
        !self.status.is_open() && now_ms.saturating_sub(self.updated_ms) >= expiration_ms
    }

    fn init(
        &self,
        timeout_ms: i32,
        current: Option<Producer>,
        inputs: Inputs,
    ) -> Result<Step, ErrorCode> {
        if let Status::Prepare(_) = self.status {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        let is_retry = current.is_some() && current == self.previous;
        if !is_retry && current.is_some_and(|current| current != self.producer) {
            return Err(ErrorCode::ProducerFenced);
        }

        if self.status == Status::Ongoing {
            let aborted = self.prepare_bumped(Outcome::Abort, current, inputs);
            return Ok(aborted.map_or(Step::NeedsId, Step::Fence));
        }

        let producer = match (self.producer.bumped(), inputs.new_id) {
            _ if is_retry => self.producer,
            (bumped, _) if !bumped.is_exhausted() => bumped,
            (_, Some(id)) => Producer::first(id),
            (_, None) => return Ok(Step::NeedsId),
        };
        Ok(Step::Store(Self {
            previous: current,
            ended: self.ended.clone(),
            ..Self::empty(producer, timeout_ms, inputs)
        }))
    }

    /// Checks that `producer` is the current one, and that no markers are outstanding.
    fn check_writer(&self, producer: Producer) -> Result<(), ErrorCode> {
        if matches!(self.status, Status::Prepare(_)) && producer == self.successor() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        if producer.id != self.producer.id {
            return Err(ErrorCode::InvalidProducerIdMapping);
        }
        if producer != self.successor() {
            return Err(ErrorCode::ProducerFenced);
        }
        Ok(())
    }

    fn add(
        &self,
        producer: Producer,
        added: &Partitions,
        inputs: Inputs,
    ) -> Result<Step, ErrorCode> {
        self.check_writer(producer)?;

        let is_ongoing = self.status == Status::Ongoing;
        let new = added
            .ids()
            .filter(|id| !self.partitions.contains(*id))
            .count();
        if is_ongoing && new == 0 {
            return Ok(Step::Done);
        }
        if self.partitions.len() + new > TRANSACTION_PARTITIONS_MAX {
            return Err(ErrorCode::PolicyViolation);
        }

        let mut next = Self {
            previous: None,
            status: Status::Ongoing,
            is_bumped: false,
            updated_ms: inputs.now_ms,
            ..self.clone()
        };
        if !is_ongoing {
            next.started_ms = inputs.now_ms;
        }
        next.partitions.extend(added);
        Ok(Step::Store(next))
    }

    /// Checks that a partition was added to the open transaction of `producer`.
    pub(crate) fn verify(
        &self,
        producer: Producer,
        partition: PartitionId,
    ) -> Result<(), ErrorCode> {
        self.check_writer(producer)?;
        if self.partitions.contains(partition) {
            Ok(())
        } else {
            Err(ErrorCode::TransactionAbortable)
        }
    }

    fn end(
        &self,
        producer: Producer,
        outcome: Outcome,
        bumps: bool,
        inputs: Inputs,
    ) -> Result<Step, ErrorCode> {
        let decided = match self.status {
            Status::Prepare(decided) | Status::Complete(decided) => Some(decided),
            Status::Empty | Status::Ongoing => None,
        };
        let is_retry = if self.previous == Some(producer) {
            // An application may resume a commit of version 2 with an older version of EndTxn.
            bumps || (decided == Some(Outcome::Commit) && outcome == Outcome::Commit)
        } else {
            !bumps && producer == self.producer
        };

        match decided {
            Some(decided) if is_retry && decided == outcome => return Ok(Step::Done),
            Some(_) if is_retry => return Err(ErrorCode::InvalidTxnState),
            _ => self.check_writer(producer)?,
        }

        // A client of version 2 cannot know whether a failed Produce began a transaction.
        let aborts_nothing = bumps && outcome == Outcome::Abort;
        if self.status != Status::Ongoing && !aborts_nothing {
            return Err(ErrorCode::InvalidTxnState);
        }

        if !bumps {
            return Ok(Step::Store(self.prepare(outcome, inputs)));
        }
        let prepared = self.prepare_bumped(outcome, Some(producer), inputs);
        Ok(prepared.map_or(Step::NeedsId, Step::Store))
    }

    fn prepare(&self, outcome: Outcome, inputs: Inputs) -> Self {
        let mut next = self.clone();
        if self.status != Status::Ongoing {
            next.started_ms = inputs.now_ms;
        }
        next.status = Status::Prepare(outcome);
        next.updated_ms = inputs.now_ms;
        next
    }

    /// Prepares the outcome with a bumped epoch. Returns `None` if a new producer id is needed
    /// first.
    fn prepare_bumped(
        &self,
        outcome: Outcome,
        previous: Option<Producer>,
        inputs: Inputs,
    ) -> Option<Self> {
        let producer = self.producer.bumped();
        let next_id = if producer.is_exhausted() {
            Some(inputs.new_id?)
        } else {
            None
        };
        Some(Self {
            producer,
            previous,
            next_id,
            is_bumped: true,
            ..self.prepare(outcome, inputs)
        })
    }
}
