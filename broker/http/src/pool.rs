//! The connection pool for the login service.
//!
//! A new connection and TLS handshake for each login would be slow, so connections stay open
//! between calls. A connection is dropped once it is too old or has been idle for too long.
//!
//! The connections come from [`Env`] and not from reqwest, so that logins run in the simulation.

use std::{io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    HeaderMap, Method, Request, Response, Uri,
    client::conn::http1::{self, SendRequest},
    header::{self, HeaderName, HeaderValue, InvalidHeaderValue},
};
use hyper_util::rt::TokioIo;
use mainstem_broker_security::{ANSWER_BYTES_MAX, HttpsPost, SecurityError};
use mainstem_config::{Config, NotText, decode_text};
use mainstem_env::{Env, Stream};
use parking_lot::Mutex;
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_util::sync::{CancellationToken, DropGuard};
use url::{Position, Url};

use super::{HttpError, IDLE_MAX, INVALID_HOST, Trust, USER_AGENT, read_whole, urls};

/// The connect timeout for an address that is not the last one to try.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(3);
/// A connection is not used again at this age, so that calls follow a change in the DNS.
const AGE_MAX: Duration = Duration::from_secs(300);
/// The maximum size of the headers file and of the CA file.
const FILE_BYTES_MAX: usize = 1 << 20;
/// The maximum number of headers in the headers file.
const HEADERS_MAX: usize = 100;

struct Pool {
    env: Env,
    url: Url,
    /// The path of the URL, with its query.
    target: Uri,
    tls: Option<Arc<ClientConfig>>,
    /// Whether plain HTTP may leave this machine.
    is_insecure: bool,
    headers: HeaderMap,
    /// The idle connections, with the most recently used one last. The limit on calls in flight
    /// also bounds this list.
    idle: Mutex<Vec<Connection>>,
}

/// A connection that stays open between requests.
struct Connection {
    sender: SendRequest<Full<Bytes>>,
    opened_at: Duration,
    used_at: Duration,
    /// Closes the connection on drop, even in the middle of a call.
    _close: DropGuard,
}

