//! What is appended, and the ticket that says what became of it.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use mainstem_record::{
    EncodedRecord, EncodedRecords, Marker, Offset, ProducerEpoch, ProducerId, SegmentId,
    TimestampMs,
};
use tokio::sync::oneshot;

use crate::{error::AppendError, partition::append_chain::AppendChain};

/// The most bytes of the records of an [`Append::Burst`]: four reads of a connection.
pub const BURST_BYTES_MAX: usize = 64 << 10;

/// One append.
#[derive(Debug)]
pub enum Append {
    /// One whole v2 batch as a producer sent it, validated by the caller (CRC included). The log
    /// stamps offset and epoch, and the time if the partition stamps its own. A buffer that
    /// nobody else holds is stamped in place, another one is copied.
    Batch {
        /// The bytes of the batch.
        batch: Bytes,
        /// When the ticket completes.
        ack: Ack,
    },
    /// One record of an MQTT client. All that wait for the partition become one batch.
    Record {
        /// Key, value and headers. With `qos2`, the headers must hold it too, as
        /// [`crate::QOS2_HEADER`], or it would be forgotten at the next start.
        record: EncodedRecord,
        /// The record's own attributes byte.
        attributes: u8,
        /// Its timestamp.
        timestamp: TimestampMs,
        /// Its QoS 2 identity: a sequence that was seen is not appended again.
        qos2: Option<Qos2Id>,
        /// When the ticket completes.
        ack: Ack,
    },
    /// A QoS 2 publish that may be stored already. It fails with [`AppendError::Unsearched`] if the
    /// partition does not recognise it, and may have forgotten a record that was not searched.
    Repeat {
        /// An [`Append::Record`] with an identity.
        record: Box<Append>,
        /// Where it may be.
        doubt: Doubt,
    },
    /// As [`Append::Record`] without a QoS 2 identity, for records that a client sent together. They
    /// get consecutive offsets in one batch, and are stored or fail together.
    Burst {
        /// At least one, of at most [`BURST_BYTES_MAX`] bytes in total.
        records: EncodedRecords,
        /// The attributes byte of each.
        attributes: u8,
        /// The timestamp of each.
        timestamp: TimestampMs,
        /// When the ticket completes.
        ack: Ack,
    },
    /// Records of the broker's own (internal topics); they become one batch.
    Records {
        /// The records with their timestamps; at least one.
        records: Vec<(EncodedRecord, TimestampMs)>,
        /// When the ticket completes.
        ack: Ack,
    },
    /// As [`Append::Batch`], for a transactional batch that was verified with its coordinator.
    TransactionalBatch {
        /// The bytes of the batch.
        batch: Bytes,
        /// Taken before the verification. `None` under transaction version 2, whose markers bump the
        /// epoch instead; a producer that is not known must then start at sequence 0.
        guard: Option<VerificationGuard>,
        /// When the ticket completes.
        ack: Ack,
    },
    /// As [`Append::Records`], in a producer's transaction. The batch has no sequence.
    TransactionalRecords {
        /// The records with their timestamps; at least one.
        records: Vec<(EncodedRecord, TimestampMs)>,
        /// Whose transaction it is.
        producer: (ProducerId, ProducerEpoch),
        /// As for [`Append::TransactionalBatch`].
        guard: Option<VerificationGuard>,
        /// When the ticket completes.
        ack: Ack,
    },
    /// The end of a producer's transaction. It is written even if none is open, as after a retry.
    Marker {
        /// Whose transaction it is.
        producer: (ProducerId, ProducerEpoch),
        /// The outcome.
        marker: Marker,
        /// Transaction version 2: the epoch is above that of the transaction's batches.
        bumps_epoch: bool,
        /// The timestamp of its record.
        timestamp: TimestampMs,
        /// When the ticket completes.
        ack: Ack,
    },
}

