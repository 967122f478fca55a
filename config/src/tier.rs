//! Keys of tiered storage.

use std::{net::SocketAddr, path::PathBuf};

use crate::{
    address::is_loopback_text,
    listeners::is_advertisable,
    secret::Secret,
    table::section,
    value::{Allowed, BOOLEAN, Setting, int_from, ints, long_from, words},
};

/// The maximum length of the prefix. S3 allows 1024 bytes for a whole key, of which Mainstem's part
/// takes up to 125.
const PREFIX_BYTES_MAX: usize = 768;
/// The maximum length of an access key id or a secret access key.
const CREDENTIAL_BYTES_MAX: usize = 1024;
/// The maximum length of a session token. AWS's tokens usually have fewer than 4096 bytes.
const TOKEN_BYTES_MAX: usize = 16_384;
/// The maximum of `mainstem.tier.pack.bytes`. A pack can exceed the setting by a last segment of up
/// to 2 GiB, and S3 accepts 10,000 parts of 16 MiB.
const PACK_BYTES_MAX: i128 = 64 << 30;

/// The location of the object store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TierUrl {
    /// The directory `tier` in `data.dir`.
    #[default]
    Default,
    /// An absolute path.
    Directory(PathBuf),
    /// A bucket.
    S3 {
        bucket: String,
        /// The prefix of all keys, with no slash at either end; may be empty.
        prefix: String,
    },
}

/// The source of the S3 credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum S3Credentials {
    /// The access key id and the secret access key in the configuration.
    Static,
    /// The `AWS_*` variables, or the role of the pod, task or instance.
    Environment,
}

words!(S3Credentials {
    "static" => S3Credentials::Static,
    "environment" => S3Credentials::Environment,
});

/// The part of an S3 request that names the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum S3Addressing {
    /// The URL's path.
    Path,
    /// The host name.
    Virtual,
}

words!(S3Addressing {
    "path" => S3Addressing::Path,
    "virtual" => S3Addressing::Virtual,
});

section! {
    /// The settings of tiered storage.
    pub struct TierConfig, at tier, titled "Tiered storage" {
        /// Enables tiered storage: topics with `remote.storage.enable` copy their sealed segments to
        /// the object store. Set it and the store's keys on every node, controllers and gateways too.
        "remote.log.storage.system.enable" => enable: bool = false, Boolean, BOOLEAN;
        /// Milliseconds between rounds of uploads, local retention and health checks of the store.
        "remote.log.manager.task.interval.ms" => task_interval_ms: u64 = 30_000, Long, long_from(1);
        /// The maximum milliseconds of backoff after a request to the store has failed.
        "remote.log.manager.task.retry.backoff.max.ms" => retry_backoff_ms_max: u64 = 30_000, Long,
            long_from(1);
        /// The maximum total bytes per second that this node uploads to the store.
        "remote.log.manager.copy.max.bytes.per.second" => copy_bytes_per_second: u64 =
            i64::MAX as u64, Long, long_from(1);
        /// The maximum milliseconds that a fetch waits for the store. The download continues, and
        /// serves the next fetch.
        "remote.fetch.max.wait.ms" => fetch_wait_ms_max: u64 = 500, Int, int_from(1);
        /// The object store, the same for all nodes: an existing directory or bucket. Empty: the
        /// directory `tier` in `data.dir`, only for a node without `cluster.listen` and `cluster.seeds`.
        "mainstem.tier.url" => url: TierUrl = TierUrl::Default, String,
            Allowed::Any("file:///DIRECTORY, s3://BUCKET, s3://BUCKET/PREFIX, or empty");
        /// The URL of an S3-compatible server; empty: AWS. `http://` needs a loopback address or
        /// `insecure`.
        "mainstem.tier.s3.endpoint" => s3_endpoint: Option<String> = None, String,
            Allowed::Matching(is_endpoint, "https://HOST[:PORT], http://HOST[:PORT], or empty");
        /// Where requests name the bucket: in the path, or in the host (`virtual`).
        "mainstem.tier.s3.addressing" => s3_addressing: S3Addressing = S3Addressing::Path, String,
            Allowed::OneOf(&["path", "virtual"]);
        /// The region of the bucket. If it is not set, `environment` credentials take it from
        /// `AWS_REGION` or `AWS_DEFAULT_REGION`.
        "mainstem.tier.s3.region" => s3_region: String = "us-east-1".to_owned(), String,
            Allowed::Matching(is_region, "1 to 64 letters, digits, '-' and '_'");
        /// Where S3 credentials come from: the two keys below (`static`), or the `AWS_*` variables
        /// and the role of the pod, task or instance (`environment`).
        "mainstem.tier.s3.credentials" => s3_credentials: S3Credentials = S3Credentials::Static,
            String, Allowed::OneOf(&["static", "environment"]);
        /// The access key id for `static` credentials.
        "mainstem.tier.s3.access.key.id" => s3_access_key_id: Secret = Secret::default(), Password,
            CREDENTIAL;
        /// The secret access key for `static` credentials.
        "mainstem.tier.s3.secret.access.key" => s3_secret_access_key: Secret = Secret::default(),
            Password, CREDENTIAL;
        /// The session token, if the `static` credentials are temporary.
        "mainstem.tier.s3.session.token" => s3_session_token: Secret = Secret::default(), Password,
            Allowed::Matching(is_token, "up to 16384 printable ASCII characters without blanks, or empty");
        /// The server-side encryption that uploads ask for; empty: the bucket's default.
        "mainstem.tier.s3.sse.algorithm" => s3_sse_algorithm: Option<String> = None, String,
            Allowed::Matching(is_sse_algorithm, "AES256, aws:kms, aws:kms:dsse, or empty");
        /// The id or ARN of the KMS key for `aws:kms` and `aws:kms:dsse`; empty: the key that AWS manages.
        "mainstem.tier.s3.sse.kms.key.id" => s3_sse_kms_key_id: Option<String> = None, String,
            CREDENTIAL;
        /// The checksum that uploads carry; empty: none. A bucket with Object Lock needs one.
        "mainstem.tier.s3.checksum" => s3_checksum: Option<String> = None, String,
            Allowed::Matching(is_checksum, "sha256, crc64nvme, or empty");
        /// Whether new topics that are not compacted get `remote.storage.enable=true` unless they set
        /// it, including those that MQTT publishes create.
        "mainstem.tier.new.topics" => new_topics: bool = false, Boolean, BOOLEAN;
        /// Bytes of a partition's sealed segments at which they are uploaded, as one object (a pack).
        "mainstem.tier.pack.bytes" => pack_bytes: u64 = 67_108_864, Long, ints(1, PACK_BYTES_MAX);
        /// The maximum milliseconds that a sealed segment waits for others to fill a pack.
        "mainstem.tier.pack.wait.ms" => pack_wait_ms: u64 = 600_000, Long, long_from(0);
        /// The maximum bytes of the read cache, the directory `tier-cache` in `data.dir`.
        "mainstem.tier.cache.bytes" => cache_bytes: u64 = 1_073_741_824, Long, long_from(4_194_304);
        /// Milliseconds between sweeps, which delete the objects that no manifest names.
        "mainstem.tier.sweep.interval.ms" => sweep_interval_ms: u64 = 86_400_000, Long, long_from(1);
        /// Milliseconds over which the scrub spreads one pass through the tiered segments.
        "mainstem.tier.scrub.interval.ms" => scrub_interval_ms: u64 = 2_592_000_000, Long,
            long_from(1);
        /// The maximum average bytes per second that this node's scrub downloads; 0 disables it.
        "mainstem.tier.scrub.bytes.per.second" => scrub_bytes_per_second: u64 = 8_388_608, Long,
            long_from(0);
    }
    also {}
}

