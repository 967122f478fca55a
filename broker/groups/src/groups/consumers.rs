//! ConsumerGroupHeartbeat and ConsumerGroupDescribe, and the conversions between the two group types.

use std::{sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use mainstem_broker_core::{
    Caller, ErrorCode,
    rights::{GroupId, Permit, op},
    topics::configs::{
        group_keys::{HEARTBEAT_INTERVAL, SESSION_TIMEOUT},
        share,
    },
};
use mainstem_config::Assignor;
use mainstem_env::BoxFuture;

use super::{
    Groups,
    consumer::{
        ConsumerGroup, ConsumerHeartbeat, ConsumerHeartbeatAnswer, Context, DescribedConsumerGroup,
        GroupError, MEMBERS_MAX,
    },
    coordinator::Coordinator,
    group::{Group, GroupData},
    journal::{durable, fits_classic, fits_consumer},
    machine::{Clocks, GroupState},
    membership::truncate,
    share_groups::share_group,
};

// === impl Groups ===

impl Groups {
    /// Handles a ConsumerGroupHeartbeat, by which a member joins, stays in or leaves a group.
    /// Returns once the state behind the answer is durable.
    pub fn consumer_heartbeat<'a>(
        &'a self,
        caller: &'a Caller,
        request: ConsumerHeartbeat,
    ) -> BoxFuture<'a, Result<ConsumerHeartbeatAnswer, GroupError>> {
        Box::pin(async move {
            let id = request.group.clone();
            let permit = self.authorize_member(caller, &id, request.topics.as_deref())?;
            request.check(&self.coordinator.config.consumer_assignors)?;
            self.answer_heartbeat(caller, permit, request, false).await
        })
    }

    /// Checks that the caller may read the group and describe the subscribed topics.
    pub(super) fn authorize_member<'a>(
        &self,
        caller: &Caller,
        group: &'a str,
        topics: Option<&[String]>,
    ) -> Result<Permit<op::Read, GroupId<'a>>, ErrorCode> {
        let permit = self.rights(caller).group(op::Read, group)?;
        for topic in topics.unwrap_or_default() {
            self.rights(caller).topic(op::Describe, topic.as_str())?;
        }
        Ok(permit)
    }

    /// Handles a checked heartbeat for a consumer group or a share group.
    ///
    /// A restore or a loss of the coordinator's state leaves running members without their group,
    /// or with a group of another type. Kafka's answer, GROUP_ID_NOT_FOUND, is fatal to clients,
    /// so such a member is told to join again.
    pub(super) async fn answer_heartbeat(
        &self,
        caller: &Caller,
        permit: Permit<op::Read, GroupId<'_>>,
        request: ConsumerHeartbeat,
        is_share: bool,
    ) -> Result<ConsumerHeartbeatAnswer, GroupError> {
        let wants_to_stay = request.epoch > 0;
        let answer = self.apply_heartbeat(caller, permit, request, is_share);
        answer.await.map_err(|error| match error.code {
            ErrorCode::GroupIdNotFound if wants_to_stay => ErrorCode::UnknownMemberId.into(),
            _ => error,
        })
    }

    async fn apply_heartbeat(
        &self,
        caller: &Caller,
        permit: Permit<op::Read, GroupId<'_>>,
        mut request: ConsumerHeartbeat,
        is_share: bool,
    ) -> Result<ConsumerHeartbeatAnswer, GroupError> {
        let coordinator = &self.coordinator;
        let group = if request.is_join() {
            coordinator.group_or_new(caller, permit)?
        } else {
            coordinator.group(permit)?.ok_or_else(not_found)?
        };

        if request.member_id.is_empty() {
            request.member_id = URL_SAFE_NO_PAD.encode(coordinator.world.env().random_uuid());
        }
        request.sort();
        truncate(&mut request.client_id);
        truncate(&mut request.client_host);

        let mut resetting = None;
        let mut creates = false;
        if is_share && request.is_join() && group.data.lock().is_vacant() {
            resetting = Some(group.resetting.lock().await);
            creates = Box::pin(coordinator.clear_for_creation(&group)).await?;
        }

        let (answer, ticket) = coordinator.act_durably(&group, |data, now| {
            if !is_share {
                return coordinator.consumer_heartbeat(&group, data, now, &request);
            }
            if request.is_join() && resetting.is_none() && group.resetting.try_lock().is_err() {
                let message = "the group's start offsets are being changed";
                return Err(GroupError::new(
                    ErrorCode::CoordinatorLoadInProgress,
                    message,
                ));
            }

            let context = coordinator.context_of(&group.name, now, true);
            share_group(&group, data, creates.then_some(&context))?.heartbeat(&context, &request)
        });
        drop(resetting);

        if answer.is_err() {
            coordinator.drop_if_vacant(&group);
        }
        durable(&group, ticket).await?;
        answer
    }

    /// Returns the member's regular expression if the caller must resolve it for this heartbeat.
    /// Returns `None` if the group already has the matching topics at the current `stamp`.
    pub fn unresolved_regex(
        &self,
        request: &ConsumerHeartbeat,
        stamp: impl FnOnce() -> u64,
    ) -> Option<String> {
        if request.epoch < 0 {
            return None;
        }
        // An unavailable group may be loaded by the time of the heartbeat, which must not store an
        // invalid expression. The expression is therefore resolved in that case too.
        let group = self
            .coordinator
            .group_unchecked(&request.group)
            .ok()
            .flatten();
        let data = group.as_ref().map(|group| group.data.lock());
        match data.as_ref().and_then(|data| data.consumer.as_ref()) {
            Some(group) => {
                group.unresolved_regex(&request.member_id, request.regex.as_deref(), stamp)
            }
            None => request.regex.clone().filter(|regex| !regex.is_empty()),
        }
    }

    /// Whether `member_id` is a member of `group` that uses the consumer protocol.
    pub fn is_consumer_protocol_member(&self, group: &str, member_id: &str) -> bool {
        let group = self.coordinator.group_unchecked(group).ok().flatten();
        group.is_some_and(|group| {
            let data = group.data.lock();
            data.consumer
                .as_ref()
                .is_some_and(|group| group.has_consumer(member_id))
        })
    }

    /// Describes the durable state of a consumer group and its members. The caller must also have
    /// the right to describe every topic that is assigned in the group.
    pub async fn describe_consumer_group(
        &self,
        caller: &Caller,
        group: &str,
    ) -> Result<DescribedConsumerGroup, GroupError> {
        self.describe_members(caller, group, false).await
    }

    /// Describes a consumer group or a share group.
    pub(super) async fn describe_members(
        &self,
        caller: &Caller,
        group: &str,
        is_share: bool,
    ) -> Result<DescribedConsumerGroup, GroupError> {
        let coordinator = &self.coordinator;
        let permit = self.rights(caller).group(op::Describe, group)?;
        coordinator.check_request(group)?;
        let group = coordinator.group(permit)?.ok_or_else(not_found)?;
        let (described, ticket) = coordinator.act_durably(&group, |data, now| {
            let consumer = data.live(is_share);
            consumer.map(|consumer| consumer.describe(&coordinator.context(&group.name, now)))
        });
        durable(&group, ticket).await?;
        let described = described.ok_or_else(|| other_type(is_share))?;
        for member in &described.members {
            for topic in member.assignment.iter().chain(&member.target) {
                self.rights(caller).topic(op::Describe, &*topic.name)?;
            }
        }
        Ok(described)
    }
}

