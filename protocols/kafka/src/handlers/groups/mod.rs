//! Consumer groups: classic membership here, the consumer protocol in [`consumers`], committed
//! offsets in [`commits`], administration in [`admin`], share groups in [`shares`] and [`share_offsets`].

mod admin;
mod commits;
pub(crate) mod consumers;
pub(crate) mod share_offsets;
pub(crate) mod shares;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse,
        LeaveGroupRequest, LeaveGroupResponse, SyncGroupRequest, SyncGroupResponse,
        join_group_response::JoinGroupResponseMember, leave_group_response::MemberResponse,
    },
    protocol::StrBytes,
};
use mainstem_broker_kafka::{
    ErrorCode, JoinAnswer, JoinRequest, LeaveMember, SyncAnswer, SyncRequest,
};

use super::{owned, text};
use crate::context::Call;

pub(crate) use self::{
    admin::{delete, describe, list},
    commits::{commit, delete_offsets, fetch_offsets},
};

/// The first version of JoinGroup whose client can be asked to rejoin with a member id (KIP-394).
const MEMBER_ID_REQUIRED_FROM: i16 = 4;
/// The first version of JoinGroup in which the protocol's name may be null.
const NULL_PROTOCOL_FROM: i16 = 7;
/// The first version of JoinGroup that knows `skip_assignment` (KIP-814).
const SKIP_ASSIGNMENT_FROM: i16 = 9;
/// The first version of SyncGroup that must name the protocol (KIP-559).
const SYNC_PROTOCOL_FROM: i16 = 5;
/// The first version of LeaveGroup that names many members (KIP-345).
const LEAVE_MANY_FROM: i16 = 3;

/// Joins a group. Waits for the rebalance.
pub(crate) async fn join(call: &Call<'_>, request: JoinGroupRequest) -> JoinGroupResponse {
    let group = request.group_id.clone();
    let member_id = owned(&request.member_id);
    let request = JoinRequest {
        group: owned(&request.group_id),
        member_id: member_id.clone(),
        instance_id: request.group_instance_id.as_ref().map(owned),
        session_timeout_ms: request.session_timeout_ms,
        rebalance_timeout_ms: request.rebalance_timeout_ms,
        protocol_type: owned(&request.protocol_type),
        protocols: request
            .protocols
            .into_iter()
            // The metadata is a slice of the frame, and the group copies the bytes that it keeps.
            .map(|protocol| (owned(&protocol.name), protocol.metadata))
            .collect(),
        require_member_id: call.version >= MEMBER_ID_REQUIRED_FROM,
        client_id: call.caller.client_id.to_string(),
        client_host: format!("/{}", call.caller.address.ip()),
        reason: request.reason.as_ref().map(owned),
        supports_skip_assignment: call.version >= SKIP_ASSIGNMENT_FROM,
    };

    let answer = tokio::select! {
        biased;
        answer = call.broker().groups().join(call.caller, request) => answer,
        // The client rejoins at the next coordinator.
        () = call.drain.cancelled() => not_joined(ErrorCode::NotCoordinator, member_id),
    };
    joined(call, &group, answer)
}

fn not_joined(error: ErrorCode, member_id: String) -> JoinAnswer {
    JoinAnswer {
        error,
        generation: -1,
        protocol_type: None,
        protocol: None,
        leader: String::new(),
        skip_assignment: false,
        member_id,
        members: Vec::new(),
    }
}

fn joined(call: &Call<'_>, group: &str, answer: JoinAnswer) -> JoinGroupResponse {
    let members = answer.members.into_iter().map(|member| {
        JoinGroupResponseMember::default()
            .with_member_id(text(member.member_id))
            .with_group_instance_id(member.instance_id.map(text))
            .with_metadata(member.metadata)
    });
    let protocol = match answer.protocol {
        None if call.version < NULL_PROTOCOL_FROM => Some(text("")),
        protocol => protocol.map(text),
    };
    JoinGroupResponse::default()
        .with_error_code(call.code_for(group, answer.error))
        .with_generation_id(answer.generation)
        .with_protocol_type(answer.protocol_type.map(text))
        .with_protocol_name(protocol)
        .with_leader(text(answer.leader))
        .with_skip_assignment(answer.skip_assignment && call.version >= SKIP_ASSIGNMENT_FROM)
        .with_member_id(text(answer.member_id))
        .with_members(members.collect())
}

