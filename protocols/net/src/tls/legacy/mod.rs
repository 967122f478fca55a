//! The TLS provider for old devices: the system's OpenSSL, configured as in Mosquitto 2.
//!
//! OpenSSL verifies the chains. User names and revocations use the same code as with rustls.
//! OpenSSL reads the system's clock and randomness directly, so the simulation does not use this
//! provider.

mod client;
mod psk;
mod session;

use std::{
    collections::HashMap,
    io,
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use mainstem_env::Stream;
use openssl::{
    bn::BigNum,
    dh::Dh,
    error::ErrorStack,
    ex_data::Index,
    pkey::{PKey, Private},
    ssl::{
        Ssl, SslContext, SslContextBuilder, SslMethod, SslMode, SslOptions, SslRef, SslVerifyMode,
        SslVersion,
    },
    stack::Stack,
    x509::{
        X509, X509PurposeId, X509Ref, X509StoreContext, X509StoreContextRef,
        store::X509StoreBuilder, verify::X509VerifyParam,
    },
};
use parking_lot::Mutex;
use rustls::{CertificateError, pki_types::CertificateDer};

pub use self::client::OpensslClient;
pub(super) use self::{psk::PreSharedKeys, session::Session};
use super::{
    ClientCertificate, SESSIONS_MAX,
    client_hello::ClientHello,
    rejected,
    revocation::{CertificateId, Revocations},
};

const MOSQUITTO_CIPHERS: &str = "DEFAULT:!LOW:!EXPORT:!SSLv2:@STRENGTH";
/// The suffix of every cipher list. An anonymous suite would admit a client without a pre-shared
/// key, and an unencrypted suite would expose passwords.
const NEVER: &str = "!aNULL:!eNULL";
/// The TLS 1.3 suites that work with a pre-shared key. With any other OpenSSL would ignore the key.
const PSK_SUITES: &str = "TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256";

/// The settings of the provider `openssl`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpensslOptions {
    /// The TLS 1.2 cipher suites in OpenSSL's syntax. `None` means Mosquitto's list.
    pub ciphers: Option<String>,
    /// The file of pre-shared keys.
    pub psk_file: Option<PathBuf>,
    /// Whether TLS 1.2 is rejected.
    pub needs_tls_1_3: bool,
}

/// The node's certificate chain, leaf first, and the private key.
pub(super) struct Certified {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PKey<Private>,
}

/// The OpenSSL contexts for handshakes. Each reload creates new contexts, so no earlier session is
/// resumed.
pub(super) struct Contexts {
    /// One context each for no, a requested and a required client certificate.
    by_rule: [SslContext; 3],
    /// The contexts for a requested and a required certificate of a client that asks for small
    /// records. A ticket holds the client's certificate and may exceed such a record, so these contexts
    /// keep the sessions in their cache.
    without_tickets: [SslContext; 2],
    authorities: Vec<X509>,
    issuers: Arc<Issuers>,
}

