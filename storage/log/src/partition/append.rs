//! The kinds of append, and the ticket that reports an append's result.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use mainstem_record::{
    EncodedRecord, EncodedRecords, Marker, Offset, ProducerEpoch, ProducerId, SegmentId,
    TimestampMs,
};
use tokio::sync::oneshot;

use crate::{
    error::AppendError,
    partition::{append_chain::AppendChain, key_watch::KeyWatch},
};

/// The largest total size of the records of an [`Append::Burst`]: four reads of a connection.
pub const BURST_BYTES_MAX: usize = 64 << 10;

/// The bit of an append's attributes with which the log dates each record back by the value of its
/// [`AGE_HEADER`](mainstem_record::AGE_HEADER), from feature level 8. The append's timestamp is the
/// arrival. The bit is not stored, because some Kafka clients fail on it.
pub const BACKDATE_BIT: u8 = 1 << 2;

/// The bit of an append's attributes that says that its client sends little, from feature level 9. Such
/// an append needs [fewer free bytes](crate::Partition::require_free_bytes). The bit is not stored.
pub const QUIET_BIT: u8 = 1 << 1;

/// One append.
#[derive(Debug)]
pub enum Append {
    /// One complete v2 batch as a producer sent it, validated by the caller (CRC included). The log
    /// stamps the offset and epoch, and the time if the partition uses log append time. An unshared
    /// buffer is stamped in place, and a shared buffer is copied.
    Batch { batch: Bytes, ack: Ack },
    /// One record of an MQTT client. All such records that wait for the partition become one batch.
    Record {
        /// The key, value and headers. With `qos2`, the headers must include the identity as
        /// [`crate::QOS2_HEADER`], or the identity would be forgotten at the next start.
        record: EncodedRecord,
        /// The record's own attributes byte.
        attributes: u8,
        timestamp: TimestampMs,
        /// The record's QoS 2 identity. A sequence that was already seen is not appended again.
        qos2: Option<Qos2Id>,
        ack: Ack,
    },
    /// A QoS 2 publish that may already be stored. Fails with [`AppendError::Unsearched`] if the
    /// partition does not recognise the publish, but may have forgotten a record outside the
    /// searched range.
    Repeat {
        /// An [`Append::Record`] with an identity.
        record: Box<Append>,
        /// The range in which an earlier attempt may have stored the publish.
        doubt: Doubt,
    },
    /// Like [`Append::Record`] without a QoS 2 identity, for records that a client sent together.
    /// The records get consecutive offsets in one batch, and are stored or fail together.
    Burst {
        /// At least one record, of at most [`BURST_BYTES_MAX`] bytes in total.
        records: EncodedRecords,
        /// The attributes byte of every record.
        attributes: u8,
        /// The timestamp of every record.
        timestamp: TimestampMs,
        ack: Ack,
    },
    /// The broker's own records for an internal topic, which become one batch.
    Records {
        /// At least one record, each with a timestamp.
        records: Vec<(EncodedRecord, TimestampMs)>,
        ack: Ack,
    },
    /// As [`Append::Batch`], for a transactional batch that was verified with its coordinator.
    TransactionalBatch {
        batch: Bytes,
        /// The guard taken before the verification. `None` under transaction version 2, whose
        /// markers bump the epoch instead. An unknown producer must then start at sequence 0.
        guard: Option<VerificationGuard>,
        ack: Ack,
    },
    /// As [`Append::Records`], in a producer's transaction. The batch has no sequence.
    TransactionalRecords {
        /// At least one record, each with a timestamp.
        records: Vec<(EncodedRecord, TimestampMs)>,
        producer: (ProducerId, ProducerEpoch),
        /// As for [`Append::TransactionalBatch`].
        guard: Option<VerificationGuard>,
        ack: Ack,
    },
    /// The end of a producer's transaction. The marker is written even if no transaction is open,
    /// as after a retry.
    Marker {
        producer: (ProducerId, ProducerEpoch),
        marker: Marker,
        /// True under transaction version 2, where the marker's epoch is above that of the
        /// transaction's batches.
        bumps_epoch: bool,
        timestamp: TimestampMs,
        ack: Ack,
    },
    /// Two MQTT records with consecutive offsets in one batch, so that no failure separates them.
    /// If the first is a duplicate, neither is appended.
    Pair {
        /// An [`Append::Record`] or [`Append::Repeat`], whose `ack` applies to both records.
        first: Box<Append>,
        /// An [`Append::Record`] without a QoS 2 identity.
        second: Box<Append>,
        /// If this watch has noticed a record, the append fails with [`AppendError::NotAtEnd`].
        unless_changed: Option<Arc<KeyWatch>>,
    },
}

