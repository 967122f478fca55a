use std::{path::Path, sync::Arc, time::Duration};

use mainstem_env::{Env, Fs, MemFs};
use mainstem_record::{PartitionId, PartitionIndex, TopicId};
use mainstem_tier::{DirectoryStore, Key, Kind, Store};

use crate::conformance::{self, list};

fn in_memory() -> (Env, DirectoryStore) {
    let fs = MemFs::new();
    fs.create_dir_all(Path::new("/store")).expect("root");
    let env = Env::real().with_fs(Arc::new(fs));
    (env.clone(), DirectoryStore::new(env, Path::new("/store")))
}

#[tokio::test]
async fn directory_conforms_and_never_creates_its_root() {
    let dir = tempfile::tempdir().expect("directory");
    let missing = dir.path().join("missing");
    conformance::check_missing(&DirectoryStore::new(Env::real(), &missing)).await;
    assert!(!missing.exists());
    conformance::check(&DirectoryStore::new(Env::real(), dir.path())).await;
}

#[tokio::test]
async fn pages_list_every_object_once() {
    let (_, store) = in_memory();
    // `a-b` is between `a` and `a/b` as text, and after both as a path.
    let dirs = ["", "a/", "a/b/", "a/b/c/", "a/c/", "a-b/", "b/a/"];
    for dir in dirs {
        for number in 0..600 {
            let key = format!("{dir}{number}");
            store.put(&key, "x".into()).await.expect("put");
        }
    }
    let (all, pages) = list(&store, "").await;
    assert_eq!((all.len(), pages), (600 * dirs.len(), 4));
    let (all, pages) = list(&store, "a/").await;
    assert_eq!((all.len(), pages), (600 * 4, 2));
}

#[tokio::test]
async fn temporary_file_is_listed_for_the_sweep_and_goes_with_its_upload() {
    let (env, store) = in_memory();
    let partition = PartitionId {
        topic: TopicId(uuid::Uuid::from_u128(1)),
        index: PartitionIndex(0),
    };
    let key = Key::random(&env, partition, 7, Kind::Pack);
    let upload = store.upload(&key.to_string()).await.expect("begun");
    let (listed, _) = list(&store, &Key::partition_prefix(partition)).await;
    let keys = listed.keys().map(|name| Key::parse_temporary(name));
    assert_eq!(keys.collect::<Vec<_>>(), [Some(key)]);
    drop(upload);
    let removed = env.timeout(Duration::from_secs(60), async {
        while !list(&store, "").await.0.is_empty() {
            env.sleep(Duration::from_millis(1)).await;
        }
    });
    removed.await.expect("removed");
}

#[tokio::test]
async fn only_a_prefix_without_objects_loses_its_directories() {
    let (env, store) = in_memory();
    for key in ["a/0/x", "a/1/x"] {
        store.put(key, "x".into()).await.expect("put");
    }
    for (key, is_left) in [("a/0/x", true), ("a/1/x", false), ("a/2/x", false)] {
        store.delete(key).await.expect("deleted");
        store.prune("a/").await.expect("pruned");
        assert_eq!(env.fs.exists(Path::new("/store/a")).ok(), Some(is_left));
    }
    assert!(store.prune("").await.is_err(), "never the root");
}
