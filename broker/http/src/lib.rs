//! The HTTP/1 client of the command line, the JWKS download, the login service and the schema registry.
//!
//! A request is bounded in time and in response size, and uses its own connection, plain or over
//! TLS. Only the login service's [`pool`] and a [`KeptConnection`] keep connections open. The client
//! uses no proxy, and only [`get`] follows redirects.

mod kept;
mod pool;
mod registry;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::{
    Request, Response, StatusCode, Uri,
    client::conn::http1,
    header::{self, HeaderValue},
};
use hyper_util::rt::TokioIo;
use mainstem_env::{BoxFuture, Env, Stream};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

pub use self::{
    kept::KeptConnection,
    pool::login_service,
    registry::{Registered, Registry, RegistryError, RegistryOptions, context_of},
};

/// The limits of [`get`].
const GET_LIMITS: Limits = Limits {
    response_bytes_max: 1 << 20,
    wait_max: Duration::from_secs(10),
};
/// The connect timeout for an address that is not the last one to try.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(3);
/// The maximum number of redirects that [`get`] follows.
const REDIRECTS_MAX: usize = 5;
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
const USER_AGENT: &str = concat!("mainstem/", env!("CARGO_PKG_VERSION"));
const INVALID_HOST: HttpError = HttpError::Url("the host is no DNS name or IP address");

/// A connection, plain or over TLS.
trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// An HTTP server to send requests to.
#[derive(Debug, Clone)]
pub struct Server {
    /// The server's name or IP address as written in a URL, for the `Host` header and the
    /// certificate check.
    pub host: String,
    /// The server's addresses, in the order in which they are tried.
    pub addresses: Vec<SocketAddr>,
    /// The TLS configuration. `None` means plain HTTP.
    pub tls: Option<Arc<ClientConfig>>,
}