// === impl Coordinator ===

impl Coordinator {
    /// Returns the context in which a consumer group handles an event.
    pub(super) fn context(&self, group: &str, now: Clocks) -> Context {
        self.context_of(group, now, false)
    }

    /// Returns the context for a consumer group or a share group. Only heartbeats and the start of
    /// sessions depend on the type.
    pub(super) fn context_of(&self, group: &str, now: Clocks, is_share: bool) -> Context {
        let config = &self.config;
        let catalog = self.world.catalog();
        let (keys, size_max) = if is_share {
            (
                [share::SESSION_TIMEOUT, share::HEARTBEAT_INTERVAL],
                config.share_size_max,
            )
        } else {
            (
                [SESSION_TIMEOUT, HEARTBEAT_INTERVAL],
                config.consumer_size_max,
            )
        };
        let [session_ms, interval_ms] =
            keys.map(|key| key.in_force(config, catalog.group_config(group, key.name)));

        let assignment_ms = if is_share {
            catalog
                .group_config(group, share::ASSIGNMENT_INTERVAL_CONFIG)
                .and_then(|ms| ms.parse().ok())
        } else {
            None
        };

        Context {
            assignment_interval: Duration::from_millis(assignment_ms.unwrap_or(0)),
            now: now.mono,
            session_timeout: Duration::from_millis(session_ms.unsigned_abs().into()),
            heartbeat_interval_ms: interval_ms,
            size_max: size_max.min(MEMBERS_MAX),
            assignor: *config
                .consumer_assignors
                .first()
                .unwrap_or(&Assignor::Uniform),
            catalog,
        }
    }

