//! The coordinator over a real log and metadata in memory.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::{
    Core, ErrorCode, Producer, TransactionRef, testing::start, transaction::TransactionMarker,
};
use mainstem_record::PartitionId;

use super::{
    Transactions,
    coordinator::{IDS_MAX, OPEN_MAX},
    metrics::Limit,
};
use crate::Groups;

const POLL: Duration = Duration::from_millis(5);

/// With all terms loaded, and a partition to write to.
async fn coordinator() -> (Arc<Core>, Transactions, PartitionId) {
    let (core, partition, _) = start().await;
    let groups = Groups::start(&core).await.expect("groups");
    let transactions = Transactions::start(&core, groups).expect("transactions");
    while transactions.coordinator_of("any").await.is_err() {
        core.env.sleep(POLL).await;
    }
    let runtime = &transactions.shared.coordinator().expect("found").runtime;
    let count = usize::try_from(core.config.transaction.state_partitions).ok();
    while runtime.serving_all().ok().map(|terms| terms.len()) != count {
        core.env.sleep(POLL).await;
    }
    (core, transactions, partition)
}

async fn init(transactions: &Transactions, id: &str) -> Result<Producer, ErrorCode> {
    transactions.init_producer(id, 600_000, None).await
}

fn rejected(transactions: &Transactions, limit: Limit) -> u64 {
    let rejected = &transactions.shared.metrics.rejected;
    rejected.with_label_values(&[limit.reason()]).get()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_the_limit_on_ids_only_known_ones_are_served() {
    let (_core, transactions, _) = coordinator().await;
    let ids = &transactions.shared.coordinator().expect("found").table.ids;
    ids.add(IDS_MAX - 1);
    init(&transactions, "last").await.expect("room for one");
    let beyond = init(&transactions, "beyond").await;
    assert_eq!(beyond, Err(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(rejected(&transactions, Limit::Ids), 1);
    init(&transactions, "last").await.expect("a known id");
    assert_eq!(ids.get(), IDS_MAX);
    assert_eq!(transactions.shared.metrics.ids.get(), IDS_MAX);
    ids.add(-1);
    init(&transactions, "beyond").await.expect("room again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_the_limit_on_open_transactions_none_begins_until_one_ends() {
    let (core, transactions, partition) = coordinator().await;
    let last = init(&transactions, "last").await.expect("an id");
    let beyond = init(&transactions, "beyond").await.expect("an id");
    let add = |id, producer, partition| transactions.add_partitions(id, producer, vec![partition]);
    let open = &transactions.shared.coordinator().expect("found").table.open;
    open.add(OPEN_MAX - 1);
    assert_eq!(add("last", last, partition).await, Ok(()));
    let added = add("beyond", beyond, partition).await;
    assert_eq!(added, Err(ErrorCode::ConcurrentTransactions));
    assert_eq!(rejected(&transactions, Limit::Open), 1);
    let offsets = transactions.offsets_partition("g").expect("a partition");
    assert_eq!(add("last", last, offsets).await, Ok(()));
    assert_eq!(transactions.end("last", last, true, false).await, Ok(last));
    while open.get() == OPEN_MAX {
        core.env.sleep(POLL).await;
    }
    assert_eq!(add("beyond", beyond, partition).await, Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coordinator_whose_successor_has_written_a_marker_verifies_no_batch() {
    let (core, transactions, id) = coordinator().await;
    let producer = init(&transactions, "id").await.expect("an id");
    let added = transactions.add_partitions("id", producer, vec![id]).await;
    assert_eq!(added, Ok(()));
    let partition = core.partitions.partition(id).expect("led");
    let runtime = &transactions.shared.coordinator().expect("found").runtime;
    let own_epoch = runtime.serving("id").expect("a term").since.0;
    let transaction = TransactionRef {
        id: "id",
        producer,
        adds: false,
    };
    for (coordinator_epoch, expected) in [
        (own_epoch, Ok(())),
        (own_epoch + 1, Err(ErrorCode::NotCoordinator)),
    ] {
        let marker = TransactionMarker {
            producer,
            commit: false,
            coordinator_epoch,
            bumps_epoch: false,
        };
        let ticket = partition.append(marker.append(1)).await.expect("room");
        ticket.await.expect("appended");
        let guard = partition.verification_guard(producer.id, producer.epoch);
        let verified = transactions.verify(transaction, (id, guard)).await;
        assert_eq!(verified, expected);
    }
}
