//! The keys for MQTT clients.

use crate::{
    network::{IpNetwork, NETWORKS},
    table::section,
    value::{Allowed, BOOLEAN, int_from, ints, long_from, words},
};

/// The Kafka topic for MQTT messages that have no Kafka topic of their own.
pub const OVERFLOW_TOPIC: &str = "mqtt.messages";

/// The handling of a rejected PUBLISH in MQTT 3, which has no negative acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum V3Rejection {
    /// The connection is closed.
    Disconnect,
    /// The message is acknowledged and dropped.
    AckAndDrop,
    /// A message that its publisher may not publish is acknowledged and dropped. Any other
    /// rejection closes the connection.
    DropDenied,
}

words!(V3Rejection {
    "disconnect" => V3Rejection::Disconnect,
    "drop" => V3Rejection::AckAndDrop,
    "drop-denied" => V3Rejection::DropDenied
});

/// The strategy by which a shared subscription chooses the member for a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShareStrategy {
    /// The members take turns.
    RoundRobin,
    /// The member that has been in the group the longest.
    Sticky,
    /// A hash of the message's topic selects the member.
    HashTopic,
    /// A hash of the publisher's client id selects the member.
    HashClientId,
}

words!(ShareStrategy {
    "round_robin" => ShareStrategy::RoundRobin,
    "sticky" => ShareStrategy::Sticky,
    "hash_topic" => ShareStrategy::HashTopic,
    "hash_clientid" => ShareStrategy::HashClientId
});

/// The encoding of numeric record headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NumberHeaders {
    /// Big-endian bytes.
    Binary,
    /// Decimal digits in ASCII.
    Text,
}

words!(NumberHeaders { "binary" => NumberHeaders::Binary, "text" => NumberHeaders::Text });

/// The publishes whose records have the header `mqtt.user`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserHeader {
    /// Retained publishes and Sparkplug births, whose delivery depends on the user's rights.
    Retained,
    All,
}

words!(UserHeader { "retained" => UserHeader::Retained, "all" => UserHeader::All });

fn is_url_path(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'?' | b'#');
    text.is_empty() || (text.starts_with('/') && text.bytes().all(is_plain))
}

fn is_metrics_topic(name: &str) -> bool {
    const NAME_BYTES_MAX: usize = 249;
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    name.len() <= NAME_BYTES_MAX
        && name.bytes().all(is_legal)
        && name
            .bytes()
            .next()
            .is_none_or(|first| first.is_ascii_alphabetic())
        && !name.starts_with("mqtt.")
        && !name.starts_with("spBv1.0")
}

