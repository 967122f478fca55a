//! The encryption of session tickets for rustls.
//!
//! ```text
//! ticket   16-byte key id, 12-byte nonce, the session under ChaCha20-Poly1305, 16-byte tag
//! ```
//!
//! The tag also covers the ticket's scope. In another scope the ticket does not decrypt, and the
//! client gets a full handshake.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey},
    digest::{Context, Digest, SHA256},
};
use rustls::{pki_types::CertificateDer, server::ProducesTickets};

use super::{
    Tls, TlsAcceptor,
    stored_session::is_resumable,
    ticket_keys::{ID_BYTES, TicketKey, TicketKeys},
};

const HEADER_BYTES: usize = ID_BYTES + NONCE_LEN;

/// The bytes of a `NewSessionTicket` message besides its ticket. TLS 1.2 needs fewer.
const MESSAGE_OVERHEAD_BYTES: usize = 49;

/// Decrypts and encrypts the tickets of one handshake.
pub(super) struct Ticketer {
    tls: Tls,
    keys: Arc<TicketKeys>,
    /// The [`trust_digest`], the rule for client certificates, and the listener's name.
    scope: Vec<u8>,
    /// The session's key. A resumed session gets its next ticket under the key of its last, so that a
    /// chain of resumptions ends with that key.
    key: Mutex<Option<Arc<TicketKey>>>,
    /// The record size that the client has asked for. A ticket holds the client's chain, and is
    /// omitted if it exceeds that size, because small devices cannot join a split message.
    record_bytes_max: Option<u16>,
    has_issued: AtomicBool,
}

/// Digests what decides whether a client's chain is accepted. That includes the release, whose rustls
/// may verify chains or encode sessions differently.
pub(super) fn trust_digest(truststore: &[CertificateDer<'_>], crls: &Digest) -> Digest {
    let mut context = Context::new(&SHA256);
    context.update(digest_of_set(truststore).as_ref());
    context.update(crls.as_ref());
    context.update(env!("CARGO_PKG_VERSION").as_bytes());
    context.finish()
}

/// Digests `items` regardless of their order and of repeats, which may differ between nodes.
pub(super) fn digest_of_set<T: AsRef<[u8]>>(items: &[T]) -> Digest {
    let mut sorted: Vec<&[u8]> = items.iter().map(T::as_ref).collect();
    sorted.sort_unstable();
    sorted.dedup();
    let mut context = Context::new(&SHA256);
    for item in sorted {
        context.update(&(item.len() as u64).to_be_bytes());
        context.update(item);
    }
    context.finish()
}

fn cipher(key: &TicketKey) -> Option<LessSafeKey> {
    let unbound = UnboundKey::new(&CHACHA20_POLY1305, key.secret.as_slice());
    unbound.ok().map(LessSafeKey::new)
}

// === impl Ticketer ===

impl Ticketer {
    pub(super) fn new(
        acceptor: &TlsAcceptor,
        trust: &Digest,
        record_bytes_max: Option<u16>,
    ) -> Self {
        let shared = &acceptor.tls.0;
        let rule = [acceptor.client_certificate as u8];
        let scope: [&[u8]; 3] = [trust.as_ref(), &rule, acceptor.listener.as_bytes()];
        Self {
            tls: acceptor.tls.clone(),
            keys: shared.ticket_keys.load_full(),
            scope: scope.concat(),
            key: Mutex::new(None),
            record_bytes_max,
            has_issued: AtomicBool::new(false),
        }
    }

    /// Whether the handshake has created a ticket.
    pub(super) fn has_issued(&self) -> bool {
        self.has_issued.load(Ordering::Relaxed)
    }

    fn session_key(&self) -> Arc<TicketKey> {
        let mut key = self.key.lock();
        Arc::clone(key.get_or_insert_with(|| self.keys.for_new_session()))
    }
}

impl ProducesTickets for Ticketer {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        self.keys.seconds_left(&self.session_key())
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        let ticket_bytes = HEADER_BYTES + plain.len() + MAX_TAG_LEN;
        if let Some(record_bytes_max) = self.record_bytes_max
            && MESSAGE_OVERHEAD_BYTES + ticket_bytes > usize::from(record_bytes_max)
        {
            return None;
        }

        let key = self.session_key();
        let mut nonce = [0; NONCE_LEN];
        self.tls.0.env.random.fill(&mut nonce);
        let mut ticket = Vec::with_capacity(ticket_bytes);
        ticket.extend_from_slice(&key.id);
        ticket.extend_from_slice(&nonce);
        ticket.extend_from_slice(plain);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let scope = Aad::from(self.scope.as_slice());
        let tag =
            cipher(&key)?.seal_in_place_separate_tag(nonce, scope, &mut ticket[HEADER_BYTES..]);
        ticket.extend_from_slice(tag.ok()?.as_ref());
        self.has_issued.store(true, Ordering::Relaxed);
        Some(ticket)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let (id, rest) = ticket.split_first_chunk::<ID_BYTES>()?;
        let (nonce, encrypted) = rest.split_first_chunk::<NONCE_LEN>()?;
        let key = self.keys.get(id)?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let scope = Aad::from(self.scope.as_slice());
        let mut plain = encrypted.to_vec();
        let opened = cipher(&key)?.open_in_place(nonce, scope, &mut plain);
        let length = opened.ok()?.len();
        plain.truncate(length);
        if !is_resumable(&self.tls, &plain) {
            return None;
        }
        // Of several tickets, rustls can resume only the last that it has decrypted.
        *self.key.lock() = Some(key);
        Some(plain)
    }
}

impl fmt::Debug for Ticketer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticketer").finish_non_exhaustive()
    }
}
