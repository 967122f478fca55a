//! Sends copy requests to the brokers that hold segments.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mainstem_peers::{CallError, Peers, Service};
use mainstem_record::{BrokerId, PartitionId, SegmentId};

use crate::wire::{Asked, CopyAnswer, CopyQuestion, WireError};

/// The timeout of one request. A response carries a few MiB at most.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a value that is fetched in parts.
const WHOLE_BYTES_MAX: u64 = 96 << 20;

/// The client of other brokers' copy service.
#[derive(Clone)]
pub(super) struct CopyClient {
    peers: Option<Peers>,
}

/// The reason why a copy request has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum AskError {
    #[error("cluster networking is not enabled on this node")]
    Alone,
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("malformed response: {0}")]
    Wire(#[from] WireError),
    #[error("response does not match the request")]
    Other,
}

// === impl CopyClient ===

impl CopyClient {
    pub(super) fn new(peers: Option<Peers>) -> Self {
        Self { peers }
    }

    pub(super) async fn ask(
        &self,
        to: BrokerId,
        question: CopyQuestion,
    ) -> Result<CopyAnswer, AskError> {
        self.ask_within(to, question, TIMEOUT).await
    }

    /// Like [`Self::ask`], with the timeout `limit`.
    pub(super) async fn ask_within(
        &self,
        to: BrokerId,
        question: CopyQuestion,
        limit: Duration,
    ) -> Result<CopyAnswer, AskError> {
        let peers = self.peers.as_ref().ok_or(AskError::Alone)?;
        let answer = peers
            .call_when_free(to, Service::COPY, question.encode(), limit)
            .await?;
        Ok(CopyAnswer::decode(answer)?)
    }

    /// Fetches a value that is sent in parts. `asked` builds the request for the part at a byte
    /// position.
    pub(super) async fn whole(
        &self,
        to: BrokerId,
        (partition, segment): (PartitionId, SegmentId),
        asked: impl Fn(u64) -> Asked,
    ) -> Result<Bytes, AskError> {
        let mut all = BytesMut::new();
        loop {
            let question = CopyQuestion {
                partition,
                segment,
                asked: asked(all.len() as u64),
            };
            let CopyAnswer::Part { total, bytes } = self.ask(to, question).await? else {
                return Err(AskError::Other);
            };
            let have = all.len() as u64 + bytes.len() as u64;
            if total > WHOLE_BYTES_MAX || have > total || (bytes.is_empty() && have < total) {
                return Err(AskError::Other);
            }
            if all.is_empty() && have == total {
                return Ok(bytes);
            }
            all.extend_from_slice(&bytes);
            if have == total {
                return Ok(all.freeze());
            }
        }
    }
}
