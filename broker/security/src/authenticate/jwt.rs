//! Parses and verifies a JSON Web Token (RFC 7519) in the compact form of a signature (RFC 7515).
//!
//! Keys come from the configured set only: `jwk`, `jku` and `x5u` in a header are ignored.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use ring::hmac;
use serde_json::Value;

use super::{Failure, jwks::KeySet, signature::Algorithm};

/// The maximum size of a token, which is the most that MQTT carries.
const TOKEN_BYTES_MAX: usize = 65_535;
/// The two spellings of the issuer in Google's tokens.
const GOOGLE: [&str; 2] = ["https://accounts.google.com", "accounts.google.com"];

/// The claims that a token must have.
pub(super) struct Expected {
    /// The required issuer. `None` is allowed only without a JWKS, because a secret has only one
    /// issuer.
    pub(super) issuer: Option<String>,
    /// The audiences, of which a token must name one. Empty accepts any audience.
    pub(super) audiences: Vec<String>,
    pub(super) user_claim: String,
    pub(super) clock_skew_ms: i64,
}

/// A token that is parsed but not verified.
pub(super) struct Jwt<'a> {
    header: Value,
    claims: Value,
    signed: &'a str,
    signature: Vec<u8>,
}

/// Whether a password should be treated as a token. `eyJ` is `{"` in base64, but a header with
/// white space begins differently.
pub(super) fn looks_like_token(password: &[u8]) -> bool {
    password.iter().filter(|byte| **byte == b'.').count() == 2
        && (password.starts_with(b"eyJ") || Jwt::parse(password).is_some())
}

fn object(part: &str) -> Option<Value> {
    let json = BASE64_URL_SAFE_NO_PAD.decode(part).ok()?;
    serde_json::from_slice(&json).ok().filter(Value::is_object)
}

// === impl Jwt ===

impl<'a> Jwt<'a> {
    pub(super) fn parse(token: &'a [u8]) -> Option<Self> {
        let token = std::str::from_utf8(token)
            .ok()
            .filter(|token| token.len() <= TOKEN_BYTES_MAX)?;
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        Some(Self {
            header: object(header)?,
            claims: object(claims)?,
            signed,
            signature: BASE64_URL_SAFE_NO_PAD.decode(signature).ok()?,
        })
    }

    /// The user that the token claims.
    pub(super) fn user(&self, expected: &Expected) -> Option<&str> {
        self.claims[&expected.user_claim].as_str()
    }

    /// The value of the claim `name`. Null if the claim is missing or `name` is `None`.
    pub(super) fn claim(&self, name: Option<&str>) -> &Value {
        name.map_or(&Value::Null, |name| &self.claims[name])
    }

    /// Whether the token claims to be signed with a secret.
    pub(super) fn is_hs256(&self) -> bool {
        self.header["alg"] == "HS256"
    }

    /// Verifies an HS256 signature. The secret verifies no other algorithm, and no key of a set
    /// verifies HS256.
    pub(super) fn verify_mac(&self, secret: &hmac::Key) -> Result<(), Failure> {
        if !self.is_hs256() {
            return Err(Failure::BadAlgorithm);
        }
        if self.header.get("crit").is_some() {
            return Err(Failure::Malformed);
        }
        hmac::verify(secret, self.signed.as_bytes(), &self.signature)
            .map_err(|_| Failure::BadSignature)
    }

    pub(super) fn verify_signature(&self, keys: &KeySet) -> Result<(), Failure> {
        let algorithm = self.header["alg"]
            .as_str()
            .and_then(Algorithm::from_name)
            .ok_or(Failure::BadAlgorithm)?;
        let id = self
            .header
            .get("kid")
            .map(|id| id.as_str().ok_or(Failure::Malformed));

        // No extension is understood, so none may be critical.
        if self.header.get("crit").is_some() {
            return Err(Failure::Malformed);
        }

        let mut candidates = keys.candidates(id.transpose()?).peekable();
        candidates.peek().ok_or(Failure::UnknownKey)?;
        if candidates.any(|key| key.verifies(algorithm, self.signed.as_bytes(), &self.signature)) {
            Ok(())
        } else {
            Err(Failure::BadSignature)
        }
    }

    /// Checks the claims, and returns the wall time at which the login ends. That is the token's
    /// `exp`, or the end of the allowed clock skew if only the skew admits the token.
    pub(super) fn verify_claims(&self, expected: &Expected, now_ms: i64) -> Result<i64, Failure> {
        if let Some(ours) = expected.issuer.as_deref() {
            let is_ours =
                |named: &str| named == ours || (GOOGLE.contains(&named) && GOOGLE.contains(&ours));
            if !self.claims["iss"].as_str().is_some_and(is_ours) {
                return Err(Failure::BadIssuer);
            }
        }

        let audiences = match self.claims.get("aud") {
            Some(Value::Array(audiences)) => audiences.as_slice(),
            Some(audience) => std::slice::from_ref(audience),
            // Cognito's access tokens have `client_id` instead of `aud`. Next to an `aud`, that
            // claim only names the requester of the token.
            None => std::slice::from_ref(&self.claims["client_id"]),
        };
        if !expected.audiences.is_empty()
            && !audiences
                .iter()
                .any(|named| expected.audiences.iter().any(|ours| named == ours))
        {
            return Err(Failure::BadAudience);
        }

        let skew_ms = expected.clock_skew_ms;
        if self
            .time_ms("nbf")?
            .is_some_and(|begin| begin > now_ms.saturating_add(skew_ms))
        {
            return Err(Failure::NotYetValid);
        }

        let expiry_ms = self.time_ms("exp")?.ok_or(Failure::NoExpiry)?;
        [expiry_ms, expiry_ms.saturating_add(skew_ms)]
            .into_iter()
            .find(|end| *end > now_ms)
            .ok_or(Failure::Expired)
    }

    fn time_ms(&self, claim: &str) -> Result<Option<i64>, Failure> {
        let seconds = self
            .claims
            .get(claim)
            .map(|time| time.as_f64().ok_or(Failure::Malformed));
        // The cast saturates.
        Ok(seconds
            .transpose()?
            .map(|seconds| (seconds * 1000.0) as i64))
    }
}
