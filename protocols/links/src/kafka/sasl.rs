//! The client's side of SASL: PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628).

use std::num::NonZeroU32;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use kafka_protocol::{
    ResponseError,
    messages::{SaslAuthenticateRequest, SaslHandshakeRequest},
    protocol::StrBytes,
};
use ring::{hmac, pbkdf2};

use super::{accepted, connection::Connection, quoted};
use crate::{
    failure::{Failure, plain},
    remote::Remote,
    spec::OAUTHBEARER,
};

/// The accepted iteration counts. Fewer would make the proof cheap to crack, and more would occupy
/// a thread.
const ITERATIONS: std::ops::RangeInclusive<u32> = 4096..=100_000;
const MESSAGE_BYTES_MAX: usize = 8192;

/// A SCRAM exchange that waits for the server's first message.
pub(super) struct Scram {
    hmac: hmac::Algorithm,
    pbkdf2: pbkdf2::Algorithm,
    nonce: String,
    first_bare: String,
}

/// The server's first message, checked.
pub(super) struct Challenge {
    message: String,
    nonce: String,
    salt: Vec<u8>,
    iterations: NonZeroU32,
}

/// The client's last message, and the signature with which the server must answer.
struct Proof {
    message: String,
    signature: String,
}

/// Logs in with the link's mechanism. Does nothing for a link without a user or a token.
pub(super) async fn log_in(remote: &Remote, connection: &mut Connection) -> Result<(), Failure> {
    if remote.spec.sasl_mechanism.as_deref() == Some(OAUTHBEARER) {
        return present_token(remote, connection).await;
    }
    let Some(user) = &remote.spec.user else {
        return Ok(());
    };

    let password = remote.password().await?.unwrap_or_default();
    let mechanism = remote.spec.sasl_mechanism.as_deref().unwrap_or("PLAIN");
    handshake(connection, mechanism).await?;

    let nonce = BASE64_STANDARD.encode(remote.env.random_uuid());
    let Some(scram) = Scram::new(mechanism, user, nonce) else {
        let message = [&b""[..], user.as_bytes(), &password].join(&0);
        return authenticate(connection, message).await.map(drop);
    };

    let first = authenticate(connection, format!("n,,{}", scram.first_bare).into()).await?;
    let failed = |address: &str, why| Failure::blocked(plain!("login at {address} failed: {why}"));
    let challenge = scram
        .challenge(&first)
        .ok_or_else(|| failed(&connection.address, "invalid SCRAM challenge"))?;

    let prove = move || scram.prove(&challenge, &password);
    let proof = remote
        .env
        .blocking("link login", prove)
        .await
        .ok_or_else(|| Failure::retry("the node is stopping"))?;
    let last = authenticate(connection, proof.message.into()).await?;
    if last.split(|byte| *byte == b',').next() == Some(proof.signature.as_bytes()) {
        Ok(())
    } else {
        Err(failed(
            &connection.address,
            "the broker does not know the password",
        ))
    }
}

async fn present_token(remote: &Remote, connection: &mut Connection) -> Result<(), Failure> {
    let token = remote.password().await?.unwrap_or_default();
    handshake(connection, OAUTHBEARER).await?;
    let identity = remote
        .spec
        .user
        .as_deref()
        .map(|user| format!("a={}", sasl_name(user)))
        .unwrap_or_default();
    let head = format!("n,{identity},\x01auth=Bearer ");
    let mut message = [head.as_bytes(), &token, b"\x01"].concat();
    for extension in &remote.spec.sasl_extension {
        message.extend(extension.bytes().chain([1]));
    }
    message.push(1);
    let answer = authenticate(connection, message).await?;
    if answer.is_empty() {
        return Ok(());
    }
    // The answer may repeat the token, and so is not shown.
    let address = &connection.address;
    Err(Failure::blocked(plain!(
        "login at {address} failed: the broker rejects the token"
    )))
}

fn sasl_name(user: &str) -> String {
    user.replace('=', "=3D").replace(',', "=2C")
}

async fn handshake(connection: &mut Connection, mechanism: &str) -> Result<(), Failure> {
    let name = StrBytes::from_string(mechanism.to_owned());
    let request = SaslHandshakeRequest::default().with_mechanism(name);
    let response = connection.call(&request).await?;
    let what = format!("login at {} failed", connection.address);
    let why = match ResponseError::try_from_code(response.error_code) {
        Some(ResponseError::IllegalSaslState) => "the listener does not use SASL".to_owned(),
        Some(ResponseError::UnsupportedSaslMechanism) => {
            let offered: Vec<_> = response.mechanisms.iter().map(StrBytes::as_str).collect();
            let offered = quoted(&offered.join(", "));
            format!("the listener has no {mechanism}; set --sasl-mechanism to one of: {offered}")
        }
        _ => return accepted(&what, response.error_code, None),
    };
    Err(Failure::blocked(plain!("{what}: {why}")))
}

