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
    codec::{Reader, Writer},
    share::Snapshot,
};
use mainstem_record::{BrokerId, Offset, PartitionId, TopicId};
use uuid::Uuid;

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

fn list<T>(out: &mut Writer, items: &[T], write: impl Fn(&mut Writer, &T)) {
    out.varint(items.len() as u64);
    for item in items {
        write(out, item);
    }
}

pub(super) fn encode_call(group: &str, request: &Request) -> Bytes {
    let mut out = Writer::new(VERSION);
    out.text(group);
    match request {
        Request::Open {
            leader,
            partition,
            owner,
            start,
        } => {
            out.u8(0).u32(leader.0.cast_unsigned());
            out.partition(*partition).u64(*owner);
            out.optional(*start, |out, start| {
                out.offset(start);
            });
        }
        Request::Write(entries) => list(out.u8(1), entries, |out, (id, entry)| {
            write_entry(out.partition(*id), entry);
        }),
        Request::Read => {
            out.u8(2);
        }
        Request::Alter(mark, starts) => list(out.u8(3).u64(*mark), starts, |out, (id, start)| {
            out.partition(*id).offset(*start);
        }),
        Request::Mark(mark) => {
            out.u8(5).u64(*mark);
        }
        Request::Delete(mark, topics) => {
            out.u8(4)
                .u64(*mark)
                .optional(topics.as_deref(), |out, topics| {
                    list(out, topics, |out, topic| {
                        out.raw(topic.0.as_bytes());
                    });
                });
        }
    }
    out.finish()
}

pub(super) fn decode_call(body: &[u8]) -> Option<(Arc<str>, Request)> {
    let mut reader = Reader::versioned(body, VERSION)?;
    let group = Arc::from(reader.text()?);
    let topic = |reader: &mut Reader<'_>| Some(TopicId(Uuid::from_bytes(reader.id()?)));
    let request = match reader.u8()? {
        0 => Request::Open {
            leader: BrokerId(reader.u32()?.cast_signed()),
            partition: reader.partition()?,
            owner: reader.u64()?,
            start: reader.optional(Reader::offset)?,
        },
        1 => Request::Write(reader.list(|item| Some((item.partition()?, read_entry(item)?)))?),
        2 => Request::Read,
        3 => Request::Alter(
            reader.u64()?,
            reader.list(|item| Some((item.partition()?, item.offset()?)))?,
        ),
        4 => Request::Delete(reader.u64()?, reader.optional(|topics| topics.list(topic))?),
        5 => Request::Mark(reader.u64()?),
        _ => return None,
    };
    Some((group, request))
}

pub(super) fn encode_answer(answer: &Answer) -> Bytes {
    let mut out = Writer::new(VERSION);
    let code = answer.as_ref().err().copied().unwrap_or(ErrorCode::None);
    out.u16(code.code().cast_unsigned());
    let states = answer.as_deref().unwrap_or_default();
    list(&mut out, states, |out, (id, snapshot)| {
        write_snapshot(out.partition(*id), snapshot);
    });
    out.finish()
}

pub(super) fn decode_answer(body: &[u8]) -> Option<Answer> {
    let mut reader = Reader::versioned(body, VERSION)?;
    let code = ErrorCode::from_code(reader.u16()?.cast_signed())?;
    let states = reader.list(|item| Some((item.partition()?, read_snapshot(item)?)))?;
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
