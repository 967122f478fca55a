//! Connects to a link's remote. This module resolves names, opens TCP and TLS, and reads the
//! secrets that a login needs.

mod tls;

use std::{
    io,
    path::PathBuf,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use mainstem_broker::LinkNode;
use mainstem_config::{decode_text, password_of_file};
use mainstem_env::{Env, Stream};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use tokio::io::{AsyncRead, AsyncWrite};

use self::tls::{Identity, TlsClient};
use crate::{
    LinkSpec,
    failure::{Failure, plain},
    spec::Url,
};

/// The time that one host may take to resolve, to connect and to finish TLS.
const CONNECT_WAIT: Duration = Duration::from_secs(10);
/// The time that one address of a host may take while another is left.
const ADDRESS_WAIT: Duration = Duration::from_secs(3);
/// The largest file of secrets.
const FILE_BYTES_MAX: usize = 4 << 20;

/// The slowest line that a link allows for has 32 kbit/s.
const SLOW_BYTES_PER_MS: u64 = 4;

/// The time that `bytes` take on the slowest line.
pub(crate) fn slow_line_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 / SLOW_BYTES_PER_MS)
}

/// A connection, with or without TLS. Written bytes are sent only after a flush.
pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(crate) struct Remote {
    pub(crate) env: Env,
    pub(crate) spec: LinkSpec,
    /// The URL's hosts, each as `host:port`.
    pub(crate) hosts: Vec<String>,
    pub(crate) client_id: String,
    has_tls: bool,
    secrets_dir: PathBuf,
    /// The index after the host of the last login, where `--round-robin` continues.
    next_host: AtomicUsize,
}

impl Remote {
    pub(crate) fn new(node: &LinkNode, name: &str, spec: &LinkSpec) -> Self {
        let own_id = || format!("mainstem-{}-{name}", node.image().cluster_id);
        Self {
            client_id: spec.client_id.clone().unwrap_or_else(own_id),
            secrets_dir: node.config().link_secrets_dir(),
            ..Self::without_node(node.env(), spec)
        }
    }

    /// Returns a remote for a user's own command, which may read any of that user's files.
    pub(crate) fn without_node(env: &Env, spec: &LinkSpec) -> Self {
        let url = Url::parse(&spec.url).ok();
        Self {
            env: env.clone(),
            spec: spec.clone(),
            has_tls: url.as_ref().is_none_or(|url| url.has_tls),
            hosts: url.map(|url| url.hosts).unwrap_or_default(),
            client_id: spec.client_id.clone().unwrap_or_default(),
            secrets_dir: PathBuf::from("/"),
            next_host: AtomicUsize::new(0),
        }
    }

    /// Returns the indexes of the URL's hosts, in the order in which the next login tries the
    /// hosts.
    pub(crate) fn next_order(&self) -> impl Iterator<Item = usize> + use<> {
        let count = self.hosts.len();
        let first = if self.spec.round_robin {
            self.next_host.load(Ordering::Relaxed)
        } else {
            0
        };
        (first..first + count).map(move |place| place % count)
    }

    /// Records a successful login at the host with this index.
    pub(crate) fn note_login(&self, place: usize) {
        self.next_host.store(place + 1, Ordering::Relaxed);
    }

    /// Connects to `host:port`, with TLS if the URL says so.
    pub(crate) async fn connect(&self, address: &str) -> Result<Box<dyn Io>, Failure> {
        let tls = if self.has_tls {
            Some(Box::pin(self.tls_client()).await?)
        } else {
            None
        };
        let connecting = Box::pin(async {
            let stream = self.connect_tcp(address).await?;
            match tls {
                Some(client) => {
                    let name = self.spec.tls_server_name.as_deref();
                    client.handshake(address, name, stream).await
                }
                None => Ok(Box::new(stream) as Box<dyn Io>),
            }
        });
        let connected = self.env.timeout(CONNECT_WAIT, connecting).await;
        connected.map_err(|_| Failure::retry(plain!("timed out connecting to {address}")))?
    }

