//! The server's side of SCRAM (RFC 5802), sans I/O.
//!
//! ```text
//! client-first   n,[a=NAME],n=NAME,r=CLIENT_NONCE[,extensions]
//! server-first   r=CLIENT_NONCE SERVER_NONCE,s=SALT,i=ITERATIONS
//! client-final   c=GS2_HEADER,r=CLIENT_NONCE SERVER_NONCE[,extensions],p=PROOF
//! server-final   v=SIGNATURE
//! ```

use base64::prelude::{BASE64_STANDARD, Engine as _};
use zeroize::Zeroizing;

use super::{
    Failure,
    messages::{Gs2Header, decode_name},
};
use crate::users::credential::{ScramCredential, are_equal};

/// The maximum size of a client's message, which fits the longest escaped name as both user and
/// authzid.
const MESSAGE_BYTES_MAX: usize = 8192;

/// The header `n,,` in base64.
const PLAIN_HEADER: &str = "biws";

/// A parsed client-first message.
pub(super) struct ClientFirst<'a> {
    pub(super) name: String,
    pub(super) header: Gs2Header<'a>,
    /// Kafka's extension `tokenauth=true`: the name is that of a delegation token.
    pub(super) is_delegation_token: bool,
    nonce: &'a str,
    /// The message without its header.
    bare: &'a str,
}

/// An exchange that waits for the client's proof.
pub(super) struct Challenge {
    pub(super) credential: ScramCredential,
    pub(super) server_first: String,
    client_first_bare: String,
    /// The header in base64, which client-final must repeat.
    channel_binding: String,
    client_nonce: String,
    /// The client's nonce followed by the server's.
    nonce: String,
}

fn text_of(message: &[u8]) -> Option<&str> {
    std::str::from_utf8(message)
        .ok()
        .filter(|text| text.len() <= MESSAGE_BYTES_MAX)
}

/// Whether `attribute` is an optional extension. Kafka's extensions have names of several letters,
/// and `m` would be a mandatory extension.
fn is_extension(attribute: &str) -> bool {
    attribute.split_once('=').is_some_and(|(key, _)| {
        !key.is_empty() && key != "m" && key.bytes().all(|byte| byte.is_ascii_alphabetic())
    })
}

// === impl ClientFirst ===

impl<'a> ClientFirst<'a> {
    pub(super) fn parse(message: &'a [u8]) -> Option<Self> {
        let (header, bare) = Gs2Header::split(text_of(message)?)?;
        let mut attributes = bare.split(',');
        let name = decode_name(attributes.next()?.strip_prefix("n=")?)?;
        let nonce = attributes.next()?.strip_prefix("r=")?;
        let is_printable = !nonce.is_empty() && nonce.bytes().all(|byte| byte.is_ascii_graphic());
        let is_valid = is_printable && attributes.clone().all(is_extension);
        is_valid.then(|| Self {
            name,
            header,
            is_delegation_token: attributes.any(|one| one.eq_ignore_ascii_case("tokenauth=true")),
            nonce,
            bare,
        })
    }
}

// === impl Challenge ===

impl Challenge {
    /// Creates the challenge. `server_nonce` must be fresh, random and printable, and have no
    /// comma.
    pub(super) fn new(
        first: &ClientFirst<'_>,
        credential: ScramCredential,
        server_nonce: &str,
    ) -> Self {
        let nonce = format!("{}{server_nonce}", first.nonce);
        let salt = BASE64_STANDARD.encode(&credential.salt);
        Self {
            server_first: format!("r={nonce},s={salt},i={}", credential.iterations),
            credential,
            client_first_bare: first.bare.to_owned(),
            channel_binding: BASE64_STANDARD.encode(first.header.text),
            client_nonce: first.nonce.to_owned(),
            nonce,
        }
    }

    /// Checks client-final, and returns server-final.
    pub(super) fn verify(&self, message: &[u8]) -> Result<String, Failure> {
        self.verify_with(&self.credential, message)
    }

