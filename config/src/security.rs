//! Keys of authentication, authorization and the audit log.

use std::{net::IpAddr, path::PathBuf};

use crate::{
    table::section,
    value::{Allowed, BOOLEAN, OPTIONAL_PATH, Setting, int_from, ints, long_from, words},
};

/// A SASL mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SaslMechanism {
    /// SASL PLAIN (RFC 4616).
    Plain,
    /// SCRAM with SHA-256 (RFC 7677).
    ScramSha256,
    /// SCRAM (RFC 5802) with SHA-512.
    ScramSha512,
    /// OAUTHBEARER (RFC 7628), with a JWT.
    OauthBearer,
}

/// The interpretation of the login service's response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseMode {
    /// The status and the JSON body decide, as in EMQX 5.
    Emqx,
    /// The status alone decides.
    Status,
}

words!(ResponseMode {
    "emqx" => ResponseMode::Emqx,
    "status" => ResponseMode::Status,
});

section! {
    /// The settings of authentication and authorization.
    pub struct SecurityConfig, at security, titled "Security" {
        /// Whether clients must log in, and are denied what no ACL allows. Once a cluster has run
        /// with it, a node starts only if this key is set, to either value.
        "mainstem.security.enable" => enable: bool = false, Boolean, BOOLEAN;
        /// The name of the bootstrap user: a super user that is not stored and that no API changes.
        "mainstem.bootstrap.user" => bootstrap_user: String = "admin".to_owned(), String,
            Allowed::Matching(is_bootstrap_user, "a user name other than ANONYMOUS and *");
        /// The file whose first line is the bootstrap user's password. Required with security.
        "mainstem.bootstrap.password.file" => bootstrap_password_file: Option<PathBuf> = None, String,
            OPTIONAL_PATH;
        /// Further principals that no ACL restricts, as `User:a;User:b`.
        "super.users" => super_users: String = String::new(), String,
            Allowed::Matching(are_super_users, "User:NAME entries separated by semicolons, or empty");
        /// The SASL mechanisms of Kafka listeners. OAUTHBEARER needs a JWKS or a JWT secret.
        "sasl.enabled.mechanisms" => mechanisms: Vec<SaslMechanism> =
            vec![SaslMechanism::Plain, SaslMechanism::ScramSha256, SaslMechanism::ScramSha512], List,
            Allowed::Any("one or more of PLAIN, SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER");
        /// Milliseconds after which a SASL client must re-authenticate; 0: only when its token
        /// expires.
        "connections.max.reauth.ms" => reauth_ms_max: u64 = 0, Long, long_from(0);
        /// The maximum size in bytes of a Kafka request before login.
        "sasl.server.max.receive.size" => login_request_bytes_max: usize = 65_536, Int, int_from(1024);
        /// The minimum milliseconds from the start of a login to the response that it failed.
        "connection.failed.authentication.delay.ms" => failed_login_delay_ms: u64 = 100, Int,
            ints(0, 60_000);
        /// Milliseconds that a Kafka or admin connection has for its TLS handshake and its login.
        "mainstem.auth.timeout.ms" => login_timeout_ms: u64 = 10_000, Long, ints(1, 3_600_000);
        /// The maximum number of connections that have not finished their TLS handshake and login.
        /// Beyond it the oldest is closed.
        "mainstem.auth.pending.max" => pending_logins_max: usize = 10_000, Int, int_from(1);
        /// The number of threads that hash passwords; 0: half the cores.
        "mainstem.auth.threads" => hash_threads: usize = 0, Int, ints(0, 1024);
        /// The maximum number of Kafka and MQTT connections from one IP address.
        "max.connections.per.ip" => connections_per_ip_max: usize = 2_147_483_647, Int, int_from(1);
        /// Whether MQTT clients without credentials are admitted, as `User:ANONYMOUS`.
        "mqtt.allow.anonymous" => mqtt_allow_anonymous: bool = false, Boolean, BOOLEAN;
        /// Whether MQTT clients may read and write every topic that no ACL denies, as in Mosquitto
        /// without an ACL file. It allows nothing over Kafka or admin HTTP.
        "mqtt.allow.without.acl" => mqtt_allow_without_acl: bool = false, Boolean, BOOLEAN;
        /// Whether an MQTT client may connect with a will that it may not publish. The will is
        /// dropped.
        "mqtt.allow.denied.will" => mqtt_allow_denied_will: bool = false, Boolean, BOOLEAN;
        /// Whether a subscription is granted although the client may not read its topics, or a
        /// shared one although it may read only some. The client gets only what it may read.
        "mqtt.allow.denied.subscription" => mqtt_allow_denied_subscription: bool = false, Boolean, BOOLEAN;
        /// Whether a client takes over the session of its client id although that is another
        /// user's. It gets only what its own user may read.
        "mqtt.allow.user.change" => mqtt_allow_user_change: bool = false, Boolean, BOOLEAN;
        /// Whether, for MQTT clients, a filter Allow of a user or its role overrides a filter Deny
        /// of `User:*`, as a `topic` line overrides a `pattern deny` in Mosquitto.
        "mqtt.allow.user.exception" => mqtt_allow_user_exception: bool = false, Boolean, BOOLEAN;
        /// Whether an MQTT client whose user name is that of no stored user counts as one without
        /// credentials, as in Mosquitto without a password file. It has no effect with tokens or a
        /// login service.
        "mqtt.allow.unknown.user" => mqtt_allow_unknown_user: bool = false, Boolean, BOOLEAN;
        /// The client id that replaces an MQTT client's own: `%u` is the user's name, and `%c` the id
        /// that the client sent; empty: none. Anonymous clients are then rejected.
        "mqtt.client.id.override" => mqtt_client_id_override: Option<String> = None, String,
            crate::identity::OVERRIDE_TEMPLATE;
        /// The client ids that an MQTT user may choose: `%u` is its name, `*` any text.
        "mqtt.client.id.pattern" => mqtt_client_id_pattern: String = "*".to_owned(), String,
            Allowed::Matching(|text| !text.is_empty(), "a pattern such as *, %u or %u:*");
        /// The JSON Web Key Set that verifies tokens; empty: no tokens.
        "sasl.oauthbearer.jwks.endpoint.url" => jwks_url: Option<String> = None, String,
            Allowed::Matching(is_jwks_url, "a file: or https: URL, an http: URL on loopback, or empty");
        /// Milliseconds between reloads of the JWKS. A file is read at least once a second.
        "sasl.oauthbearer.jwks.endpoint.refresh.ms" => jwks_refresh_ms: u64 = 3_600_000, Long,
            long_from(100);
        /// The `iss` claim that a token must have. Required with a JWKS.
        "sasl.oauthbearer.expected.issuer" => token_issuer: Option<String> = None, String,
            Allowed::Any("text");
        /// The audiences of which a token's `aud` claim must name one; without that claim, its
        /// `client_id`. Required with a JWKS.
        "sasl.oauthbearer.expected.audience" => token_audiences: Vec<String> = Vec::new(), List,
            Allowed::Matching(are_audiences, "non-empty texts separated by commas, or empty");
        /// The claim that holds a token's user name.
        "sasl.oauthbearer.sub.claim.name" => token_user_claim: String = "sub".to_owned(), String,
            Allowed::Matching(|text| !text.is_empty(), "the name of a claim");
        /// Seconds by which the issuer's clock may differ from this node's.
        "sasl.oauthbearer.clock.skew.seconds" => token_clock_skew_s: u32 = 30, Int, ints(0, 86_400);
        /// The file whose first line, of 32 bytes or more, is the secret that verifies HS256 tokens.
        "mainstem.auth.jwt.secret.file" => jwt_secret_file: Option<PathBuf> = None, String, OPTIONAL_PATH;
        /// The claim that holds a token's MQTT rules, in EMQX's format; empty: none does.
        "mainstem.auth.jwt.acl.claim" => jwt_acl_claim: Option<String> = None, String,
            Allowed::Any("the name of a claim, or empty");
        /// The claim that lists a token's roles; empty: none does.
        "mainstem.auth.jwt.roles.claim" => jwt_roles_claim: Option<String> = None, String,
            Allowed::Any("the name of a claim, or empty");
        /// The login service, which checks the MQTT and SASL PLAIN passwords of users that are not
        /// stored; empty: none.
        "mainstem.auth.http.url" => http_url: Option<String> = None, String,
            Allowed::Matching(is_service_url, "an https: URL, an http: URL on loopback or with insecure, or empty");
        /// How its response is read: `emqx` reads a JSON body, and `status` admits on every 2xx status.
        "mainstem.auth.http.response" => http_response: ResponseMode = ResponseMode::Emqx, String,
            Allowed::OneOf(&["emqx", "status"]);
        /// The file with further headers of its requests, one `Name: value` on each line.
        "mainstem.auth.http.headers.file" => http_headers_file: Option<PathBuf> = None, String, OPTIONAL_PATH;
        /// The PEM file of the CAs that vouch for it; empty: the system's.
        "mainstem.auth.http.ca.file" => http_ca_file: Option<PathBuf> = None, String, OPTIONAL_PATH;
        /// Whether the service is also asked about MQTT clients without a user name, and may replace a
        /// client id with `clientid_override`, as in EMQX.
        "mainstem.auth.http.nameless" => http_nameless: bool = false, Boolean, BOOLEAN;
        /// Milliseconds that one call of the login service may take.
        "mainstem.auth.http.timeout.ms" => http_timeout_ms: u64 = 5_000, Long, ints(1, 3_600_000);
        /// The maximum number of calls in flight from this node. Further logins wait.
        "mainstem.auth.http.max.requests" => http_requests_max: usize = 64, Int, ints(1, 10_000);
        /// Milliseconds for which an allowed request is answered from the cache; 0: never.
        "mainstem.auth.http.cache.ms" => http_cache_ms: u64 = 60_000, Long, ints(0, 86_400_000);
        /// Milliseconds for which a denied request is answered from the cache; 0: never.
        "mainstem.auth.http.deny.cache.ms" => http_deny_cache_ms: u64 = 5_000, Long, ints(0, 86_400_000);
        /// The file that audit events are appended to, as JSON lines; empty: the node's log.
        "mainstem.audit.file" => audit_file: Option<PathBuf> = None, String, OPTIONAL_PATH;
    }
    also {}
}