/// The identity that a client has proved in its handshake.
pub(super) enum Proof {
    Nothing,
    Chain(Vec<CertificateDer<'static>>),
    PskIdentity(String),
}

/// The CA certificates of verified client chains, by the name of the lowest CA. A resumed session
/// has only the client's own certificate, but a later CRL may revoke one of the CAs above it.
#[derive(Default)]
struct Issuers(Mutex<HashMap<Vec<u8>, Vec<CertificateDer<'static>>>>);

/// The ex-data index under which a connection keeps the last PSK identity that OpenSSL looked up.
fn identity_index() -> Result<Index<Ssl, String>, ErrorStack> {
    static INDEX: OnceLock<Result<Index<Ssl, String>, ErrorStack>> = OnceLock::new();
    INDEX.get_or_init(Ssl::new_ex_index).clone()
}

/// A context that serves `certified` and asks for no client certificate.
pub(super) fn builder(
    options: &OpensslOptions,
    certified: Option<&Certified>,
) -> Result<SslContextBuilder, ErrorStack> {
    let mut builder = SslContext::builder(SslMethod::tls_server())?;
    let lowest = if options.needs_tls_1_3 {
        SslVersion::TLS1_3
    } else {
        SslVersion::TLS1_2
    };
    builder.set_min_proto_version(Some(lowest))?;
    builder.set_options(
        SslOptions::NO_COMPRESSION
            | SslOptions::NO_RENEGOTIATION
            | SslOptions::CIPHER_SERVER_PREFERENCE,
    );

    // Without `NO_AUTO_CHAIN`, a certificate that has no chain gets one from the truststore.
    builder.set_mode(SslMode::RELEASE_BUFFERS);
    // One read of the socket for a record, instead of one for its header and one for the rest.
    builder.set_read_ahead(true);

    // The cipher list is set before the certificate, because the list may set the security level.
    let ciphers = options.ciphers.as_deref().unwrap_or(MOSQUITTO_CIPHERS);
    builder.set_cipher_list(&format!("{ciphers}:{NEVER}"))?;
    let prime = BigNum::get_rfc3526_prime_2048()?;
    let generator = BigNum::from_u32(2)?;
    let group = Dh::from_pqg(prime, None, generator)?;
    builder.set_tmp_dh(&group)?;

    builder.set_session_id_context(b"mainstem")?;
    builder.set_session_cache_size(i32::from(SESSIONS_MAX));
    builder.set_num_tickets(1)?;

    if let Some(Certified { chain, key }) = certified {
        for (at, der) in chain.iter().enumerate() {
            let certificate = X509::from_der(der)?;
            match at {
                0 => builder.set_certificate(&certificate)?,
                _ => builder.add_extra_chain_cert(certificate)?,
            }
        }
        builder.set_private_key(key)?;
    }

    Ok(builder)
}

fn serve_keys(builder: &mut SslContextBuilder, keys: PreSharedKeys) -> Result<(), ErrorStack> {
    let index = identity_index()?;
    builder.set_ciphersuites(PSK_SUITES)?;
    // TLS 1.3 treats a ticket as a pre-shared key. Without tickets, a reused session proves a key of the file.
    builder.set_num_tickets(0)?;
    builder.set_psk_server_callback(move |ssl, identity, output| {
        let Some((identity, key)) = identity.and_then(|identity| keys.get(identity)) else {
            return Ok(0);
        };
        let Some(output) = output.get_mut(..key.len()) else {
            return Ok(0);
        };
        output.copy_from_slice(key);
        ssl.set_ex_data(index, identity.to_owned());
        Ok(key.len())
    });
    Ok(())
}

fn store_of(authorities: &[X509]) -> Result<X509StoreBuilder, ErrorStack> {
    let mut store = X509StoreBuilder::new()?;
    for authority in authorities {
        store.add_cert(authority.clone())?;
    }
    Ok(store)
}

fn encoded<'a>(
    chain: impl IntoIterator<Item = &'a X509Ref>,
) -> Option<Vec<CertificateDer<'static>>> {
    let encode = |one: &X509Ref| one.to_der().ok().map(CertificateDer::from);
    chain.into_iter().map(encode).collect()
}

// === impl Contexts ===

