//! The calls to the coordinator of a group's state, and their bodies in `Service::SHARE_STATE`.
//!
//! ```text
//! call    1, group id, 0, leader, partition, owner, optional start offset    open
//!         1, group id, 1, (partition, value without its version byte)s       write
//!         1, group id, 2                                                     read
//!         1, group id, 3, mark, (partition, start offset)s                   alter
//!         1, group id, 4, mark, optional topic ids                           delete
//!         1, group id, 5, mark                                               mark
//! answer  1, error code, (partition, snapshot)s
//! ```

use std::sync::Arc;

use bytes::Bytes;
use mainstem_broker_core::{
    ErrorCode,
    codec::{self, Decode, Encode, Input, Output, Reader, Writer, layout},
    share::Snapshot,
};
use mainstem_record::{BrokerId, Offset, PartitionId, TopicId};

use super::store::{Entry, read_entry, read_snapshot, write_entry, write_snapshot};

/// The version of all bodies.
const VERSION: u8 = 1;

/// A request about the state of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::shares) enum Request {
    /// Makes `owner` the only writer, and answers with the state. A missing state is created at
    /// `start`, or at 0 in a partition that was added after the group began to read the topic. If
    /// the state is missing and `start` is `None`, the answer is empty.
    Open {
        leader: BrokerId,
        partition: PartitionId,
        owner: u64,
        start: Option<Offset>,
    },
    /// Stores states. Answers with the partitions whose writer is no longer the owner.
    Write(Vec<(PartitionId, Entry)>),
    /// Answers with all states.
    Read,
    /// Gives the group a mark, which lasts until the next opening, write, mark or coordinator.
    Mark(u64),
    /// Replaces states and clears their owners, if the group has this mark.
    Alter(u64, Vec<(PartitionId, Offset)>),
    /// Deletes the states in the given topics, or in all topics, if the group has this mark.
    /// Answers with the affected partitions.
    Delete(u64, Option<Vec<TopicId>>),
}

/// A list of partitions. The snapshots are meaningful only if the [`Request`] answers with states.
pub(in crate::shares) type Answer = Result<Vec<(PartitionId, Snapshot)>, ErrorCode>;

layout! {
    enum Request {
        0 => Open { leader, partition, owner, start },
        1 => Write(entries),
        2 => Read,
        3 => Alter(mark, starts),
        4 => Delete(mark, topics),
        5 => Mark(mark),
    }
}

impl Encode<Writer> for Entry {
    fn encode_to(&self, writer: &mut Writer) {
        write_entry(writer, self);
    }
}

impl Decode<Reader<'_>> for Entry {
    fn decode_from(reader: &mut Reader<'_>) -> Option<Self> {
        read_entry(reader)
    }
}

pub(super) fn encode_call(group: &str, request: &Request) -> Bytes {
    codec::encode(VERSION, &(group, request))
}

pub(super) fn decode_call(body: &[u8]) -> Option<(Arc<str>, Request)> {
    codec::decode(VERSION, body)
}

pub(super) fn encode_answer(answer: &Answer) -> Bytes {
    let code = answer.as_ref().err().copied().unwrap_or(ErrorCode::None);
    let states = answer.as_deref().unwrap_or_default();
    let mut out = Writer::new(VERSION);
    out.put(&code).begin_list(states);
    for (id, snapshot) in states {
        write_snapshot(out.put(id), snapshot);
    }
    out.finish()
}

pub(super) fn decode_answer(body: &[u8]) -> Option<Answer> {
    let mut reader = Reader::versioned(body, VERSION)?;
    let code: ErrorCode = reader.get()?;
    let states = reader.list(|item| Some((item.get()?, read_snapshot(item)?)))?;
    Some(if code.is_ok() { Ok(states) } else { Err(code) })
}

#[cfg(test)]
mod tests {
    use mainstem_broker_core::share::Pending;
    use mainstem_peers::golden::{Golden, PARTITION};

    use super::*;

    #[test]
    fn golden_share_state() {
        let pending = Pending {
            offsets: Offset(3)..Offset(5),
            deliveries: 4,
        };
        let snapshot = Snapshot {
            next: Offset(11),
            pending: vec![pending],
        };
        let entry = Entry {
            owner: 7,
            version: 8,
            snapshot: snapshot.clone(),
            partitions: 9,
        };
        let open = |start| Request::Open {
            leader: BrokerId(2),
            partition: PARTITION,
            owner: 3,
            start,
        };
        let mut golden = Golden::default();
        for request in [
            open(None),
            open(Some(Offset(4))),
            Request::Write(vec![(PARTITION, entry)]),
            Request::Read,
            Request::Alter(2, vec![(PARTITION, Offset(3))]),
            Request::Delete(2, None),
            Request::Delete(2, Some(vec![PARTITION.topic])),
            Request::Mark(2),
        ] {
            let encode = |call: &(Arc<str>, Request)| encode_call(&call.0, &call.1);
            golden.pin("call", &("group".into(), request), encode, |body| {
                decode_call(body)
            });
        }
        for answer in [
            Ok(vec![(PARTITION, snapshot)]),
            Err(ErrorCode::NotCoordinator),
        ] {
            golden.pin("answer", &answer, encode_answer, |body| decode_answer(body));
        }
        golden.check(env!("CARGO_MANIFEST_DIR"), "share_state");
    }
}
