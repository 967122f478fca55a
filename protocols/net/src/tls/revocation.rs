//! Revoked client certificates, at the handshake and on live connections.
//!
//! A certificate is revoked if any list names the issuer and serial number of the certificate, or
//! of a CA in the chain. Issuers are compared as [`Name`]s, never as bytes. A live connection also
//! counts as revoked once its CA has left the truststore.
//!
//! One set serves both handshakes and live connections. The check in rustls
//! is not used, because it verifies the signature of the whole list at each handshake, reads only
//! an issuer's first list, and rejects the version 1 lists that `openssl ca` writes by default.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Waker,
};

use openssl::{
    pkey::PKey,
    x509::{X509, X509Crl},
};
use parking_lot::Mutex;
use ring::digest::{Digest, SHA256, SHA256_OUTPUT_LEN, digest};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use x509_parser::{
    certificate::X509Certificate, parse_x509_certificate, parse_x509_crl,
    revocation_list::CertificateRevocationList,
};

use super::{
    CertificateSummary, name::Name, problem::FileProblem, rejected, ticketer::digest_of_set,
};

/// The DER of the entry extension `certificateIssuer` (2.5.29.29), which indirect CRLs use.
const CERTIFICATE_ISSUER_OID: [u8; 3] = [0x55, 0x1d, 0x1d];

type Serial = Box<[u8]>;

/// The issuer and serial number by which a CRL identifies a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CertificateId {
    issuer: Name,
    serial: Serial,
}

/// The name and the digest of the key of a CA in the truststore. A reissued CA keeps both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct TrustedKey(Name, [u8; SHA256_OUTPUT_LEN]);

/// The entries of all lists of the CRL file. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Crls {
    revoked: Arc<HashMap<Name, HashSet<Serial>>>,
    /// The issuers of the lists, by the text of their names.
    issuers: BTreeMap<String, Name>,
    /// The digest of the lists, to which session tickets are bound.
    pub(super) digest: Digest,
}

/// The set of revoked client certificates.
#[derive(Debug)]
pub(super) struct Revocations {
    crls: Crls,
    /// Revoked CAs that are in the truststore themselves, so that clients need not present them.
    anchors: HashSet<Name>,
    /// The DER of the truststore's revoked CAs whose name a valid CA may have too.
    replaced: Vec<Box<[u8]>>,
    /// The truststore's valid CAs, by subject.
    valid: HashMap<Name, Vec<(CertificateId, TrustedKey)>>,
    /// The keys of all CAs of the truststore, valid or not.
    keys: HashSet<TrustedKey>,
    /// The names of the lists' issuers that are not in the truststore.
    pub(super) unknown_issuers: Vec<String>,
}

/// Verifies a client's chain, and then that nothing in it is revoked.
#[derive(Debug)]
pub(super) struct RevokingVerifier {
    pub(super) chains: Arc<dyn ClientCertVerifier>,
    pub(super) revocations: Arc<Revocations>,
    pub(super) is_required: bool,
}

/// The connections that have a client certificate.
#[derive(Default)]
pub(super) struct LiveCertificates {
    /// The connections by the expiry of their certificate, and then by their id.
    connections: Mutex<BTreeMap<(i64, u64), Arc<Watched>>>,
    last_id: AtomicU64,
}

/// A connection's entry in [`LiveCertificates`], until it is dropped.
pub(super) struct Registration {
    live: Arc<LiveCertificates>,
    id: u64,
    watched: Arc<Watched>,
}

/// The read or write half of a stream. Each half may be polled by its own task.
#[derive(Clone, Copy)]
pub(super) enum Half {
    Read,
    Write,
}

struct Watched {
    summary: CertificateSummary,
    chain: Box<[CertificateId]>,
    /// The truststore's CAs that may have vouched for the chain at the handshake.
    trusted_by: Box<[TrustedKey]>,
    is_revoked: AtomicBool,
    /// The waker of each [`Half`].
    wakers: Mutex<[Waker; 2]>,
}

// === impl CertificateId ===

impl CertificateId {
    pub(super) fn of_chain<'a>(
        chain: impl IntoIterator<Item = &'a CertificateDer<'a>>,
    ) -> Result<Box<[Self]>, Error> {
        let ids = chain
            .into_iter()
            .map(|der| match parse_x509_certificate(der) {
                Ok((_, certificate)) => Ok(Self::of(&certificate)),
                Err(_) => Err(CertificateError::BadEncoding.into()),
            });
        ids.collect()
    }

    fn of(certificate: &X509Certificate<'_>) -> Self {
        Self {
            issuer: Name::of(certificate.issuer()),
            serial: serial(certificate.raw_serial()),
        }
    }
}

