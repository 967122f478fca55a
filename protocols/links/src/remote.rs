//! The way to a link's remote: names, TCP, TLS, and the secrets that a login needs.

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use mainstem_broker::Core;
use mainstem_env::{Env, Stream};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use crate::{LinkSpec, failure::Failure, spec::Url};

/// How long one host may take to resolve, to connect and to finish TLS.
const CONNECT_WAIT: Duration = Duration::from_secs(10);
/// How long one address of a host may take while another is left.
const ADDRESS_WAIT: Duration = Duration::from_secs(3);
/// The largest file of secrets.
const FILE_BYTES_MAX: usize = 4 << 20;
/// The longest password, which is MQTT's limit.
const PASSWORD_BYTES_MAX: usize = 65_535;

/// A connection, with or without TLS. What is written leaves only once it is flushed.
pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(crate) struct Remote {
    pub(crate) env: Env,
    pub(crate) spec: LinkSpec,
    /// Each as `host:port`.
    pub(crate) hosts: Vec<String>,
    pub(crate) client_id: String,
    has_tls: bool,
    secrets_dir: PathBuf,
    /// Counts the calls of [`Remote::connect_any`], so that a broken host is not always the first.
    turn: AtomicUsize,
}

impl Remote {
    pub(crate) fn new(core: &Core, name: &str, spec: &LinkSpec) -> Self {
        let url = Url::parse(&spec.url).ok();
        let own_id = || format!("mainstem-{}-{name}", core.image().cluster_id);
        Self {
            env: core.env.clone(),
            spec: spec.clone(),
            has_tls: url.as_ref().is_none_or(|url| url.has_tls),
            hosts: url.map(|url| url.hosts).unwrap_or_default(),
            client_id: spec.client_id.clone().unwrap_or_else(own_id),
            secrets_dir: core.config.link_secrets_dir(),
            turn: AtomicUsize::new(0),
        }
    }

    /// Connects to the first of the URL's hosts that answers.
    pub(crate) async fn connect_any(&self) -> Result<Box<dyn Io>, Failure> {
        let first = self.turn.fetch_add(1, Ordering::Relaxed);
        let mut failure = Failure::blocked("the link's URL is invalid");
        for step in 0..self.hosts.len() {
            let host = &self.hosts[first.wrapping_add(step) % self.hosts.len()];
            match self.connect(host).await {
                Ok(stream) => return Ok(stream),
                Err(last) => failure = last,
            }
        }
        Err(failure)
    }

    /// Connects to `host:port`, with TLS if the URL says so.
    pub(crate) async fn connect(&self, address: &str) -> Result<Box<dyn Io>, Failure> {
        let tls = match self.has_tls {
            true => Some(Box::pin(self.tls_config()).await?),
            false => None,
        };
        let connecting = Box::pin(async {
            let stream = self.connect_tcp(address).await?;
            match tls {
                Some(config) => handshake(config, address, stream).await,
                None => Ok(Box::new(stream) as Box<dyn Io>),
            }
        });
        let connected = self.env.timeout(CONNECT_WAIT, connecting).await;
        connected.map_err(|_| Failure::retry(format!("timed out connecting to {address}")))?
    }

    async fn connect_tcp(&self, address: &str) -> Result<Box<dyn Stream>, Failure> {
        let net = &self.env.net;
        let unresolved = |why: &dyn std::fmt::Display| {
            Failure::retry(format!("failed to resolve the name {address}: {why}"))
        };
        let all = net.resolve(address).await;
        let all = all.map_err(|error| unresolved(&error))?;
        let Some((last, others)) = all.split_last() else {
            return Err(unresolved(&"it has no address"));
        };
        for other in others {
            if let Ok(Ok(stream)) = self.env.timeout(ADDRESS_WAIT, net.connect(*other)).await {
                return Ok(stream);
            }
        }
        let connected = net.connect(*last).await;
        connected
            .map_err(|error| Failure::retry(format!("failed to connect to {address}: {error}")))
    }

