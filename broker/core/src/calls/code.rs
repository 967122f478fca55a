//! The error codes of the broker's services.

use mainstem_peers::Rejection;

/// The reason for which a node rejects a call or a stream. A code's number has a meaning only
/// within one service, and never changes, because nodes of other releases read the number.
#[derive(Debug, Clone, Copy)]
pub enum Code {
    /// The body is malformed, or the service has no calls.
    Malformed,
    /// The node is stopping. Only services that do not use number 2 for another code send this
    /// code.
    Stopping,
    /// `PRODUCE`: a later batch of the same sender has overtaken this one.
    Stale,
    /// `PRODUCE`: the node does not lead the partition, or has not opened it yet.
    NotLeader,
    /// `PRODUCE`: the batch's predecessor has failed or has not arrived.
    OutOfSequence,
    /// `FETCH`: the node does not lead the partition, or has no replica of the partition.
    NotHere,
    /// `FETCH`: the read failed.
    ReadFailed,
    /// `FETCH`: the records are corrupt. The text ends with ` to ` and the offset after the corrupt
    /// records.
    Corrupt,
    /// `KAFKA_TUNNEL`: security is enabled on the gateway and disabled on the broker.
    Unsecured,
    /// `MQTT_ROUTES`, `TIER_CHECK`: the node is stopping, is behind, or cannot use the store.
    NotReady,
    /// `USERS`: no part of the request was stored.
    NotWritten,
    /// `USERS`: the request may have been stored, or may still be stored later.
    OutcomeUnknown,
}

impl Code {
    /// The number on the wire.
    pub fn number(self) -> u16 {
        match self {
            Self::Malformed | Self::NotWritten => 1,
            Self::Stopping | Self::NotHere | Self::NotReady | Self::OutcomeUnknown => 2,
            Self::Stale | Self::ReadFailed | Self::Unsecured => 3,
            Self::NotLeader | Self::Corrupt => 4,
            Self::OutOfSequence => 5,
        }
    }

    /// Creates a rejection with this code and a human-readable text.
    pub fn with(self, text: &str) -> Rejection {
        let code = self.number();
        let text = text.to_owned();
        Rejection { code, text }
    }
}

#[cfg(test)]
mod tests {
    use super::Code::{self, *};

    #[test]
    fn codes_keep_their_released_numbers() {
        let produce = [Malformed, Stopping, Stale, NotLeader, OutOfSequence];
        assert_eq!(produce.map(Code::number), [1, 2, 3, 4, 5]);
        assert_eq!([NotHere, ReadFailed, Corrupt].map(Code::number), [2, 3, 4]);
        assert_eq!([NotWritten, OutcomeUnknown].map(Code::number), [1, 2]);
        assert_eq!([NotReady, Unsecured].map(Code::number), [2, 3]);
    }
}
