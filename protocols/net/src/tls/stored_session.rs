//! Keeps rustls from resuming a session whose client certificate is no longer valid.
//!
//! A rejection after the handshake would lock out a device that has renewed its certificate, because
//! the device would offer the same session again. A full handshake asks for the new certificate.
//!
//! rustls has no accessor for the chain of a stored session, so this module reads the encoding. If an
//! upgrade of rustls changes that encoding, the tests of resumption fail.
//!
//! ```text
//! session   u8 has name, [u8 length, server name], u16 version, u16 suite, u8 length, secret,
//!           u8 extended secret, u8 has chain, [u24 length, chain], further fields
//! chain     for each certificate: u24 length, DER
//! ```

use std::sync::Arc;

use rustls::server::StoresServerSessions;
use x509_parser::parse_x509_certificate;

use super::Tls;

/// The sessions of TLS 1.2 clients without tickets.
#[derive(Debug)]
pub(super) struct SessionCache {
    tls: Tls,
    sessions: Arc<dyn StoresServerSessions>,
}

/// Whether every client certificate in `session` is valid now. An unreadable session is not resumable.
pub(super) fn is_resumable(tls: &Tls, session: &[u8]) -> bool {
    let now_s = tls.0.env.host_wall_ms() / 1000;
    client_chain(session).is_some_and(|chain| {
        chain.iter().all(|der| is_valid_at(der, now_s))
            && !chain.first().is_some_and(|own| tls.is_revoked(own))
    })
}

fn is_valid_at(der: &[u8], now_s: i64) -> bool {
    parse_x509_certificate(der).is_ok_and(|(_, certificate)| {
        let validity = certificate.validity();
        (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&now_s)
    })
}

fn client_chain(mut session: &[u8]) -> Option<Vec<&[u8]>> {
    let has_name = take_number(&mut session, 1)? == 1;
    if has_name {
        take_field(&mut session, 1)?;
    }
    let _version_and_suite = take_number(&mut session, 4)?;
    let _secret = take_field(&mut session, 1)?;
    let _is_secret_extended = take_number(&mut session, 1)?;
    let has_chain = take_number(&mut session, 1)? == 1;
    let mut chain = Vec::new();
    if has_chain {
        let mut certificates = take_field(&mut session, 3)?;
        while !certificates.is_empty() {
            chain.push(take_field(&mut certificates, 3)?);
        }
    }
    Some(chain)
}

/// Takes a big-endian number of `width` bytes.
fn take_number(input: &mut &[u8], width: usize) -> Option<usize> {
    let number = input
        .split_off(..width)?
        .iter()
        .fold(0, |number, byte| number * 256 + usize::from(*byte));
    Some(number)
}

/// Takes a field that begins with a length of `width` bytes.
fn take_field<'a>(input: &mut &'a [u8], width: usize) -> Option<&'a [u8]> {
    let length = take_number(input, width)?;
    input.split_off(..length)
}

// === impl SessionCache ===

impl SessionCache {
    pub(super) fn new(tls: &Tls, sessions: Arc<dyn StoresServerSessions>) -> Self {
        Self {
            tls: tls.clone(),
            sessions,
        }
    }
}

impl StoresServerSessions for SessionCache {
    fn put(&self, id: Vec<u8>, session: Vec<u8>) -> bool {
        self.sessions.put(id, session)
    }

    fn get(&self, id: &[u8]) -> Option<Vec<u8>> {
        let session = self.sessions.get(id)?;
        is_resumable(&self.tls, &session).then_some(session)
    }

    fn take(&self, id: &[u8]) -> Option<Vec<u8>> {
        let session = self.sessions.take(id)?;
        is_resumable(&self.tls, &session).then_some(session)
    }

    fn can_cache(&self) -> bool {
        true
    }
}
