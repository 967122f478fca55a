//! The treatment of each Kafka 3.x and 4.x broker key that Mainstem does not share.

/// The loader's handling of a Kafka key.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Treatment {
    /// The key is translated to Mainstem keys.
    Translated(&'static str),
    /// The key is an error, unless the value is empty or in the space-separated list `unless`.
    Rejected {
        why: &'static str,
        unless: &'static str,
    },
    /// The key is ignored with a warning.
    Ignored(&'static str),
}

/// The Kafka keys that set Mainstem keys, or whose effect depends on Mainstem keys.
pub(crate) const TRANSLATED: [&str; 13] = [
    "advertised.listeners",
    "allow.everyone.if.no.acl.found",
    "authorizer.class.name",
    "broker.id",
    "controller.listener.names",
    "controller.quorum.bootstrap.servers",
    "controller.quorum.voters",
    "inter.broker.listener.name",
    "listeners",
    "log.dir",
    "log.dirs",
    "security.inter.broker.protocol",
    "zookeeper.connect",
];

const NO_EFFECT: &str = "this Kafka setting has no effect in Mainstem";
const NO_JAAS: &str = "JAAS is not supported: create users with `mainstem user add`, and set \
    mainstem.bootstrap.password.file for the first one";
const NOT_PER_LISTENER: &str = "security settings of one listener are not supported: without the \
    prefix listener.name.NAME, a setting applies to all";
const NO_SUCH_SECURITY: &str = "not supported, and ignoring it could change who has access; \
    docs/tasks/security.md lists the settings of TLS, SASL and ACLs";

/// The treatments, each with a space-separated list of keys. A name that ends with a dot is a
/// prefix. The first match wins.
const KEYS: &[(Treatment, &str)] = &[
    (
        rejected(
            "only PEM and PKCS12 are supported: convert a JKS store with `keytool -importkeystore`",
            "PEM PKCS12",
        ),
        "ssl.keystore.type ssl.truststore.type",
    ),
    (
        rejected(
            "PEM text is read from files only: set ssl.keystore.location and ssl.truststore.location",
            "",
        ),
        "ssl.keystore.certificate.chain ssl.keystore.key ssl.truststore.certificates",
    ),
    (
        rejected(
            "not supported: TLS 1.2 and 1.3 are always enabled, and no other version",
            "TLSv1.2,TLSv1.3 TLSv1.3,TLSv1.2",
        ),
        "ssl.enabled.protocols",
    ),
    (rejected(NO_JAAS, ""), "sasl.jaas.config"),
    (
        rejected(
            "not supported: a certificate's user is set by ssl.principal.mapping.rules",
            "org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder",
        ),
        "principal.builder.class",
    ),
    (
        rejected(
            "this is a client's key: set listener.security.protocol.map",
            "PLAINTEXT",
        ),
        "security.protocol",
    ),
    (
        Treatment::Ignored("nodes authenticate each other with cluster.secret"),
        "sasl.mechanism.controller.protocol sasl.mechanism.inter.broker.protocol \
         ssl.endpoint.identification.algorithm",
    ),
    (
        Treatment::Ignored(NO_EFFECT),
        "sasl.login.refresh. sasl.oauthbearer.jwks.endpoint.retry. ssl.allow.dn.changes \
         ssl.allow.san.changes ssl.keymanager.algorithm ssl.protocol ssl.provider \
         ssl.secure.random.implementation ssl.trustmanager.algorithm",
    ),
    (
        rejected(NO_SUCH_SECURITY, ""),
        "alter.config.policy.class.name authorizer. create.topic.policy.class.name \
         delegation.token. password.encoder. sasl. security. ssl.",
    ),
    (
        Treatment::Ignored("max.connections.per.ip applies to every address"),
        "max.connections.per.ip.overrides",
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
        Treatment::Ignored(
            "tiered storage needs no plug-in, and does not read Kafka's objects: set mainstem.tier.url",
        ),
        "remote.log.metadata. remote.log.storage.manager. rlmm.config. rsm.config.",
    ),
    (
        Treatment::Ignored("the metadata is kept in data.dir"),
        "metadata.log.dir",
    ),
    (
        Treatment::Ignored("internal topics have one replica per broker, up to three"),
        "offsets.topic.replication.factor transaction.state.log.replication.factor",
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
         background.threads broker.id.generation.enable \
         client.quota.callback.class confluent. \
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
         max.request.partition.size.limit \
         metadata.log. metadata.max. metric.reporters metrics. num.network.threads \
         num.recovery.threads.per.data.dir num.replica.alter.log.dirs.threads num.replica.fetchers \
         offsets.commit. offsets.load.buffer.size offsets.topic.compression.codec \
         offsets.topic.segment.bytes producer.id.expiration.check.interval.ms \
         producer.purgatory.purge.interval.requests queued.max.requests quota. remote.fetch. \
         remote.list. remote.log. replica.fetch. replica.high.watermark.checkpoint.interval.ms \
         replica.socket. replication.quota. request.timeout.ms \
         reserved.broker.max.id server.max.startup.time.ms share. \
         socket.connection.setup. socket.listen.backlog.size socket.receive.buffer.bytes \
         socket.send.buffer.bytes telemetry.max.bytes transaction. \
         unclean.leader.election.interval.ms unstable. zookeeper.",
    ),
];

const fn rejected(why: &'static str, unless: &'static str) -> Treatment {
    Treatment::Rejected { why, unless }
}

/// Returns the treatment of a key, or `None` if Kafka has no such key either.
pub(crate) fn treatment(name: &str) -> Option<Treatment> {
    if let Some(known) = TRANSLATED.iter().find(|known| **known == name) {
        return Some(Treatment::Translated(known));
    }
    // These keys look like `listener.name.external.ssl.keystore.location`, optionally with a SASL
    // mechanism before the setting.
    let mut of_listener = name.strip_prefix("listener.name.").into_iter();
    let is_security = |word| matches!(word, "ssl" | "sasl" | "principal" | "reauth");
    if of_listener.any(|rest| rest.split('.').skip(1).any(is_security)) {
        let is_jaas = name.ends_with(".jaas.config");
        return Some(rejected(
            if is_jaas { NO_JAAS } else { NOT_PER_LISTENER },
            "",
        ));
    }
    let matches = |known: &str| known == name || (known.ends_with('.') && name.starts_with(known));
    let found = KEYS.iter().find(|(_, names)| names.split(' ').any(matches));
    found.map(|(treatment, _)| *treatment)
}