    /// Like [`Self::verify`], against another credential of the same mechanism. A client can prove
    /// that one too if it has the challenge's salt and iterations.
    pub(super) fn verify_with(
        &self,
        credential: &ScramCredential,
        message: &[u8],
    ) -> Result<String, Failure> {
        let (signed, nonce, proof) = self.parse_final(message).ok_or(Failure::Malformed)?;
        // librdkafka before 2.6.1 repeats its own nonce in front. Kafka accepts any prefix for that.
        if nonce != self.nonce && nonce.strip_prefix(&self.client_nonce) != Some(&self.nonce) {
            return Err(Failure::BadNonce);
        }
        let ScramCredential {
            mechanism,
            stored_key,
            server_key,
            ..
        } = credential;
        let transcript = format!("{},{},{signed}", self.client_first_bare, self.server_first);
        let signature = mechanism.hmac(stored_key, transcript.as_bytes());
        let client_key = proof.iter().zip(signature.as_ref()).map(|(a, b)| a ^ b);
        let client_key = Zeroizing::new(client_key.collect::<Vec<u8>>());
        if !are_equal(mechanism.hash(&client_key).as_ref(), stored_key) {
            return Err(Failure::BadPassword);
        }
        let signature = mechanism.hmac(server_key, transcript.as_bytes());
        Ok(format!("v={}", BASE64_STANDARD.encode(signature)))
    }

