//! The private parsers of this module and of the users, for `tests/fuzz`. Each function takes
//! arbitrary bytes, panics if an invariant breaks, and returns the outcome as a label.

use mainstem_broker_core::LoginRights;
use mainstem_config::ResponseMode;

use super::{
    Failure,
    jwks::KeySet,
    jwt::{Expected, Jwt},
    messages::{Bearer, Plain},
    scram::{Challenge, ClientFirst},
    service::Answer,
};
use crate::{
    ScramMechanism,
    users::{credential::ScramCredential, record::Record},
};

/// Feeds both client messages to a SCRAM exchange whose server nonce is `server`. No proof may
/// pass.
pub fn scram(first: &[u8], last: &[u8]) -> &'static str {
    let Some(first) = ClientFirst::parse(first) else {
        return "malformed client-first";
    };
    assert!(!first.name.is_empty());
    let credential = ScramCredential::from_salted(ScramMechanism::Sha256, 4096, vec![1], b"secret");
    let challenge = Challenge::new(&first, credential, "server");
    assert_eq!(challenge.server_first.split(',').count(), 3);
    let failure = challenge.verify(last).expect_err("no input knows the key");
    match (first.is_delegation_token, first.header.authzid) {
        (true, _) => "delegation token",
        (_, Some(_)) => "authzid",
        _ => failure.label(),
    }
}

/// Parses the first message of PLAIN or of OAUTHBEARER.
pub fn sasl_message(message: &[u8]) -> &'static str {
    if let Some(plain) = Plain::parse(message) {
        let authzid = plain.authzid.unwrap_or_default().as_bytes();
        assert_eq!(
            [authzid, plain.name.as_bytes(), plain.password].join(&0),
            message
        );
        return plain.authzid.map_or("plain", |_| "plain with authzid");
    }
    let Some(bearer) = Bearer::parse(message) else {
        return "malformed";
    };
    assert!(!bearer.token.contains('\x01'));
    bearer.authzid.map_or("bearer", |_| "bearer with authzid")
}

/// Checks a token against a key set that has not signed it. Returns the outcomes of the signature
/// check and of the claims check, for the issuer `i` and the audience `a` at second 1,000.
pub fn token(key_set: &[u8], token: &[u8]) -> Result<[&'static str; 2], String> {
    let keys = KeySet::parse(key_set).map_err(|error| error.to_string())?;
    let token = Jwt::parse(token).ok_or("malformed token")?;
    let expected = Expected {
        issuer: Some("i".to_owned()),
        audiences: vec!["a".to_owned()],
        user_claim: "sub".to_owned(),
        clock_skew_ms: 30_000,
    };
    let signature = token
        .verify_signature(&keys)
        .expect_err("no input is signed");
    if let Some(problem) = keys.problem() {
        return Err(problem.to_string());
    }
    let claims = token.verify_claims(&expected, 1_000_000);
    assert!(claims.ok().is_none_or(|end_ms| end_ms > 1_000_000));
    let user = token.user(&expected).map_or("no user", |_| "valid");
    Ok([
        signature.label(),
        claims.map_or_else(Failure::label, |_| user),
    ])
}

/// Parses the body of a login service's response with status 200. Asserts that only the word
/// `allow` admits, and that the rights survive being stored and compile for any names.
pub fn login_answer(body: &[u8]) -> Result<&'static str, String> {
    let answer = Answer::parse(ResponseMode::Emqx, 200, body);
    let Answer::Allow { rights, .. } = answer.map_err(|error| error.to_string())? else {
        return Ok("deny");
    };

    let is_escaped = body.contains(&b'\\') || body.contains(&b'%');
    assert!(is_escaped || body.windows(5).any(|word| word == b"allow"));

    let Some(rights) = rights else {
        return Ok("allow");
    };
    assert_eq!(
        LoginRights::decode(&rights.encode()).as_ref(),
        Some(&*rights)
    );
    crate::authorize::check_compiled(&rights);

    Ok(
        match (rights.allows_all, rights.denies_rest, rights.rules.len()) {
            (true, ..) => "superuser",
            (_, true, _) => "older list",
            (_, _, 0) => "roles",
            _ => "list",
        },
    )
}

/// Decodes the value of a user's record, and returns the numbers of credentials and roles.
pub fn user_record(value: &[u8]) -> Option<(usize, usize)> {
    let record = Record::decode(value)?;
    assert!(Record::decode(&record.encode()).as_ref() == Some(&record));
    let credentials = &record.credentials;
    let count =
        credentials.scram.len() + credentials.fast.iter().len() + credentials.imported.iter().len();
    Some((count, record.roles.len()))
}
