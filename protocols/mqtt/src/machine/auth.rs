//! Checks the order of packets in enhanced authentication (4.12). The authentication method
//! interprets their data.
//!
//! ```text
//!            CONNECT                 challenge (AUTH 0x18)
//!         ────────────► Verifying ─────────────────────────► Challenged
//!                        │  ▲  ▲          AUTH 0x18              │
//!  succeed (CONNACK, or  │  │  └─────────────────────────────────┘
//!            AUTH 0x00)  ▼  │ AUTH 0x19
//!                     Authenticated
//! ```

use crate::codec::{Auth, DecodeError, ReasonCode, Utf8Str};

/// The enhanced authentication of one connection, from its CONNECT on.
#[derive(Debug)]
pub struct AuthFlow {
    method: Utf8Str,
    phase: AuthPhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AuthPhase {
    /// The server must send the next packet.
    Verifying,
    /// The client must send the next packet.
    Challenged,
    /// No exchange is in progress.
    Authenticated,
}

// === impl AuthFlow ===

impl AuthFlow {
    /// Starts the exchange for a CONNECT that names `method`. The server must answer next.
    pub fn new(method: &Utf8Str) -> Self {
        Self {
            // A slice would keep the whole CONNECT in memory.
            method: method.detached(),
            phase: AuthPhase::Verifying,
        }
    }

    /// Accepts an AUTH from the client. After success, the server must answer next.
    ///
    /// # Errors
    /// Protocol error (0x82) if the method differs from that of the CONNECT, or if the packet is
    /// out of order.
    pub fn packet(&mut self, auth: &Auth) -> Result<(), DecodeError> {
        if auth.method != self.method {
            return Err(DecodeError::protocol(
                "AUTH names another authentication method than CONNECT",
            ));
        }
        match (self.phase, auth.reason) {
            (AuthPhase::Challenged, ReasonCode::CONTINUE_AUTHENTICATION)
            | (AuthPhase::Authenticated, ReasonCode::RE_AUTHENTICATE) => {
                self.phase = AuthPhase::Verifying;
                Ok(())
            }
            (_, ReasonCode::RE_AUTHENTICATE) => Err(DecodeError::protocol(
                "re-authentication while an authentication is in progress",
            )),
            _ => Err(DecodeError::protocol("AUTH continues without a challenge")),
        }
    }

    /// The packet that asks the client for its next message.
    ///
    /// # Errors
    /// See [`Auth::new`].
    pub fn challenge(&mut self, data: &[u8]) -> Result<Auth, DecodeError> {
        self.phase = AuthPhase::Challenged;
        Auth::new(ReasonCode::CONTINUE_AUTHENTICATION, &self.method, data)
    }

    /// The packet that ends an exchange. The first exchange ends with CONNACK instead, which
    /// carries this packet's method and data.
    ///
    /// # Errors
    /// See [`Auth::new`].
    pub fn succeed(&mut self, data: &[u8]) -> Result<Auth, DecodeError> {
        self.phase = AuthPhase::Authenticated;
        Auth::new(ReasonCode::SUCCESS, &self.method, data)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::codec::{Peer, Version};

    const CONTINUE: ReasonCode = ReasonCode::CONTINUE_AUTHENTICATION;
    const AGAIN: ReasonCode = ReasonCode::RE_AUTHENTICATE;

    fn method(name: &str) -> Utf8Str {
        Utf8Str::copy_from(name).expect("a method")
    }

    fn flow_in(phase: AuthPhase) -> AuthFlow {
        let method = method("M");
        AuthFlow { method, phase }
    }

    fn auth(reason: ReasonCode, name: &str) -> Auth {
        Auth::new(reason, &method(name), b"data").expect("a packet")
    }

    #[test]
    fn only_the_packet_whose_turn_it_is_is_accepted() {
        for phase in [
            AuthPhase::Verifying,
            AuthPhase::Challenged,
            AuthPhase::Authenticated,
        ] {
            for (reason, name) in [(CONTINUE, "M"), (AGAIN, "M"), (CONTINUE, "m"), (AGAIN, "N")] {
                let is_due = matches!(
                    (phase, reason, name),
                    (AuthPhase::Challenged, CONTINUE, "M") | (AuthPhase::Authenticated, AGAIN, "M")
                );
                let result = flow_in(phase).packet(&auth(reason, name));
                assert_eq!(
                    result.map_err(|error| error.reason),
                    is_due.then_some(()).ok_or(ReasonCode::PROTOCOL_ERROR),
                    "{phase:?} {reason:?} {name}"
                );
            }
        }
    }

    #[test]
    fn every_answer_echoes_the_method() {
        let mut flow = AuthFlow::new(&method("M"));
        let (peer, mut out) = (Peer::new(Version::V5), BytesMut::new());
        let challenge = flow.challenge(b"?").expect("a challenge");
        challenge.encode(&peer, &mut out).expect("fits");
        flow.packet(&auth(CONTINUE, "M")).expect("the answer");
        let success = flow.succeed(b"!").expect("a success");
        success.encode(&peer, &mut out).expect("fits");
        flow.packet(&auth(AGAIN, "M")).expect("a new exchange");
        let expected = [
            [0xF0, 10, 0x18, 8, 0x15, 0, 1, b'M', 0x16, 0, 1, b'?'],
            [0xF0, 10, 0x00, 8, 0x15, 0, 1, b'M', 0x16, 0, 1, b'!'],
        ];
        assert_eq!(out, expected.concat());
    }

    #[test]
    fn data_that_no_property_holds_is_an_error() {
        assert!(
            flow_in(AuthPhase::Verifying)
                .challenge(&[0; 65_536])
                .is_err()
        );
    }
}