/// A snapshot of a producer's transaction state in one partition. An append that carries the guard
/// fails with [`AppendError::InvalidTransactionState`] if a marker has been written since.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerificationGuard {
    pub(crate) is_open: bool,
    pub(crate) last_marker: Option<Offset>,
    pub(crate) coordinator_epoch: Option<i32>,
}

/// A leader's batches, to be appended by a follower.
#[derive(Debug)]
pub struct ReplicaAppend {
    /// The segment to which the batches belong.
    pub segment: SegmentId,
    /// The base offset of the first batch, which must equal this log's end.
    pub at: Offset,
    /// One or more consecutive whole batches, exactly as stored in the leader's log.
    pub batches: Bytes,
    /// The point at which the ticket completes. Here [`Ack::Durable`] does not wait for the high
    /// watermark, only for a sync under [`crate::Flush::Always`].
    pub ack: Ack,
}

/// The point at which an append's ticket completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Ack {
    /// After the write, for callers that do not wait for the ticket.
    None,
    /// After the write. Followers may copy the append, and a power cut may lose the append.
    Written,
    /// Once durable, as defined by the partition's [`crate::Flush`]. With
    /// [`crate::Commit::External`], once the committed end has passed the append.
    Durable,
    /// Like [`Ack::Durable`], for a client that appends so seldom that the sync may wait for
    /// [`crate::LogOptions::journal_linger`].
    Unhurried,
    /// Like [`Ack::Unhurried`], and the write may also wait for
    /// [`crate::LogOptions::forwarded_linger`], to share a batch with the appends of other nodes'
    /// clients.
    Deferrable,
    /// Once the append may be read. That equals [`Ack::Durable`], unless the partition
    /// [defers syncs](crate::Partition::defer_syncs).
    Readable,
}

/// The identity of a QoS 2 publish, by which duplicates are detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Qos2Id {
    /// The id of the MQTT session.
    pub session: [u8; 16],
    /// The owner epoch of the session. An epoch below the newest one seen is rejected.
    pub epoch: u32,
    /// The number of the publish within the session. The count continues when the epoch rises.
    pub sequence: u64,
}

/// The part of the log in which an earlier attempt may have stored a QoS 2 publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Doubt {
    /// The time of the first attempt, at which a search of the log begins.
    pub since: TimestampMs,
    /// The offset below which the publish is known not to be stored.
    pub searched_to: Offset,
}

/// The result of a successful append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// The offset of the first record. For [`Append::Record`], the offset of that record itself. -1
    /// for a duplicate whose offset is no longer known.
    pub base_offset: Offset,
    /// The offset of the last record.
    pub last_offset: Offset,
    /// The time that the log stamped. `None` unless the partition uses log append time.
    pub log_append_time: Option<TimestampMs>,
    /// The first offset of the partition that may be read.
    pub log_start: Offset,
    /// True if nothing was written because the append was a duplicate.
    pub duplicate: bool,
}

/// A future that completes when the append is as durable as requested, or has failed.
///
/// Dropping the ticket does not cancel the append.
#[derive(Debug)]
#[must_use = "an append may fail, and only its ticket reports the result"]
pub struct AppendTicket {
    receiver: oneshot::Receiver<Result<Appended, AppendError>>,
}

/// The other end of an [`AppendTicket`].
pub(crate) struct TicketSender {
    sender: oneshot::Sender<Result<Appended, AppendError>>,
    chain: Option<AppendChain>,
}

/// The length of a [`crate::QOS2_HEADER`]'s value.
const QOS2_HEADER_BYTES: usize = 28;

/// The prefix of a transient session's id.
const TRANSIENT_PREFIX: &[u8; 4] = b"temp";

// === impl Ack ===

impl Ack {
    /// Whether the append may wait for those of other clients.
    pub(crate) fn is_unhurried(self) -> bool {
        matches!(self, Self::Unhurried | Self::Deferrable)
    }
}

// === impl Append ===