/// The reason why the login service's URL, headers file or CA file is unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum SettingError {
    #[error("the node is shutting down")]
    ShuttingDown,
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(transparent)]
    Host(#[from] InvalidHeaderValue),
    #[error("expected certificates in PEM format")]
    NotPem,
    #[error(transparent)]
    Text(#[from] NotText),
    #[error("line {line}: expected `Name: value`")]
    HeaderSyntax { line: usize },
    #[error("line {line}: {name} cannot be set")]
    ReservedHeader { line: usize, name: HeaderName },
    #[error("more than {HEADERS_MAX} headers")]
    TooManyHeaders,
}

/// Returns the function that calls `mainstem.auth.http.url`, or `None` if that key is unset or
/// security is disabled.
///
/// The headers file and the CA file are read here, and an unusable file or URL is an error. The
/// first connection is opened by the first call.
pub async fn login_service(env: &Env, config: &Config) -> Result<Option<HttpsPost>, SecurityError> {
    let security = &config.security;
    if !security.enable {
        return Ok(None);
    }
    let Some(url) = &security.http_url else {
        return Ok(None);
    };

    let unusable = |key, path: Option<&Path>, error: SettingError| SecurityError::Unusable {
        key,
        location: path.map_or_else(|| "its value".to_owned(), |path| path.display().to_string()),
        reason: error.to_string(),
    };
    let (url, target) = parse_url(url, config.insecure)
        .map_err(|error| unusable("mainstem.auth.http.url", None, error.into()))?;

    let path = security.http_headers_file.as_deref();
    let headers = headers(env, &url, path)
        .await
        .map_err(|why| unusable("mainstem.auth.http.headers.file", path, why))?;

    let path = security.http_ca_file.as_deref();
    let tls = if urls::is_https(&url) {
        trust(env, path).await.map(Some)
    } else {
        Ok(None)
    };

    let pool = Arc::new(Pool {
        env: env.clone(),
        tls: tls.map_err(|why| unusable("mainstem.auth.http.ca.file", path, why))?,
        url,
        target,
        is_insecure: config.insecure,
        headers,
        idle: Mutex::default(),
    });

    let post: HttpsPost = Arc::new(move |body| {
        let pool = pool.clone();
        Box::pin(async move {
            let response = pool.post(body).await.map_err(|error| error.to_string())?;
            Ok((response.status().as_u16(), response.into_body()))
        })
    });
    Ok(Some(post))
}

/// Parses the service's URL, and returns it with the target of a request.
fn parse_url(text: &str, is_insecure: bool) -> Result<(Url, Uri), HttpError> {
    let url = urls::parse(text)?;
    if !is_insecure {
        urls::check_protected(&url)?;
    }

    let target = url[Position::BeforePath..Position::AfterQuery]
        .parse()
        .map_err(|_| HttpError::Url("the path has a character that must be percent-encoded"))?;
    Ok((url, target))
}

pub(super) async fn read(env: &Env, path: &Path) -> Result<Vec<u8>, SettingError> {
    let fs = env.fs.clone();
    let path = path.to_owned();
    let read = env
        .blocking("read secret", move || fs.read(&path, FILE_BYTES_MAX))
        .await
        .ok_or(SettingError::ShuttingDown)?;
    Ok(read?)
}

pub(super) async fn trust(
    env: &Env,
    ca_file: Option<&Path>,
) -> Result<Arc<ClientConfig>, SettingError> {
    let trust = match ca_file {
        None => Trust::System,
        Some(path) => {
            let file = read(env, path).await?;
            let pem = decode_text(&file)?;
            let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
            // The parser's errors quote the file, which may hold a key.
            Trust::Authorities(all.map_err(|_| SettingError::NotPem)?)
        }
    };
    let config = env
        .blocking("system-cas", move || trust.config())
        .await
        .ok_or(SettingError::ShuttingDown)?;
    Ok(config?)
}

/// Builds the headers of every request. Headers from `file` replace the defaults.
async fn headers(env: &Env, url: &Url, file: Option<&Path>) -> Result<HeaderMap, SettingError> {
    let host = HeaderValue::try_from(&url[Position::BeforeHost..Position::AfterPort])?;
    let json = HeaderValue::from_static("application/json");
    let mut headers = HeaderMap::from_iter([
        (header::HOST, host),
        (header::USER_AGENT, HeaderValue::from_static(USER_AGENT)),
        (header::CONTENT_TYPE, json.clone()),
        (header::ACCEPT, json),
    ]);
    if let Some(path) = file {
        headers.extend(parse_headers(&read(env, path).await?)?);
    }
    Ok(headers)
}

/// Parses one `Name: value` on each line. The error quotes nothing from the file.
fn parse_headers(file: &[u8]) -> Result<HeaderMap, SettingError> {
    let text = decode_text(file)?;
    let mut headers = HeaderMap::new();
    for (number, line) in (1_usize..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let parsed = line.split_once(':').and_then(|(name, value)| {
            let name = HeaderName::try_from(name).ok();
            name.zip(HeaderValue::try_from(value.trim()).ok())
        });
        let (name, mut value) = parsed.ok_or(SettingError::HeaderSyntax { line: number })?;
        if [header::CONTENT_LENGTH, header::TRANSFER_ENCODING].contains(&name) {
            return Err(SettingError::ReservedHeader { line: number, name });
        }
        if headers.len() == HEADERS_MAX {
            return Err(SettingError::TooManyHeaders);
        }
        value.set_sensitive(true);
        headers.append(name, value);
    }
    Ok(headers)
}

// === impl Pool ===

impl Pool {
    /// Posts `body`. The service may have closed an idle connection, so a call that fails on a
    /// reused connection is retried on a new one.
    async fn post(&self, body: Bytes) -> Result<Response<Bytes>, HttpError> {
        if let Some(connection) = self.take_idle() {
            match self.call(connection, body.clone()).await {
                Err(HttpError::Http(_)) => {}
                response => return response,
            }
        }
        self.call(Box::pin(self.connect()).await?, body).await
    }

    fn take_idle(&self) -> Option<Connection> {
        let now = self.env.now();
        let mut idle = self.idle.lock();
        idle.retain(|connection| connection.is_usable(now));
        idle.pop()
    }

    async fn call(
        &self,
        mut connection: Connection,
        body: Bytes,
    ) -> Result<Response<Bytes>, HttpError> {
        let mut request = Request::new(body);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.target.clone();
        *request.headers_mut() = self.headers.clone();
        let response = connection.call(&self.env, request).await?;
        self.idle.lock().push(connection);
        Ok(response)
    }

    async fn connect(&self) -> Result<Connection, HttpError> {
        let host = self.url.host_str().ok_or(INVALID_HOST)?;
        let port = self.url.port_or_known_default().ok_or(INVALID_HOST)?;
        let name = format!("{host}:{port}");
        let mut addresses = self
            .env
            .net
            .resolve(&name)
            .await
            .map_err(HttpError::Connect)?;
        if self.tls.is_none() && !self.is_insecure {
            // A resolver can give `localhost` any address.
            addresses.retain(|address| address.ip().is_loopback());
        }

        let stream = self
            .connect_to_any(&addresses)
            .await
            .map_err(HttpError::Connect)?;
        let Some(tls) = &self.tls else {
            return Connection::open(&self.env, stream).await;
        };

        let name = host.trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(name).map_err(|_| INVALID_HOST)?;
        let stream = TlsConnector::from(tls.clone())
            .connect(name, stream)
            .await
            .map_err(|error| HttpError::of_handshake(&error))?;
        Connection::open(&self.env, stream).await
    }

    /// Tries the addresses in order, and returns the first connection that succeeds.
    async fn connect_to_any(&self, addresses: &[SocketAddr]) -> io::Result<Box<dyn Stream>> {
        let no_address = || io::Error::other("the host has no address");
        let (last, others) = addresses.split_last().ok_or_else(no_address)?;
        for address in others {
            let connected = self
                .env
                .timeout(CONNECT_WAIT_MAX, self.env.net.connect(*address));
            if let Ok(Ok(stream)) = connected.await {
                return Ok(stream);
            }
        }
        self.env.net.connect(*last).await
    }
}

// === impl Connection ===

impl Connection {
    async fn open(
        env: &Env,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<Self, HttpError> {
        let opened = http1::handshake::<_, Full<Bytes>>(TokioIo::new(stream)).await;
        let (sender, connection) = opened.map_err(|error| HttpError::Http(error.to_string()))?;
        let close = CancellationToken::new();
        let now = env.now();
        let driven = close.clone().run_until_cancelled_owned(connection);
        // A connection error also fails the call, so it is ignored here.
        env.spawn("http connection", async move { drop(driven.await) });
        Ok(Self {
            sender,
            opened_at: now,
            used_at: now,
            _close: close.drop_guard(),
        })
    }

    fn is_usable(&self, now: Duration) -> bool {
        now < self.used_at + IDLE_MAX && now < self.opened_at + AGE_MAX && !self.sender.is_closed()
    }

    async fn call(
        &mut self,
        env: &Env,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, HttpError> {
        let failed = |error: hyper::Error| HttpError::Http(error.to_string());
        self.sender.ready().await.map_err(failed)?;
        let response = self
            .sender
            .send_request(request.map(Full::new))
            .await
            .map_err(failed)?;
        let response = read_whole(response, ANSWER_BYTES_MAX).await?;
        self.used_at = env.now();
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_header_is_named_by_its_line_and_never_quoted() {
        let file = "\u{feff}# keys\r\nAuthorization: Bearer a:b \r\n\r\nX-Key:1\n";
        let headers = parse_headers(file.as_bytes()).expect("headers");
        assert_eq!(headers["authorization"], "Bearer a:b");
        assert_eq!(headers["x-key"], "1");
        for bad in ["hunter2", "a b: hunter2", "Content-Length: hunter2"] {
            let error = parse_headers(format!("A: b\n{bad}").as_bytes())
                .expect_err(bad)
                .to_string();
            assert!(error.starts_with("line 2") && !error.contains("hunter2"));
        }
    }
}
