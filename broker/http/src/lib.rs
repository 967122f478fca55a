//! The HTTP/1 client of the command line, the JWKS download, the login service and the schema registry.
//!
//! A request is bounded in time and in response size, and uses its own connection, plain or over
//! TLS. Only the login service's [`pool`] and a [`KeptConnection`] keep connections open. The client
//! uses no proxy, and only [`get`] follows redirects.
//!
//! The connections are reqwest's. Its tasks run on the caller's tokio runtime, which a node's own
//! scheduler also drives. Only the [`pool`] connects through [`Env`], because logins are simulated.

mod download;
mod kept;
mod pool;
mod registry;
#[cfg(test)]
mod tests;
mod trust;
mod urls;

use std::{
    error::Error,
    io, iter,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::{Request, Response, body::Body};
use mainstem_env::{BoxFuture, Env};
use reqwest::{Client, ClientBuilder, redirect::Policy};
use rustls::{CertificateError, ClientConfig};
use url::Url;

pub use self::{
    download::get,
    kept::KeptConnection,
    pool::login_service,
    registry::{Registered, Registry, RegistryError, RegistryOptions, context_of},
    trust::Trust,
};

/// An idle connection is not used again after this time, because a firewall may have dropped it silently.
const IDLE_MAX: Duration = Duration::from_secs(20);
const USER_AGENT: &str = concat!("mainstem/", env!("CARGO_PKG_VERSION"));
const INVALID_HOST: HttpError = HttpError::Url("the host is no DNS name or IP address");

/// An HTTP server to send requests to.
#[derive(Debug, Clone)]
pub struct Server {
    /// The server's name or IP address as written in a URL, for the `Host` header and the
    /// certificate check.
    pub host: String,
    /// The server's addresses, in the order in which they are tried. All have the same port.
    pub addresses: Vec<SocketAddr>,
    /// The TLS configuration. `None` means plain HTTP.
    pub tls: Option<Arc<ClientConfig>>,
}

/// The bounds of one request.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The maximum size of the response's body.
    pub response_bytes_max: usize,
    /// The time from connecting to the end of the response.
    pub wait_max: Duration,
}

/// The reason that a request got no response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The URL or its host cannot be used.
    #[error("invalid URL: {0}")]
    Url(&'static str),
    /// The host has no address, or none accepts a connection.
    #[error("{0}")]
    Connect(io::Error),
    /// There is no certificate to trust.
    #[error("no usable CA certificate")]
    NoAuthority,
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    #[error("the server's certificate is not trusted: {0}")]
    Untrusted(CertificateError),
    /// The connection ended early, or the server does not speak HTTP.
    #[error("no valid HTTP response: {0}")]
    Http(String),
    /// A redirect was not followed, for the given reason.
    #[error("{0}")]
    Redirect(String),
    /// The body exceeds the given limit in bytes.
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
    #[error("no response within {0:?}")]
    Timeout(Duration),
}

/// Begins a client with the rules of all requests. Without `tls`, it accepts no HTTPS server.
fn client_builder(tls: Option<&ClientConfig>, limits: Limits) -> Result<ClientBuilder, HttpError> {
    let tls = match tls {
        Some(tls) => tls.clone(),
        None => trust::nobody()?,
    };
    // Plain HTTP is allowed to `localhost`, to which a resolver can give any address.
    let loopback = [
        SocketAddr::from((Ipv6Addr::LOCALHOST, 0)),
        SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
    ];

    Ok(Client::builder()
        .tls_backend_preconfigured(tls)
        .http1_only()
        .no_proxy()
        .redirect(Policy::none())
        .user_agent(USER_AGENT)
        .resolve_to_addrs("localhost", &loopback)
        // The addresses of a host share this time, so a silent one leaves time for the next.
        .connect_timeout(limits.wait_max)
        .tcp_user_timeout(None)
        .pool_idle_timeout(IDLE_MAX))
}

/// Sends `request` to `url` instead of its own URI, and returns the whole response.
async fn exchange(
    client: &Client,
    url: Url,
    request: Request<Bytes>,
    bytes_max: usize,
) -> Result<Response<Bytes>, HttpError> {
    let (head, body) = request.into_parts();
    let request = client.request(head.method, url).headers(head.headers);
    let response = request.body(body).send().await?;
    read_whole(Response::from(response), bytes_max).await
}

async fn read_whole<B>(
    response: Response<B>,
    bytes_max: usize,
) -> Result<Response<Bytes>, HttpError>
where
    B: Body<Error: Error + Send + Sync + 'static>,
{
    let (head, body) = response.into_parts();
    match Limited::new(body, bytes_max).collect().await {
        Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
        Err(error) if error.is::<LengthLimitError>() => Err(HttpError::TooLarge(bytes_max)),
        Err(error) => Err(HttpError::Http(root_cause(&*error))),
    }
}

/// Awaits a request for at most `wait_max`.
async fn within<T: Send>(
    env: &Env,
    wait_max: Duration,
    request: impl Future<Output = Result<T, HttpError>> + Send,
) -> Result<T, HttpError> {
    let response = env.timeout(wait_max, Box::pin(request)).await;
    response.unwrap_or(Err(HttpError::Timeout(wait_max)))
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| error.source())
}

/// Returns the text of the innermost cause. The outer errors say little, and quote the URL, whose
/// query can hold a secret.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

// === impl HttpError ===

impl HttpError {
    fn of_handshake(error: &io::Error) -> Self {
        match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(why)) => Self::Untrusted(why.clone()),
            _ => Self::Tls(io::Error::other(error.to_string())),
        }
    }
}

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> Self {
        let error = error.without_url();
        if error.is_redirect() {
            return Self::Redirect(root_cause(&error));
        }
        if !error.is_connect() {
            return Self::Http(root_cause(&error));
        }

        // reqwest has no kind for a failed handshake, but wraps only its I/O error in a second one.
        let handshake = causes(&error)
            .filter_map(|cause| cause.downcast_ref::<io::Error>())
            .find_map(|outer| outer.get_ref()?.downcast_ref::<io::Error>());
        match handshake {
            Some(handshake) => Self::of_handshake(handshake),
            None => Self::Connect(io::Error::other(root_cause(&error))),
        }
    }
}

// === impl Server ===

impl Server {
    /// Sends `request`, whose URI is a path, and returns the whole response, whatever its status.
    ///
    /// # Errors
    /// No complete response has arrived within the limits.
    pub fn send<'a>(
        &'a self,
        env: &'a Env,
        request: Request<Bytes>,
        limits: Limits,
    ) -> BoxFuture<'a, Result<Response<Bytes>, HttpError>> {
        Box::pin(async move {
            let mut connection = KeptConnection::new(env.clone(), self.clone());
            connection.send(request, limits).await
        })
    }

    /// Returns the URL of a path with its query.
    fn url(&self, target: &hyper::Uri) -> Result<Url, HttpError> {
        let no_address = || HttpError::Connect(io::Error::other("the host has no address"));
        let port = self.addresses.first().ok_or_else(no_address)?.port();
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        Url::parse(&format!("{scheme}://{}:{port}{target}", self.host)).map_err(|_| INVALID_HOST)
    }

    /// Builds a client that does not resolve the host of `url` again, because the caller has judged
    /// by the addresses whether a password may go there.
    fn client(&self, url: &Url, limits: Limits) -> Result<Client, HttpError> {
        let host = url.host_str().ok_or(INVALID_HOST)?;
        let builder = client_builder(self.tls.as_deref(), limits)?;
        Ok(builder.resolve_to_addrs(host, &self.addresses).build()?)
    }
}