    async fn connect_tcp(&self, address: &str) -> Result<Box<dyn Stream>, Failure> {
        let net = &self.env.net;
        let unresolved = |why: &dyn std::fmt::Display| {
            Failure::retry(plain!("failed to resolve the name {address}: {why}"))
        };
        let all = net
            .resolve(address)
            .await
            .map_err(|error| unresolved(&error))?;
        let Some((last, others)) = all.split_last() else {
            return Err(unresolved(&"it has no address"));
        };

        for other in others {
            if let Ok(Ok(stream)) = self.env.timeout(ADDRESS_WAIT, net.connect(*other)).await {
                return Ok(stream);
            }
        }
        let connected = net.connect(*last).await;
        connected.map_err(|error| Failure::retry(plain!("failed to connect to {address}: {error}")))
    }

    /// Returns the password. Its file is read for each connection, which allows rotation.
    pub(crate) async fn password(&self) -> Result<Option<Vec<u8>>, Failure> {
        let Some(file) = &self.spec.password_file else {
            return Ok(None);
        };
        let content = self.secret(file).await?;
        let password = password_of_file(&content)
            .map_err(|error| Failure::blocked(plain!("{file}: {error}")))?;

        // A lone carriage return could end the line, or belong to the password.
        if password.contains(&b'\r') {
            return Err(Failure::blocked(plain!(
                "{file}: the first line contains a carriage return: end lines with LF or CRLF"
            )));
        }
        Ok(Some(password.to_vec()))
    }

    async fn secret(&self, file: &str) -> Result<Vec<u8>, Failure> {
        let dir = &self.secrets_dir;
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.clone());
        let path = dir.join(file);
        let climbs = file.split('/').any(|part| part == "..");
        if climbs || !path.starts_with(&dir) {
            return Err(Failure::blocked(plain!(
                "{file} is not in mainstem.link.secrets.dir, which is {}",
                dir.display()
            )));
        }

        let fs = self.env.fs.clone();
        let name = path.display().to_string();
        let read = move || fs.read(&path, FILE_BYTES_MAX);
        self.env
            .blocking("link secret", read)
            .await
            .unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
            .map_err(|error| Failure::blocked(plain!("failed to read {name}: {error}")))
    }

    /// Reads a text file of the secrets directory.
    async fn secret_text(&self, file: &str) -> Result<String, Failure> {
        let bytes = self.secret(file).await?;
        let text =
            decode_text(&bytes).map_err(|error| Failure::blocked(plain!("{file}: {error}")))?;
        Ok(text.into_owned())
    }

    /// Reads the certificates of a PEM file. No error quotes the file's content.
    async fn certificates(&self, file: &str) -> Result<Vec<CertificateDer<'static>>, Failure> {
        let pem = self.secret_text(file).await?;
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let all = all.ok().filter(|all| !all.is_empty());
        all.ok_or_else(|| Failure::blocked(plain!("{file} holds no certificate in PEM")))
    }

    /// Reads the link's own certificate chain and key, if configured.
    async fn identity(&self) -> Result<Option<Identity>, Failure> {
        let Some((cert, key)) = self.spec.cert.as_ref().zip(self.spec.key.as_ref()) else {
            return Ok(None);
        };

        let chain = self.certificates(cert).await?;
        let pem = self.secret_text(key).await?;
        let der = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| {
            Failure::blocked(plain!("{key} holds no unencrypted private key in PEM"))
        })?;
        Ok(Some((chain, der)))
    }

    async fn tls_client(&self) -> Result<TlsClient, Failure> {
        let authorities = match &self.spec.ca {
            Some(file) => self.certificates(file).await?,
            None => {
                let load = || rustls_native_certs::load_native_certs().certs;
                let loaded = self.env.blocking("system CAs", load).await;
                loaded.unwrap_or_default()
            }
        };
        let identity = self.identity().await?;
        let alpn = self.spec.alpn.clone();
        if self.spec.tls_provider.as_deref() != Some("openssl") {
            return TlsClient::rustls(authorities, identity, &alpn);
        }
        let build = move || TlsClient::openssl(&authorities, identity.as_ref(), &alpn);
        let built = self.env.blocking("link tls", build).await;
        built.ok_or_else(|| Failure::retry("the node is stopping"))?
    }
}