impl Append {
    /// Wraps the append in an [`Append::Repeat`] if there is a `doubt`.
    #[inline]
    #[must_use]
    pub fn with_doubt(self, doubt: Option<Doubt>) -> Self {
        match doubt {
            Some(doubt) => Self::Repeat {
                record: Box::new(self),
                doubt,
            },
            None => self,
        }
    }
}

// === impl VerificationGuard ===

impl VerificationGuard {
    /// Returns true if a transaction was open at the producer's epoch, so that the coordinator need
    /// not be asked.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Returns the coordinator epoch of the producer's last marker. A verification by an earlier
    /// coordinator is void.
    pub fn coordinator_epoch(&self) -> Option<i32> {
        self.coordinator_epoch
    }
}

// === impl Qos2Id ===

impl Qos2Id {
    /// Marks a random session id as transient, for a session that ends with its connection. The
    /// state of a transient session expires like a producer's, and is evicted first. The state of
    /// other sessions does not expire.
    pub fn transient_session(mut session: [u8; 16]) -> [u8; 16] {
        session[..TRANSIENT_PREFIX.len()].copy_from_slice(TRANSIENT_PREFIX);
        session
    }

    pub(crate) fn is_transient(session: &[u8; 16]) -> bool {
        session.starts_with(TRANSIENT_PREFIX)
    }

    /// Returns the value of the header [`crate::QOS2_HEADER`]: the 16-byte session id, then the u32
    /// epoch and the u64 sequence, both big-endian.
    pub fn to_header(&self) -> [u8; QOS2_HEADER_BYTES] {
        let mut value = [0; QOS2_HEADER_BYTES];
        let (session, rest) = value.split_at_mut(16);
        let (epoch, sequence) = rest.split_at_mut(4);
        session.copy_from_slice(&self.session);
        epoch.copy_from_slice(&self.epoch.to_be_bytes());
        sequence.copy_from_slice(&self.sequence.to_be_bytes());
        value
    }

    /// The text form of [`Qos2Id::to_header`]: the same bytes in lower-case hexadecimal.
    pub fn to_text_header(&self) -> [u8; 2 * QOS2_HEADER_BYTES] {
        let mut text = [0; 2 * QOS2_HEADER_BYTES];
        for (digits, byte) in text.as_chunks_mut().0.iter_mut().zip(self.to_header()) {
            *digits = [byte >> 4, byte & 0xf].map(|digit| b"0123456789abcdef"[usize::from(digit)]);
        }
        text
    }

    /// Parses the binary or the text form of the header's value. Returns `None` for anything else.
    pub fn from_header(value: &[u8]) -> Option<Self> {
        if value.len() == 2 * QOS2_HEADER_BYTES {
            let text = std::str::from_utf8(value).ok()?;
            return Some(Self {
                session: u128::from_str_radix(text.get(..32)?, 16)
                    .ok()?
                    .to_be_bytes(),
                epoch: u32::from_str_radix(text.get(32..40)?, 16).ok()?,
                sequence: u64::from_str_radix(text.get(40..)?, 16).ok()?,
            });
        }
        let (session, rest) = value.split_first_chunk::<16>()?;
        let (epoch, rest) = rest.split_first_chunk::<4>()?;
        let sequence: [u8; 8] = rest.try_into().ok()?;
        Some(Self {
            session: *session,
            epoch: u32::from_be_bytes(*epoch),
            sequence: u64::from_be_bytes(sequence),
        })
    }
}

// === impl TicketSender ===

impl TicketSender {
    /// Returns the error of an earlier append in the same chain, which this append must not
    /// overtake.
    pub(crate) fn chain_failure(&self) -> Option<AppendError> {
        self.chain.as_ref()?.failure()
    }

    /// Completes the ticket, even if the ticket was dropped.
    pub(crate) fn send(self, result: Result<Appended, AppendError>) {
        // The chain is broken and released before the caller can see the failure.
        if let (Some(chain), Err(error)) = (self.chain, result) {
            chain.fail(error);
        }
        let _ = self.sender.send(result);
    }
}

// === impl AppendTicket ===

impl AppendTicket {
    pub(crate) fn new(chain: Option<AppendChain>) -> (TicketSender, Self) {
        let (sender, receiver) = oneshot::channel();
        (TicketSender { sender, chain }, Self { receiver })
    }
}

impl Future for AppendTicket {
    type Output = Result<Appended, AppendError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.receiver)
            .poll(context)
            .map(|received| received.unwrap_or(Err(AppendError::Closed)))
    }
}