/// Strips the leading zeros of a serial number, because CAs do not write them consistently.
fn serial(raw: &[u8]) -> Serial {
    raw.iter().copied().skip_while(|byte| *byte == 0).collect()
}

fn parse_cas<'a>(truststore: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    let parsed = truststore
        .iter()
        .filter_map(|der| parse_x509_certificate(der).ok());
    parsed.map(|(_, certificate)| certificate).collect()
}

fn is_issued_by_any(certificate: &X509Certificate<'_>, cas: &[X509Certificate<'_>]) -> bool {
    let has_signed = |ca: &X509Certificate<'_>| {
        let key = PKey::public_key_from_der(ca.public_key().raw)?;
        X509::from_der(certificate.as_raw())?.verify(&key)
    };
    let issuer = Name::of(certificate.issuer());
    cas.iter()
        .filter(|ca| Name::of(ca.subject()) == issuer)
        .any(|ca| has_signed(ca).unwrap_or(false))
}

// === impl TrustedKey ===

impl TrustedKey {
    fn of(ca: &X509Certificate<'_>) -> Self {
        let mut key = [0; SHA256_OUTPUT_LEN];
        key.copy_from_slice(digest(&SHA256, ca.public_key().raw).as_ref());
        Self(Name::of(ca.subject()), key)
    }
}

// === impl Crls ===

