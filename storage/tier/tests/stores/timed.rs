use std::{future::pending, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use mainstem_env::{BoxFuture, Clock, Env};
use mainstem_tier::{DirectoryStore, Page, Store, StoreError, TierMetrics, TimedStore, Upload};
use prometheus::{Registry, TextEncoder};

use crate::conformance::{self, is_unavailable};

/// It begins uploads, and answers nothing else.
struct Hanging;

/// Every timer expires at once.
struct Impatient;

type Answer<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

impl Store for Hanging {
    fn put<'a>(&'a self, _: &'a str, _: Bytes) -> Answer<'a, ()> {
        Box::pin(pending())
    }

    fn upload<'a>(&'a self, _: &'a str) -> Answer<'a, Box<dyn Upload>> {
        Box::pin(async { Ok(Box::new(Self) as Box<dyn Upload>) })
    }

    fn get<'a>(&'a self, _: &'a str, _: Range<u64>) -> Answer<'a, Bytes> {
        Box::pin(pending())
    }

    fn list<'a>(&'a self, _: &'a str, _: Option<String>) -> Answer<'a, Page> {
        Box::pin(pending())
    }

    fn delete<'a>(&'a self, _: &'a str) -> Answer<'a, ()> {
        Box::pin(pending())
    }
}

impl Upload for Hanging {
    fn write(&mut self, _: Bytes) -> Answer<'_, ()> {
        Box::pin(pending())
    }

    fn finish(self: Box<Self>) -> Answer<'static, ()> {
        Box::pin(pending())
    }

    fn abort(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(pending())
    }
}

impl Clock for Impatient {
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn wall_ms(&self) -> i64 {
        0
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

fn timed(env: Env, inner: impl Store) -> (TimedStore, Registry) {
    let registry = Registry::new();
    let metrics = TierMetrics::register(&registry).expect("metrics");
    (TimedStore::new(env, Arc::new(inner), metrics), registry)
}

#[track_caller]
fn assert_requests(registry: &Registry, op: &str, result: &str, count: u32) {
    let text = TextEncoder::new().encode_to_string(&registry.gather());
    let text = text.expect("text");
    let line = format!("mainstem_tier_requests_total{{op=\"{op}\",result=\"{result}\"}} {count}\n");
    assert!(text.contains(&line), "{line}{text}");
}

#[tokio::test]
async fn every_call_to_a_hanging_store_times_out() {
    let env = Env {
        clock: Arc::new(Impatient),
        ..Env::real()
    };
    let (store, registry) = timed(env, Hanging);
    assert!(store.failed().now_or_never().is_none());
    conformance::check_missing(&store).await;
    let begin = async || store.upload("a").await.expect("begun");
    assert!(is_unavailable(&begin().await.write("x".into()).await));
    assert!(is_unavailable(&begin().await.finish().await));
    begin().await.abort().await;
    assert!(store.failed().now_or_never().is_some());
    for (op, count) in [("put", 3), ("put_part", 1), ("get", 1), ("list", 2)] {
        assert_requests(&registry, op, "timeout", count);
    }
}

#[tokio::test]
async fn close_ends_the_requests_in_flight() {
    let (store, _) = timed(Env::real(), Hanging);
    let mut get = store.get("a", 0..1);
    assert!((&mut get).now_or_never().is_none());
    store.close();
    assert!(is_unavailable(&get.now_or_never().expect("ended")));
}

#[tokio::test]
async fn upload_counts_its_parts_and_a_missing_object_is_no_failure() {
    let dir = tempfile::tempdir().expect("directory");
    let (store, registry) = timed(Env::real(), DirectoryStore::new(Env::real(), dir.path()));
    let mut upload = store.upload("a").await.expect("begun");
    for _ in 0..17 {
        let piece = vec![0; 1 << 20].into();
        upload.write(piece).await.expect("written");
    }
    upload.finish().await.expect("finished");
    assert_eq!(store.get("b", 0..1).await, Err(StoreError::NotFound));
    assert!(store.failed().now_or_never().is_none());
    assert_requests(&registry, "put_part", "ok", 1);
    assert_requests(&registry, "put", "ok", 1);
    assert_requests(&registry, "get", "not_found", 1);
}
