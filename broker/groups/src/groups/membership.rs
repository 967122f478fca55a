//! JoinGroup, SyncGroup, Heartbeat and LeaveGroup, for either type of group.

use bytes::Bytes;
use mainstem_broker_core::{Caller, ErrorCode, rights::op};
use mainstem_env::BoxFuture;
use uuid::Uuid;

use super::{
    Groups,
    journal::durable,
    requests::{JoinAnswer, JoinRequest, LeaveMember, SyncAnswer, SyncRequest},
};

/// The longest text of a member that the records can hold: strings have 16-bit lengths.
pub(super) const TEXT_BYTES_MAX: usize = i16::MAX as usize;

/// The most bytes that are kept of a client's name and address. Both are only displayed, and the
/// name is the prefix of the member id.
const CLIENT_TEXT_BYTES_MAX: usize = 255;

// === impl Groups ===

impl Groups {
    /// Joins or rejoins a group. Waits until the rebalance completes.
    pub fn join<'a>(
        &'a self,
        caller: &'a Caller,
        request: JoinRequest,
    ) -> BoxFuture<'a, JoinAnswer> {
        Box::pin(async move {
            let permit = match self.rights(caller).group(op::Read, &request.group) {
                Ok(permit) => permit,
                Err(error) => return JoinAnswer::rejected(error, ""),
            };

            let coordinator = &self.coordinator;
            let rejected = |error| JoinAnswer::rejected(error, request.member_id.clone());
            let checked = coordinator
                .check_request(&request.group)
                .and_then(|()| {
                    coordinator
                        .settings
                        .check_session_timeout(request.session_timeout_ms)
                })
                .and_then(|()| check_texts(&request));
            if let Err(error) = checked {
                return rejected(error);
            }

            // Only a first join creates a group, because an unknown group cannot have issued a
            // member id.
            let found = if request.member_id.is_empty() {
                coordinator.group_or_new(caller, permit)
            } else {
                coordinator
                    .group(permit)
                    .and_then(|group| group.ok_or(ErrorCode::UnknownMemberId))
            };
            let group = match found {
                Ok(group) => group,
                Err(error) => return rejected(error),
            };

            tracing::debug!(
                group = %request.group,
                member = %request.member_id,
                client = %caller.client_id,
                reason = request.reason.as_deref().unwrap_or(""),
                "join"
            );

            let request = sanitised(request);
            let prefix = request.instance_id.as_ref().unwrap_or(&request.client_id);
            let random = Uuid::from_bytes(coordinator.world.env().random_uuid());
            let new_member_id = format!("{prefix}-{random}");

            let (answer, ticket) = coordinator.act_durably(&group, |data, now| {
                let (token, answer) = data.await_join();
                if data.is_share() {
                    let error = ErrorCode::InconsistentGroupProtocol;
                    data.answer_join(
                        token,
                        JoinAnswer::rejected(error, request.member_id.clone()),
                    );
                    return answer;
                }

                match data.live_consumer().map(|group| (group.is_empty(), group)) {
                    Some((false, consumer)) => {
                        let context = coordinator.context(&group.name, now);
                        let joined = consumer.classic_join(&context, &request, new_member_id);
                        let rejected =
                            |error| JoinAnswer::rejected(error, request.member_id.clone());
                        data.answer_join(token, joined.unwrap_or_else(rejected));
                        return answer;
                    }
                    // A new member converts an empty consumer group.
                    Some((true, _)) if request.member_id.is_empty() => {
                        data.consumer = None;
                        data.machine
                            .replace(now, None, ErrorCode::RebalanceInProgress);
                    }
                    _ => {}
                }

                data.machine.join(now, token, &request, new_member_id);
                answer
            });

            coordinator.drop_if_vacant(&group);
            self.abandon_if_closed(&group);
            if let Err(error) = durable(&group, ticket).await {
                return JoinAnswer::rejected(error, request.member_id);
            }

            // A waiting request is dropped only when the coordinator stops.
            answer.await.unwrap_or_else(|_| {
                JoinAnswer::rejected(ErrorCode::NotCoordinator, request.member_id)
            })
        })
    }

    /// Returns the member's assignment. The leader's request supplies all assignments. Waits until
    /// the leader's assignment has arrived and is durable.
    pub fn sync<'a>(
        &'a self,
        caller: &'a Caller,
        mut request: SyncRequest,
    ) -> BoxFuture<'a, SyncAnswer> {
        Box::pin(async move {
            let permit = match self.rights(caller).group(op::Read, &request.group) {
                Ok(permit) => permit,
                Err(error) => return SyncAnswer::rejected(error),
            };

            let coordinator = &self.coordinator;
            if let Err(error) = coordinator.check_request(&request.group) {
                return SyncAnswer::rejected(error);
            }
            let group = match coordinator.group(permit) {
                Ok(Some(group)) => group,
                Ok(None) => return SyncAnswer::rejected(ErrorCode::UnknownMemberId),
                Err(error) => return SyncAnswer::rejected(error),
            };

            for (_, assignment) in &mut request.assignments {
                *assignment = Bytes::copy_from_slice(assignment);
            }
            let (answer, ticket) = coordinator.act_durably(&group, |data, now| {
                let (token, answer) = data.await_sync();
                if let Some(consumer) = data.live_consumer() {
                    let synced =
                        consumer.classic_sync(&coordinator.context(&group.name, now), &request);
                    data.answer_sync(token, synced.unwrap_or_else(SyncAnswer::rejected));
                } else {
                    data.machine.sync(now, token, &request);
                }
                answer
            });

            self.abandon_if_closed(&group);
            if let Err(error) = durable(&group, ticket).await {
                return SyncAnswer::rejected(error);
            }
            answer
                .await
                .unwrap_or_else(|_| SyncAnswer::rejected(ErrorCode::NotCoordinator))
        })
    }

    /// Fails the waiting requests if the coordinator has closed or lost the group in the meantime.
    /// Such requests would wait for a rebalance that never completes.
    fn abandon_if_closed(&self, group: &std::sync::Arc<super::group::Group>) {
        if group.term.is_over() || self.coordinator.runtime.check_open().is_err() {
            self.coordinator.act(group, |data, _| {
                data.machine.abandon(ErrorCode::NotCoordinator);
            });
        }
    }

    /// Handles a classic member's heartbeat. REBALANCE_IN_PROGRESS asks the member to rejoin.
    pub async fn heartbeat(
        &self,
        caller: &Caller,
        group: &str,
        generation: i32,
        member_id: &str,
        instance_id: Option<&str>,
    ) -> ErrorCode {
        let permit = match self.rights(caller).group(op::Read, group) {
            Ok(permit) => permit,
            Err(error) => return error,
        };
        let coordinator = &self.coordinator;
        if let Err(error) = coordinator.check_request(group) {
            return error;
        }

        let group = match coordinator.group(permit) {
            Ok(Some(group)) => group,
            Ok(None) => return ErrorCode::UnknownMemberId,
            Err(error) => return error,
        };

        let (code, ticket) = coordinator.act_durably(&group, |data, now| {
            let Some(consumer) = data.live_consumer() else {
                return data
                    .machine
                    .heartbeat(now, generation, member_id, instance_id);
            };
            let context = coordinator.context(&group.name, now);
            let result = consumer.classic_heartbeat(&context, generation, member_id, instance_id);
            result.err().unwrap_or(ErrorCode::None)
        });

        durable(&group, ticket).await.err().unwrap_or(code)
    }

    /// Removes members from a group, and returns one error code for each. An error for the whole
    /// request means that no member was removed.
    pub fn leave<'a>(
        &'a self,
        caller: &'a Caller,
        group: &'a str,
        members: Vec<LeaveMember>,
    ) -> BoxFuture<'a, Result<Vec<(LeaveMember, ErrorCode)>, ErrorCode>> {
        Box::pin(async move {
            let permit = self.rights(caller).group(op::Read, group)?;
            let coordinator = &self.coordinator;
            coordinator.check_request(group)?;
            let Some(group) = coordinator.group(permit)? else {
                let unknown = |member| (member, ErrorCode::UnknownMemberId);
                return Ok(members.into_iter().map(unknown).collect());
            };

            for member in &members {
                tracing::debug!(
                    group = %group.name,
                    member = %member.member_id,
                    reason = member.reason.as_deref().unwrap_or(""),
                    "leave"
                );
            }

            let (results, ticket) = coordinator.act_durably(&group, |data, now| {
                let Some(consumer) = data.live_consumer() else {
                    return data.machine.leave(now, &members);
                };
                Ok(consumer.classic_leave(&coordinator.context(&group.name, now), &members))
            });
            coordinator.drop_if_vacant(&group);
            durable(&group, ticket).await?;
            Ok(members.into_iter().zip(results?).collect())
        })
    }
}

