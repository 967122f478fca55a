//! Changes users from any node, by compare-and-set at the partition's leader.
//!
//! A change is decided on the local copy, and is sent with the offset that the copy had reached.
//! The leader stores the change only if the user has not changed since. Otherwise the change is
//! decided again. If a response is lost, the same request is repeated, so a change is never applied
//! twice and never undoes a later one.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_broker_core::{
    BrokerError, Core, ErrorCode, calls::Code, coordinator::InternalTopic, core::SecurityError,
    routing::Leader,
};
use mainstem_peers::{CallError, Service};
use mainstem_record::PartitionId;
use uuid::Uuid;

use super::{
    USERS_TOPIC,
    departure::{self, Departure},
    leader::{BATCH_BYTES, REQUEST_TIMEOUT, WriteError, Writer, write_bytes},
    local::{LocalCopy, PARTITION, RETRY_PAUSE},
    record::Record,
    removed,
    table::Precondition,
    wire::{Request, Response},
};
use crate::AdminError;

/// The time for which a change is retried. This is longer than a failover takes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// The topic's configs, in addition to the configs of every internal topic.
const TOPIC_CONFIGS: [(&str, &str); 2] = [
    // Tombstones are kept for a century, because a node that missed one during any long outage
    // would keep the removed user.
    ("delete.retention.ms", "3153600000000"),
    // Changes are rare, and a power cut must not bring a removed user back.
    ("mainstem.flush", "always"),
];

/// One broker's handle on the users topic.
pub(super) struct Store {
    core: Arc<Core>,
    partition: PartitionId,
    local: Arc<LocalCopy>,
    writer: Writer,
}

/// The next state of a user, where `None` removes the user, or the rejection of the change.
pub(super) type Decision = Result<Option<Record>, AdminError>;

/// The next value of a name, where `None` is a tombstone, or the rejection of the change.
type NextValue = Result<Option<Bytes>, AdminError>;

// === impl Store ===

impl Store {
    /// Opens or creates the topic, and loads `local` from the topic.
    pub(super) async fn open(
        core: &Arc<Core>,
        local: &Arc<LocalCopy>,
    ) -> Result<Self, BrokerError> {
        if core
            .image()
            .topic(USERS_TOPIC)
            .is_some_and(|topic| !topic.internal)
        {
            return Err(SecurityError::Unusable {
                key: "mainstem.security.enable",
                location: USERS_TOPIC.to_owned(),
                reason: "a client has created this topic; delete it with security off".to_owned(),
            }
            .into());
        }
        let topic = InternalTopic::open_with(core, USERS_TOPIC, 1, &TOPIC_CONFIGS).await?;
        let writer = Writer::start(core, &topic, local);
        local.load(core, &topic).await;
        Ok(Self {
            core: core.clone(),
            partition: topic.partition_id(PARTITION),
            local: local.clone(),
            writer,
        })
    }

    pub(super) async fn catch_up(&self) {
        self.local.catch_up(&self.core, self.partition).await;
    }

    /// Changes each user that `edits` names, and returns when the changes are in force on this
    /// node.
    ///
    /// `decide` gets an edit and the current user, and may be called again after a conflict. After
    /// an error, some of the users may be changed.
    pub(super) async fn update<E: Sync>(
        &self,
        edits: &[(String, E)],
        decide: impl Fn(&E, Option<Record>) -> Decision + Sync,
    ) -> Result<(), AdminError> {
        let next_value = |name: &str, edit: &E| {
            let present = self.local.table.get(name).map(|stored| stored.record);
            match decide(edit, present)? {
                Some(record) => Ok(Some(record.encode())),
                None => Ok(self.removal(name)),
            }
        };
        self.write(None, edits, next_value).await
    }

    /// Stores the values that a backup has for each name, except for the names of existing users.
    /// Fails once that `run` of a restore may not write.
    pub(super) async fn restore(
        &self,
        run: Uuid,
        values: &[(String, Vec<u8>)],
    ) -> Result<(), AdminError> {
        let table = &self.local.table;
        let next_value = |name: &str, value: &Vec<u8>| {
            if let Some(stored) = table.get(name) {
                return Ok(Some(stored.record.encode()));
            }

            if let Some(mut roles) = removed::decode(value) {
                roles.extend(table.roles(name, None).former);
                roles.sort_unstable();
                roles.dedup();
                return Ok(removed::value(&roles));
            }

            // A value that does not decode locks the user, as it did in the source cluster.
            let record = Record::decode(value).unwrap_or_default();
            Ok(Some(Record { id: None, ..record }.encode()))
        };
        self.write(Some(run), values, next_value).await
    }

    /// Stores the departure of the user `name`, who is about to be removed.
    pub(super) async fn record_departure(&self, name: &str) -> Result<(), AdminError> {
        let table = &self.local.table;
        let next_value = |_: &str, (): &()| {
            let earlier = table.departure(name);
            let departure = match table.id_of(name) {
                Some(id) => Some(Departure::new(id, table.roles(name, None).held, earlier)),
                None => earlier,
            };
            Ok(departure.as_ref().map(Departure::encode))
        };
        let edits = [(departure::name_of(name), ())];
        self.write(None, &edits, next_value).await
    }

    /// Deletes the departure of `name`, if there is one.
    pub(super) async fn forget_departure(&self, name: &str) -> Result<(), AdminError> {
        let edits = [(departure::name_of(name), ())];
        self.write(None, &edits, |_, ()| Ok(None)).await
    }

