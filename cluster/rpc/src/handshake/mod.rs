//! The handshake, in which both sides prove that they know the cluster's secret and state their
//! identities.
//!
//! ```text
//! dials     Hello      versions, lane, nonce
//! listens   Challenge  version, nonce            or Reject
//! dials     Proof      who it is, whom it wants, HMAC of all so far
//! listens   Accept     who it is, HMAC of all    or Reject
//! ```
//! The handshake is a state machine without I/O. Until the dialler's proof is verified, the
//! listener does not reveal its identity, and reads only handshake messages of at most
//! [`MESSAGE_BYTES_MAX`]. Proofs cover both nonces, so no proof is valid on another connection. The
//! two sides' proofs begin with different labels, so neither proof can be reflected. Proofs are
//! compared in constant time. Inside TLS, proofs also cover the session's [`ChannelBinding`].
//!
//! A listener with a second secret accepts a proof of either, and answers with a proof of the same.

mod message;

use hmac::{Hmac, KeyInit, Mac};
use mainstem_record::BrokerId;
use sha2::Sha256;

use message::{Bytes32, NONCE_BYTES};
pub use message::{Identity, MESSAGE_BYTES_MAX, Message, PREFIX_BYTES, Reject, rest_bytes};

use crate::{CLUSTER_ID_BYTES_MAX, HandshakeError, Lane, Secret};

/// The lowest protocol version that this build supports.
pub const VERSION_MIN: u16 = 1;
/// The highest protocol version that this build supports.
pub const VERSION_MAX: u16 = 1;

/// The label that begins the dialler's proof.
const DIALLER: &[u8] = b"mainstem peers, dialler";
/// The label that begins the listener's proof.
const LISTENER: &[u8] = b"mainstem peers, listener";
/// The label before the channel binding in a proof. No handshake message begins with these bytes.
const BINDING: &[u8] = b"tls-exporter";

/// The exporter value of a TLS session (RFC 9266), which only the session's two ends share.
pub type ChannelBinding = [u8; 32];

/// This node's inputs to a handshake.
#[derive(Debug, Clone)]
pub struct Local {
    pub identity: Identity,
    /// The cluster's secret. With `None`, every peer that also has no secret is accepted.
    pub secret: Option<Secret>,
    /// The lowest and the highest supported protocol version.
    pub versions: (u16, u16),
    /// The binding of the TLS session that carries the handshake; `None` in plain text.
    pub channel_binding: Option<ChannelBinding>,
}

/// The authenticated peer of a completed handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    pub identity: Identity,
    /// The negotiated protocol version.
    pub version: u16,
    pub lane: Lane,
}

/// The dialler's state machine.
#[derive(Debug)]
pub struct Dialler {
    local: Local,
    lane: Lane,
    expected: Option<BrokerId>,
    version: u16,
    /// All messages so far.
    transcript: Vec<u8>,
}

/// The listener's state machine.
#[derive(Debug)]
pub struct Listener {
    local: Local,
    lane: Lane,
    version: u16,
    /// All messages so far.
    transcript: Vec<u8>,
}

// === impl Local ===

impl Local {
    /// Creates the local side, with all protocol versions that this build supports.
    ///
    /// # Panics
    /// The cluster id is longer than [`CLUSTER_ID_BYTES_MAX`]. Mainstem generates cluster ids, so
    /// that is a bug.
    pub fn new(identity: Identity, secret: Option<Secret>) -> Self {
        assert!(identity.cluster_id.len() <= CLUSTER_ID_BYTES_MAX);
        Self {
            identity,
            secret,
            versions: (VERSION_MIN, VERSION_MAX),
            channel_binding: None,
        }
    }

    fn mac(&self, side: &[u8], transcript: &[u8], own: &[u8]) -> Hmac<Sha256> {
        let key = self.secret.as_ref().map_or(&[][..], Secret::bytes);
        let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
        mac.update(side);
        if let Some(binding) = &self.channel_binding {
            mac.update(BINDING);
            mac.update(binding);
        }
        mac.update(transcript);
        mac.update(own);
        mac
    }

    /// Computes the proof for a message. `empty` is that message with a zeroed proof.
    fn prove(&self, side: &[u8], transcript: &[u8], empty: &Message) -> Bytes32 {
        let own = empty.encode();
        self.mac(side, transcript, &own)
            .finalize()
            .into_bytes()
            .into()
    }

    fn verify(
        &self,
        side: &[u8],
        transcript: &[u8],
        empty: &Message,
        mac: &Bytes32,
    ) -> Result<(), HandshakeError> {
        let own = empty.encode();
        self.mac(side, transcript, &own)
            .verify_slice(mac)
            .map_err(|_| HandshakeError::Secret)
    }