/// The policy for accepting a server's certificate.
#[derive(Debug, Clone)]
pub enum Trust {
    /// Accepts certificates that the system's CAs have issued for the host.
    System,
    /// Accepts certificates that the given CAs have issued for the host.
    Authorities(Vec<CertificateDer<'static>>),
    /// Accepts only the key of the given certificate, without checking an issuer, names or dates.
    Pinned(CertificateDer<'static>),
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
    Http(Box<dyn std::error::Error + Send + Sync>),
    /// The body exceeds the given limit in bytes.
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
    #[error("no response within {0:?}")]
    Timeout(Duration),
}

/// The reason why [`get`] has no body.
#[derive(Debug, thiserror::Error)]
enum DownloadError {
    #[error(transparent)]
    Request(#[from] HttpError),
    #[error("the server responded with status {0}")]
    Status(StatusCode),
    #[error("the server redirects to an {0}")]
    Redirect(HttpError),
    #[error("more than {REDIRECTS_MAX} redirects")]
    TooManyRedirects,
}

/// Accepts one certificate, from a server that proves possession of the private key.
#[derive(Debug)]
struct PinnedVerifier {
    certificate: CertificateDer<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// A URL whose server can be trusted: `https:`, or `http:` on loopback.
struct Url {
    is_https: bool,
    host: String,
    port: u16,
    /// The path with its query.
    target: Uri,
}

/// Downloads `url` and returns the body of the response.
///
/// The URL must be `https:` with a certificate from one of the system's CAs, or `http:` on
/// loopback. The download fails if the final status is not 200, if the body exceeds 1 MiB, or after
/// 10 s for all redirects together.
pub async fn get(env: Env, url: String) -> Result<Bytes, String> {
    let body = env
        .timeout(GET_LIMITS.wait_max, follow(&env, &url))
        .await
        .unwrap_or_else(|_| Err(HttpError::Timeout(GET_LIMITS.wait_max).into()));
    body.map_err(|error| error.to_string())
}

async fn follow(env: &Env, url: &str) -> Result<Bytes, DownloadError> {
    let mut url = Url::parse(url)?;
    for _ in 0..=REDIRECTS_MAX {
        let response = fetch(env, &url).await?;
        let status = response.status();
        if status == StatusCode::OK {
            return Ok(response.into_body());
        }

        if !matches!(status.as_u16(), 301..=303 | 307 | 308) {
            return Err(DownloadError::Status(status));
        }

        let Some(location) = response
            .headers()
            .get(header::LOCATION)
            .and_then(|location| location.to_str().ok())
        else {
            return Err(DownloadError::Status(status));
        };
        url = url.redirect(location).map_err(DownloadError::Redirect)?;
    }

    Err(DownloadError::TooManyRedirects)
}

async fn fetch(env: &Env, url: &Url) -> Result<Response<Bytes>, HttpError> {
    let name = format!("{}:{}", url.host, url.port);
    let mut server = Server {
        host: url.host.clone(),
        addresses: env.net.resolve(&name).await.map_err(HttpError::Connect)?,
        tls: None,
    };
    if url.is_https {
        let tls = env.blocking("system-cas", || Trust::System.config()).await;
        server.tls = Some(tls.ok_or(HttpError::NoAuthority)??);
    } else {
        // A resolver can give `localhost` any address.
        server
            .addresses
            .retain(|address| address.ip().is_loopback());
    }
    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = url.target.clone();
    server.send(env, request, GET_LIMITS).await
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Bytes>,
    bytes_max: usize,
) -> Result<Response<Bytes>, HttpError> {
    let failed = |error: hyper::Error| HttpError::Http(error.into());
    let handshake = http1::handshake::<_, Full<Bytes>>(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(failed)?;
    let response = async move { response_to(&mut sender, request, bytes_max).await };
    let mut response = std::pin::pin!(response);
    tokio::select! {
        response = &mut response => return response,
        // A connection error also fails the response, so it is ignored here.
        _ = connection => {}
    }
    response.await
}

async fn response_to(
    sender: &mut http1::SendRequest<Full<Bytes>>,
    request: Request<Bytes>,
    bytes_max: usize,
) -> Result<Response<Bytes>, HttpError> {
    let response = sender
        .send_request(request.map(Full::new))
        .await
        .map_err(|error| HttpError::Http(error.into()))?;
    let (head, body) = response.into_parts();
    match Limited::new(body, bytes_max).collect().await {
        Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
        Err(error) if error.is::<LengthLimitError>() => Err(HttpError::TooLarge(bytes_max)),
        Err(error) => Err(HttpError::Http(error)),
    }
}

fn handshake_error(error: io::Error) -> HttpError {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    match cause {
        Some(rustls::Error::InvalidCertificate(why)) => HttpError::Untrusted(why.clone()),
        _ => HttpError::Tls(error),
    }
}

// === impl Url ===

impl Url {
    fn parse(url: &str) -> Result<Self, HttpError> {
        Self::parse_with(url, false)
    }

    /// Parses a URL. With `is_insecure`, `http:` is also accepted for hosts other than loopback.
    fn parse_with(url: &str, is_insecure: bool) -> Result<Self, HttpError> {
        let malformed = || HttpError::Url("expected https://HOST[:PORT]/PATH");
        let url: Uri = url.parse().map_err(|_| malformed())?;
        let (is_https, default_port) = match url.scheme_str() {
            Some("https") => (true, HTTPS_PORT),
            Some("http") => (false, HTTP_PORT),
            _ => return Err(malformed()),
        };

        let authority = url.authority().ok_or_else(malformed)?;
        if authority.as_str().contains('@') {
            return Err(HttpError::Url("credentials in a URL are not supported"));
        }

        let host = authority.host();
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let is_loopback = host == "localhost" || address.is_ok_and(|address| address.is_loopback());
        if !is_https && !is_loopback && !is_insecure {
            return Err(HttpError::Url("http: is allowed only on loopback"));
        }

        let port = if authority.as_str() == host {
            default_port
        } else {
            authority.port_u16().ok_or_else(malformed)?
        };
        let target = match url.query() {
            Some(query) => format!("{}?{query}", url.path()),
            None => url.path().to_owned(),
        };

        Ok(Self {
            is_https,
            host: host.to_owned(),
            port,
            target: target.parse().map_err(|_| malformed())?,
        })
    }

    /// Resolves a `Location` header, which may be relative. Rejects a redirect from HTTPS to HTTP.
    fn redirect(&self, location: &str) -> Result<Self, HttpError> {
        let scheme = if self.is_https { "https" } else { "http" };
        let origin = format!("{scheme}://{}:{}", self.host, self.port);
        let path = self.target.path();
        let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
        let has_scheme = location
            .split(['/', '?'])
            .next()
            .is_some_and(|first| first.contains(':'));
        let next = Self::parse(&match location.as_bytes() {
            _ if has_scheme => location.to_owned(),
            [b'/', b'/', ..] => format!("{scheme}:{location}"),
            [b'/', ..] => format!("{origin}{location}"),
            [b'?', ..] => format!("{origin}{path}{location}"),
            _ => format!("{origin}{directory}/{location}"),
        })?;
        if self.is_https && !next.is_https {
            return Err(HttpError::Url(
                "a redirect must not lead from https: to http:",
            ));
        }
        Ok(next)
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
            let sent =
                Box::pin(self.send_without_deadline(env, request, limits.response_bytes_max));
            let response = env.timeout(limits.wait_max, sent).await;
            response.unwrap_or(Err(HttpError::Timeout(limits.wait_max)))
        })
    }

    async fn send_without_deadline(
        &self,
        env: &Env,
        mut request: Request<Bytes>,
        bytes_max: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let (stream, port) = self.open(env).await?;
        self.add_headers(&mut request, port)?;
        exchange(stream, request, bytes_max).await
    }

    /// Adds the headers of every request on a connection to `port`.
    fn add_headers(&self, request: &mut Request<Bytes>, port: u16) -> Result<(), HttpError> {
        let host = match port {
            HTTPS_PORT if self.tls.is_some() => self.host.clone(),
            _ => format!("{}:{port}", self.host),
        };
        let headers = request.headers_mut();
        headers.insert(header::HOST, host.parse().map_err(|_| INVALID_HOST)?);
        headers.insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
        Ok(())
    }

    /// Connects, with a TLS handshake if the server has TLS. Returns the connection with its port.
    async fn open(&self, env: &Env) -> Result<(Box<dyn Transport>, u16), HttpError> {
        let (stream, port) = self.connect(env).await.map_err(HttpError::Connect)?;
        let Some(config) = &self.tls else {
            return Ok((Box::new(stream), port));
        };

        let name = self.host.trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(name).map_err(|_| INVALID_HOST)?;
        let connector = TlsConnector::from(config.clone());
        let stream = connector.connect(name, stream).await;
        Ok((Box::new(stream.map_err(handshake_error)?), port))
    }

    /// Tries the addresses in order, and returns the first connection that succeeds, with its port.
    async fn connect(&self, env: &Env) -> io::Result<(Box<dyn Stream>, u16)> {
        let no_address = || io::Error::other("the host has no address");
        let (last, others) = self.addresses.split_last().ok_or_else(no_address)?;
        for address in others {
            let connected = env.timeout(CONNECT_WAIT_MAX, env.net.connect(*address));
            if let Ok(Ok(stream)) = connected.await {
                return Ok((stream, address.port()));
            }
        }
        Ok((env.net.connect(*last).await?, last.port()))
    }
}

// === impl Trust ===

impl Trust {
    /// Builds the TLS configuration for [`Server::tls`]. For [`Self::System`], this function blocks
    /// while it reads files.
    ///
    /// # Errors
    /// None of the CA certificates is usable.
    pub fn config(self) -> Result<Arc<ClientConfig>, HttpError> {
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, which we forgo"
        )]
        let provider = Arc::new(crypto::ring::default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| HttpError::Tls(io::Error::other(error)))?;

        let authorities = match self {
            Self::System => rustls_native_certs::load_native_certs().certs,
            Self::Authorities(authorities) => authorities,
            Self::Pinned(certificate) => {
                let verifier = Arc::new(PinnedVerifier {
                    certificate,
                    algorithms,
                });
                let pinned = builder
                    .dangerous()
                    .with_custom_certificate_verifier(verifier);
                return Ok(Arc::new(pinned.with_no_client_auth()));
            }
        };

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities);
        if roots.is_empty() {
            return Err(HttpError::NoAuthority);
        }
        let verifying = builder.with_root_certificates(roots);
        Ok(Arc::new(verifying.with_no_client_auth()))
    }
}