async fn authenticate(connection: &mut Connection, message: Vec<u8>) -> Result<Bytes, Failure> {
    let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
    let response = connection.call(&request).await?;
    let what = format!("login at {} failed", connection.address);
    // The broker's message may repeat the credentials, and so is left out.
    accepted(&what, response.error_code, None)?;
    Ok(response.auth_bytes)
}

// === impl Scram ===

impl Scram {
    /// Starts an exchange. Returns `None` if `mechanism` is not a SCRAM mechanism.
    pub(super) fn new(mechanism: &str, user: &str, nonce: String) -> Option<Self> {
        let (hmac, pbkdf2) = match mechanism {
            "SCRAM-SHA-256" => (hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256),
            "SCRAM-SHA-512" => (hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512),
            _ => return None,
        };
        let user = sasl_name(user);
        Some(Self {
            hmac,
            pbkdf2,
            first_bare: format!("n={user},r={nonce}"),
            nonce,
        })
    }

    pub(super) fn challenge(&self, message: &[u8]) -> Option<Challenge> {
        let message = std::str::from_utf8(message)
            .ok()
            .filter(|text| text.len() <= MESSAGE_BYTES_MAX)?;
        let mut attributes = message.split(',');
        let nonce = attributes.next()?.strip_prefix("r=")?;
        let salt = attributes.next()?.strip_prefix("s=")?;
        let iterations = attributes.next()?.strip_prefix("i=")?.parse().ok()?;
        if nonce.strip_prefix(&self.nonce)?.is_empty() || !ITERATIONS.contains(&iterations) {
            return None;
        }

        Some(Challenge {
            message: message.to_owned(),
            nonce: nonce.to_owned(),
            salt: BASE64_STANDARD.decode(salt).ok()?,
            iterations: NonZeroU32::new(iterations)?,
        })
    }

    /// Computes the client's proof, which is slow. As in Kafka, the password is not normalised.
    fn prove(&self, challenge: &Challenge, password: &[u8]) -> Proof {
        let digest = self.hmac.digest_algorithm();
        let sign = |key: &[u8], bytes: &[u8]| hmac::sign(&hmac::Key::new(self.hmac, key), bytes);
        let mut salted = vec![0; digest.output_len()];
        let iterations = challenge.iterations;
        let salt = &challenge.salt;
        pbkdf2::derive(self.pbkdf2, iterations, salt, password, &mut salted);
        let unproven = format!("c=biws,r={}", challenge.nonce);
        let signed = format!("{},{},{unproven}", self.first_bare, challenge.message);
        let client_key = sign(&salted, b"Client Key");
        let stored_key = ring::digest::digest(digest, client_key.as_ref());
        let signature = sign(stored_key.as_ref(), signed.as_bytes());
        let pairs = client_key.as_ref().iter().zip(signature.as_ref());
        let proof: Vec<u8> = pairs.map(|(key, signature)| key ^ signature).collect();
        let expected = sign(sign(&salted, b"Server Key").as_ref(), signed.as_bytes());
        Proof {
            message: format!("{unproven},p={}", BASE64_STANDARD.encode(proof)),
            signature: format!("v={}", BASE64_STANDARD.encode(expected)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str =
        "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";

    fn scram() -> Scram {
        Scram::new("SCRAM-SHA-256", "user", "rOprNGfwEbeRWgbNEkqO".to_owned()).unwrap()
    }

    #[test]
    fn the_example_of_rfc_7677_gives_its_proof_and_signature() {
        let proof = scram().prove(&scram().challenge(FIRST.as_bytes()).unwrap(), b"pencil");
        let expected = ",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
        assert!(proof.message.ends_with(expected), "{}", proof.message);
        let expected = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";
        assert_eq!(proof.signature, expected);
    }

    #[test]
    fn a_challenge_with_another_nonce_or_extreme_iterations_is_rejected() {
        for (from, to) in [("r=r", "r=x"), ("4096", "1"), ("4096", "4000000000")] {
            let message = FIRST.replace(from, to);
            assert!(scram().challenge(message.as_bytes()).is_none(), "{message}");
        }
    }
}