    /// Checks that the peer is a different node, and not of another cluster.
    fn check_peer(&self, theirs: &Identity) -> Result<(), HandshakeError> {
        let ours = &self.identity;
        if theirs.node == ours.node {
            return Err(if theirs.directory_id == ours.directory_id {
                HandshakeError::Itself
            } else {
                HandshakeError::OwnNodeId { node: ours.node }
            });
        }
        let is_other = theirs.cluster_id != ours.cluster_id;
        if is_other && !theirs.cluster_id.is_empty() && !ours.cluster_id.is_empty() {
            return Err(HandshakeError::Cluster {
                ours: ours.cluster_id.clone(),
                theirs: theirs.cluster_id.clone(),
            });
        }
        Ok(())
    }
}

// === impl Dialler ===

impl Dialler {
    /// Starts a handshake, and returns the dialler with the Hello message. `nonce` must be fresh
    /// randomness.
    pub fn start(
        local: Local,
        lane: Lane,
        expected: Option<BrokerId>,
        nonce: [u8; NONCE_BYTES],
    ) -> (Self, Vec<u8>) {
        let (min, max) = local.versions;
        let hello = Message::Hello {
            min,
            max,
            lane,
            nonce,
        }
        .encode();
        let this = Self {
            local,
            lane,
            expected,
            version: 0,
            transcript: hello.clone(),
        };
        (this, hello)
    }

    /// Handles the Challenge message, and returns the Proof message.
    ///
    /// # Errors
    /// The message is malformed, the listener rejects the connection, or there is no common
    /// version.
    pub fn challenge(&mut self, bytes: &[u8]) -> Result<Vec<u8>, HandshakeError> {
        let version = match Message::decode(bytes)? {
            Message::Challenge { version, .. } => version,
            Message::Reject(reject) => return Err(self.refused(&reject)),
            _ => return Err(HandshakeError::Malformed("unexpected message type")),
        };
        let (min, max) = self.local.versions;
        if !(min..=max).contains(&version) {
            return Err(no_common(self.local.versions, (version, version)));
        }
        self.version = version;
        self.transcript.extend_from_slice(bytes);
        let proof = |mac| Message::Proof {
            identity: self.local.identity.clone(),
            expected: self.expected,
            mac,
        };
        let empty = proof([0; NONCE_BYTES]);
        let mac = self.local.prove(DIALLER, &self.transcript, &empty);
        let proof = proof(mac).encode();
        self.transcript.extend_from_slice(&proof);
        Ok(proof)
    }

    /// Handles the Accept message, and returns the authenticated peer.
    ///
    /// # Errors
    /// The message is malformed, the listener rejects the connection or does not know the secret,
    /// or the listener is not the expected node of this cluster.
    pub fn accepted(&self, bytes: &[u8]) -> Result<Remote, HandshakeError> {
        let (identity, mac) = match Message::decode(bytes)? {
            Message::Accept { identity, mac } => (identity, mac),
            Message::Reject(reject) => return Err(self.refused(&reject)),
            _ => return Err(HandshakeError::Malformed("unexpected message type")),
        };

        let empty = Message::Accept {
            identity: identity.clone(),
            mac: [0; NONCE_BYTES],
        };
        self.local
            .verify(LISTENER, &self.transcript, &empty, &mac)?;

        self.local.check_peer(&identity)?;
        if let Some(expected) = self.expected.filter(|node| *node != identity.node) {
            return Err(HandshakeError::WrongNode {
                expected,
                found: identity.node,
            });
        }

        Ok(Remote {
            identity,
            version: self.version,
            lane: self.lane,
        })
    }

    /// Converts the listener's Reject message to an error from the dialler's point of view.
    fn refused(&self, reject: &Reject) -> HandshakeError {
        let node = BrokerId(reject.node);
        match reject.reason {
            1 => no_common(self.local.versions, (reject.min, reject.max)),
            2 => HandshakeError::Secret,
            3 => HandshakeError::Cluster {
                ours: self.local.identity.cluster_id.clone(),
                theirs: reject.cluster_id.clone(),
            },
            4 => HandshakeError::Itself,
            5 => HandshakeError::OwnNodeId { node },
            6 => HandshakeError::Duplicate { node },
            7 => HandshakeError::WrongNode {
                expected: self.expected.unwrap_or(BrokerId(-1)),
                found: node,
            },
            8 => HandshakeError::TooMany,
            9 => HandshakeError::Malformed("the peer could not parse this node's message"),
            10 => HandshakeError::TimedOut,
            11 => HandshakeError::PeerRequiresTls,
            other => HandshakeError::Other(other),
        }
    }
}