    /// The value that removes a user, and keeps the Denies of its roles with the name.
    fn removal(&self, name: &str) -> Option<Bytes> {
        let roles = self.local.table.roles(name, None);
        let roles = [roles.held, roles.former].concat();
        removed::value(&roles)
    }

    /// Stores the value that `decide` returns for each name and edit.
    async fn write<E: Sync>(
        &self,
        restore_run: Option<Uuid>,
        edits: &[(String, E)],
        decide: impl Fn(&str, &E) -> NextValue + Sync,
    ) -> Result<(), AdminError> {
        let mut may_be_stored = false;
        let updating = self.update_all(restore_run, edits, &decide, &mut may_be_stored);
        let updating = self.core.stop.run_until_cancelled(updating);
        match self.core.env.timeout(CHANGE_TIMEOUT, updating).await {
            Ok(Some(result)) => result,
            _ if may_be_stored => Err(unknown_outcome()),
            _ => Err(AdminError::new(
                ErrorCode::RequestTimedOut,
                format!(
                    "{USERS_TOPIC} has no leader, too few in-sync replicas or no disk space; \
                     the change was not stored"
                ),
            )),
        }
    }

    async fn update_all<E: Sync>(
        &self,
        restore_run: Option<Uuid>,
        edits: &[(String, E)],
        decide: &(impl Fn(&str, &E) -> NextValue + Sync),
        may_be_stored: &mut bool,
    ) -> Result<(), AdminError> {
        self.catch_up().await;
        if edits
            .iter()
            .any(|(name, edit)| self.appends_nothing(name, decide(name, edit)))
        {
            // No commit confirms such an outcome, and a deposed leader may have given the log's end.
            self.core.cluster_admin.newest_image().await?;
            self.catch_up().await;
        }

        let mut waiting: VecDeque<_> = edits.iter().collect();
        while !waiting.is_empty() {
            let mut request = Request {
                seen: self.local.reached(),
                writes: Vec::new(),
            };
            let mut sent = Vec::new();
            let mut bytes = 0;
            while bytes < BATCH_BYTES
                && let Some(next @ (name, edit)) = waiting.pop_front()
            {
                let write = (name.clone(), decide(name, edit)?);
                bytes += write_bytes(&write);
                request.writes.push(write);
                sent.push(next);
            }

            // The check follows the reading of `seen`, so the request conflicts with every change
            // after a takeover. Otherwise a paused run could bring back a removed user.
            if let Some(run) = restore_run
                && !self
                    .core
                    .cluster_admin
                    .newest_image()
                    .await?
                    .is_restoring_in(run)
            {
                let message = "another operator has taken this restore over";
                return Err(AdminError::new(ErrorCode::InvalidRequest, message));
            }

            let (response, was_repeated) = self.send_until_answered(&request, may_be_stored).await;
            self.local.reach(response.end).await;
            for (edit, is_stored) in sent.into_iter().zip(response.stored) {
                match (is_stored, was_repeated) {
                    (true, _) => {}
                    (false, false) => waiting.push_back(edit),
                    // The conflicting change may have followed this one, and must stand.
                    (false, true) => return Err(unknown_outcome()),
                }
            }
        }

        Ok(())
    }

    /// Whether a change is rejected, or `name` already has the `next` value.
    fn appends_nothing(&self, name: &str, next: NextValue) -> bool {
        let Ok(value) = next else {
            return true;
        };
        let table = &self.local.table;
        table.check(name, self.local.reached(), value.as_deref()) == Precondition::Done
    }

    /// Sends `request` until the leader answers. Also returns whether an earlier attempt may have
    /// been stored.
    async fn send_until_answered(
        &self,
        request: &Request,
        may_be_stored: &mut bool,
    ) -> (Response, bool) {
        let mut was_repeated = false;
        loop {
            let before = std::mem::replace(may_be_stored, true);
            match self.send(request).await {
                Ok(response) => return (response, was_repeated),
                Err(WriteError::Unknown) => was_repeated = true,
                Err(WriteError::NotWritten) => *may_be_stored = before,
            }
            self.core.env.sleep(RETRY_PAUSE).await;
        }
    }

    async fn send(&self, request: &Request) -> Result<Response, WriteError> {
        let (leader, access) = match (
            self.core.routing.leader(self.partition),
            self.core.routing.access(),
        ) {
            (Leader::Here(_), _) => return self.writer.write(request.clone()).await,
            (Leader::At(leader), Some(access)) => (leader, access),
            _ => return Err(WriteError::NotWritten),
        };
        let peers = access.peers();
        match peers
            .call(leader, Service::USERS, request.encode(), REQUEST_TIMEOUT)
            .await
        {
            Ok(body) => Response::decode(&body)
                .filter(|response| response.stored.len() == request.writes.len())
                .ok_or(WriteError::Unknown),
            Err(CallError::Rejected { code, .. }) if code != Code::NotWritten.number() => {
                Err(WriteError::Unknown)
            }
            Err(error) if error.is_outcome_unknown() => Err(WriteError::Unknown),
            Err(_) => Err(WriteError::NotWritten),
        }
    }
}

fn unknown_outcome() -> AdminError {
    AdminError::new(
        ErrorCode::RequestTimedOut,
        format!("the leader of {USERS_TOPIC} did not confirm the change; it may have been stored"),
    )
}
