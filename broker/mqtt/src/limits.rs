//! Bounds that are not configuration.

pub(crate) use mainstem_broker_mqtt_base::limits::{
    APPLY_WAIT, FOLLOW_READ_BYTES, RETAINED_SCAN_STEP, RETRY_PAUSE,
};
use std::time::Duration;

/// The bytes that a session reads at once when catching up. Small, so that one slow session holds
/// little memory.
pub(crate) const CATCH_UP_READ_BYTES: usize = 256 << 10;

/// The number of deliveries to subscribers that a dispatcher collects before pushing the batch to
/// the subscribers' queues.
pub(crate) const ROUND_DELIVERIES: usize = 32_768;

/// The minimum number of records that a dispatcher matches before pushing deliveries to
/// subscribers, so that writes to many subscribers are worth their system calls.
pub(crate) const ROUND_RECORDS_MIN: usize = 64;

/// The longest time that a dispatcher waits for the woken connections to get a thread.
pub(crate) const WAKEUP_WAIT: Duration = Duration::from_secs(2);

/// The bytes of messages that a subscriber's connection is given in one batch, until the client has
/// shown that it reads the socket.
pub(crate) const FIRST_BATCH_BYTES: usize = 16 << 10;

/// The messages that any client may have in flight, however little memory is free. Mosquitto never
/// has more than 20 by default.
pub(crate) const GUARANTEED_WINDOW: usize = 32;

/// The estimated memory of a message in flight, in bytes. The payload is not kept.
pub(crate) const FLIGHT_BYTES: usize = 256;

/// The estimated memory of a queue entry and of its message's own structure, in bytes, beyond what
/// the limits of a queue count.
pub(crate) const QUEUE_ENTRY_BYTES: usize = 256;

/// The queued bytes up to which a session reads ahead, however slow its client is.
pub(crate) const READ_AHEAD_BYTES_MIN: usize = 128 << 10;

/// The bytes of messages that a client which can take them gets at once, however little memory is
/// free. The amount grows with what the client takes, up to [`SMALL_DELIVERY_BYTES`].
pub(crate) const DELIVERY_FLOOR_BYTES: usize = 4 << 10;

/// The memory of the largest message that never waits for the node's budget.
pub(crate) const SMALL_DELIVERY_BYTES: usize = 32 << 10;

/// The bytes of messages after which a batch for a connection ends. A message that the connection
/// holds can no longer be evicted.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;

/// The interval at which memory is taken back from idle holders, and at which those that wait for
/// memory look for it again.
pub(crate) const RELIEF_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time that a CONNECT waits for the memory of the messages that it must resend.
pub(crate) const RESEND_MEMORY_WAIT: Duration = Duration::from_secs(20);

/// The maximum bytes of messages that are queued in memory for one `$replay` subscription.
pub(crate) const REPLAY_QUEUE_BYTES: usize = 1 << 20;

/// The maximum number of a subscriber's topic filters that are looked up in the log's index. A
/// subscriber with more filters reads all records, because the lookups would cost more.
pub(crate) const INDEXED_FILTERS_MAX: usize = 4096;

/// The maximum number of topics for which a session remembers a live message while a new
/// subscription's retained messages are being sent. If half of these topics have replaced a
/// retained message, further live messages wait in the log.
pub(crate) const RETAINED_OVERTAKERS_MAX: usize = 16_384;

/// The maximum unanswered QoS 2 publishes of one connection. This is half of the sequences that a
/// partition's producer state holds per session, so the partition recognises every publish whose
/// intent is not marked as stored (`session/connection/qos2.rs`).
pub const QOS2_UNANSWERED_MAX: usize = 64;

/// The maximum difference between the clocks of two nodes. The search for a resent QoS 2 publish
/// begins this much earlier.
pub(crate) const CLOCK_SKEW_MS_MAX: i64 = 5_000;

/// The longest time that one attempt to search for a resent QoS 2 publish waits for the partition's
/// leader.
pub(crate) const SEARCH_WAIT: Duration = Duration::from_secs(1);

/// The pause before the search for a resent QoS 2 publish asks the leader again.
pub(crate) const SEARCH_PAUSE: Duration = Duration::from_millis(50);

/// The limit on the estimated memory of one session's subscriptions, in bytes.
pub(crate) const SUBSCRIPTION_BYTES_MAX: usize = 128 << 20;