// === impl SecurityConfig ===

impl SecurityConfig {
    /// Returns the principals of `super.users`, each as `User:NAME`.
    pub fn super_user_principals(&self) -> impl Iterator<Item = &str> {
        principals(&self.super_users)
    }

    /// Whether clients can log in with a JWT.
    pub fn has_tokens(&self) -> bool {
        self.jwks_url.is_some() || self.jwt_secret_file.is_some()
    }
}

// === impl SaslMechanism ===

impl SaslMechanism {
    const ALL: [Self; 4] = [
        Self::Plain,
        Self::ScramSha256,
        Self::ScramSha512,
        Self::OauthBearer,
    ];

    /// Returns the mechanism's IANA name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::ScramSha256 => "SCRAM-SHA-256",
            Self::ScramSha512 => "SCRAM-SHA-512",
            Self::OauthBearer => "OAUTHBEARER",
        }
    }

    /// Returns the mechanism with exactly this name, if any.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|one| one.name() == name)
    }
}

impl Setting for Vec<SaslMechanism> {
    fn parse(text: &str) -> Option<Self> {
        let names = text.split(',').map(|name| name.trim().to_ascii_uppercase());
        names.map(|name| SaslMechanism::from_name(&name)).collect()
    }

    fn show(&self) -> String {
        let names: Vec<_> = self.iter().map(|one| one.name()).collect();
        names.join(",")
    }
}