/// Rejects a join whose strings are too long to be stored.
fn check_texts(request: &JoinRequest) -> Result<(), ErrorCode> {
    let instance = request.instance_id.as_deref();
    // The id of a static member is the instance id and a UUID.
    let instance_fits = instance
        .is_none_or(|id| id.len() <= TEXT_BYTES_MAX - "-".len() - uuid::fmt::Hyphenated::LENGTH);
    let protocols_fit = request
        .protocols
        .iter()
        .all(|(name, _)| name.len() <= TEXT_BYTES_MAX);
    let longest = request.protocol_type.len().max(request.member_id.len());
    if !instance_fits || !protocols_fit || longest > TEXT_BYTES_MAX {
        return Err(ErrorCode::InvalidRequest);
    }
    Ok(())
}

/// Prepares the long-lived parts of a request. The metadata is copied, so that a member does not
/// keep the whole request frame in memory, and the client's texts are truncated.
fn sanitised(mut request: JoinRequest) -> JoinRequest {
    for (_, metadata) in &mut request.protocols {
        *metadata = Bytes::copy_from_slice(metadata);
    }
    truncate(&mut request.client_id);
    truncate(&mut request.client_host);
    request
}

/// Truncates a client's name or address to [`CLIENT_TEXT_BYTES_MAX`].
pub(super) fn truncate(text: &mut String) {
    let end = text.floor_char_boundary(CLIENT_TEXT_BYTES_MAX);
    text.truncate(end);
}
