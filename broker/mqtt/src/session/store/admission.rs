//! Admission to a partition of `__mqtt_sessions`. The leader admits only the records of a session's
//! current owner, and only references to offset vectors that the partition has.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use mainstem_broker_core::{
    ErrorCode,
    coordinator::KeyValue,
    routing::wire::{Claim, Guard, GuardKind, Payload},
};
use mainstem_broker_mapping::User;
use mainstem_log::{AppendError, Partition};
use mainstem_record::{EncodedRecord, LeaderEpoch, PartitionIndex, varint::read_varint};

use super::{
    Sessions,
    owners::{SessionIndex, SessionsPartition},
};
use crate::{
    limits::{APPLY_WAIT, SWEEP_INTERVAL},
    rules::{Rules, Standing},
    session::records::{Key, decode_claim, packed::reference, vector::VectorId},
};

/// The maximum number of session claims and offset vectors that a leader of `__mqtt_sessions`
/// remembers as accepted but not yet applied.
const RECENT_MAX: usize = 10_000;
/// The maximum number of unused offset vectors that are deleted from `__mqtt_sessions` in one
/// batch.
const COLLECTED_AT_ONCE: usize = 4096;

/// The session claims and offset vectors that the leader of a partition of `__mqtt_sessions` has
/// accepted, and that may not be applied yet.
#[derive(Default)]
pub(crate) struct Admitted {
    /// The latest accepted ownership claim and user of each client's session. A claim of `None`
    /// means that the session has ended.
    claims: HashMap<String, (Option<Claim>, Option<Arc<User>>)>,
    /// For each shared offset vector, true if the leader last accepted a write of the vector, and
    /// false if it last accepted a deletion.
    vectors: BTreeMap<VectorId, bool>,
}

/// The leader's exclusive right to accept records for one partition of `__mqtt_sessions`. Held
/// while the records are enqueued, so that the log's order is the order of the decisions.
pub(crate) struct Admission<'a> {
    turn: tokio::sync::MutexGuard<'a, Option<LeaderEpoch>>,
    part: &'a SessionsPartition,
    sessions: &'a Sessions,
}

// === impl Admitted ===

impl Admitted {
    /// Whether the leader has recently accepted an ownership claim on the client's session, or the
    /// session's end.
    pub(crate) fn has_claim(&self, client: &str) -> bool {
        self.claims.contains_key(client)
    }

    pub(crate) fn claim(&self, client: &str) -> Option<Claim> {
        self.claims.get(client)?.0
    }
}

// === impl Sessions ===

impl Sessions {
    /// Waits for the exclusive right to accept records for a partition of `__mqtt_sessions` that
    /// this node leads, and for the records of earlier leaders to be applied.
    pub(crate) async fn admission(
        &self,
        index: PartitionIndex,
        partition: &Partition,
    ) -> Result<Admission<'_>, ErrorCode> {
        let part = self
            .owners
            .part(index)
            .ok_or(ErrorCode::UnknownTopicOrPartition)?;
        let mut turn = part.admitting.lock().await;

        let is_full = {
            let admitted = &part.known.lock().admitted;
            admitted.claims.len() + admitted.vectors.len() >= RECENT_MAX
        };
        let epoch = partition.epoch();
        if is_full || *turn != Some(epoch) {
            // Records that are written and not yet committed will be committed, so they count.
            self.owners
                .applied_to(part, partition.ends().log_end)
                .await?;
            *turn = Some(epoch);
            part.known.lock().admitted = Admitted::default();
        }

