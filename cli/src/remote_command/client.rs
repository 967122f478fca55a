//! Blocking JSON calls to a node's admin listener.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use hyper::{Method, Request, Response, StatusCode, header};
use mainstem_admin_api::query;
use mainstem_admin_types::security::Failure;
use mainstem_env::Env;
use mainstem_http_client::{HttpError, KeptConnection, Limits, Server};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{runtime::Runtime, sync::Mutex};

use super::{
    CommandError, called_node, hints,
    options::{ConnectionOptions, ConnectionTarget},
    output,
};

/// The maximum size of a response, which is enough for all ACLs of a cluster.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// The longest query string that is sent. Proxies also accept this length.
const QUERY_BYTES_MAX: usize = 4 << 10;
/// The timeout of a request, which must allow for an import of all ACLs.
pub(super) const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(120);

pub(super) struct Client {
    runtime: Runtime,
    target: ConnectionTarget,
    limits: Limits,
    /// `None` if each request has its own connection.
    kept: Option<Mutex<KeptConnection>>,
}

/// Whether requests to `server` leave this machine in clear text.
fn is_exposed(server: &Server) -> bool {
    server.tls.is_none()
        && server
            .addresses
            .iter()
            .any(|one| !one.ip().to_canonical().is_loopback())
}

/// Fails if a password for `target` could leave this machine in clear text without permission. Every
/// listed node counts, so that the result does not depend on which node is ready.
fn check_passwords_are_protected(target: &ConnectionTarget) -> Result<(), CommandError> {
    if target.allow_plaintext {
        return Ok(());
    }

    let mut servers = std::iter::once(&target.server).chain(&target.alternatives);
    match servers.find(|server| is_exposed(server)) {
        Some(server) => Err(CommandError::Usage(format!(
            "a password would travel to {} in clear text; set admin.tls.enable and use https://, \
             or add --allow-plaintext",
            server.host
        ))),
        None => Ok(()),
    }
}

// === impl Client ===

impl Client {
    pub(super) fn new(options: &ConnectionOptions) -> Result<Self, CommandError> {
        Self::of(options.target()?)
    }

    pub(super) fn of(mut target: ConnectionTarget) -> Result<Self, CommandError> {
        if target.login.is_some() {
            check_passwords_are_protected(&target)?;
        }

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(CommandError::Runtime)?;
        target.server = runtime.block_on(called_node::choose(&target.server, &target.alternatives));
        Ok(Self {
            runtime,
            target,
            limits: Limits {
                response_bytes_max: RESPONSE_BYTES_MAX,
                wait_max: RESPONSE_WAIT_MAX,
            },
            kept: None,
        })
    }

    /// Like [`Self::new`], for a command that only reads. Its requests share one connection, and one
    /// may be sent twice.
    pub(super) fn for_reads(options: &ConnectionOptions) -> Result<Self, CommandError> {
        let mut client = Self::new(options)?;
        let connection = KeptConnection::new(Env::real(), client.target.server.clone());
        client.kept = Some(Mutex::new(connection));
        Ok(client)
    }

    /// Like [`Self::new`], for requests whose bodies carry passwords or hashes.
    pub(super) fn for_secrets(options: &ConnectionOptions) -> Result<Self, CommandError> {
        let target = options.target()?;
        check_passwords_are_protected(&target)?;
        Self::of(target)
    }

    /// Like [`Self::new`], for a backup or a restore, which holds no password but may hold hashes.
    pub(super) fn for_backups(options: &ConnectionOptions) -> Result<Self, CommandError> {
        let client = Self::new(options)?;
        if is_exposed(&client.target.server) && !client.target.allow_plaintext {
            output::warn(&format!(
                "the backup travels between here and {} in clear text; set admin.tls.enable and use \
                 https://",
                client.node()
            ));
        }
        Ok(client)
    }

    /// Returns another client of the same node and login, for another thread.
    pub(super) fn duplicate(&self) -> Result<Self, CommandError> {
        let client = Self::of(ConnectionTarget {
            server: self.target.server.clone(),
            alternatives: Vec::new(),
            login: self.target.login.clone(),
            allow_plaintext: self.target.allow_plaintext,
        })?;
        Ok(client.waiting(self.limits.wait_max))
    }

    /// Sets the timeout of each request.
    pub(super) fn waiting(mut self, wait_max: Duration) -> Self {
        self.limits.wait_max = wait_max;
        self
    }

