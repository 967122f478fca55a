//! Generates a certificate authority, and a node certificate signed by that authority.

use std::{net::IpAddr, time::Duration};

use mainstem_env::Env;
use mainstem_process::advertised_names::INIT_CA_NAME;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
    date_time_ymd,
};

/// The CA's validity. Devices keep a CA for many years.
const CA_DAYS: u32 = 20 * 365;
/// The longest validity that Apple's systems accept for a server certificate.
pub(crate) const NODE_DAYS: u32 = 825;
const DAY: Duration = Duration::from_secs(86_400);
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The generated certificates and keys, in PEM format.
pub(super) struct IssuedCertificates {
    pub(super) ca_certificate: String,
    pub(super) ca_key: String,
    /// The node's certificate and key.
    pub(super) node: String,
}

/// Generates the CA and a node certificate for `hosts` and loopback. All keys are ECDSA P-256,
/// which every client library supports.
pub(super) fn issue(env: &Env, hosts: &[String]) -> Result<IssuedCertificates, rcgen::Error> {
    // Distinct names keep the CAs of several clusters apart in one trust store.
    let name = format!("{INIT_CA_NAME}{:08x}", env.random_u64() >> 32);
    let mut ca = parameters(env, &name, Vec::new(), CA_DAYS)?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)?;

    let mut names: Vec<String> = Vec::new();
    for name in hosts.iter().map(String::as_str).chain(LOOPBACK) {
        if names.iter().all(|known| known != name) {
            names.push(name.to_owned());
        }
    }
    let mut node = end_entity(env, "Mainstem node", names, NODE_DAYS)?;
    // Mbed TLS 2 and BearSSL look for an address only among the DNS names. These names come last,
    // because some verifiers stop at the first DNS name that is no host name.
    for address in hosts.iter().filter(|host| host.parse::<IpAddr>().is_ok()) {
        let name = SanType::DnsName(address.as_str().try_into()?);
        if !node.subject_alt_names.contains(&name) {
            node.subject_alt_names.push(name);
        }
    }

    // Client authentication is left out, because the node's key must not log in as a user.
    node.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    Ok(IssuedCertificates {
        node: node.signed_by(&key, &ca)?.pem() + &key.serialize_pem(),
        ca_certificate: ca.pem(),
        ca_key: ca.key().serialize_pem(),
    })
}

/// Returns the parameters of a node's or a client's certificate, except for the extended key usage.
pub(crate) fn end_entity(
    env: &Env,
    common_name: &str,
    names: Vec<String>,
    days: u32,
) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = parameters(env, common_name, names, days)?;
    parameters.is_ca = IsCa::ExplicitNoCa;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.use_authority_key_identifier_extension = true;
    // By default the serial number is a digest of the key, which a renewal would repeat.
    parameters.serial_number = Some(env.random_uuid().to_vec().into());
    Ok(parameters)
}

fn parameters(
    env: &Env,
    common_name: &str,
    names: Vec<String>,
    days: u32,
) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = CertificateParams::new(names)?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters
        .distinguished_name
        .push(DnType::CommonName, common_name);
    let now = Duration::from_secs(env.wall_ms().unsigned_abs() / 1000);
    // The validity starts a day early, for clients whose clocks are behind.
    parameters.not_before = date_time_ymd(1970, 1, 1) + now - DAY;
    parameters.not_after = parameters.not_before + DAY * days;
    Ok(parameters)
}
