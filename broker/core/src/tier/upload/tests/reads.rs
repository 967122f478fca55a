//! What a reader concludes from an object that it does not find.

use mainstem_log::{Chunk, Read, ReadError};
use mainstem_record::Offset;
use mainstem_tier::Store;

use super::{Rig, until};

impl Rig {
    /// A partition whose first record is only in the store.
    async fn with_dropped_record() -> Self {
        let rig = Self::start(0, u64::from(u32::MAX)).await;
        rig.seal().await;
        rig.until("dropped", |it| it.local_start() == Offset(1))
            .await;
        let is_gone = async || rig.partition.local_start() == Offset(1);
        until(&rig.core.env, "the file is gone", is_gone).await;
        rig
    }

    async fn read_first(&self) -> Result<Chunk, ReadError> {
        let read = Read {
            from: Offset(0),
            bytes_max: 1 << 20,
            at_least_one_batch: true,
            end: Offset(1),
        };
        self.core.routing.read_replica(&self.partition, read).await
    }

    /// The first result that does not ask for a retry.
    async fn read_first_finally(&self) -> Result<Chunk, ReadError> {
        let mut found = Err(ReadError::Removed);
        let is_final = async || {
            found = self.read_first().await;
            !matches!(found, Err(ReadError::NotHeld { .. }))
        };
        until(&self.core.env, "an answer", is_final).await;
        found
    }

    fn damaged(&self) -> u64 {
        self.core
            .tiering
            .tier()
            .expect("tiering")
            .metrics
            .damaged
            .get()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_that_is_away_for_any_number_of_requests_is_no_damage() {
    for requests in 1..=5 {
        let rig = Rig::with_dropped_record().await;
        *rig.store.vanishes.lock() = (requests, false);
        let next = rig.read_first_finally().await.map(|chunk| chunk.next);
        assert_eq!((next, rig.damaged()), (Ok(Offset(1)), 0), "{requests}");
        assert_eq!(rig.store.vanishes.lock().0, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pack_that_stays_missing_is_damage() {
    let rig = Rig::with_dropped_record().await;
    let (_, manifest) = rig.manifest().await.expect("a manifest");
    let pack = manifest.entries()[0].pack.to_string();
    rig.store.delete(&pack).await.expect("deleted");
    let found = rig.read_first_finally().await;
    let Err(ReadError::Damaged { base, end, .. }) = found else {
        panic!("{found:?}");
    };
    assert_eq!((base, end), (Offset(0), Offset(1)));
    assert!(rig.damaged() > 0);
}