impl Contexts {
    pub(super) fn new(
        options: &OpensslOptions,
        certified: Option<&Certified>,
        keys: &PreSharedKeys,
        truststore: &[CertificateDer<'static>],
        revocations: &Arc<Revocations>,
    ) -> Result<Self, ErrorStack> {
        let issuers = Arc::<Issuers>::default();
        let authorities = truststore
            .iter()
            .map(|der| X509::from_der(der))
            .collect::<Result<Vec<_>, _>>()?;

        let context = |mode: SslVerifyMode, more: SslOptions| -> Result<SslContext, ErrorStack> {
            let mut builder = builder(options, certified)?;
            builder.set_options(more);
            if options.psk_file.is_some() {
                serve_keys(&mut builder, keys.clone())?;
            }
            builder.set_cert_store(store_of(&authorities)?.build());

            let issuers = issuers.clone();
            let revocations = revocations.clone();
            // The client's own certificate, at depth 0, is verified last.
            builder.set_verify_callback(mode, move |is_valid, store| {
                let is_accepted = is_valid
                    && (store.error_depth() > 0 || issuers.admit(store, &revocations).is_some());
                if !is_accepted
                    && let Some(own) = store.chain().and_then(|chain| chain.get(0))
                    && let Ok(der) = own.to_der()
                {
                    rejected::note(&der);
                }
                is_accepted
            });
            Ok(builder.build())
        };

        let requested = SslVerifyMode::PEER;
        let required = requested | SslVerifyMode::FAIL_IF_NO_PEER_CERT;
        let by_rule = [
            context(SslVerifyMode::NONE, SslOptions::empty())?,
            context(requested, SslOptions::empty())?,
            context(required, SslOptions::empty())?,
        ];
        let without_tickets = [
            context(requested, SslOptions::NO_TICKET)?,
            context(required, SslOptions::NO_TICKET)?,
        ];

        Ok(Self {
            by_rule,
            without_tickets,
            authorities,
            issuers,
        })
    }

    /// Does the server's side of the handshake.
    pub(super) async fn accept(
        &self,
        rule: ClientCertificate,
        socket: Box<dyn Stream>,
        hello: ClientHello,
    ) -> io::Result<(Session, Proof)> {
        let context = match (rule, hello.record_bytes_max) {
            (ClientCertificate::None, _) => &self.by_rule[0],
            (ClientCertificate::Requested, None) => &self.by_rule[1],
            (ClientCertificate::Required, None) => &self.by_rule[2],
            (ClientCertificate::Requested, Some(_)) => &self.without_tickets[0],
            (ClientCertificate::Required, Some(_)) => &self.without_tickets[1],
        };
        let mut ssl = Ssl::new(context)?;
        ssl.set_accept_state();
        let session = Session::handshake(ssl, socket, hello).await?;
        let invalid = |error: rustls::Error| io::Error::new(io::ErrorKind::InvalidData, error);
        match self.proof(session.ssl()) {
            None => Err(invalid(CertificateError::BadEncoding.into())),
            // In some suites OpenSSL does not ask the client for a certificate.
            Some(Proof::Nothing) if rule == ClientCertificate::Required => {
                Err(invalid(rustls::Error::NoCertificatesPresented))
            }
            Some(proof) => Ok((session, proof)),
        }
    }

    /// Finds a path from `own` to the truststore through any of `others`, by the rules of a full
    /// handshake at `now_s`. The caller checks the path for revocations.
    pub(super) fn find_path(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now_s: i64,
    ) -> Result<Option<Vec<CertificateDer<'static>>>, ErrorStack> {
        let own = X509::from_der(own)?;
        let mut untrusted = Stack::<X509>::new()?;
        for der in others {
            untrusted.push(X509::from_der(der)?)?;
        }
        let mut rules = X509VerifyParam::new()?;
        rules.set_time(now_s as _);
        rules.set_purpose(X509PurposeId::SSL_CLIENT)?;
        rules.set_auth_level(self.by_rule[0].security_level() as i32);
        let mut store = store_of(&self.authorities)?;
        store.set_param(&rules)?;
        let store = store.build();
        let mut context = X509StoreContext::new()?;
        context.init(&store, &own, &untrusted, |context| {
            if !context.verify_cert()? {
                return Ok(None);
            }
            Ok(context.chain().and_then(encoded))
        })
    }

    fn proof(&self, ssl: &SslRef) -> Option<Proof> {
        if let Some(own) = ssl.peer_certificate() {
            if let Some(chain) = ssl.verified_chain() {
                return encoded(chain).map(Proof::Chain);
            }
            let mut chain = encoded([&*own])?;
            let issuer = own.issuer_name().to_der().ok()?;
            chain.extend_from_slice(self.issuers.0.lock().get(&issuer)?);
            return Some(Proof::Chain(chain));
        }
        let identity = if ssl.version2() != Some(SslVersion::TLS1_3) {
            let identity = ssl.psk_identity();
            identity.map(|identity| String::from_utf8_lossy(identity).into_owned())
        } else if ssl.session_reused() {
            ssl.ex_data(identity_index().ok()?).cloned()
        } else {
            None
        };
        Some(identity.map_or(Proof::Nothing, Proof::PskIdentity))
    }
}

// === impl Issuers ===

impl Issuers {
    /// Records the CAs of a verified chain. Returns `None` if any certificate in the chain is
    /// revoked.
    fn admit(&self, store: &X509StoreContextRef, revocations: &Revocations) -> Option<()> {
        let verified = store.chain()?;
        let chain = encoded(verified)?;
        let ids = CertificateId::of_chain(&chain).ok()?;
        revocations.check(&ids).ok()?;
        let issuer = verified.get(0)?.issuer_name().to_der().ok()?;
        let mut issuers = self.0.lock();
        let known = issuers.entry(issuer).or_default();
        for authority in chain.into_iter().skip(1) {
            if !known.contains(&authority) {
                known.push(authority);
            }
        }
        Some(())
    }
}