/// Returns a member's assignment. The leader's request supplies all assignments, and the other
/// members wait for the leader.
pub(crate) async fn sync(call: &Call<'_>, request: SyncGroupRequest) -> SyncGroupResponse {
    let group = request.group_id.clone();
    if call.version >= SYNC_PROTOCOL_FROM
        && (request.protocol_type.is_none() || request.protocol_name.is_none())
    {
        let code = call.code_for(&group, ErrorCode::InconsistentGroupProtocol);
        return SyncGroupResponse::default().with_error_code(code);
    }

    let request = SyncRequest {
        group: owned(&request.group_id),
        generation: request.generation_id,
        member_id: owned(&request.member_id),
        instance_id: request.group_instance_id.as_ref().map(owned),
        protocol_type: request.protocol_type.as_ref().map(owned),
        protocol: request.protocol_name.as_ref().map(owned),
        assignments: request
            .assignments
            .into_iter()
            .map(|part| (owned(&part.member_id), part.assignment))
            .collect(),
    };

    let answer = tokio::select! {
        biased;
        answer = call.broker().groups().sync(call.caller, request) => answer,
        () = call.drain.cancelled() => SyncAnswer {
            error: ErrorCode::NotCoordinator,
            protocol_type: None,
            protocol: None,
            assignment: Bytes::new(),
        },
    };

    SyncGroupResponse::default()
        .with_error_code(call.code_for(&group, answer.error))
        .with_protocol_type(answer.protocol_type.map(text))
        .with_protocol_name(answer.protocol.map(text))
        .with_assignment(answer.assignment)
}

/// Keeps a member alive, and reports a rebalance.
pub(crate) async fn heartbeat(call: &Call<'_>, request: HeartbeatRequest) -> HeartbeatResponse {
    let instance_id = request.group_instance_id.as_ref().map(StrBytes::as_str);
    let code = call
        .broker()
        .groups()
        .heartbeat(
            call.caller,
            &request.group_id,
            request.generation_id,
            &request.member_id,
            instance_id,
        )
        .await;
    HeartbeatResponse::default().with_error_code(call.code_for(&request.group_id, code))
}

/// Removes members from a group.
pub(crate) async fn leave(call: &Call<'_>, request: LeaveGroupRequest) -> LeaveGroupResponse {
    let members = if call.version >= LEAVE_MANY_FROM {
        request
            .members
            .iter()
            .map(|member| LeaveMember {
                member_id: owned(&member.member_id),
                instance_id: member.group_instance_id.as_ref().map(owned),
                reason: member.reason.as_ref().map(owned),
            })
            .collect()
    } else {
        vec![LeaveMember {
            member_id: owned(&request.member_id),
            instance_id: None,
            reason: None,
        }]
    };

    let result = call
        .broker()
        .groups()
        .leave(call.caller, &request.group_id, members)
        .await;

    let response = LeaveGroupResponse::default();
    match result {
        Err(code) => response.with_error_code(call.code_for(&request.group_id, code)),
        Ok(left) if call.version < LEAVE_MANY_FROM => {
            let code = left.first().map_or(ErrorCode::None, |(_, code)| *code);
            response.with_error_code(call.code_for(&request.group_id, code))
        }
        Ok(left) => {
            let members = left.into_iter().map(|(member, code)| {
                MemberResponse::default()
                    .with_member_id(text(member.member_id))
                    .with_group_instance_id(member.instance_id.map(text))
                    .with_error_code(call.code_for(&request.group_id, code))
            });
            response.with_members(members.collect())
        }
    }
}
