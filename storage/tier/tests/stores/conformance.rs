//! What every back end does.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use mainstem_tier::{Store, StoreError};

/// Every page of a listing, and how many there were.
pub(crate) async fn list(store: &dyn Store, prefix: &str) -> (BTreeMap<String, u64>, usize) {
    let (mut all, mut token) = (BTreeMap::new(), None);
    for pages in 1.. {
        let page = store.list(prefix, token).await.expect("a page");
        for object in page.objects {
            assert_eq!(all.insert(object.key, object.bytes), None, "listed twice");
        }
        token = page.next;
        if token.is_none() {
            return (all, pages);
        }
    }
    unreachable!("the loop returns")
}

pub(crate) fn is_unavailable<T>(result: &Result<T, StoreError>) -> bool {
    matches!(result, Err(StoreError::Unavailable(_)))
}

/// Runs on an empty store.
pub(crate) async fn check(store: &dyn Store) {
    assert_eq!(list(store, "").await.0, BTreeMap::new());
    ranges(store).await;
    listings_and_deletions(store).await;
    uploads(store).await;
    for key in ["", "/a", "a/", "a//b", "../a", "a/./b"] {
        assert!(is_unavailable(&store.put(key, Bytes::new()).await), "{key}");
        assert!(is_unavailable(&store.get(key, 0..1).await), "{key}");
        assert!(is_unavailable(&store.delete(key).await), "{key}");
    }
}

/// A store without its root or bucket says nothing about any object.
pub(crate) async fn check_missing(store: &dyn Store) {
    assert!(is_unavailable(&store.put("a/b", "x".into()).await));
    assert!(is_unavailable(&store.put("a", "x".into()).await));
    assert!(is_unavailable(&store.get("a/b", 0..1).await));
    assert!(is_unavailable(&store.list("", None).await));
    assert!(is_unavailable(&store.list("a/", None).await));
    assert!(is_unavailable(&store.delete("a/b").await));
}

async fn ranges(store: &dyn Store) {
    assert_eq!(store.get("r/a", 0..1).await, Err(StoreError::NotFound));
    store.put("r/a", "old".into()).await.expect("put");
    store.put("r/a", "0123456789".into()).await.expect("put");
    let cases: [(Range<u64>, &str); 7] = [
        (0..10, "0123456789"),
        (3..5, "34"),
        (8..20, "89"),
        (0..u64::MAX, "0123456789"),
        (4..4, ""),
        (10..11, ""),
        (u64::MAX - 1..u64::MAX, ""),
    ];
    for (range, expected) in cases {
        let read = store.get("r/a", range.clone()).await;
        assert_eq!(read, Ok(expected.into()), "{range:?}");
    }
    store.put("r/empty", Bytes::new()).await.expect("put");
    assert_eq!(store.get("r/empty", 0..9).await, Ok(Bytes::new()));
}

async fn listings_and_deletions(store: &dyn Store) {
    for key in ["l/1/a", "l/1/b/c", "l/10/a"] {
        store.put(key, Bytes::from(key)).await.expect("put");
    }
    let sizes = |pairs: &[(&str, u64)]| -> BTreeMap<String, u64> {
        pairs.iter().map(|(key, n)| ((*key).into(), *n)).collect()
    };
    let both = sizes(&[("l/1/a", 5), ("l/1/b/c", 7)]);
    assert_eq!(list(store, "l/1/").await.0, both);
    assert_eq!(list(store, "l/2/").await.0, sizes(&[]));
    assert_eq!(list(store, "").await.0.len(), 5);
    for key in ["l/1/a", "l/1/a", "l/none/a"] {
        store.delete(key).await.expect("deleted");
    }
    assert_eq!(store.get("l/1/a", 0..1).await, Err(StoreError::NotFound));
    assert_eq!(list(store, "l/1/").await.0, sizes(&[("l/1/b/c", 7)]));
}

/// One request, exactly one part, and two parts with a rest.
async fn uploads(store: &dyn Store) {
    const PART: usize = 16 << 20;
    let pattern: Vec<u8> = (0..=250).collect();
    let data = Bytes::from(pattern.repeat(2 * PART / pattern.len() + 100));
    for len in [0, 1000, PART, data.len()] {
        let key = format!("u/{len}");
        let mut upload = store.upload(&key).await.expect("begun");
        for piece in data[..len].chunks(3_000_000) {
            upload.write(data.slice_ref(piece)).await.expect("written");
        }
        assert_eq!(store.get(&key, 0..1).await, Err(StoreError::NotFound));
        upload.finish().await.expect("finished");
        let read = store.get(&key, 0..u64::MAX).await.expect("read");
        assert!(read == data[..len], "{len} bytes differ");
    }
    let mut upload = store.upload("aborted/a").await.expect("begun");
    upload.write(data.slice(..=PART)).await.expect("written");
    upload.abort().await;
    assert_eq!(list(store, "aborted/").await.0, BTreeMap::new());
}
