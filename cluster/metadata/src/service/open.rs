//! Opens the RocksDB store of a data directory, after checking that it has lost nothing.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use mainstem_env::Env;

use crate::{
    error::{MetadataError, StoreError},
    raft::{CheckedContent, Replayed, check},
    store::{RocksStore, Store},
};

/// Fails if the store in `path` has a corrupt sync point, unless `node` is the only voter.
///
/// Without the sync point, a truncated write-ahead log looks complete. A voter that has forgotten
/// entries could then form a majority with a lagging voter, and split the cluster. A sole voter has
/// no other copy of the metadata, and so continues with what it has.
pub(super) async fn check_sync_point(
    env: &Env,
    path: &Path,
    node: u64,
) -> Result<(), MetadataError> {
    let store_path = path.to_owned();
    let check_voters = move || {
        if !RocksStore::has_corrupt_sync_point(&store_path)? {
            return Ok(());
        }

        let replayed = Replayed::of(&RocksStore::open_to_read(&store_path)?)?;
        if replayed.voters() != [BTreeSet::from([node])] {
            return Err(StoreError::SyncPointCorrupt);
        }

        tracing::warn!(
            path = %store_path.display(),
            "the file sync-point is corrupt or truncated: the newest metadata changes may be lost"
        );
        Ok(())
    };

    let checked = env
        .blocking("metadata-store", check_voters)
        .await
        .ok_or(MetadataError::ShuttingDown)?;
    checked.map_err(|damage| MetadataError::StoreDamaged {
        path: path.to_owned(),
        damage,
    })
}

/// Opens the RocksDB store in `path`. Creates the store only if `create` is set. Otherwise also
/// returns the content that the store had before it was opened for writing.
pub(crate) async fn open_store(
    env: &Env,
    path: &Path,
    create: bool,
) -> Result<(Arc<dyn Store>, Option<CheckedContent>), MetadataError> {
    let world = env.clone();
    let path = path.to_owned();
    let open = move || -> Result<(Arc<dyn Store>, _), MetadataError> {
        let mut content = None;
        if !create {
            check_files(&world, &path)?;
            content = Some(check_content(&path)?);
        }

        let space = world.fs.space(path.parent().unwrap_or(&path));
        let disk_bytes = space.map_or(u64::MAX, |space| space.total);
        match RocksStore::open(&path, create, disk_bytes) {
            Ok(store) => Ok((Arc::new(store), content)),
            Err(damage) => Err(MetadataError::StoreDamaged { path, damage }),
        }
    };
    env.blocking("metadata-store", open)
        .await
        .unwrap_or(Err(MetadataError::ShuttingDown))
}

/// Reads the whole store before it is opened for writing, so that a corrupt store is left
/// unchanged.
fn check_content(path: &Path) -> Result<CheckedContent, MetadataError> {
    let store = RocksStore::open_to_read(path);
    let checked = store.and_then(|store| check(&store));
    checked.map_err(|damage| MetadataError::StoreDamaged {
        path: path.to_owned(),
        damage,
    })
}

/// Checks that the required files exist. RocksDB notices missing table files, but treats a missing
/// write-ahead log as empty.
fn check_files(env: &Env, path: &Path) -> Result<(), MetadataError> {
    let lost = || MetadataError::StoreLost {
        path: path.to_owned(),
    };
    let io = |error| MetadataError::Io {
        path: path.to_owned(),
        error,
    };

    if !env.fs.exists(path).map_err(io)? {
        return Err(lost());
    }
    let entries = env.fs.read_dir(path).map_err(io)?;
    if entries.is_empty() {
        return Err(lost());
    }

    for (what, is_it) in REQUIRED_FILES {
        if !entries.iter().any(|entry| is_it(&entry.name)) {
            let damage = StoreError::Missing { what };
            return Err(MetadataError::StoreDamaged {
                path: path.to_owned(),
                damage,
            });
        }
    }
    Ok(())
}

/// A predicate on a file name.
type IsOfKind = fn(&str) -> bool;

/// The files that a RocksDB database always has, whether open or closed.
const REQUIRED_FILES: [(&str, IsOfKind); 3] = [
    ("file CURRENT", |name| name == "CURRENT"),
    ("file MANIFEST", |name| name.starts_with("MANIFEST-")),
    ("write-ahead log", |name| {
        name.strip_suffix(".log")
            .is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
    }),
];