    /// Runs `future` on the runtime of this client.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub(super) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CommandError> {
        self.call(Method::GET, path, Vec::new())
    }

    pub(super) fn query<T: DeserializeOwned>(
        &self,
        path: &str,
        parameters: &impl Serialize,
    ) -> Result<T, CommandError> {
        let result = self.get(&format!("{path}?{}", query::encode(parameters)?));
        result.map_err(|error| self.with_hint(error, path, parameters))
    }

    /// Like [`Self::query`], but sends long parameters in a POST. The route must accept both
    /// methods.
    pub(super) fn look_up<T: DeserializeOwned>(
        &self,
        path: &str,
        parameters: &impl Serialize,
    ) -> Result<T, CommandError> {
        if query::encode(parameters)?.len() <= QUERY_BYTES_MAX {
            self.query(path, parameters)
        } else {
            self.post(path, parameters)
        }
    }

    pub(super) fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, CommandError> {
        self.call(Method::POST, path, serde_json::to_vec(body)?)
            .inspect(|_| called_node::announce_deletion(path))
            .map_err(|error| self.with_hint(error, path, body))
    }

    /// Appends a hint to an error about a name that does not exist.
    fn with_hint(
        &self,
        mut error: CommandError,
        path: &str,
        parameters: &impl Serialize,
    ) -> CommandError {
        if error.status() == Some(StatusCode::NOT_FOUND)
            && let CommandError::Rejected { reason, .. } = &mut error
            && let Ok(parameters) = serde_json::to_value(parameters)
            && let Some(hint) = hints::for_missing(self, path, &parameters, reason)
        {
            *reason = format!("{reason}; {hint}");
        }
        error
    }

    fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<T, CommandError> {
        let response = self.send(method, path, body)?;
        if response.status() != StatusCode::OK {
            return Err(self.rejected(&response));
        }

        serde_json::from_slice(response.body()).map_err(|error| self.unexpected(&error.to_string()))
    }

    fn send(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Response<Bytes>, CommandError> {
        let is_post = method == Method::POST;
        let mut request = Request::builder().method(method).uri(path);
        if !body.is_empty() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        if let Some((name, password)) = &self.target.login {
            let credentials = STANDARD.encode([name.as_bytes(), password].join(&b':'));
            request = request.header(header::AUTHORIZATION, format!("Basic {credentials}"));
        }
        let request = request
            .body(Bytes::from(body))
            .map_err(|error| CommandError::Encode(error.to_string()))?;

        let response = match &self.kept {
            Some(kept) => {
                self.block_on(async { kept.lock().await.send(request, self.limits).await })
            }
            None => self.block_on(self.target.server.send(&Env::real(), request, self.limits)),
        };
        response.map_err(|error| self.failed(&error, is_post))
    }

    /// Converts an HTTP error to a command error with advice.
    fn failed(&self, error: &HttpError, is_post: bool) -> CommandError {
        let hint = match error {
            HttpError::Connect(_) => "; is the node running, and is this its admin.listen?",
            HttpError::Untrusted(_) => "; use --ca with the node's CA, or --config with its file",
            HttpError::Tls(_) => "; is this a node's admin.listen, with admin.tls.enable?",
            HttpError::Http(_) if self.target.server.tls.is_none() => {
                "; is this a node's admin.listen? With admin.tls.enable, use --config or https://"
            }
            _ => "",
        };
        let may_have_arrived = matches!(
            error,
            HttpError::Http(_) | HttpError::TooLarge(_) | HttpError::Timeout(_)
        );

        if !may_have_arrived {
            self.unreachable(format!("{error}{hint}"))
        } else if is_post {
            self.unanswered(format!("{error}, so the outcome is unknown{hint}"))
        } else {
            self.unanswered(format!("{error}{hint}"))
        }
    }

    fn rejected(&self, response: &Response<Bytes>) -> CommandError {
        let status = response.status();
        let body = response.body();
        match serde_json::from_slice::<Failure>(body) {
            Ok(_) if status == StatusCode::UNAUTHORIZED && self.target.login.is_none() => {
                let reason = "login required: use --config, or --login and --login-password-file";
                self.unreachable(reason.to_owned())
            }
            Ok(Failure { error, .. }) if status == StatusCode::UNAUTHORIZED => {
                self.unreachable(format!("login failed: {error}"))
            }
            Ok(Failure { error, index }) => CommandError::Rejected {
                reason: error,
                index,
                status: Some(status),
            },
            // The node is starting, and the body names the current step.
            Err(_) if status == StatusCode::SERVICE_UNAVAILABLE => {
                self.unreachable(String::from_utf8_lossy(body).trim_end().to_owned())
            }
            Err(_) => self.unexpected(&format!("status {status}")),
        }
    }

    pub(super) fn unexpected(&self, what: &str) -> CommandError {
        self.unanswered(format!(
            "unexpected response, not from a Mainstem admin listener of this version: {what}"
        ))
    }

    fn unreachable(&self, reason: String) -> CommandError {
        let node = self.node();
        CommandError::Unreachable { node, reason }
    }

    fn unanswered(&self, reason: String) -> CommandError {
        let node = self.node();
        CommandError::Unanswered { node, reason }
    }

    pub(super) fn node(&self) -> String {
        let addresses: Vec<_> = self
            .target
            .server
            .addresses
            .iter()
            .map(ToString::to_string)
            .collect();
        addresses.join(",")
    }
}

#[cfg(test)]
mod tests {
    use mainstem_http_client::Trust;

    use super::*;

    #[test]
    fn only_plain_http_beyond_loopback_is_exposed() {
        let exposed = |address: &str, has_tls: bool| {
            let trust = Trust::Pinned(Vec::new().into());
            is_exposed(&Server {
                host: String::new(),
                addresses: vec![address.parse().expect("an address")],
                tls: has_tls.then(|| trust.config().expect("a configuration")),
            })
        };
        assert!(exposed("192.0.2.1:1", false));
        assert!(!exposed("192.0.2.1:1", true));
        for loopback in ["127.0.0.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(!exposed(loopback, false), "{loopback}");
        }
    }
}