    /// Parses client-final into the message without the proof, the nonce, and the proof.
    fn parse_final<'a>(&self, message: &'a [u8]) -> Option<(&'a str, &'a str, Vec<u8>)> {
        let (signed, proof) = text_of(message)?.rsplit_once(",p=")?;
        let proof = BASE64_STANDARD.decode(proof).ok()?;
        let mut attributes = signed.split(',');
        let channel_binding = attributes.next()?.strip_prefix("c=")?;
        let nonce = attributes.next()?.strip_prefix("r=")?;
        // franz-go leaves its authzid out here. Kafka accepts that, and an authzid must be the user anyway.
        let is_valid = (channel_binding == self.channel_binding || channel_binding == PLAIN_HEADER)
            && proof.len() == self.credential.mechanism.key_bytes()
            && attributes.all(is_extension);
        is_valid.then_some((signed, nonce, proof))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::ScramMechanism;

    /// The example of RFC 7677, section 3.
    const FIRST: &str = "n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
    const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const NONCE: &str = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const PROOF: &str = "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";

    fn challenge(mechanism: ScramMechanism, server_nonce: &str) -> Challenge {
        let salt = BASE64_STANDARD
            .decode("W22ZaJ0SNY7soEsUEjb6gQ==")
            .expect("base64");
        let first = ClientFirst::parse(FIRST.as_bytes()).expect("well formed");
        Challenge::new(
            &first,
            ScramCredential::derive(mechanism, b"pencil", salt),
            server_nonce,
        )
    }

    /// A client-final message that begins with `signed`, with the proof of a client that knows
    /// `password`.
    pub(crate) fn prove(
        mechanism: ScramMechanism,
        password: &str,
        [client_first, server_first, signed]: [&str; 3],
    ) -> Vec<u8> {
        let field = |index: usize| &server_first.split(',').nth(index).expect("a field")[2..];
        let salt = BASE64_STANDARD.decode(field(1)).expect("base64");
        let iterations = field(2).parse().expect("a number");
        let salted = mechanism.salted_password(password.as_bytes(), &salt, iterations);
        let key = mechanism.hmac(&salted, b"Client Key");
        let transcript = format!("{},{server_first},{signed}", &client_first[3..]);
        let signature =
            mechanism.hmac(mechanism.hash(key.as_ref()).as_ref(), transcript.as_bytes());
        let proof = key
            .as_ref()
            .iter()
            .zip(signature.as_ref())
            .map(|(a, b)| a ^ b);
        let proof = BASE64_STANDARD.encode(proof.collect::<Vec<u8>>());
        format!("{signed},p={proof}").into_bytes()
    }

    #[test]
    fn a_client_may_leave_its_authzid_out_of_its_last_message() {
        let first = FIRST.replace("n,,", "n,a=user,");
        let first = ClientFirst::parse(first.as_bytes()).expect("well formed");
        let credential = challenge(ScramMechanism::Sha256, "").credential;
        let exchange = Challenge::new(&first, credential, SERVER_NONCE);
        let last = format!("c=biws,r={NONCE},p={PROOF}");
        assert!(exchange.verify(last.as_bytes()).is_ok());
    }

    #[test]
    fn the_example_of_rfc_7677_succeeds_once() {
        let exchange = challenge(ScramMechanism::Sha256, SERVER_NONCE);
        assert_eq!(
            exchange.server_first,
            format!("r={NONCE},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096")
        );
        let last = format!("c=biws,r={NONCE},p={PROOF}");
        let verified = exchange.verify(last.as_bytes());
        assert_eq!(
            verified.as_deref(),
            Ok("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")
        );
        let later = challenge(ScramMechanism::Sha256, "other");
        assert_eq!(later.verify(last.as_bytes()), Err(Failure::BadNonce));
        let patched = last.replace(SERVER_NONCE, "other");
        assert_eq!(later.verify(patched.as_bytes()), Err(Failure::BadPassword));
    }

    #[test]
    fn a_valid_proof_counts_only_over_this_nonce_and_header() {
        for mechanism in ScramMechanism::VALUES {
            let exchange = challenge(mechanism, SERVER_NONCE);
            let verify = |password, signed: &str| {
                let last = prove(mechanism, password, [FIRST, &exchange.server_first, signed]);
                exchange.verify(&last).map(drop)
            };
            for (signed, expected) in [
                (format!("c=biws,r={NONCE}"), Ok(())),
                (format!("c=biws,r={NONCE},x=1"), Ok(())),
                (format!("c=biws,r=rOprNGfwEbeRWgbNEkqO{NONCE}"), Ok(())),
                (format!("c=biws,r=x{NONCE}"), Err(Failure::BadNonce)),
                (format!("c=biws,r={NONCE}x"), Err(Failure::BadNonce)),
                (format!("c=biws,r={SERVER_NONCE}"), Err(Failure::BadNonce)),
                (format!("c=eSws,r={NONCE}"), Err(Failure::Malformed)),
                (format!("c=biws,r={NONCE},m=1"), Err(Failure::Malformed)),
            ] {
                assert_eq!(verify("pencil", &signed), expected, "{signed}");
            }
            assert_eq!(
                verify("pen", &format!("c=biws,r={NONCE}")),
                Err(Failure::BadPassword)
            );
            let empty = format!("c=biws,r={NONCE},p=");
            assert_eq!(exchange.verify(empty.as_bytes()), Err(Failure::Malformed));
        }
    }

    #[test]
    fn client_first_takes_escapes_and_extensions_but_no_channel_binding() {
        let first = ClientFirst::parse(b"y,a=a=2Cb,n=a=2Cb,r=x,tokenauth=true").expect("valid");
        assert_eq!(
            (first.name.as_str(), first.header.authzid.as_deref()),
            ("a,b", Some("a,b"))
        );
        assert!(first.is_delegation_token);
        let first = ClientFirst::parse(b"n,,n=a,r=x,tokenauth=false").expect("valid");
        assert!(!first.is_delegation_token);
        let long = format!("n,,n=a,r={}", "x".repeat(MESSAGE_BYTES_MAX));
        for message in [
            "p=tls-unique,,n=a,r=x",
            "n,,m=1,n=a,r=x",
            "n,,n=,r=x",
            "n,,n=a,r=",
            "n,,n=a,r=x y",
            "n,,n=a,r=x,",
            "n,b,n=a,r=x",
            &long,
        ] {
            assert!(
                ClientFirst::parse(message.as_bytes()).is_none(),
                "{message}"
            );
        }
    }
}
