//! The connection pool for the login service.
//!
//! A new connection and TLS handshake for each login would be slow, so connections stay open
//! between calls. A connection is dropped once it is too old or has been idle for too long.

use std::{io, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    HeaderMap, Method, Request, Response,
    client::conn::http1::{self, SendRequest},
    header::{self, HeaderName, HeaderValue, InvalidHeaderValue},
};
use hyper_util::rt::TokioIo;
use mainstem_broker_security::{ANSWER_BYTES_MAX, HttpsPost, SecurityError};
use mainstem_config::Config;
use mainstem_env::Env;
use parking_lot::Mutex;
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    HTTP_PORT, HTTPS_PORT, HttpError, Server, Transport, Trust, USER_AGENT, Url, response_to,
};

/// An idle connection is not used again after this time, because a firewall may have dropped it silently.
const IDLE_MAX: Duration = Duration::from_secs(20);
/// A connection is not used again at this age, so that calls follow a change in the DNS.
const AGE_MAX: Duration = Duration::from_secs(300);
/// The maximum size of the headers file and of the CA file.
const FILE_BYTES_MAX: usize = 1 << 20;
/// The maximum number of headers in the headers file.
const HEADERS_MAX: usize = 100;

struct Pool {
    env: Env,
    url: Url,
    tls: Option<Arc<ClientConfig>>,
    /// Whether plain HTTP may leave this machine.
    is_insecure: bool,
    headers: HeaderMap,
    /// The idle connections, with the most recently used one last. The limit on calls in flight
    /// also bounds this list.
    idle: Mutex<Vec<Connection>>,
}

/// A connection that stays open between requests.
pub(super) struct Connection {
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
    #[error("the file is not UTF-8")]
    NotUtf8,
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
    let url = Url::parse_with(url, config.insecure)
        .map_err(|error| unusable("mainstem.auth.http.url", None, error.into()))?;

    let path = security.http_headers_file.as_deref();
    let headers = headers(env, &url, path)
        .await
        .map_err(|why| unusable("mainstem.auth.http.headers.file", path, why))?;

    let path = security.http_ca_file.as_deref();
    let tls = if url.is_https {
        trust(env, path).await.map(Some)
    } else {
        Ok(None)
    };

    let pool = Arc::new(Pool {
        env: env.clone(),
        tls: tls.map_err(|why| unusable("mainstem.auth.http.ca.file", path, why))?,
        url,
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
            let pem = read(env, path).await?;
            let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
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
    let host = match (url.is_https, url.port) {
        (true, HTTPS_PORT) | (false, HTTP_PORT) => url.host.clone(),
        (_, port) => format!("{}:{port}", url.host),
    };
    let host = HeaderValue::try_from(host)?;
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
    let text = std::str::from_utf8(file).map_err(|_| SettingError::NotUtf8)?;
    let mut headers = HeaderMap::new();
    for (number, line) in (1_usize..).zip(text.trim_start_matches('\u{feff}').lines()) {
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
        *request.uri_mut() = self.url.target.clone();
        *request.headers_mut() = self.headers.clone();
        let response = connection
            .call(&self.env, request, ANSWER_BYTES_MAX)
            .await?;
        self.idle.lock().push(connection);
        Ok(response)
    }

    async fn connect(&self) -> Result<Connection, HttpError> {
        let name = format!("{}:{}", self.url.host, self.url.port);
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

        let server = Server {
            host: self.url.host.clone(),
            addresses,
            tls: self.tls.clone(),
        };
        let (stream, _) = server.open(&self.env).await?;
        Connection::open(&self.env, stream).await
    }
}

// === impl Connection ===

impl Connection {
    pub(super) async fn open(env: &Env, stream: Box<dyn Transport>) -> Result<Self, HttpError> {
        let opened = http1::handshake::<_, Full<Bytes>>(TokioIo::new(stream)).await;
        let (sender, connection) = opened.map_err(|error| HttpError::Http(error.into()))?;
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

    pub(super) fn is_usable(&self, now: Duration) -> bool {
        now < self.used_at + IDLE_MAX && now < self.opened_at + AGE_MAX && !self.sender.is_closed()
    }

    pub(super) async fn call(
        &mut self,
        env: &Env,
        request: Request<Bytes>,
        bytes_max: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let ready = self.sender.ready().await;
        ready.map_err(|error| HttpError::Http(error.into()))?;
        let response = response_to(&mut self.sender, request, bytes_max).await?;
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
