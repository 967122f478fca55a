//! Lists, creates and deletes ACLs in the metadata.

use std::{collections::BTreeSet, sync::Arc};

use mainstem_broker_core::{
    Caller, ErrorCode,
    rights::{MayAlterCluster, op},
};
use mainstem_env::BoxFuture;
use mainstem_metadata::{Command, apply::ACLS_MAX};
use tokio::sync::oneshot;

use super::{
    AclFilter, Authorizer,
    acl::{self, invalid},
    rule::Change,
};
use crate::{Acl, AdminError, Permission};

/// The maximum size of the JSON in one metadata command, about 14,000 typical ACLs. A command may
/// have 8 MiB, but such a command delays other commands.
pub(super) const COMMAND_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The maximum number of ACLs that all filters of one deletion may examine.
const EXAMINED_MAX: usize = 200 * ACLS_MAX;
/// The maximum number of matches of all filters of one deletion. Several filters may match the same
/// ACL.
const MATCHED_MAX: usize = 4 * ACLS_MAX;

impl Authorizer {
    /// The ACLs that `filter` selects, sorted by principal and then by resource.
    pub fn acls(&self, filter: &AclFilter) -> Vec<Arc<Acl>> {
        // The refresh ensures that every listed ACL is in force.
        self.refresh();
        let state = self.0.state.load();
        let candidates = filter.candidates(&state.image.security);
        let selected = candidates.filter(|acl| filter.matches(acl));
        selected.cloned().collect()
    }

    /// Checks that `acl` may be created, without I/O.
    ///
    /// # Errors
    /// `INVALID_REQUEST` (42) with a reason.
    pub fn validate(acl: &Acl) -> Result<(), AdminError> {
        acl::validate(acl)
    }

    /// Like [`Self::validate`], but a topic rule must also be able to match a topic. Kafka's API
    /// does not require that.
    ///
    /// # Errors
    /// `INVALID_REQUEST` (42) with a reason.
    pub fn validate_strictly(acl: &Acl) -> Result<(), AdminError> {
        acl::validate(acl)?;
        acl::validate_topic_name(acl)
    }

    /// Validates all ACLs, then adds and audits the new ones. Returns the number of new ACLs.
    ///
    /// # Errors
    /// `INVALID_REQUEST` (42) for an invalid ACL or beyond [`ACLS_MAX`]. `NOT_CONTROLLER` (41)
    /// without a metadata quorum: some ACLs may then have been created, Denies before Allows, and
    /// the call can be repeated.
    pub fn create_acls<'a>(
        &'a self,
        caller: &'a Caller,
        acls: Vec<Acl>,
    ) -> BoxFuture<'a, Result<usize, AdminError>> {
        Box::pin(async move {
            let permit = self.0.core.rights(caller).cluster(op::Alter)?;
            acls.iter().try_for_each(acl::validate)?;

            // An ACL that this node still has may have been deleted through another.
            self.0.core.metadata.barrier().await?;
            let image = self.0.core.image();

            let stored = &image.security.acls;
            let new: BTreeSet<_> = acls
                .into_iter()
                .map(Arc::new)
                .filter(|acl| !stored.contains(acl))
                .collect();
            let count = new.len();
            if stored.len() + count > ACLS_MAX {
                return Err(invalid(format!(
                    "the cluster has {} ACLs, and {count} more would exceed the limit of {ACLS_MAX}",
                    stored.len()
                )));
            }

            self.commit(permit, caller, Change::Add, new).await?;
            Ok(count)
        })
    }

    /// Deletes and audits the ACLs that `filters` select. Returns the ACLs that each filter
    /// matched.
    ///
    /// # Errors
    /// `INVALID_REQUEST` (42) for too many broad filters. `NOT_CONTROLLER` (41) without a metadata
    /// quorum: some ACLs may then have been deleted, Allows before Denies, and the call can be
    /// repeated.
    pub fn delete_acls<'a>(
        &'a self,
        caller: &'a Caller,
        filters: &'a [AclFilter],
    ) -> BoxFuture<'a, Result<Vec<Vec<Arc<Acl>>>, AdminError>> {
        Box::pin(async move {
            let permit = self.0.core.rights(caller).cluster(op::Alter)?;

            // The filters must also match what was just created through another node.
            self.0.core.metadata.barrier().await?;
            let image = self.0.core.image();

            let mut examined = 0;
            let mut count = 0;
            let mut matched = Vec::new();
            for filter in filters {
                let selected: Vec<_> = filter
                    .candidates(&image.security)
                    .inspect(|_| examined += 1)
                    .filter(|acl| filter.matches(acl))
                    .cloned()
                    .collect();
                count += selected.len();
                if examined > EXAMINED_MAX || count > MATCHED_MAX {
                    return Err(invalid(format!(
                        "the filters of one request may examine {EXAMINED_MAX} ACLs and match \
                     {MATCHED_MAX}; send fewer, or name a principal in each"
                    )));
                }
                matched.push(selected);
            }

            let doomed = matched.iter().flatten().cloned().collect();
            self.commit(permit, caller, Change::Remove, doomed).await?;
            Ok(matched)
        })
    }

    /// Commits a change in a separate task, so that a caller who disconnects does not escape the
    /// audit log.
    async fn commit(
        &self,
        _: MayAlterCluster,
        caller: &Caller,
        change: Change,
        acls: BTreeSet<Arc<Acl>>,
    ) -> Result<(), AdminError> {
        let this = self.clone();
        let caller = caller.clone();
        let (sender, receiver) = oneshot::channel();
        self.0.core.spawn("alter acls", async move {
            let proposing = this.propose(&caller, change, acls);
            if let Some(result) = this.0.core.stop.run_until_cancelled(proposing).await {
                this.refresh();
                // The caller may be gone.
                let _ = sender.send(result);
            }
        });
        let stopping = || AdminError::new(ErrorCode::NotController, "the node is stopping");
        receiver.await.map_err(|_| stopping())?
    }

    async fn propose(
        &self,
        caller: &Caller,
        change: Change,
        acls: BTreeSet<Arc<Acl>>,
    ) -> Result<(), AdminError> {
        for batch in batches(change, acls) {
            let (operation, add, remove) = match change {
                Change::Add => ("add-acl", batch.clone(), Vec::new()),
                Change::Remove => ("remove-acl", Vec::new(), batch.clone()),
            };
            let command = Command::AlterAcls { add, remove };
            self.0.core.metadata.propose(command).await?;
            for acl in &batch {
                self.0.audit.changed(caller, operation, acl);
            }
        }
        Ok(())
    }
}

/// Splits a change into the ACLs of each command. The order ensures that no intermediate state
/// allows an operation that both the first and the last state deny.
pub(super) fn batches(change: Change, acls: BTreeSet<Arc<Acl>>) -> Vec<Vec<Arc<Acl>>> {
    let mut acls = Vec::from_iter(acls);
    acls.sort_by_key(|acl| (acl.permission == Permission::Allow) == (change == Change::Add));
    let mut batches: Vec<Vec<_>> = Vec::new();
    let mut room = 0;
    for acl in acls {
        let bytes = serde_json::to_vec(&*acl).map_or(COMMAND_BYTES_MAX, |json| json.len() + 1);
        match batches.last_mut() {
            Some(batch) if bytes <= room => batch.push(acl),
            _ => {
                batches.push(vec![acl]);
                room = COMMAND_BYTES_MAX;
            }
        }
        room = room.saturating_sub(bytes);
    }
    batches
}