    /// The first line of the password file. Files are read for each connection, so they can be rotated.
    pub(crate) async fn password(&self) -> Result<Option<Vec<u8>>, Failure> {
        let Some(file) = &self.spec.password_file else {
            return Ok(None);
        };
        let mut bytes = self.secret(file).await?;
        let end = bytes.iter().position(|byte| matches!(byte, b'\r' | b'\n'));
        bytes.truncate(end.unwrap_or(bytes.len()));
        match (1..=PASSWORD_BYTES_MAX).contains(&bytes.len()) {
            true => Ok(Some(bytes)),
            false => Err(Failure::blocked(format!(
                "the first line of {file} must have 1 to {PASSWORD_BYTES_MAX} bytes"
            ))),
        }
    }

    async fn secret(&self, file: &str) -> Result<Vec<u8>, Failure> {
        let dir = &self.secrets_dir;
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.clone());
        let path = dir.join(file);
        let climbs = file.split('/').any(|part| part == "..");
        if climbs || !path.starts_with(&dir) {
            return Err(Failure::blocked(format!(
                "{file} is not in mainstem.link.secrets.dir, which is {}",
                dir.display()
            )));
        }
        let (fs, name) = (self.env.fs.clone(), path.display().to_string());
        let read = move || fs.read(&path, FILE_BYTES_MAX);
        let read = self.env.blocking("link secret", read).await;
        let read = read.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()));
        read.map_err(|error| Failure::blocked(format!("failed to read {name}: {error}")))
    }

    /// No error quotes the file.
    async fn certificates(&self, file: &str) -> Result<Vec<CertificateDer<'static>>, Failure> {
        let pem = self.secret(file).await?;
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
        let all = all.ok().filter(|all| !all.is_empty());
        all.ok_or_else(|| Failure::blocked(format!("{file} holds no certificate in PEM")))
    }

    async fn tls_config(&self) -> Result<ClientConfig, Failure> {
        let authorities = match &self.spec.ca {
            Some(file) => self.certificates(file).await?,
            None => {
                let load = || rustls_native_certs::load_native_certs().certs;
                let loaded = self.env.blocking("system CAs", load).await;
                loaded.unwrap_or_default()
            }
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities);
        if roots.is_empty() {
            return Err(Failure::blocked("no CA certificate is usable; check --ca"));
        }
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, which we forgo"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(Failure::blocked)?
            .with_root_certificates(roots);
        let mut config = match self.spec.cert.as_ref().zip(self.spec.key.as_ref()) {
            None => builder.with_no_client_auth(),
            Some((cert, key)) => {
                let chain = self.certificates(cert).await?;
                let der = PrivateKeyDer::from_pem_slice(&self.secret(key).await?);
                let der = der.map_err(|_| {
                    Failure::blocked(format!("{key} holds no unencrypted private key in PEM"))
                })?;
                let with_key = builder.with_client_auth_cert(chain, der);
                with_key.map_err(|error| Failure::blocked(format!("{cert} and {key}: {error}")))?
            }
        };
        let protocols = self.spec.alpn.iter();
        config.alpn_protocols = protocols.map(|name| name.clone().into_bytes()).collect();
        Ok(config)
    }
}

async fn handshake(
    config: ClientConfig,
    address: &str,
    stream: Box<dyn Stream>,
) -> Result<Box<dyn Io>, Failure> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    let name = name.map_err(|_| Failure::blocked(format!("{host} is no name for TLS")))?;
    let connector = TlsConnector::from(Arc::new(config));
    match connector.connect(name, stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(match error.get_ref().and_then(|it| it.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(why)) => Failure::blocked(format!(
                "the certificate of {address} is not trusted: {why}; check --ca and the host's name"
            )),
            _ => Failure::retry(format!("the TLS handshake with {address} failed: {error}")),
        }),
    }
}