const CREDENTIAL: Allowed = Allowed::Matching(
    is_credential,
    "up to 1024 printable ASCII characters without blanks, or empty",
);

// === impl TierConfig ===

impl TierConfig {
    /// Whether the endpoint is on another machine and has no TLS.
    pub(crate) fn is_endpoint_exposed(&self) -> bool {
        let endpoint = self.s3_endpoint.as_deref().unwrap_or_default();
        let plain = endpoint.strip_prefix("http://");
        // `BUCKET.localhost` may resolve to any address, so virtual addressing never counts as
        // loopback.
        let is_virtual = self.s3_addressing == S3Addressing::Virtual;
        plain.is_some_and(|authority| is_virtual || !is_loopback_text(&with_port(authority)))
    }

    /// Whether the host of the endpoint is an IP address.
    pub(crate) fn is_endpoint_numeric(&self) -> bool {
        let endpoint = self.s3_endpoint.as_deref().unwrap_or_default();
        let parts = endpoint.split_once("://");
        parts.is_some_and(|(_, authority)| with_port(authority).parse::<SocketAddr>().is_ok())
    }
}

// === impl TierUrl ===

impl Setting for TierUrl {
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(Self::Default);
        }
        if let Some(path) = text.strip_prefix("file://") {
            return path.starts_with('/').then(|| Self::Directory(path.into()));
        }

        let location = text.strip_prefix("s3://")?;
        let rest = location.strip_suffix('/').unwrap_or(location);
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_valid = rest
            .split('/')
            .all(|part| is_name(part, "-_.=") && !matches!(part, "." | ".."))
            && is_name(bucket, "-_.")
            && bucket.len() <= 255
            && prefix.len() <= PREFIX_BYTES_MAX;
        is_valid.then(|| Self::S3 {
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
        })
    }

    fn show(&self) -> String {
        match self {
            Self::Default => String::new(),
            Self::Directory(path) => format!("file://{}", path.display()),
            Self::S3 { bucket, prefix } if prefix.is_empty() => format!("s3://{bucket}"),
            Self::S3 { bucket, prefix } => format!("s3://{bucket}/{prefix}"),
        }
    }
}

/// Whether `text` is non-empty and has only letters, digits and characters in `others`.
fn is_name(text: &str, others: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
    !text.is_empty() && text.chars().all(is_allowed)
}

fn is_region(text: &str) -> bool {
    text.len() <= 64 && is_name(text, "-_")
}

fn is_credential(text: &str) -> bool {
    text.len() <= CREDENTIAL_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn is_token(text: &str) -> bool {
    text.len() <= TOKEN_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn is_sse_algorithm(text: &str) -> bool {
    matches!(text, "" | "AES256" | "aws:kms" | "aws:kms:dsse")
}

fn is_checksum(text: &str) -> bool {
    matches!(text, "" | "sha256" | "crc64nvme")
}

/// Whether `text` is a valid endpoint. A path is not allowed, nor is a user or password, because
/// the endpoint appears in output.
fn is_endpoint(text: &str) -> bool {
    let authority = text.strip_prefix("https://");
    match authority
        .or_else(|| text.strip_prefix("http://"))
        .map(with_port)
    {
        Some(address) => is_name(&address, "-_.:[]") && is_advertisable(&address),
        None => text.is_empty(),
    }
}

/// Converts the part of an endpoint after the scheme to `host:port`, with port 80 if none is given.
fn with_port(authority: &str) -> String {
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    if authority.ends_with(']') || !authority.contains(':') {
        format!("{authority}:80")
    } else {
        authority.to_owned()
    }
}