        Ok(Admission {
            turn,
            part,
            sessions: self,
        })
    }

    /// Periodically deletes the shared offset vectors that no session record referred to at two
    /// checks in a row. A node that has not yet seen the last reference disappear may still write
    /// another reference.
    pub(crate) async fn collect_vectors(&self) {
        let parts = self.owners.parts();
        let mut earlier: Vec<BTreeSet<VectorId>> = vec![BTreeSet::new(); parts.len()];
        loop {
            self.core.env.sleep_until_tick(SWEEP_INTERVAL).await;
            // A restore writes the vectors long before the last records that refer to them.
            if self.core.image().is_restoring() {
                continue;
            }
            for (part, earlier) in parts.iter().zip(&mut earlier) {
                let unused: BTreeSet<_> = part.known.lock().table.unused_vectors().collect();
                earlier.retain(|id| unused.contains(id));
                let leads = self
                    .core
                    .partitions
                    .leads(self.store.partition_id(part.index));
                if leads
                    && !earlier.is_empty()
                    && self.delete_vectors(part, earlier).await.is_none()
                {
                    tracing::debug!("failed to delete unused offset vectors; will retry");
                }
                *earlier = unused;
            }
        }
    }

    /// Deletes those of the shared offset vectors `unused` that still have no reference, from a
    /// partition of `__mqtt_sessions` that this node leads. Nothing else is admitted meanwhile, so
    /// no reference to a deleted vector is in flight.
    async fn delete_vectors(
        &self,
        part: &SessionsPartition,
        unused: &BTreeSet<VectorId>,
    ) -> Option<()> {
        let partition = self
            .core
            .partitions
            .partition(self.store.partition_id(part.index))
            .ok()?;
        let admission = self.admission(part.index, &partition).await.ok()?;
        admission.catch_up(&partition).await?;

        let mut tombstones = Vec::new();
        {
            let SessionIndex {
                table, admitted, ..
            } = &mut *part.known.lock();
            let still = table.unused_vectors().filter(|id| unused.contains(id));
            for id in still.take(COLLECTED_AT_ONCE) {
                admitted.vectors.insert(id, false);
                let key = Key::Vector { id }.encode();
                tombstones.push(KeyValue { key, value: None });
            }
        }
        if tombstones.is_empty() {
            return Some(());
        }

        // Append straight to the log and never retry, because another leader may have admitted a
        // reference.
        let append = self
            .store
            .append_of(&tombstones, mainstem_log::Ack::Durable);
        let storing = async { partition.append(append).await?.await };
        let stored = self.core.env.timeout(APPLY_WAIT, storing).await;
        stored.ok()?.ok().map(drop)
    }
}

// === impl Admission ===

