//! openraft's state machine: the image in memory, snapshots in the store.

use std::{
    io::Cursor,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;
use mainstem_env::Env;
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, storage::RaftStateMachine,
};
use tokio::sync::watch;

use super::{
    Entry, LogId, Outcome, SnapshotMeta, StorageResult, StoreOperation, StoredMembership, Types,
    from_bytes, log_store::get, snapshots::StoredSnapshot,
};
use crate::{
    apply::apply,
    error::StoreError,
    image::Image,
    snapshot,
    store::{Key, Store, on_store},
};

/// The latest image, as published to requests.
#[derive(Debug)]
pub(crate) struct PublishedImage {
    image: ArcSwap<Image>,
    version: watch::Sender<u64>,
    snapshot_bytes: AtomicUsize,
}

/// The state machine that openraft applies committed entries to.
pub(crate) struct StateMachine {
    env: Env,
    store: Arc<dyn Store>,
    published: Arc<PublishedImage>,
    stored: Arc<StoredSnapshot>,
    state: AppliedState,
}

/// The content of a snapshot. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct AppliedState {
    pub(super) image: Image,
    pub(super) applied: Option<LogId>,
    pub(super) membership: StoredMembership,
}

/// Builds one snapshot while the state machine continues.
pub(crate) struct SnapshotBuilder {
    published: Arc<PublishedImage>,
    env: Env,
    store: Arc<dyn Store>,
    stored: Arc<StoredSnapshot>,
    state: AppliedState,
}

// === impl PublishedImage ===

impl PublishedImage {
    pub(crate) fn image(&self) -> Arc<Image> {
        self.image.load_full()
    }

    pub(crate) fn versions(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    pub(crate) fn snapshot_bytes(&self) -> usize {
        self.snapshot_bytes.load(Relaxed)
    }

    fn publish(&self, image: &Image) {
        self.image.store(Arc::new(image.clone()));
        self.version.send_replace(image.version);
    }
}

impl Default for PublishedImage {
    fn default() -> Self {
        Self {
            image: ArcSwap::default(),
            version: watch::Sender::new(0),
            snapshot_bytes: AtomicUsize::new(0),
        }
    }
}

// === impl AppliedState ===

impl AppliedState {
    /// The state in the stored snapshot; the empty one if there is none.
    pub(super) fn load(store: &dyn Store) -> Result<Self, StoreError> {
        let Some(meta) = get::<SnapshotMeta>(store, Key::SnapshotMeta, "snapshot metadata")? else {
            return Ok(Self::default());
        };
        let data = store
            .get(Key::SnapshotData)?
            .ok_or(StoreError::Missing { what: "snapshot" })?;
        Ok(Self {
            image: snapshot::decode(&data)?,
            applied: meta.last_log_id,
            membership: meta.last_membership,
        })
    }

    /// Returns the snapshot's metadata. Equal states have equal snapshots, so the last applied
    /// entry serves as the id.
    pub(super) fn snapshot_meta(&self) -> SnapshotMeta {
        let snapshot_id = match self.applied {
            Some(id) => format!("{}-{}", id.leader_id, id.index),
            None => "empty".to_owned(),
        };
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
            snapshot_id,
        }
    }

    pub(super) fn apply(&mut self, entry: Entry) -> Outcome {
        self.applied = Some(entry.log_id);
        Outcome(match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(envelope) => Some(apply(
                &mut self.image,
                entry.log_id.index,
                &envelope.command,
            )),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                None
            }
        })
    }
}

// === impl StateMachine ===

impl StateMachine {
    /// Creates a state machine that continues from `state`. The stored snapshot ends at
    /// `snapshot_covers`, which may be an earlier entry.
    pub(super) fn new(
        env: Env,
        store: Arc<dyn Store>,
        published: Arc<PublishedImage>,
        state: AppliedState,
        snapshot_covers: Option<LogId>,
    ) -> Self {
        published.publish(&state.image);
        Self {
            env,
            store,
            published,
            stored: Arc::new(StoredSnapshot::new(snapshot_covers)),
            state,
        }
    }

    /// Returns a watch on the last entry of the stored snapshot. The watch closes when the state
    /// machine is dropped.
    pub(super) fn snapshot_covers(&self) -> watch::Receiver<Option<LogId>> {
        self.stored.covers()
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> StorageResult<(Option<LogId>, StoredMembership)> {
        Ok((self.state.applied, self.state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> StorageResult<Vec<Outcome>>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let before = self.state.image.version;
        let outcomes = entries
            .into_iter()
            .map(|entry| self.state.apply(entry))
            .collect();
        // The image is published once per batch, and before any proposer gets its result.
        if self.state.image.version != before {
            self.published.publish(&self.state.image);
        }
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            published: Arc::clone(&self.published),
            env: self.env.clone(),
            store: Arc::clone(&self.store),
            stored: Arc::clone(&self.stored),
            state: self.state.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> StorageResult<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> StorageResult<()> {
        let stored = Arc::clone(&self.stored);
        let described = meta.clone();
        let data = snapshot.into_inner();
        let bytes = data.len();
        let image = on_store(&self.env, &self.store, move |store| {
            let image = snapshot::decode(&data)?;
            stored.replace(store, &described, &data)?;
            Ok(image)
        })
        .await
        .map_err(|error| StoreOperation::WriteSnapshot.failed(error))?;
        self.state = AppliedState {
            image,
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };
        self.published.publish(&self.state.image);
        self.published.snapshot_bytes.store(bytes, Relaxed);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> StorageResult<Option<Snapshot<Types>>> {
        on_store(&self.env, &self.store, |store| {
            let Some(meta) = store.get(Key::SnapshotMeta)? else {
                return Ok(None);
            };
            let meta = from_bytes("snapshot metadata", &meta)?;
            let data = store
                .get(Key::SnapshotData)?
                .ok_or(StoreError::Missing { what: "snapshot" })?;
            Ok(Some(Snapshot {
                meta,
                snapshot: Box::new(Cursor::new(data)),
            }))
        })
        .await
        .map_err(|error| StoreOperation::ReadSnapshot.failed(error))
    }
}

// === impl SnapshotBuilder ===

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> StorageResult<Snapshot<Types>> {
        let meta = self.state.snapshot_meta();
        let stored = Arc::clone(&self.stored);
        let described = meta.clone();
        let image = self.state.image.clone();
        let data = on_store(&self.env, &self.store, move |store| {
            let data = snapshot::encode(&image)?;
            stored.replace(store, &described, &data)?;
            Ok(data)
        })
        .await
        .map_err(|error| StoreOperation::WriteSnapshot.failed(error))?;
        self.published.snapshot_bytes.store(data.len(), Relaxed);
        Ok(Snapshot {
            meta,
            snapshot: Box::new(Cursor::new(data)),
        })
    }
}
