//! What becomes of each broker key of Kafka 3.x and 4.x that is not also ours.

/// What becomes of a key.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Treatment {
    /// It sets keys of ours.
    Translated(&'static str),
    /// An error, unless its value is empty or `unless`.
    Rejected {
        why: &'static str,
        unless: &'static str,
    },
    /// A warning.
    Ignored(&'static str),
}

/// The keys that set keys of ours.
pub(crate) const TRANSLATED: [&str; 11] = [
    "advertised.listeners",
    "broker.id",
    "controller.listener.names",
    "controller.quorum.bootstrap.servers",
    "controller.quorum.voters",
    "inter.broker.listener.name",
    "listener.security.protocol.map",
    "listeners",
    "log.dir",
    "log.dirs",
    "zookeeper.connect",
];

pub(super) const NO_SECURITY: &str = "TLS, SASL and ACLs are not supported: clients are not \
    authenticated (see the key insecure), and nodes authenticate each other with cluster.secret";
const NO_EFFECT: &str = "this Kafka setting has no effect in Mainstem";

/// A name that ends with a dot stands for all keys that begin with it. The first match counts.
const KEYS: [(Treatment, &str); 12] = [
    (
        rejected(NO_SECURITY, "PLAINTEXT"),
        "security.inter.broker.protocol security.protocol",
    ),
    (rejected(NO_SECURITY, "none"), "ssl.client.auth"),
    (
        rejected(NO_SECURITY, "true"),
        "allow.everyone.if.no.acl.found",
    ),
    (
        rejected(NO_SECURITY, ""),
        "alter.config.policy.class.name authorizer. connections.max.reauth.ms \
         create.topic.policy.class.name delegation.token. password.encoder. principal.builder.class \
         sasl. security. ssl. super.users",
    ),
    (
        rejected(
            "not supported: the metadata quorum is set by cluster.seeds and cluster.listen, and its \
             only timer by broker.session.timeout.ms",
            "",
        ),
        "controller. control.plane.listener.name",
    ),
    (
        rejected("not supported: set kafka.listen and kafka.advertise", ""),
        "advertised.host.name advertised.port host.name port",
    ),
    (
        rejected(
            "not supported: pass secrets as MAINSTEM_* environment variables",
            "",
        ),
        "config.providers config.providers.",
    ),
    (
        Treatment::Ignored("the metadata is kept in data.dir"),
        "metadata.log.dir",
    ),
    (
        Treatment::Ignored("internal topics have one replica per broker, up to three"),
        "offsets.topic.replication.factor",
    ),
    (
        Treatment::Ignored("the threads that write the log are set by mainstem.io.shards"),
        "num.io.threads",
    ),
    (
        Treatment::Ignored("compacted topics are always compacted"),
        "log.cleaner.enable",
    ),
    (
        Treatment::Ignored(NO_EFFECT),
        "add.partitions.to.txn. alter.log.dirs. auto.include.jmx.reporter \
         auto.leader.rebalance.enable background.threads broker.id.generation.enable broker.rack \
         client.quota.callback.class confluent. connection.failed.authentication.delay.ms \
         controlled.shutdown. cordoned.log.dirs delete.records.purgatory.purge.interval.requests \
         early.start.listeners eligible.leader.replicas.enable \
         fetch.purgatory.purge.interval.requests follower.fetch.last.tiered.offset.enable \
         group.consumer. group.coordinator. group.share. group.streams. \
         initial.broker.registration.timeout.ms inter.broker.protocol.version internal.metadata. \
         kafka.metrics. leader.imbalance.per.broker.percentage listener.name. \
         log.cleaner.io.buffer.load.factor log.cleaner.io.buffer.size log.cleaner.threads \
         log.dir.failure.timeout.ms log.flush.offset.checkpoint.interval.ms \
         log.flush.scheduler.interval.ms log.flush.start.offset.checkpoint.interval.ms \
         log.initial.task.delay.ms log.message.downconversion.enable log.message.format.version \
         log.message.timestamp.difference.max.ms max.connection.creation.rate \
         max.connections.per.ip max.connections.per.ip.overrides max.request.partition.size.limit \
         metadata.log. metadata.max. metric.reporters metrics. num.network.threads \
         num.recovery.threads.per.data.dir num.replica.alter.log.dirs.threads num.replica.fetchers \
         offsets.commit. offsets.load.buffer.size offsets.topic.compression.codec \
         offsets.topic.segment.bytes producer.id.expiration.check.interval.ms \
         producer.purgatory.purge.interval.requests queued.max.requests quota. remote.fetch. \
         remote.list. remote.log. replica.fetch. replica.high.watermark.checkpoint.interval.ms \
         replica.selector.class replica.socket. replication.quota. request.timeout.ms \
         reserved.broker.max.id rlmm.config. rsm.config. server.max.startup.time.ms share. \
         socket.connection.setup. socket.listen.backlog.size socket.receive.buffer.bytes \
         socket.send.buffer.bytes telemetry.max.bytes transaction. transactional.id.expiration.ms \
         unclean.leader.election.interval.ms unstable. zookeeper.",
    ),
];

const fn rejected(why: &'static str, unless: &'static str) -> Treatment {
    Treatment::Rejected { why, unless }
}

/// `None` if Kafka has no such key either.
pub(crate) fn treatment(name: &str) -> Option<Treatment> {
    if let Some(known) = TRANSLATED.iter().find(|known| **known == name) {
        return Some(Treatment::Translated(known));
    }
    // `listener.name.external.ssl.keystore.location`, with a SASL mechanism before the key or without.
    let mut of_listener = name.strip_prefix("listener.name.").into_iter();
    let is_security = |word| matches!(word, "ssl" | "sasl" | "principal" | "reauth");
    if of_listener.any(|rest| rest.split('.').skip(1).any(is_security)) {
        return Some(rejected(NO_SECURITY, ""));
    }
    let matches = |known: &str| known == name || (known.ends_with('.') && name.starts_with(known));
    let found = KEYS.iter().find(|(_, names)| names.split(' ').any(matches));
    found.map(|(treatment, _)| *treatment)
}
