//! Reads keystores that are not plain, ordered PEM: PKCS#12 stores, encrypted keys and unordered
//! chains.

use std::{borrow::Cow, fmt};

use openssl::{error::ErrorStack, pkcs12::Pkcs12, pkey::PKey};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::{certificate::X509Certificate, parse_x509_certificate};

use super::{name::Name, pem, problem::FileProblem};

/// The password of a file; empty if there is none.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Password(String);

// === impl Password ===

impl Password {
    /// Creates a password. It is cut at a zero byte, because OpenSSL takes C strings.
    pub fn new(text: Option<&str>) -> Self {
        let text = text.and_then(|text| text.split('\0').next());
        Self(text.unwrap_or_default().to_owned())
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password")
    }
}

/// Finds the certificate that a node serves from this keystore, without using the key. That is the
/// first certificate that has issued no other.
///
/// # Errors
/// A description of the file's problem.
pub fn own_certificate(
    keystore: &[u8],
    password: &Password,
) -> Result<CertificateDer<'static>, String> {
    find_leaf(keystore, password).map_err(|problem| problem.to_string())
}

fn find_leaf(keystore: &[u8], password: &Password) -> Result<CertificateDer<'static>, FileProblem> {
    let mut all = pem::certificates(&as_pem(keystore, password)?)?;
    let parsed = parse_all(&all)?;
    let is_leaf = |one: &X509Certificate<'_>| !parsed.iter().any(|other| has_issued(one, other));
    let at = parsed.iter().position(is_leaf).unwrap_or(0);
    drop(parsed);
    Ok(all.swap_remove(at))
}

/// Converts a PKCS#12 store to PEM. Any other file is returned unchanged.
pub(super) fn as_pem<'a>(
    bytes: &'a [u8],
    password: &Password,
) -> Result<Cow<'a, [u8]>, FileProblem> {
    // A PKCS#12 store is a DER sequence, with any form of length, that begins with version 3.
    let ([0x30, 0x80, 2, 1, 3, ..]
    | [0x30, 0x81, _, 2, 1, 3, ..]
    | [0x30, 0x82, _, _, 2, 1, 3, ..]
    | [0x30, 0x83, _, _, _, 2, 1, 3, ..]) = bytes
    else {
        return Ok(Cow::Borrowed(bytes));
    };
    let convert = || -> Result<Vec<u8>, ErrorStack> {
        let store = Pkcs12::from_der(bytes)?.parse2(&password.0)?;
        let mut text = Vec::new();
        for certificate in store.cert.into_iter().chain(store.ca.into_iter().flatten()) {
            text.extend(certificate.to_pem()?);
        }
        if let Some(key) = store.pkey {
            text.extend(key.private_key_to_pem_pkcs8()?);
        }
        Ok(text)
    };
    convert().map(Cow::Owned).map_err(|_| FileProblem::Pkcs12)
}

/// The only private key of a PEM file, encrypted or not.
pub(super) fn private_key(
    bytes: &[u8],
    password: &Password,
) -> Result<PrivateKeyDer<'static>, FileProblem> {
    let text = pem::text(bytes, "pkey")?;
    if !text.contains("BEGIN ENCRYPTED PRIVATE KEY") && !text.contains("Proc-Type: 4,ENCRYPTED") {
        return pem::private_key(bytes);
    }
    let text = format!("{text}\n");
    let key = PKey::private_key_from_pem_passphrase(text.as_bytes(), password.0.as_bytes());
    match key.and_then(|key| key.private_key_to_pem_pkcs8()) {
        Ok(plain) => pem::private_key(&plain),
        Err(_) => Err(FileProblem::EncryptedKey),
    }
}

pub(super) fn parse_all<'a>(
    chain: &'a [CertificateDer<'_>],
) -> Result<Vec<X509Certificate<'a>>, FileProblem> {
    let parsed = (1..)
        .zip(chain)
        .map(|(number, der)| match parse_x509_certificate(der) {
            Ok((_, certificate)) => Ok(certificate),
            Err(_) => Err(FileProblem::InvalidCertificate(number)),
        });
    parsed.collect()
}

/// Returns the indexes of the certificates in handshake order: `own`, then each certificate's
/// issuer, then the rest. Duplicates are omitted.
pub(super) fn chain_order(all: &[X509Certificate<'_>], own: usize) -> Vec<usize> {
    let mut order = vec![own];
    loop {
        let is_same = |one: usize, other: usize| {
            all[one].signature_value.data == all[other].signature_value.data
        };
        let is_new = |at: &usize| !order.iter().any(|taken| is_same(*taken, *at));
        let rest: Vec<usize> = (0..all.len()).filter(is_new).collect();
        let last = &all[order[order.len() - 1]];
        let issuer = rest.iter().find(|at| has_issued(&all[**at], last));
        match issuer.or(rest.first()) {
            Some(next) => order.push(*next),
            None => return order,
        }
    }
}

/// Whether `issuer` has issued `other`, judging by the names. A self-signed certificate does not
/// count as issued.
fn has_issued(issuer: &X509Certificate<'_>, other: &X509Certificate<'_>) -> bool {
    let name = Name::of(issuer.subject());
    name == Name::of(other.issuer()) && name != Name::of(other.subject())
}
