//! A Kafka client that is the only member of its group.

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        GroupId, JoinGroupRequest, OffsetCommitRequest, SyncGroupRequest,
        join_group_request::JoinGroupRequestProtocol,
        offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        sync_group_request::SyncGroupRequestAssignment,
    },
    protocol::StrBytes,
};

use crate::kafka::{Gone, Kafka, NONE, is_retriable, text, topic_name};

/// A member that says nothing for so long has left.
const SESSION_MS: i32 = 10_000;

/// One membership. The next one of the same instance ends it, so that what it still has under way is
/// refused.
pub(crate) struct Member {
    group: String,
    id: StrBytes,
    generation: i32,
}

/// Whether a member joins again after it, or asks again.
fn may_go_on(error: i16) -> bool {
    const ILLEGAL_GENERATION: i16 = 22;
    const UNKNOWN_MEMBER_ID: i16 = 25;
    const REBALANCE_IN_PROGRESS: i16 = 27;
    const FENCED_INSTANCE_ID: i16 = 82;
    is_retriable(error)
        || [
            ILLEGAL_GENERATION,
            UNKNOWN_MEMBER_ID,
            REBALANCE_IN_PROGRESS,
            FENCED_INSTANCE_ID,
        ]
        .contains(&error)
}

fn checked(group: &str, error: i16) -> Result<(), Gone> {
    if error == NONE {
        return Ok(());
    }
    assert!(may_go_on(error), "{group}: error {error}");
    Err(Gone)
}

/// Interest in no topic: who assigns and who reads are one, and know.
fn subscription() -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_i16(0);
    bytes.put_i32(0);
    bytes.put_i32(-1);
    bytes.freeze()
}

// === impl Kafka ===

impl Kafka {
    /// Joins a group that this coordinates, in the place of the member that did so before.
    pub(crate) async fn join(&mut self, group: &str) -> Result<Member, Gone> {
        let instance = Some(text("instance"));
        let protocol = JoinGroupRequestProtocol::default()
            .with_name(text("own"))
            .with_metadata(subscription());
        let request = JoinGroupRequest::default()
            .with_group_id(GroupId(text(group)))
            .with_session_timeout_ms(SESSION_MS)
            .with_rebalance_timeout_ms(SESSION_MS)
            .with_group_instance_id(instance.clone())
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol]);
        let joined = self.call(6, &request).await?;
        checked(group, joined.error_code)?;
        let all = SyncGroupRequestAssignment::default()
            .with_member_id(joined.member_id.clone())
            .with_assignment(Bytes::from_static(b"all"));
        let leads = joined.leader == joined.member_id;
        let request = SyncGroupRequest::default()
            .with_group_id(GroupId(text(group)))
            .with_generation_id(joined.generation_id)
            .with_member_id(joined.member_id.clone())
            .with_group_instance_id(instance)
            .with_assignments(if leads { vec![all] } else { Vec::new() });
        let synced = self.call(4, &request).await?;
        checked(group, synced.error_code)?;
        Ok(Member {
            group: group.to_owned(),
            id: joined.member_id,
            generation: joined.generation_id,
        })
    }

    /// Commits an offset of partition 0 as a member.
    pub(crate) async fn commit_as(
        &mut self,
        member: &Member,
        topic: &str,
        offset: i64,
    ) -> Result<(), Gone> {
        let partition = OffsetCommitRequestPartition::default()
            .with_partition_index(0)
            .with_committed_offset(offset)
            .with_committed_metadata(Some(text("")));
        let topic = OffsetCommitRequestTopic::default()
            .with_name(topic_name(topic))
            .with_partitions(vec![partition]);
        let request = OffsetCommitRequest::default()
            .with_group_id(GroupId(text(&member.group)))
            .with_generation_id_or_member_epoch(member.generation)
            .with_member_id(member.id.clone())
            .with_group_instance_id(Some(text("instance")))
            .with_topics(vec![topic]);
        let response = self.call(8, &request).await?;
        checked(&member.group, response.topics[0].partitions[0].error_code)
    }
}
