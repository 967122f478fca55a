//! Bounds that are not configuration.

pub(crate) use mainstem_broker_mqtt_base::limits::{
    APPLY_WAIT, FOLLOW_READ_BYTES, RETAINED_SCAN_STEP, RETRY_PAUSE,
};
use std::time::Duration;

/// Bytes that a session reads at once when it catches up; small, so that one slow session does not
/// hold much.
pub(crate) const CATCH_UP_READ_BYTES: usize = 256 << 10;

/// Deliveries after which a dispatcher hands over what it has matched.
pub(crate) const ROUND_DELIVERIES: usize = 32_768;

/// Records that a dispatcher hands over at once at least, so that writes to many subscribers are
/// worth their system calls.
pub(crate) const ROUND_RECORDS_MIN: usize = 64;

/// How long a dispatcher waits for the connections that it has woken to get a thread.
pub(crate) const WAKEUP_WAIT: Duration = Duration::from_secs(2);

/// Bytes that a connection gets at once until its client has shown that it reads.
pub(crate) const FIRST_BATCH_BYTES: usize = 16 << 10;

/// Messages that may be in flight before a client's first acknowledgement, even if the node's budget
/// for stalled sessions is used up. Mosquitto never has more than 20 by default.
pub(crate) const UNACKNOWLEDGED_WINDOW_MIN: usize = 32;

/// The estimated memory of a message in flight, in bytes; its payload is not kept.
pub(crate) const FLIGHT_BYTES: usize = 256;

/// Bytes that are queued for one replay.
pub(crate) const REPLAY_QUEUE_BYTES: usize = 1 << 20;

/// A follower with more filters than this reads all records, because looking up each filter would cost more.
pub(crate) const INDEXED_FILTERS_MAX: usize = 4096;

/// Topics whose live messages a session notes while it gets retained ones. If half of them have replaced
/// a retained message, further live messages wait in the log.
pub(crate) const RETAINED_OVERTAKERS_MAX: usize = 16_384;

/// QoS 2 publishes of one connection that the caller may have unanswered. Half of the sequences that
/// a partition remembers of a session, so that it knows every one whose intent is not marked as
/// stored (`session/connection/inbound.rs`).
pub const QOS2_UNANSWERED_MAX: usize = 64;

/// Unreleased QoS 2 publishes of one session while some node of the cluster cannot read the marks
/// of intents: all sequences that a partition remembers of a session.
pub(crate) const UNMARKED_QOS2_MAX: u16 = 128;

/// By how much the clocks of two nodes may differ: the search for a resent QoS 2 publish begins so much earlier.
pub(crate) const CLOCK_SKEW_MS_MAX: i64 = 5_000;

/// How long one attempt of that search waits for the partition's leader.
pub(crate) const SEARCH_WAIT: Duration = Duration::from_secs(1);

/// The pause before it asks the leader again.
pub(crate) const SEARCH_PAUSE: Duration = Duration::from_millis(50);

/// The estimated memory of one session's subscriptions, in bytes.
pub(crate) const SUBSCRIPTION_BYTES_MAX: usize = 128 << 20;

/// The estimated memory of one level of a filter: a node of the trie.
pub(crate) const FILTER_LEVEL_BYTES: usize = 256;

/// Bytes of subscription records that are appended as one batch.
pub(crate) const SUBSCRIPTION_BATCH_BYTES: usize = 256 << 10;

/// Filters of one packet that are handled in one step; between steps others run.
pub(crate) const FILTERS_PER_STEP: usize = 256;

/// Messages of QoS 0 that one call of [`crate::Session::next`] returns at most.
pub(crate) const DELIVERIES_PER_CALL_MAX: usize = 512;

/// `$SYS` messages that may wait beyond a full queue: the log does not have them. Two whole
/// trees fit.
pub(crate) const BROADCAST_RESERVE: usize = 128;

/// Wills that are published at once; more wait.
pub(crate) const WILLS_AT_ONCE: usize = 1024;

/// For how long a will holds back all publishes of its client's next connection: longer than a failover
/// takes. After that the will is overdue, and holds back only those to its own partition.
pub(crate) const WILL_RETRY_FOR: Duration = Duration::from_secs(30);

/// Wills of one client that wait to be stored, beyond which it cannot connect with another.
pub(crate) const DUE_WILLS_MAX: usize = 16;

/// The pause between two attempts to publish an overdue will.
pub(crate) const OVERDUE_WILL_PAUSE: Duration = Duration::from_secs(3);

/// How long a takeover waits for the old connection to process what it has received, and then a
/// CONNACK for the old will.
pub(crate) const TAKEOVER_WAIT: Duration = Duration::from_secs(3);

/// How long a stopping node waits for the wills of the connections that it has closed.
pub(crate) const ENDINGS_WAIT: Duration = Duration::from_secs(3);