/// The estimated memory of one level of a filter: a node of the trie.
pub(crate) const FILTER_LEVEL_BYTES: usize = 256;

/// The size in bytes at which a session's subscription records are split into another batch for
/// `__mqtt_sessions`.
pub(crate) const SUBSCRIPTION_BATCH_BYTES: usize = 256 << 10;

/// The number of topic filters of one SUBSCRIBE or UNSUBSCRIBE that are handled before yielding to
/// other tasks.
pub(crate) const FILTERS_PER_STEP: usize = 256;

/// Messages of QoS 0 that one call of [`crate::Session::next`] returns at most.
pub(crate) const DELIVERIES_PER_CALL_MAX: usize = 512;

/// The number of `$SYS` messages that may wait beyond a full queue, because the log does not have
/// them. Two whole `$SYS` trees fit.
pub(crate) const BROADCAST_RESERVE: usize = 128;

/// The maximum number of wills that a node publishes concurrently. Further wills wait.
pub(crate) const WILLS_AT_ONCE: usize = 1024;

/// The time for which a client's unpublished will holds back all publishes of the client's next
/// connection. Longer than a failover takes. After that the will is overdue, and holds back only
/// the publishes to the will's own partition.
pub(crate) const WILL_RETRY_FOR: Duration = Duration::from_secs(30);

/// The number of unstored wills of one client beyond which the client cannot connect with another
/// will.
pub(crate) const DUE_WILLS_MAX: usize = 16;

/// The pause between two attempts to publish an overdue will.
pub(crate) const OVERDUE_WILL_PAUSE: Duration = Duration::from_secs(3);

/// The longest time that a takeover waits for the old connection to process the received packets,
/// and that a CONNACK then waits for the old will.
pub(crate) const TAKEOVER_WAIT: Duration = Duration::from_secs(3);

/// The time without progress after which a stopping node no longer waits for the sessions and wills
/// of the connections that it has closed.
pub(crate) const ENDINGS_WAIT: Duration = Duration::from_secs(3);

/// The longest time that a node waits for another node to release a session before claiming the
/// session anyway.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(8);

/// The number of release requests that a node has in flight to one other node. Well below the call
/// limit of one RPC connection.
pub(crate) const RELEASES_AT_ONCE: usize = 64;

/// The number of CONNECTs that claim and store their sessions at one time. The partitions of
/// `__mqtt_sessions` have equal shares, and at least one slot each.
pub(crate) const CLAIM_SLOTS: usize = 256;

/// The number of attempts to claim a session before the client is told to retry.
pub(crate) const CLAIM_ATTEMPTS_MAX: u32 = 10;

/// The pause before a node repeats a rejected claim on an MQTT session, if the other node's winning
/// claim is not committed yet.
pub(crate) const CLAIM_PAUSE: Duration = Duration::from_millis(50);

/// The time for which a CONNECT keeps trying to learn the latest claim on its session. Longer than a
/// failover takes.
pub(crate) const CLAIM_CATCH_UP_WAIT: Duration = Duration::from_secs(20);

/// The pause before a partition's leader tries again to catch up on the session claims in
/// `__mqtt_sessions`, which it needs for checking who owns a publishing session.
pub(crate) const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);

/// The time for which a node does not reuse the ownership term of a session claim that failed.
/// Longer than the node retries an append.
pub(crate) const LOST_CLAIM_KEPT_FOR: Duration = Duration::from_secs(60);

/// The time for which a starting node stays unready for a partition of `__mqtt_sessions` whose load
/// makes no progress. This is longer than the failover of a killed leader takes.
pub(crate) const LOAD_STALL_MAX: Duration = Duration::from_secs(3);

/// The pause before a starting node asks again for the end of a partition of `__mqtt_sessions`.
pub(crate) const LOAD_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The interval between searches for expired offline sessions that exist only as stored records.
pub(crate) const ADOPT_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between searches for sessions without an owner and for unused offset vectors.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of ownerless MQTT sessions that a node claims concurrently in the background,
/// without a CONNECT.
pub(crate) const ADOPTIONS_AT_ONCE: u32 = 256;

/// The maximum number of shared subscriptions in the cluster. A subscription to a further group is
/// rejected.
pub(crate) const SHARED_SUBSCRIPTIONS_MAX: usize = 100_000;