impl Admission<'_> {
    /// Succeeds if a session's `records` may be appended, because `guard` shows that the sender
    /// owns the session or validly claims it. On success, the caller must append the records next.
    pub(crate) async fn admit(
        &mut self,
        rules: Option<&Rules>,
        partition: &Partition,
        guard: &Guard,
        records: &Payload,
    ) -> Result<(), AppendError> {
        while !self.try_admit(rules, guard, records) {
            if !self.has_unapplied_claim(&guard.client) {
                return Err(AppendError::InvalidProducerEpoch);
            }
            // The write of that claim or tombstone may have failed, so only the log can reject.
            let caught_up = Box::pin(self.catch_up(partition)).await;
            caught_up.ok_or(AppendError::NotLeader)?;
        }
        Ok(())
    }

    /// Whether the last ownership claim or session end that this leader accepted for the client is
    /// not applied yet.
    fn has_unapplied_claim(&self, client: &str) -> bool {
        let known = self.part.known.lock();
        known.admitted.has_claim(client) && known.admitted.claim(client) != known.claim(client)
    }

    /// Waits until every append to `__mqtt_sessions` that this leader has accepted is applied or
    /// has failed, and then forgets those appends. Returns `None` after a timeout or a change of
    /// the leader epoch.
    async fn catch_up(&self, partition: &Partition) -> Option<()> {
        let sessions = self.sessions;
        let flushed = sessions.core.env.timeout(APPLY_WAIT, partition.flush());
        flushed.await.ok()?.ok()?;
        let end = partition.ends().log_end;
        sessions.owners.applied_to(self.part, end).await.ok()?;
        self.part.known.lock().admitted = Admitted::default();
        (*self.turn == Some(partition.epoch())).then_some(())
    }

    /// Admits `records` as [`Admission::admit`] does, but never waits. So `false` is not a final
    /// rejection.
    pub(super) fn try_admit(
        &mut self,
        rules: Option<&Rules>,
        guard: &Guard,
        records: &Payload,
    ) -> bool {
        let known = &mut *self.part.known.lock();
        let client = &*guard.client;
        let recent = known.admitted.claims.get(client).cloned();
        let (present, user) = recent.unwrap_or_else(|| {
            let session = if guard.kind == GuardKind::New {
                known.session(client)
            } else {
                None
            };
            let user = session.and_then(|session| session.user());
            (known.claim(client), user.map(Arc::new))
        });

        let next = match (guard.kind, guard.claim) {
            (GuardKind::New, None) => return false,
            (GuardKind::New, Some(new)) => {
                let is_remote = new.owner != self.sessions.core.me();
                if present.is_none() && is_remote && is_contested(self.sessions, client) {
                    return false;
                }

                let claimant = claimant(records);
                let is_foreign = || {
                    Standing::of(rules, client, user.as_deref(), claimant.as_ref())
                        == Standing::Foreign
                };
                // The owner's own claim is always admitted, because the owner knows best who the
                // session's user is.
                let is_admitted = present == Some(new)
                    || (present.is_none_or(|old| new.term > old.term) && !is_foreign());
                is_admitted.then(|| (Some(new), claimant.map(Arc::new)))
            }
            (GuardKind::Present, claim) => {
                return claim == present && admit_vectors(known, records);
            }
            (GuardKind::Last, None) => return present.is_none(),
            (GuardKind::Last, claim) => (claim == present).then_some((None, None)),
        };

        let Some(next) = next else { return false };
        known.admitted.claims.insert(client.to_owned(), next);
        true
    }
}

/// Whether this node holds the client's session without an ownership claim. If so, the node writes
/// a claim, so that the node which wants the session learns whom to ask.
fn is_contested(sessions: &Sessions, client: &str) -> bool {
    let Some(entry) = sessions.entries.get(client) else {
        return false;
    };
    if entry.state.lock().claim().is_some() {
        return false;
    }

    sessions.owners.contest(entry.client_id.clone());
    true
}

/// Checks that every shared offset vector which a batch of session `records` refers to is in the
/// log or earlier in the batch, and returns whether the batch may be appended. If so, the vectors
/// that the batch writes are remembered in `known` as accepted.
fn admit_vectors(known: &mut SessionIndex, records: &Payload) -> bool {
    let mut written = Vec::new();
    for (key, value) in key_values(records) {
        if let Some(Key::Vector { id }) = Key::decode(key) {
            written.push(id);
        } else if let Some(id) = reference(key, value).filter(|id| !written.contains(id)) {
            let recent = known.admitted.vectors.get(&id).copied();
            if !recent.unwrap_or_else(|| known.table.vector(id).is_some()) {
                return false;
            }
        }
    }
    let written = written.into_iter().map(|id| (id, true));
    known.admitted.vectors.extend(written);
    true
}

/// Returns the user that a new ownership claim on a session names. The claim is the first of
/// `records`.
fn claimant(records: &Payload) -> Option<User> {
    decode_claim(key_values(records).next()?.1)?.1
}

/// Returns the keys and values of the records, skipping tombstones.
fn key_values(records: &Payload) -> impl Iterator<Item = (&[u8], &[u8])> {
    fn key_value(record: &EncodedRecord) -> Option<(&[u8], &[u8])> {
        let mut input: &[u8] = record.bytes();
        let mut field = || {
            let length = usize::try_from(read_varint(&mut input).ok()?).ok()?;
            input.split_off(..length)
        };
        Some((field()?, field()?))
    }
    let records = match records {
        Payload::Records(records) => records.as_slice(),
        Payload::Record { .. } | Payload::Burst { .. } => &[],
    };
    records.iter().filter_map(|(record, _)| key_value(record))
}