section! {
    /// The settings of the MQTT server.
    pub struct MqttConfig, at mqtt, titled "MQTT clients" {
        /// Milliseconds that a new connection has to send a complete CONNECT packet.
        "mqtt.connect.timeout.ms" => connect_timeout_ms: u64 = 10_000, Long, ints(1, 3_600_000);
        /// The maximum size in bytes of a packet from a client. A publish of this size is stored,
        /// unless its topic sets a lower `max.message.bytes`. At most 15000000 takes effect.
        "mqtt.max.packet.size" => packet_bytes_max: usize = 2_000_000, Int, ints(1024, 268_435_455);
        /// The maximum number of levels in a topic name or topic filter.
        "mqtt.max.topic.levels" => topic_levels_max: usize = 201, Int, ints(1, 65_535);
        /// The maximum number of topic filters that one SUBSCRIBE packet is granted; the rest are
        /// rejected in its SUBACK. By default only the packet size limits them.
        "mqtt.max.subscriptions.per.packet" => subscriptions_per_packet_max: usize = 2_147_483_647,
            Int, int_from(1);
        /// The maximum number of subscriptions per client.
        "mqtt.max.subscriptions.per.client" => subscriptions_per_client_max: usize = 100_000, Int,
            ints(1, 1_000_000);
        /// The maximum number of unacknowledged QoS 1 and 2 messages from a client (the server's
        /// Receive Maximum in MQTT 5). A client that sends more is read more slowly.
        "mqtt.receive.maximum" => receive_maximum: u16 = 1024, Int, ints(1, 65_535);
        /// The maximum number of in-flight QoS 1 and 2 messages to a client, even if its Receive
        /// Maximum is higher. Unless the key is set, the number adapts to each client, from 20 to
        /// 1024.
        "mqtt.max.inflight" => outgoing_inflight_max: u16 = 1024, Int, ints(1, 65_535);
        /// The maximum number of topic aliases that a client may set; 0 disables them.
        "mqtt.topic.alias.maximum" => topic_alias_maximum: u16 = 10, Int, ints(0, 65_535);
        /// The maximum number of topic aliases that the broker sets per connection, even if the
        /// client's Topic Alias Maximum is higher; 0 disables them.
        "mqtt.topic.alias.outgoing.maximum" => outgoing_aliases_max: u16 = 10, Int,
            ints(0, 65_535);
        /// The maximum keep alive in seconds. An MQTT 5 client that requests a longer one, or none,
        /// is assigned this value.
        "mqtt.max.keepalive" => keep_alive_s_max: u16 = 3600, Int, ints(1, 65_535);
        /// The maximum session expiry interval of an MQTT 5 client in seconds. Longer intervals are
        /// reduced to this value.
        "mqtt.max.session.expiry.interval" => session_expiry_s_max: u32 = 31_536_000, Long,
            ints(0, u32::MAX as i128);
        /// Seconds that an MQTT 3 persistent session (clean session off) is kept after its client
        /// disconnects. Unless the key is set, it is at most `mqtt.max.session.expiry.interval`.
        "mqtt.persistent.client.expiration" => v3_session_expiry_s: u32 = 31_536_000, Long,
            ints(0, u32::MAX as i128);
        /// The maximum number of persistent sessions in the cluster, all of which each node holds in
        /// memory. At the limit, sessions that have been offline for over 7 days end, oldest first,
        /// unless a key for session expiry is set. If none can end, new persistent sessions are
        /// rejected. Unless the key is set, it is at most one for each 4 KiB of the node's memory.
        "mqtt.max.sessions" => sessions_max: usize = 5_000_000, Int, int_from(1);
        /// The maximum number of QoS 2 messages per client that await a PUBREL; a client that
        /// exceeds it is disconnected. A value below `mqtt.receive.maximum` counts as that.
        "mqtt.max.awaiting.rel" => awaiting_rel_max: u16 = 65_535, Int, ints(1, 65_535);
        /// The maximum number of messages queued in memory per connected session.
        "mqtt.max.queued.messages" => queue_messages_max: usize = 1000, Int, ints(1, 10_000_000);
        /// The maximum bytes of messages queued in memory per connected session.
        "mqtt.max.queued.bytes" => queue_bytes_max: usize = 8_388_608, Long, long_from(1024);
        /// The maximum bytes of messages held in memory for all MQTT clients of a node that are not
        /// reading. Beyond it, their messages are read from the log later.
        "mqtt.max.stalled.bytes" => stalled_bytes_max: usize = 16_777_216, Long, long_from(0);
        /// The maximum number of messages that wait for a session that was offline or is behind; 0:
        /// no limit. The oldest are skipped.
        "mqtt.max.backlog.messages" => backlog_messages_max: usize = 0, Long, long_from(0);
        /// The maximum payload bytes that wait for a session that was offline or is behind; 0: no
        /// limit. The oldest messages are skipped.
        "mqtt.max.backlog.bytes" => backlog_bytes_max: usize = 0, Long, long_from(0);
        /// Milliseconds after which a message is skipped for a session that was offline or is
        /// behind; 0: no limit.
        "mqtt.max.backlog.age.ms" => backlog_age_ms_max: i64 = 0, Long, long_from(0);
        /// The number of `$replay` subscriptions that may be catching up on a node. Further ones
        /// are rejected.
        "mqtt.max.replays" => replays_max: i64 = 10_000, Long, long_from(0);
        /// The maximum number of `$replay` subscriptions of one session; 0 disables them.
        "mqtt.max.replays.per.client" => replays_per_client_max: usize = 16, Int, ints(0, 128);
        /// The number of records by which a connected subscriber may lag behind the end of a
        /// partition. QoS 0 messages further back are dropped. If the key is set, a clean session
        /// that is held back this far by QoS 1 or 2 messages is disconnected.
        "mqtt.max.subscriber.lag" => subscriber_lag_max: i64 = 1_000_000, Long, long_from(1);
        /// A slow subscriber skips the messages that were published at QoS 0 and have waited longer
        /// than this for it. Replays are exempt. 0 means no limit.
        "mqtt.qos0.lag.max.ms" => qos0_lag_ms_max: i64 = 0, Long, long_from(0);
        /// If above 0, `mqtt.qos0.lag.max.ms` skips a message only while more than this many QoS 0
        /// messages wait for the subscriber, and QoS 0 messages do not count towards
        /// `mqtt.max.backlog.messages` and `mqtt.max.backlog.bytes`.
        "mqtt.qos0.backlog.messages" => qos0_backlog_messages: usize = 0, Int, ints(0, 1_000_000);
        /// The maximum number of retained messages across all topics.
        "mqtt.retained.max.messages" => retained_messages_max: usize = 2_000_000, Int, int_from(0);
        /// The maximum payload size of a retained message in bytes. By default only the packet size
        /// limits it.
        "mqtt.retained.max.payload.bytes" => retained_bytes_max: usize = 268_435_455, Int,
            ints(0, 268_435_455);
        /// Bytes of retained messages that are cached in memory. Others are read from the log when
        /// a subscription needs them.
        "mqtt.retained.cache.bytes" => retained_cache_bytes: usize = 33_554_432, Long, long_from(0);
        /// The maximum size of a will message in bytes, including topic, payload and properties.
        "mqtt.will.max.bytes" => will_bytes_max: usize = 262_144, Int, ints(0, 268_435_455);
        /// The maximum number of MQTT connections on each MQTT listener. Further connections are
        /// closed immediately. Unless the key is set, the number follows the node's limits of open
        /// files and memory, and is at least 100000. The listeners then share the part above
        /// 100000.
        "mqtt.max.connections" => connections_max: usize = 100_000, Int, int_from(0);
        /// Whether every connection to an MQTT listener must begin with a PROXY protocol header
        /// (version 1 or 2), whose source address is then the client's address.
        "mqtt.proxy.protocol" => proxy_protocol: bool = false, Boolean, BOOLEAN;
        /// The proxies that may connect if `mqtt.proxy.protocol` is set; empty: any address, so
        /// whatever reaches the listener can claim any source address.
        "mqtt.proxy.trusted.addresses" => proxy_trusted: Vec<IpNetwork> = Vec::new(), List,
            NETWORKS;
        /// Whether the user of an MQTT client is the common name of the verified certificate that its
        /// PROXY header reports. It needs `mqtt.proxy.trusted.addresses`.
        "mqtt.proxy.identity" => proxy_identity: bool = false, Boolean, BOOLEAN;
        /// A prefix such as `fleet/%u/` that is added to the topics that MQTT clients send, and removed
        /// from those that they get; empty: none. `%u` is the user's name, and `%c` the client id.
        "mqtt.mount.point" => mount_point: Option<String> = None, String,
            crate::mount_point::TEMPLATE;
        /// The maximum number of Kafka topics that MQTT publishes may auto-create. Beyond it,
        /// messages for new topics go to `mqtt.messages`.
        "mqtt.created.topics.max" => created_topics_max: usize = 100, Int, ints(0, 100_000);
        /// The `retention.ms` of topics auto-created by MQTT publishes; -1: no limit.
        "mqtt.created.topic.retention.ms" => created_topic_retention_ms: i64 = 604_800_000, Long,
            long_from(-1);
        /// The percentage of the disk that topics auto-created by MQTT publishes share. Beyond it, the
        /// largest lose their oldest QoS 0 messages, and their publishers wait if the disk is nearly
        /// full. If the key is set, they lose acknowledged records too, and no publisher waits. A topic
        /// is exempt once its `retention.bytes` is set or its `retention.ms` is raised.
        "mqtt.created.topics.disk.percent" => created_topics_disk_percent: u8 = 20, Int, ints(1, 100);
        /// Milliseconds for which the publishes of clients that send at most ten packets a second may
        /// wait, so that they share a wake-up and a batch; 0 never waits. In a cluster, their
        /// acknowledgements may wait about four times as long. Unless the key is set, only a node that
        /// is short of CPU waits: for 1 to 3, and up to 9 if it is very busy and has several leaders.
        "mqtt.linger.ms" => linger_ms: u64 = 3, Long, ints(0, 50);
        /// Milliseconds that a write to a client may make no progress before the client is
        /// disconnected. Unless the key is set, a client that delays no other client gets 1.5 times
        /// its keep alive, from 30 s to an hour.
        "mqtt.write.stall.ms" => write_stall_ms: u64 = 30_000, Long, ints(1, 3_600_000);
        /// The number of partitions of `__mqtt_sessions`, fixed when the topic is created.
        /// With `cluster.listen` or `cluster.seeds` the default is 30.
        "mqtt.sessions.partitions" => sessions_partitions: i32 = 8, Int, ints(1, 10_000);
        /// The number of partitions of `__mqtt_retained`, fixed when the topic is created.
        "mqtt.retained.partitions" => retained_partitions: i32 = 4, Int, ints(1, 10_000);
        /// Whether connects and disconnects are recorded in the Kafka topic `mqtt.presence`, which MQTT
        /// clients read as `$presence/CLIENT_ID`. Set the same value on every node.
        "mqtt.presence.enable" => presence_enable: bool = false, Boolean, BOOLEAN;
        /// Milliseconds after which an offline client gets a tombstone in `mqtt.presence`.
        "mqtt.presence.retention.ms" => presence_retention_ms: i64 = 604_800_000, Long,
            long_from(1);
        /// The most bytes that the offline clients in `mqtt.presence` may take, each counted as its id and 64
        /// bytes. Beyond it, those that have been offline longest get their tombstones early.
        "mqtt.presence.max.bytes" => presence_bytes_max: usize = 268_435_456, Long, long_from(1);
        /// How the headers `mqtt.expiry`, `mqtt.payload-format` and `mqtt.user-id` are written: as `binary`
        /// numbers, or as decimal `text` for consumers that decode every header as UTF-8. Set the same value on
        /// every node.
        "mqtt.header.format" => header_format: NumberHeaders = NumberHeaders::Binary, String,
            Allowed::OneOf(&["binary", "text"]);
        /// The publishes whose records name their user in the header `mqtt.user`: the `retained` ones
        /// and Sparkplug births, or `all`. Set the same value on every node.
        "mqtt.header.user" => header_user: UserHeader = UserHeader::Retained, String,
            Allowed::OneOf(&["retained", "all"]);
        /// Whether `$queue/FILTER` is a shared subscription and `$delayed/SECONDS/TOPIC` a delayed
        /// publish, as in EMQX. Set the same value on every node.
        "mqtt.emqx.topics" => emqx_topics: bool = false, Boolean, BOOLEAN;
        /// Whether presence names the reason of a disconnect in EMQX's words, such as `normal` and
        /// `takenover`. Set the same value on every node.
        "mqtt.emqx.reasons" => emqx_reasons: bool = false, Boolean, BOOLEAN;
        /// Whether each Sparkplug birth is also retained under `$sparkplug/certificates/`. Set the
        /// same value on every node.
        "mqtt.sparkplug.certificates" => sparkplug_certificates: bool = true, Boolean, BOOLEAN;
        /// The maximum number of Sparkplug certificates.
        "mqtt.sparkplug.max.certificates" => sparkplug_certificates_max: usize = 200_000, Int,
            int_from(0);
        /// The Kafka topic that gets each Sparkplug metric as a JSON record; empty: none. A Deny of Read
        /// under `spBv1.0` also applies there, unless an Allow names this topic. Set the same value on
        /// every node.
        "mqtt.sparkplug.metrics.topic" => sparkplug_metrics_topic: Option<String> = None, String,
            Allowed::Matching(is_metrics_topic, "a topic name that begins with a letter and not with mqtt. or spBv1.0, or empty");
        /// The maximum number of delayed messages that wait in the cluster.
        "mqtt.delayed.max.messages" => delayed_messages_max: usize = 1_000_000, Int, int_from(0);
        /// The maximum bytes of delayed messages that wait in the cluster. Every node holds them in
        /// memory.
        "mqtt.delayed.max.bytes" => delayed_bytes_max: usize = 268_435_456, Long, long_from(0);
        /// The maximum delay of a publish in seconds.
        "mqtt.delayed.max.seconds" => delayed_seconds_max: i64 = 42_949_669, Long,
            ints(0, 42_949_669);
        /// Seconds between updates of the `$SYS` topics; 0 disables them.
        "mqtt.sys.interval" => sys_interval_s: u64 = 10, Long, ints(0, 86_400);
        /// How to reject a PUBLISH in MQTT 3, which has no negative acknowledgement: `disconnect`
        /// closes the connection, `drop` acknowledges the message and discards it, and
        /// `drop-denied` discards only what the ACLs deny, as Mosquitto does.
        "mqtt.v3.refusal" => v3_refusal: V3Rejection = V3Rejection::Disconnect, String,
            Allowed::OneOf(&["disconnect", "drop", "drop-denied"]);
        /// How a shared subscription chooses the member for a message: `round_robin` takes turns,
        /// `sticky` keeps one member until it leaves, `hash_topic` hashes the topic, and
        /// `hash_clientid` the publisher's client id. Set the same value on every node.
        "mqtt.shared.subscription.strategy" => share_strategy: ShareStrategy =
            ShareStrategy::RoundRobin, String,
            Allowed::OneOf(&["round_robin", "sticky", "hash_topic", "hash_clientid"]);
        /// Milliseconds between checkpoints of the delivery positions (cursors) of persistent
        /// sessions.
        "mqtt.cursor.checkpoint.ms" => cursor_checkpoint_ms: u64 = 1000, Long, ints(1, 3_600_000);
        /// The maximum size of a WebSocket frame in bytes.
        "mqtt.ws.max.frame.bytes" => ws_frame_bytes_max: usize = 16_777_216, Int,
            ints(1024, 268_435_466);
        /// The only URL path on which WebSocket connections are accepted; empty: any path.
        "mqtt.ws.path" => ws_path: Option<String> = None, String,
            Allowed::Matching(is_url_path, "empty, or a URL path such as /mqtt");
        /// The sites whose pages may use a WebSocket listener that needs no login, besides the pages of
        /// localhost and of the node's own host. `*` allows all sites.
        "mqtt.ws.allowed.origins" => ws_allowed_origins: Vec<String> = Vec::new(), List,
            Allowed::Matching(crate::origin::are_origins, "origins such as https://app.example.com, separated by commas; * or empty");
        /// MQTT clients that a stop, `mainstem cluster drain` or `mainstem mqtt rebalance` disconnects
        /// from this node in a second. A stop is faster if it must be, to end within `mainstem.drain.ms`.
        "mqtt.drain.clients.per.second" => drain_clients_per_s: u32 = 500, Int, ints(1, 1_000_000);
        /// The Server Reference that a drained node gives to MQTT 5 clients, such as a load balancer.
        /// Empty: the address of another broker.
        "mqtt.server.reference" => server_reference: Option<String> = None, String,
            Allowed::Matching(crate::listeners::is_advertisable, "host:port with a port from 1 to 65535, or empty");
    }
    also {}
}