fn principals(text: &str) -> impl Iterator<Item = &str> {
    text.split(';').map(str::trim).filter(|one| !one.is_empty())
}

fn are_super_users(text: &str) -> bool {
    principals(text).all(|one| {
        let name = one.strip_prefix("User:");
        // A certificate subject may contain commas, but `User:a,User:b` is a list with the wrong
        // separator.
        let is_list = |name: &str| name.split(',').any(|part| part.trim().starts_with("User:"));
        name.is_some_and(|name| !matches!(name, "" | "*") && !is_list(name))
    })
}

fn is_bootstrap_user(text: &str) -> bool {
    !matches!(text, "" | "ANONYMOUS" | "*") && !text.contains(char::is_control)
}

fn are_audiences(text: &str) -> bool {
    text.is_empty() || text.split(',').all(|one| !one.trim().is_empty())
}

/// Validates the JWKS URL. A node starts even if the issuer is down, so a URL that can never work
/// must be rejected here.
fn is_jwks_url(text: &str) -> bool {
    text.is_empty() || text.starts_with("file:") || is_protected(text) == Some(true)
}

pub(crate) fn is_service_url(text: &str) -> bool {
    text.is_empty() || is_protected(text).is_some()
}

/// Whether a URL uses `https:` or a loopback host. Returns `None` unless `text` is a well-formed
/// HTTP URL.
pub(crate) fn is_protected(text: &str) -> Option<bool> {
    let (scheme, rest) = text.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        Some(_) if !authority.ends_with(']') => return None,
        _ => authority,
    };
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    let is_loopback = host == "localhost" || address.is_ok_and(|address| address.is_loopback());
    let is_well_formed =
        !host.is_empty() && !host.contains('@') && !text.contains(char::is_whitespace);
    let is_http = is_well_formed && matches!(scheme, "http" | "https");
    is_http.then_some(scheme == "https" || is_loopback)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jwks_is_a_file_or_has_https_or_is_on_loopback() {
        for (url, is_valid) in [
            ("file:keys.json", true),
            ("https://a.test/k?u=a@b", true),
            ("http://localhost:8080/k", true),
            ("http://127.0.0.1/k", true),
            ("http://[::1]/k", true),
            ("http://[::1]:8080", true),
            ("http://a.test/k", false),
            ("http://localhost.a.test/k", false),
            ("http://localhost:1@a.test/k", false),
            ("https://u@a.test/k", false),
            ("https://a.test:99999/k", false),
            ("https:///k", false),
        ] {
            assert_eq!(is_jwks_url(url), is_valid, "{url}");
        }
    }
}