// === impl PinnedVerifier ===

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // Only the keys are compared, because a renewed certificate keeps its key, and the server
        // may not have reloaded its file yet.
        let key_of = |der: &CertificateDer<'_>| {
            let parsed = rustls::server::ParsedCertificate::try_from(der);
            parsed.map(|parsed| parsed.subject_public_key_info())
        };
        if key_of(end_entity)? == key_of(&self.certificate)? {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// What the client makes of a server that sends `response` and closes.
    async fn answered(response: &'static str) -> Result<Bytes, HttpError> {
        let (client, mut server) = tokio::io::duplex(4096);
        let serve = async move {
            let read = server.read(&mut [0; 1024]).await.expect("a request");
            assert!(read > 0);
            server.write_all(response.as_bytes()).await.expect("sent");
        };
        let (response, ()) = tokio::join!(exchange(client, Request::new(Bytes::new()), 8), serve);
        response.map(Response::into_body)
    }

    #[tokio::test]
    async fn bodies_are_whole_and_bounded() {
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
        assert_eq!(answered(chunked).await.expect("chunked"), "ok");
        let to_the_end = answered("HTTP/1.0 200 OK\r\n\r\nok").await;
        assert_eq!(to_the_end.expect("closed"), "ok");
        let large = answered("HTTP/1.0 200 OK\r\n\r\n123456789").await;
        assert!(matches!(large, Err(HttpError::TooLarge(8))), "{large:?}");
        for broken in ["HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nok", "MQTT", ""] {
            let result = answered(broken).await;
            assert!(matches!(result, Err(HttpError::Http(_))), "{result:?}");
        }
    }

    fn parts(url: Result<Url, HttpError>) -> Option<String> {
        let url = url.ok()?;
        Some(format!("{} {} {}", url.host, url.port, url.target))
    }

    #[test]
    fn a_url_has_https_or_is_on_loopback() {
        for (url, expected) in [
            ("https://a.test", Some("a.test 443 /")),
            ("https://[::1]:8443/keys?p=1", Some("[::1] 8443 /keys?p=1")),
            ("http://localhost/k", Some("localhost 80 /k")),
            ("http://127.0.0.1:8080/k", Some("127.0.0.1 8080 /k")),
            ("http://[::1]/k", Some("[::1] 80 /k")),
            ("http://a.test/", None),
            ("http://localhost.a.test/", None),
            ("http://localhost@a.test/", None),
            ("/keys", None),
            ("https://u:p@a/", None),
            ("https://a:99999/", None),
        ] {
            assert_eq!(parts(Url::parse(url)).as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn a_redirect_may_be_relative_and_never_leaves_https() {
        let (secure, plain) = ("https://a.test/x/y?p=1", "http://localhost:81/x");
        for (from, location, expected) in [
            (secure, "https://b.test/k", Some("b.test 443 /k")),
            (secure, "//b.test/k", Some("b.test 443 /k")),
            (secure, "/k?u=a:b", Some("a.test 443 /k?u=a:b")),
            (secure, "k", Some("a.test 443 /x/k")),
            (secure, "?p=2", Some("a.test 443 /x/y?p=2")),
            (secure, "http://localhost/k", None),
            (secure, "file:///k", None),
            (plain, "https://b.test/k", Some("b.test 443 /k")),
            (plain, "/k", Some("localhost 81 /k")),
            (plain, "//b.test/k", None),
        ] {
            let next = Url::parse(from).expect("a URL").redirect(location);
            assert_eq!(parts(next).as_deref(), expected, "{from} {location}");
        }
    }
}