/// How long a node waits for another one to release a session, before it claims it all the same.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(8);

/// Sessions whose release a node asks for at once; well below the calls of one RPC connection.
pub(crate) const RELEASES_AT_ONCE: usize = 64;

/// How often a session is claimed before its client is told to come back.
pub(crate) const CLAIM_ATTEMPTS_MAX: u32 = 10;

/// The pause before a rejected claim is repeated, if the claim that beat it is not committed yet.
pub(crate) const CLAIM_PAUSE: Duration = Duration::from_millis(50);

/// The pause before a partition's leader asks again for the end of a partition of `__mqtt_sessions`.
pub(crate) const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);

/// How long a node does not use the term of a lost claim again: longer than it retries an append.
pub(crate) const LOST_CLAIM_KEPT_FOR: Duration = Duration::from_secs(60);

/// How often parked sessions that have expired are looked for.
pub(crate) const ADOPT_INTERVAL: Duration = Duration::from_secs(1);

/// How often sessions without an owner and unused offset vectors are looked for.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Sessions that a node claims at once without a CONNECT.
pub(crate) const ADOPTIONS_AT_ONCE: u32 = 256;

/// Share groups in the cluster; a subscription to a further one is rejected.
pub(crate) const SHARE_GROUPS_MAX: usize = 100_000;

/// Sessions of the node, online and offline.
pub(crate) const SESSIONS_MAX: usize = 5_000_000;

/// Records that a shared group may have out to its members or waiting to be given out again.
pub(crate) const SHARE_OUTSTANDING_MAX: usize = 100_000;

/// Bytes of messages that wait to be sent to the share group members at one node; more are not assigned.
pub(crate) const SHARE_PEER_BYTES_MAX: usize = 16 << 20;

/// Bytes of share group messages that are encoded and sent to another node at once.
pub(crate) const SHARE_FRAME_BYTES: usize = 1 << 20;

/// Bytes of messages that a share group keeps of a read until its members have credit.
pub(crate) const SHARE_PREFETCH_BYTES: usize = 256 << 10;

/// How long a take of QoS 2 messages waits for its answer before it asks for the outcome.
pub(crate) const SHARE_ANSWER_WAIT: Duration = Duration::from_secs(5);

/// How long a share group keeps the last take of a client that is no persistent subscriber.
pub(crate) const SHARE_TAKE_KEPT_FOR: Duration = Duration::from_secs(120);

/// How long a SUBACK or a take waits for the coordinator of a share group: longer than a failover takes.
pub(crate) const SHARE_JOIN_WAIT: Duration = Duration::from_secs(20);

/// How long a subscription waits for the ends of the partitions that its topics are not published to.
pub(crate) const OTHER_PARTITIONS_WAIT: Duration = Duration::from_millis(500);

/// The open transactions that a new subscription or share group lists, counted once in each partition.
pub(crate) const OPEN_TRANSACTIONS_MAX: usize = 4096;

/// How long a CONNACK waits for the ends of a resumed session's partitions that have no replica here.
pub(crate) const FOLLOW_RESUME_WAIT: Duration = Duration::from_secs(1);

/// How long a CONNACK waits for a resumed session to join its share groups again.
pub(crate) const SHARE_RESUME_WAIT: Duration = Duration::from_secs(1);

/// How long a share group waits for its partitions to open before it admits a member.
pub(crate) const SHARE_OPEN_WAIT: Duration = Duration::from_secs(1);

/// The pause before a member looks for the coordinator of its share group again.
pub(crate) const SHARE_REJOIN_PAUSE: Duration = Duration::from_millis(100);

/// How long a share group keeps its position for the members of a node that it has lost.
pub(crate) const SHARE_REJOIN_WAIT: Duration = Duration::from_secs(300);

/// How often share groups are measured, and those without members looked for.
pub(crate) const SHARE_SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// How long delivery waits for subscriptions to follow a change of rules.
pub(crate) const GRANT_WAIT: Duration = Duration::from_millis(100);

/// The shortest pause between two searches for the offline sessions of removed and banned users.
pub(crate) const REVOKE_PAUSE_MIN: Duration = Duration::from_millis(100);

/// The pause after such a search is so many times as long as the search was.
pub(crate) const REVOKE_PAUSE_FACTOR: u32 = 9;

/// Publishers of retained messages whose compiled rights are kept; beyond it all are forgotten.
pub(crate) const AUTHOR_RIGHTS_MAX: usize = 16_384;

/// The sessions that begin to resume in one round of the scheduler.
pub(crate) const RESUMES_PER_ROUND: usize = 16;

/// How long a will that is due makes the CONNECTs of other client ids wait for it.
pub(crate) const WILL_HOLDS_CONNECTS: Duration = Duration::from_millis(500);