/// The maximum number of records that a shared subscription has assigned to members or waiting for
/// redelivery.
pub(crate) const SHARE_OUTSTANDING_MAX: usize = 100_000;

/// Bytes of messages that wait to be sent to the shared subscription members at one node; more are
/// not assigned.
pub(crate) const SHARE_PEER_BYTES_MAX: usize = 16 << 20;

/// Bytes of shared subscription messages that are encoded and sent to another node at once.
pub(crate) const SHARE_FRAME_BYTES: usize = 1 << 20;

/// The bytes of read messages that a shared subscription keeps until members have credit.
pub(crate) const SHARE_PREFETCH_BYTES: usize = 256 << 10;

/// The time for which a member's request to take QoS 2 messages from a shared subscription waits
/// for the coordinator's answer, before the member asks for the outcome.
pub(crate) const SHARE_ANSWER_WAIT: Duration = Duration::from_secs(5);

/// The time for which a shared subscription remembers the QoS 2 messages that a client took last,
/// if the client is not a persistent subscriber.
pub(crate) const SHARE_TAKE_KEPT_FOR: Duration = Duration::from_secs(120);

/// The longest time that a SUBACK, or a member's request to take QoS 2 messages, waits for the
/// coordinator of a shared subscription. Longer than a failover takes.
pub(crate) const SHARE_JOIN_WAIT: Duration = Duration::from_secs(20);

/// The longest time that a new subscription waits for the end offsets of partitions that no MQTT
/// publish matching the filter is routed to.
pub(crate) const OTHER_PARTITIONS_WAIT: Duration = Duration::from_millis(500);

/// The maximum number of open Kafka transactions that a new plain or shared subscription tracks in
/// order to deliver them whole. A transaction counts once per partition.
pub(crate) const OPEN_TRANSACTIONS_MAX: usize = 4096;

/// The longest time that a CONNACK waits for the ends of a resumed session's partitions that have
/// no local replica.
pub(crate) const FOLLOW_RESUME_WAIT: Duration = Duration::from_secs(1);

/// The longest time that a CONNACK waits for a resumed session to rejoin its shared subscriptions.
pub(crate) const SHARE_RESUME_WAIT: Duration = Duration::from_secs(1);

/// The longest time that a shared subscription waits for partitions to open before admitting a
/// member.
pub(crate) const SHARE_OPEN_WAIT: Duration = Duration::from_secs(1);

/// The longest time that a planned move of a leadership waits for its shared subscriptions to store
/// their exact positions.
pub(crate) const SHARE_PARK_WAIT: Duration = Duration::from_secs(3);

/// The time after a hand-over within which a member must join, for the shared subscription to get
/// the QoS 0 messages that were published meanwhile.
pub(crate) const SHARE_HANDOVER_KEPT_FOR: Duration = Duration::from_secs(20);

/// The pause before a member looks for the shared subscription's coordinator again.
pub(crate) const SHARE_REJOIN_PAUSE: Duration = Duration::from_millis(100);

/// The time for which a shared subscription keeps its position for the members of a lost node.
pub(crate) const SHARE_REJOIN_WAIT: Duration = Duration::from_secs(300);

/// The interval at which shared subscriptions are measured, and groups without members are looked
/// for.
pub(crate) const SHARE_SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time that delivery waits, after a change of ACLs, for subscriptions to be checked
/// against the new ACLs.
pub(crate) const GRANT_WAIT: Duration = Duration::from_millis(100);

/// The shortest pause between two searches for the offline sessions of removed and banned users.
pub(crate) const REVOKE_PAUSE_MIN: Duration = Duration::from_millis(100);

/// The factor by which the pause after a search for the sessions of removed and banned users
/// exceeds that search's duration, which bounds the CPU share of the searches.
pub(crate) const REVOKE_PAUSE_FACTOR: u32 = 9;

/// The number of publishers of retained messages whose compiled rights are cached. Beyond this
/// number, the cache is cleared.
pub(crate) const AUTHOR_RIGHTS_MAX: usize = 16_384;

/// The maximum number of persistent sessions that begin to resume before the other tasks of the
/// runtime get to run.
pub(crate) const RESUMES_PER_ROUND: usize = 16;

/// The longest time that a CONNECT waits for the unpublished wills of other client ids, because the
/// client may be the same device under a new id.
pub(crate) const WILL_HOLDS_CONNECTS: Duration = Duration::from_millis(500);