// === impl Listener ===

impl Listener {
    /// Handles the Hello message, and returns the listener with the Challenge message. `nonce` must
    /// be fresh randomness.
    ///
    /// # Errors
    /// The message is malformed, or there is no common version.
    pub fn hello(
        local: Local,
        bytes: &[u8],
        nonce: [u8; NONCE_BYTES],
    ) -> Result<(Self, Vec<u8>), HandshakeError> {
        let Message::Hello { min, max, lane, .. } = Message::decode(bytes)? else {
            return Err(HandshakeError::Malformed("unexpected message type"));
        };
        let (ours_min, ours_max) = local.versions;
        let version = ours_max.min(max);
        if version < ours_min.max(min) {
            return Err(no_common(local.versions, (min, max)));
        }
        let challenge = Message::Challenge { version, nonce }.encode();
        let mut transcript = bytes.to_vec();
        transcript.extend_from_slice(&challenge);
        let this = Self {
            local,
            lane,
            version,
            transcript,
        };
        Ok((this, challenge))
    }

    /// Handles the Proof message, and returns the authenticated peer.
    ///
    /// # Errors
    /// The message is malformed, or the dialler does not know the secret, has this node's id,
    /// belongs to another cluster or expects another node.
    pub fn proof(&mut self, bytes: &[u8]) -> Result<Remote, HandshakeError> {
        let Message::Proof {
            identity,
            expected,
            mac,
        } = Message::decode(bytes)?
        else {
            return Err(HandshakeError::Malformed("unexpected message type"));
        };

        let empty = Message::Proof {
            identity: identity.clone(),
            expected,
            mac: [0; NONCE_BYTES],
        };
        if let Err(error) = self.local.verify(DIALLER, &self.transcript, &empty, &mac) {
            // The second secret takes the place of the first, also for the Accept message.
            let second = self.local.secret.as_ref().and_then(Secret::second);
            self.local.secret = Some(second.ok_or(error)?);
            self.local.verify(DIALLER, &self.transcript, &empty, &mac)?;
        }
        self.transcript.extend_from_slice(bytes);

        self.local.check_peer(&identity)?;
        let found = self.local.identity.node;
        if let Some(expected) = expected.filter(|node| *node != found) {
            return Err(HandshakeError::WrongNode { expected, found });
        }

        Ok(Remote {
            identity,
            version: self.version,
            lane: self.lane,
        })
    }

    /// Returns the Accept message, which ends the handshake.
    pub fn accept(&self) -> Vec<u8> {
        let accept = |mac| Message::Accept {
            identity: self.local.identity.clone(),
            mac,
        };
        let empty = accept([0; NONCE_BYTES]);
        let mac = self.local.prove(LISTENER, &self.transcript, &empty);
        accept(mac).encode()
    }
}

fn no_common(ours: (u16, u16), theirs: (u16, u16)) -> HandshakeError {
    HandshakeError::Version {
        ours_min: ours.0,
        ours_max: ours.1,
        theirs_min: theirs.0,
        theirs_max: theirs.1,
    }
}

/// Encodes the Reject message that reports `error` to the dialler.
pub fn reject(error: &HandshakeError) -> Vec<u8> {
    let mut reject = Reject::default();
    reject.reason = match error {
        HandshakeError::Version {
            ours_min, ours_max, ..
        } => {
            (reject.min, reject.max) = (*ours_min, *ours_max);
            1
        }
        HandshakeError::Secret => 2,
        HandshakeError::Cluster { ours, .. } => {
            reject.cluster_id.clone_from(ours);
            3
        }
        HandshakeError::Itself => 4,
        HandshakeError::OwnNodeId { node } => {
            reject.node = node.0;
            5
        }
        HandshakeError::Duplicate { node } => {
            reject.node = node.0;
            6
        }
        HandshakeError::WrongNode { found, .. } => {
            reject.node = found.0;
            7
        }
        HandshakeError::TooMany => 8,
        // To a node without TLS a ClientHello is malformed, in every release.
        HandshakeError::Malformed(_) | HandshakeError::TlsOff | HandshakeError::Tls(_) => 9,
        HandshakeError::TimedOut | HandshakeError::Ended => 10,
        HandshakeError::PeerWithoutTls | HandshakeError::PeerRequiresTls => 11,
        HandshakeError::Other(reason) => *reason,
    };
    Message::Reject(reject).encode()
}