    /// Handles a heartbeat under the group's lock. A join converts a classic group to a consumer
    /// group, unless the member is rejected.
    fn consumer_heartbeat(
        &self,
        group: &Group,
        data: &mut GroupData,
        now: Clocks,
        request: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatAnswer, GroupError> {
        if data.is_dead() {
            return Err(ErrorCode::CoordinatorNotAvailable.into());
        }

        let context = self.context(&group.name, now);
        if let Some(consumer) = data.live_consumer() {
            return consumer.heartbeat(&context, request);
        }
        if !request.is_join() || data.is_share() {
            return Err(other_type(false));
        }

        let has_members = data.machine.state() != GroupState::Empty;
        let mut consumer = if !has_members {
            ConsumerGroup::new(&context)
        } else if self.config.consumer_migration.allows_upgrade() {
            ConsumerGroup::upgraded(&context, &data.machine)?
        } else {
            let message = "the group has classic members, and group.consumer.migration.policy \
                           does not allow an upgrade";
            return Err(GroupError::new(ErrorCode::GroupIdNotFound, message));
        };

        let answer = consumer.heartbeat(&context, request)?;
        // A conversion that the log rejects would reload all groups of the partition.
        if has_members && !fits_consumer(&group.name, consumer.state()) {
            let message = "the classic group is too large to convert to a consumer group";
            return Err(GroupError::new(ErrorCode::GroupIdNotFound, message));
        }

        data.consumer = Some(Box::new(consumer));
        if has_members {
            data.machine
                .replace(now, None, ErrorCode::RebalanceInProgress);
            data.journal.migrate(None);
            tracing::info!(group = %group.name, "converted classic group to consumer group");
        }
        Ok(answer)
    }

    /// Converts a consumer group back when only classic members are left.
    pub(super) fn downgrade_if_due(&self, group: &Arc<Group>, data: &mut GroupData, now: Clocks) {
        let Some(consumer) = &data.consumer else {
            return;
        };
        if !self.config.consumer_migration.allows_downgrade() || !consumer.is_all_classic() {
            return;
        }

        let snapshot = consumer
            .downgraded(&self.context(&group.name, now), now.wall_ms)
            .filter(|snapshot| snapshot.members.len() <= self.config.size_max);
        if let Some(snapshot) = snapshot.filter(fits_classic) {
            data.consumer = None;
            data.journal.migrate(Some(snapshot.clone()));
            data.machine
                .replace(now, Some(snapshot), ErrorCode::RebalanceInProgress);
            tracing::info!(group = %group.name, "converted consumer group to classic group");
        }
    }
}

fn not_found() -> GroupError {
    ErrorCode::GroupIdNotFound.into()
}

/// The error for a group that is not of the type that the request is for.
pub(super) fn other_type(wants_share: bool) -> GroupError {
    let message = if wants_share {
        "the id belongs to a group that is not a share group"
    } else {
        "the group does not use the consumer protocol"
    };
    GroupError::new(ErrorCode::GroupIdNotFound, message)
}
