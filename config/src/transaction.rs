//! Keys of the transaction coordinator.

use crate::{
    table::section,
    value::{int_from, ints},
};

section! {
    /// The settings of Kafka transactions.
    pub struct TransactionConfig, at transaction, titled "Transactions" {
        /// The maximum `transaction.timeout.ms` that a producer may request. An open transaction
        /// holds back `read_committed` consumers for up to its timeout.
        "transaction.max.timeout.ms" => timeout_ms_max: i32 = 900_000, Int, int_from(1);
        /// The number of partitions of `__transaction_state`, fixed when the topic is created.
        /// With `cluster.listen` or `cluster.seeds` the default is 30. Kafka's default is 50.
        "transaction.state.log.num.partitions" => state_partitions: i32 = 16, Int, ints(1, 10_000);
        /// Milliseconds without a transaction after which a transactional id expires.
        "transactional.id.expiration.ms" => id_expiration_ms: i64 = 604_800_000, Int, int_from(1);
        /// Milliseconds between checks for expired transactional ids.
        "transaction.remove.expired.transaction.cleanup.interval.ms" => expiration_check_ms: u64 =
            3_600_000, Int, int_from(1);
    }
    also {}
}
