//! The faults of the simulated store do what they say.

use std::time::Duration;

use bytes::Bytes;
use mainstem_env::Clock as _;
use mainstem_simulation::{HostId, run};

use super::{Chances, LATE_MAX, Outage, SimStore};

const ALWAYS: u16 = 10_000;
const CONTENT: Bytes = Bytes::from_static(b"content");

#[test]
fn late_write_takes_effect_after_it_has_failed() {
    run(1, |world| async move {
        let store = SimStore::new(&world);
        store.set_chances(Chances {
            late: ALWAYS,
            ..Chances::default()
        });
        assert!(store.client(HostId(1)).put("a", CONTENT).await.is_err());
        assert!(store.keys().is_empty());
        world.clock().sleep(LATE_MAX).await;
        assert_eq!(store.keys(), ["a"]);
    });
}

#[test]
fn held_write_outlives_its_caller_and_holds_no_other_host() {
    run(1, |world| async move {
        let (store, lasts) = (SimStore::new(&world), Duration::from_secs(5));
        store.begin(Outage::Hang, Some(HostId(1)), lasts);
        let [held, other] = [1, 2].map(|host| store.client(HostId(host)));
        tokio::select! {
            biased;
            _ = held.put("a", CONTENT) => panic!("it is held"),
            put = other.put("b", CONTENT) => put.unwrap(),
        }
        assert_eq!(store.keys(), ["b"]);
        world.clock().sleep(lasts).await;
        assert_eq!(store.keys(), ["a", "b"]);
    });
}

#[test]
fn listing_has_every_object_once_in_unordered_pages() {
    run(1, |world| async move {
        let store = SimStore::new(&world);
        let client = store.client(HostId(1));
        for key in (0..100).map(|number| format!("in/{number:03}")) {
            client.put(&key, CONTENT).await.unwrap();
        }
        let expected = store.keys();
        client.put("out/0", CONTENT).await.unwrap();
        let (mut listed, mut token, mut pages) = (Vec::new(), None, 0);
        while pages == 0 || token.is_some() {
            let page = client.list("in/", token).await.unwrap();
            listed.extend(page.objects.into_iter().map(|object| object.key));
            (token, pages) = (page.next, pages + 1);
        }
        assert!(pages > 1 && !listed.is_sorted());
        listed.sort();
        assert_eq!(listed, expected);
    });
}
