//! The requests of one host.

use std::{ops::Range, time::Duration};

use bytes::{Bytes, BytesMut};
use mainstem_env::{BoxFuture, Clock as _};
use mainstem_simulation::HostId;
use mainstem_tier::{Object, Page, Store, StoreError, Upload};

use super::{Change, LATE_MAX, MARKER, SimStore, State, Stored};

/// The most objects on a page of a listing.
const PAGE_MAX: u64 = 40;

#[derive(Clone)]
pub(super) struct Client {
    store: SimStore,
    /// `None` for checks, which only read.
    host: Option<HostId>,
}

struct Parts {
    client: Client,
    key: String,
    bytes: BytesMut,
}

// === impl Client ===

impl Client {
    pub(super) fn new(store: SimStore, host: Option<HostId>) -> Self {
        Self { store, host }
    }

    async fn travel(&self, host: HostId) {
        let latency = self.store.state().latency(host, self.store.now());
        self.store.world.clock().sleep(latency).await;
    }

    /// A request that changes nothing. Its reply may be outdated when it arrives.
    async fn ask<T>(
        &self,
        (what, key): (&'static str, &str),
        serve: impl FnOnce(&mut State) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let Some(host) = self.host else {
            return serve(&mut self.store.state());
        };
        self.travel(host).await;
        let reply = {
            let mut state = self.store.state();
            state.count(what);
            let admitted = state.admit(host, self.store.now(), false);
            admitted.and_then(|()| serve(&mut state))
        };
        let error = reply.as_ref().err();
        self.store
            .trace(format_args!("{host:?} {what} {key}: {error:?}"));
        self.travel(host).await;
        reply
    }

    /// Writes an object, or with `None` deletes it.
    async fn change(&self, key: &str, bytes: Option<Bytes>) -> Result<(), StoreError> {
        let host = self.host.expect("a check changes nothing");
        let is_delete = bytes.is_none();
        let what = if is_delete { "delete" } else { "put" };
        let now = self.store.now();
        let (latency, reply) = {
            let mut state = self.store.state();
            state.count(what);
            let is_new = is_delete || state.written.insert(key.to_owned());
            assert!(is_new || key == MARKER, "{key} is written twice");
            let latency = state.latency(host, now);
            let admitted = state.admit(host, now, !is_delete);
            let reply = admitted.and_then(|()| enqueue(&mut state, now + latency, key, bytes));
            (latency, reply)
        };
        self.store
            .trace(format_args!("{host:?} {what} {key}: {reply:?}"));
        self.store.changes.send_replace(Change {
            host: host.0,
            key: key.to_owned(),
            is_delete,
        });
        self.store.world.clock().sleep(latency).await;
        self.travel(host).await;
        reply
    }
}

/// Schedules the effect of a request that arrives at `at`; returns its reply.
fn enqueue(
    state: &mut State,
    mut at: Duration,
    key: &str,
    bytes: Option<Bytes>,
) -> Result<(), StoreError> {
    let chances = state.chances;
    let is_late = state.happens("late", chances.late);
    if is_late {
        at += state.up_to(LATE_MAX);
    }
    let stored = bytes.map(|bytes| {
        let is_corrupt = key != MARKER && state.happens("corrupt write", chances.corrupt_write);
        Stored {
            bytes: if is_corrupt {
                state.flip_bit(&bytes)
            } else {
                bytes
            },
            since: at,
            is_corrupt,
        }
    });
    state.sent += 1;
    let order = (at, state.sent);
    state.in_flight.insert(order, (key.to_owned(), stored));
    if is_late || state.happens("lost reply", chances.lost_reply) {
        return Err(StoreError::Unavailable("timed out".to_owned()));
    }
    Ok(())
}

/// Where a key comes in a listing: a fixed order that is not that of the names.
fn rank(key: &str) -> String {
    key.chars().rev().collect()
}

impl Store for Client {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(self.change(key, Some(bytes)))
    }

    fn upload<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Box<dyn Upload>, StoreError>> {
        let parts: Box<dyn Upload> = Box::new(Parts {
            client: self.clone(),
            key: key.to_owned(),
            bytes: BytesMut::new(),
        });
        Box::pin(self.ask(("begin upload", key), |_| Ok(parts)))
    }

    fn get<'a>(
        &'a self,
        key: &'a str,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Bytes, StoreError>> {
        Box::pin(self.ask(("get", key), move |state| {
            let whole = &state.objects.get(key).ok_or(StoreError::NotFound)?.bytes;
            let within = |at: u64| at.min(whole.len() as u64) as usize;
            let bytes = whole.slice(within(range.start)..within(range.end));
            let Some(host) = self.host.filter(|_| !bytes.is_empty()) else {
                return Ok(bytes);
            };
            let is_drawn = state.dice.chance(state.chances.corrupt_read);
            if is_drawn && state.misread.insert((host, key.to_owned())) {
                state.count("corrupt read");
                return Ok(state.flip_bit(&bytes));
            }
            Ok(bytes)
        }))
    }

    fn list<'a>(
        &'a self,
        prefix: &'a str,
        token: Option<String>,
    ) -> BoxFuture<'a, Result<Page, StoreError>> {
        Box::pin(self.ask(("list", prefix), move |state| {
            let size = match self.host {
                Some(_) => 1 + state.dice.below(PAGE_MAX) as usize,
                None => usize::MAX,
            };
            let under = state.objects.iter();
            let under = under.filter(|(key, _)| key.starts_with(prefix));
            let mut left: Vec<_> = under
                .map(|(key, stored)| (rank(key), key, stored.bytes.len() as u64))
                .filter(|(rank, ..)| token.as_ref().is_none_or(|token| rank > token))
                .collect();
            left.sort();
            let next = (left.len() > size).then(|| left[size - 1].0.clone());
            let objects = left.into_iter().take(size).map(|(_, key, bytes)| Object {
                key: key.clone(),
                bytes,
            });
            Ok(Page {
                objects: objects.collect(),
                next,
            })
        }))
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(self.change(key, None))
    }
}

impl Upload for Parts {
    fn write(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), StoreError>> {
        self.bytes.extend_from_slice(&bytes);
        Box::pin(std::future::ready(Ok(())))
    }

    fn finish(self: Box<Self>) -> BoxFuture<'static, Result<(), StoreError>> {
        let Self { client, key, bytes } = *self;
        Box::pin(async move { client.change(&key, Some(bytes.freeze())).await })
    }

    fn abort(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}