impl Crls {
    /// Parses and verifies the lists. A list applies regardless of its dates, because a stale list
    /// still names revoked certificates.
    pub(super) fn parse(
        lists: &[CertificateRevocationListDer<'_>],
        truststore: &[CertificateDer<'_>],
    ) -> Result<Self, FileProblem> {
        let cas = parse_cas(truststore);
        let mut revoked: HashMap<Name, HashSet<Serial>> = HashMap::new();
        let mut issuers = BTreeMap::new();
        for (number, der) in (1..).zip(lists) {
            let (_, list) = parse_x509_crl(der).map_err(|_| FileProblem::InvalidCrl(number))?;
            let signer = find_signer(der, &list, &cas)?;
            let issuer = Name::of(list.issuer());
            issuers.insert(list.issuer().to_string(), signer.unwrap_or(issuer));

            let mut serials = HashSet::new();
            for entry in list.iter_revoked_certificates() {
                if entry
                    .iter_extensions()
                    .any(|extension| extension.oid.as_bytes() == CERTIFICATE_ISSUER_OID)
                {
                    return Err(FileProblem::IndirectCrl(number));
                }
                serials.insert(serial(entry.raw_serial()));
            }

            if let Some(signer) = signer.filter(|signer| *signer != issuer) {
                revoked.entry(signer).or_default().extend(serials.clone());
            }
            revoked.entry(issuer).or_default().extend(serials);
        }

        Ok(Self {
            revoked: Arc::new(revoked),
            issuers,
            digest: digest_of_set(lists),
        })
    }

    /// Adds the entries of `other` to these.
    pub(super) fn extend(&mut self, other: &Self) {
        self.issuers.extend(other.issuers.clone());
        let revoked = Arc::make_mut(&mut self.revoked);
        for (issuer, serials) in &*other.revoked {
            let known = revoked.entry(*issuer).or_default();
            if !serials.is_subset(known) {
                known.extend(serials.iter().cloned());
                self.digest = digest_of_set(&[self.digest, other.digest]);
            }
        }
    }

    /// Digests which certificates are revoked. A list that is only reissued has the same digest.
    pub(super) fn digest_of_entries(&self) -> Digest {
        let mut of_issuers = Vec::new();
        for (issuer, serials) in self.revoked.iter().filter(|(_, set)| !set.is_empty()) {
            let serials = digest_of_set(&serials.iter().collect::<Vec<_>>());
            of_issuers.push([issuer.0.as_slice(), serials.as_ref()].concat());
        }
        digest_of_set(&of_issuers)
    }

    fn contains(&self, id: &CertificateId) -> bool {
        self.revoked
            .get(&id.issuer)
            .is_some_and(|serials| serials.contains(&id.serial))
    }
}

impl Default for Crls {
    fn default() -> Self {
        Self {
            revoked: Arc::default(),
            issuers: BTreeMap::new(),
            digest: digest_of_set::<&[u8]>(&[]),
        }
    }
}

/// Returns the name of the truststore's CA that has signed a list. Fails if the list names a CA of
/// the truststore that has not signed it.
///
/// A tool may garble the issuer beyond what RFC 5280 matches, for example by reversing the RDNs. So
/// a list of an unknown issuer is tried against the key of each CA. If no key fits, the list may
/// belong to an intermediate CA that only clients present. Such a list is accepted unverified,
/// because it comes from the operator's file and can only deny access.
fn find_signer(
    der: &[u8],
    list: &CertificateRevocationList<'_>,
    cas: &[X509Certificate<'_>],
) -> Result<Option<Name>, FileProblem> {
    // OpenSSL has algorithms that ring lacks, such as P-521, but must parse the whole list again.
    let reparsed = LazyCell::new(|| X509Crl::from_der(der).ok());
    let is_signed_by_openssl = |ca: &X509Certificate<'_>| {
        let key = PKey::public_key_from_der(ca.public_key().raw).ok()?;
        reparsed.as_ref()?.verify(&key).ok()
    };

    let algorithms = super::provider().signature_verification_algorithms;
    let message = list.tbs_cert_list.as_ref();
    let signature = &list.signature_value.data;
    let has_signed = |ca: &X509Certificate<'_>| {
        let key = &ca.public_key().subject_public_key.data;
        algorithms
            .all
            .iter()
            .any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
            || is_signed_by_openssl(ca).unwrap_or(false)
    };

    let issuer = list.issuer();
    let name = Name::of(issuer);
    let mut named = cas
        .iter()
        .filter(|ca| Name::of(ca.subject()) == name)
        .peekable();
    if named.peek().is_none() {
        let signer = cas.iter().find(|ca| has_signed(ca));
        if signer.is_none() {
            tracing::warn!(%issuer, "the issuer of a CRL is not in the truststore; using the list unverified");
        }
        return Ok(signer.map(|ca| Name::of(ca.subject())));
    }

    if named.any(has_signed) {
        Ok(Some(name))
    } else {
        Err(FileProblem::CrlSignature {
            issuer: issuer.to_string(),
        })
    }
}

// === impl Revocations ===

impl Revocations {
    pub(super) fn new(crls: Crls, truststore: &[CertificateDer<'_>]) -> Self {
        let mut valid = parse_cas(truststore);
        let known: HashSet<_> = valid.iter().map(|ca| Name::of(ca.subject())).collect();
        let unknown = crls
            .issuers
            .iter()
            .filter(|(_, name)| !known.contains(name));
        let mut revoked = Vec::new();
        let mut revocations = Self {
            unknown_issuers: unknown.map(|(text, _)| text.clone()).collect(),
            crls,
            anchors: HashSet::new(),
            replaced: Vec::new(),
            valid: HashMap::new(),
            keys: valid.iter().map(TrustedKey::of).collect(),
        };

        while let Some(at) = valid.iter().position(|ca| {
            revocations.contains(&CertificateId::of(ca))
                || (is_issued_by_any(ca, &revoked) && !is_issued_by_any(ca, &valid))
        }) {
            let ca = valid.swap_remove(at);
            let name = Name::of(ca.subject());
            // A CA below a replaced one keeps its name, because the replacement may reissue it.
            if revocations.contains(&CertificateId::of(&ca))
                && valid.iter().all(|other| Name::of(other.subject()) != name)
            {
                revocations.anchors.insert(name);
            }
            revoked.push(ca);
        }

        revoked.retain(|ca| !revocations.anchors.contains(&Name::of(ca.subject())));
        revocations.replaced = revoked.iter().map(|ca| ca.as_raw().into()).collect();

        for ca in &valid {
            revocations
                .valid
                .entry(Name::of(ca.subject()))
                .or_default()
                .push((CertificateId::of(ca), TrustedKey::of(ca)));
        }
        revocations
    }

    /// Whether `ca` is revoked although its name may still be valid. Only a signature tells the
    /// clients of two CAs with one name apart, so such a CA must not be a root for rustls.
    pub(super) fn is_replaced(&self, ca: &CertificateDer<'_>) -> bool {
        self.replaced.iter().any(|der| **der == **ca)
    }

    /// Returns the ids of a chain that a client has presented, and of the truststore's valid CAs
    /// that may be above it. rustls does not tell which of the CAs with one name it has used.
    pub(super) fn with_trusted_issuers(
        &self,
        chain: &[CertificateDer<'_>],
    ) -> Result<Box<[CertificateId]>, Error> {
        let mut ids = CertificateId::of_chain(chain)?.into_vec();
        let mut at = 0;
        while let Some(id) = ids.get(at) {
            for (issuer, _) in self.valid.get(&id.issuer).into_iter().flatten() {
                if !ids.contains(issuer) {
                    ids.push(issuer.clone());
                }
            }
            at += 1;
        }
        Ok(ids.into())
    }

    /// Returns the keys of the truststore's valid CAs that have the name of an issuer in `chain`.
    fn issuer_keys(&self, chain: &[CertificateId]) -> Box<[TrustedKey]> {
        chain
            .iter()
            .filter_map(|id| self.valid.get(&id.issuer))
            .flatten()
            .map(|(_, key)| *key)
            .collect()
    }

    /// Checks that a live connection's chain is not revoked, and that its CAs are still trusted.
    fn check_connection(&self, watched: &Watched) -> Result<(), Error> {
        self.check(&watched.chain)?;
        if watched.trusted_by.iter().all(|key| self.keys.contains(key)) {
            Ok(())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }

    fn contains(&self, id: &CertificateId) -> bool {
        self.crls.contains(id) || self.anchors.contains(&id.issuer)
    }

    pub(super) fn check(&self, chain: &[CertificateId]) -> Result<(), Error> {
        if chain.iter().any(|id| self.contains(id)) {
            Err(CertificateError::Revoked.into())
        } else {
            Ok(())
        }
    }
}

// === impl RevokingVerifier ===

impl ClientCertVerifier for RevokingVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verify = || -> Result<_, Error> {
            let verified = self
                .chains
                .verify_client_cert(end_entity, intermediates, now)?;
            let chain = CertificateId::of_chain([end_entity].into_iter().chain(intermediates))?;
            self.revocations.check(&chain)?;
            Ok(verified)
        };
        verify().inspect_err(|_| rejected::note(end_entity))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls12_signature(message, certificate, signature)
            .inspect_err(|_| rejected::note(certificate))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls13_signature(message, certificate, signature)
            .inspect_err(|_| rejected::note(certificate))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

// === impl LiveCertificates ===

impl LiveCertificates {
    /// Registers a connection whose `chain` a handshake has verified under `revocations`.
    pub(super) fn register(
        self: &Arc<Self>,
        summary: CertificateSummary,
        chain: Box<[CertificateId]>,
        revocations: &Revocations,
    ) -> Registration {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        let key = (summary.not_after_ms, id);
        let watched = Arc::new(Watched {
            summary,
            trusted_by: revocations.issuer_keys(&chain),
            chain,
            is_revoked: AtomicBool::new(false),
            wakers: Mutex::new([Waker::noop().clone(), Waker::noop().clone()]),
        });
        self.connections.lock().insert(key, watched.clone());
        let live = self.clone();
        Registration { live, id, watched }
    }

    /// Returns the `limit` distinct certificates that expire first, of all names or of one.
    pub(super) fn first_to_expire(
        &self,
        name: Option<&str>,
        limit: usize,
    ) -> BTreeSet<CertificateSummary> {
        let mut found = BTreeSet::new();
        for watched in self.connections.lock().values() {
            if found.len() >= limit {
                break;
            }
            if name.is_none_or(|name| name == watched.summary.name) {
                found.insert(watched.summary.clone());
            }
        }
        found
    }

    /// Counts the connections whose certificate expires before `wall_ms`.
    pub(super) fn count_expiring(&self, wall_ms: i64) -> usize {
        self.connections.lock().range(..(wall_ms, 0)).count()
    }

    /// Tells each connection with a revoked certificate to close, and returns their number.
    pub(super) fn close_revoked(&self, revocations: &Revocations) -> usize {
        // The entries are copied, so that connections can open and close during the check.
        let mut revoked: Vec<_> = self.connections.lock().values().cloned().collect();
        revoked.retain(|watched| revocations.check_connection(watched).is_err());
        for watched in &revoked {
            watched.is_revoked.store(true, Ordering::Release);
            watched.wakers.lock().iter().for_each(Waker::wake_by_ref);
        }
        revoked.len()
    }
}

// === impl Registration ===

impl Registration {
    pub(super) fn check(&self, revocations: &Revocations) -> Result<(), Error> {
        revocations.check_connection(&self.watched)
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.watched.is_revoked.load(Ordering::Acquire)
    }

    /// Registers `waker` for the revocation, and wakes it at once if the certificate is already
    /// revoked.
    pub(super) fn wake_on_revocation(&self, half: Half, waker: &Waker) {
        self.watched.wakers.lock()[half as usize].clone_from(waker);
        if self.is_revoked() {
            waker.wake_by_ref();
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let key = (self.watched.summary.not_after_ms, self.id);
        self.live.connections.lock().remove(&key);
    }
}