/// The state of a producer's transaction in a partition at one moment. An append that carries it
/// fails with [`AppendError::InvalidTransactionState`] if a marker has been written since.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerificationGuard {
    pub(crate) is_open: bool,
    pub(crate) last_marker: Option<Offset>,
    pub(crate) coordinator_epoch: Option<i32>,
}

/// Batches of a leader, for a follower.
#[derive(Debug)]
pub struct ReplicaAppend {
    /// The segment that they are of.
    pub segment: SegmentId,
    /// Where they begin: the end of this log.
    pub at: Offset,
    /// Whole batches as they lie in the leader's log, one after the other, at least one.
    pub batches: Bytes,
    /// When the ticket completes; [`Ack::Durable`] asks for no high watermark here, only for a sync
    /// under [`crate::Flush::Always`].
    pub ack: Ack,
}

/// When a ticket completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Ack {
    /// When written; for those who do not wait for it.
    None,
    /// When written: others may take it over, a power cut may lose it.
    Written,
    /// When durable, as the partition's [`crate::Flush`] says; with [`crate::Commit::External`] when
    /// the committed end has passed it.
    Durable,
    /// As [`Ack::Durable`], for a client that appends so seldom that its sync may wait for
    /// [`crate::LogOptions::journal_linger`].
    Unhurried,
    /// As [`Ack::Unhurried`], and its write may wait for [`crate::LogOptions::forwarded_linger`], to share a
    /// batch with those of other nodes' clients.
    Deferrable,
}

/// Which QoS 2 publish a record is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Qos2Id {
    /// The session.
    pub session: [u8; 16],
    /// The owner epoch of the session: an older one than seen is refused.
    pub epoch: u32,
    /// The number of the publish within the session; it goes on counting when the epoch rises.
    pub sequence: u64,
}

/// Where an earlier attempt may have stored a QoS 2 publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Doubt {
    /// When it was first tried. A search of the log begins there.
    pub since: TimestampMs,
    /// Its record is not below this offset.
    pub searched_to: Offset,
}

/// What became of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// The offset of the first record; for [`Append::Record`] that of the record itself. -1 for a
    /// duplicate whose offset is no longer known.
    pub base_offset: Offset,
    /// The offset of the last record.
    pub last_offset: Offset,
    /// The time that the log stamped, if it stamps.
    pub log_append_time: Option<TimestampMs>,
    /// The first offset of the partition that may be read.
    pub log_start: Offset,
    /// Nothing was written: it had been appended before.
    pub duplicate: bool,
}

/// Completes when the append is as durable as asked, or has failed.
///
/// Dropping it does not take the append back.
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

/// What the id of a transient session begins with.
const TRANSIENT_PREFIX: &[u8; 4] = b"temp";

// === impl Append ===

impl Append {
    /// Makes it an [`Append::Repeat`] if there is a `doubt`.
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
    /// Whether a transaction was open at the epoch, so that its coordinator need not be asked.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// The coordinator epoch of the producer's last marker. An earlier coordinator's word is void.
    pub fn coordinator_epoch(&self) -> Option<i32> {
        self.coordinator_epoch
    }
}

// === impl Qos2Id ===

impl Qos2Id {
    /// Marks a random session id as that of a session that ends with its connection. Its state
    /// expires like a producer's, and makes room first; that of other sessions does not expire.
    pub fn transient_session(mut session: [u8; 16]) -> [u8; 16] {
        session[..TRANSIENT_PREFIX.len()].copy_from_slice(TRANSIENT_PREFIX);
        session
    }

    pub(crate) fn is_transient(session: &[u8; 16]) -> bool {
        session.starts_with(TRANSIENT_PREFIX)
    }

    /// The value of the header [`crate::QOS2_HEADER`]: 16 bytes session, u32 epoch and u64
    /// sequence, both big-endian.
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

    /// Reads either form of the header's value; `None` if it is neither.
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
    /// The error of an earlier append of its chain, which this one must not overtake.
    pub(crate) fn chain_failure(&self) -> Option<AppendError> {
        self.chain.as_ref()?.failure()
    }

    /// Completes the ticket; nobody may be waiting for it.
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
