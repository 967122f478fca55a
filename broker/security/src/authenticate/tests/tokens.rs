//! Tokens and key sets. `tests/clients` signs with every algorithm, by another library.

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use mainstem_config::Config;
use mainstem_env::Env;
use parking_lot::Mutex;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

use super::{
    super::{
        jwks::{KeySet, KeySetError},
        jwt::Expected,
    },
    *,
};

const NOW_S: i64 = 1_000_000;

/// An issuer's key with the id `kN`.
struct Signer(u8);

impl Signer {
    fn pair(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[self.0; 32]).expect("a key")
    }

    fn public(&self) -> Value {
        let x = BASE64_URL_SAFE_NO_PAD.encode(self.pair().public_key());
        json!({"kty": "OKP", "crv": "Ed25519", "kid": format!("k{}", self.0), "x": x})
    }

    /// A token of the user `a`; the members of `header` and `claims` override the usual ones.
    fn token(&self, header: Value, claims: Value) -> String {
        let usual_header = json!({"alg": "EdDSA", "kid": format!("k{}", self.0)});
        let usual_claims = json!({"iss": "i", "aud": "m", "sub": "a", "exp": 4e9});
        let parts = [with(usual_header, header), with(usual_claims, claims)];
        let signed = parts
            .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        let signature = BASE64_URL_SAFE_NO_PAD.encode(self.pair().sign(signed.as_bytes()));
        format!("{signed}.{signature}")
    }
}

/// A null member removes.
fn with(mut object: Value, changes: Value) -> Value {
    let members = object.as_object_mut().expect("an object");
    members.extend(changes.as_object().cloned().unwrap_or_default());
    members.retain(|_, value| !value.is_null());
    object
}

fn key_set(keys: &[Value]) -> Result<KeySet, KeySetError> {
    KeySet::parse(json!({"keys": keys}).to_string().as_bytes())
}

fn verify(token: &str) -> Result<i64, Failure> {
    let expected = Expected {
        issuer: Some("i".to_owned()),
        audiences: vec!["other".to_owned(), "m".to_owned()],
        user_claim: "sub".to_owned(),
        clock_skew_ms: 30_000,
    };
    let token = Jwt::parse(token.as_bytes()).ok_or(Failure::Malformed)?;
    token.verify_signature(&key_set(&[Signer(0).public(), Signer(1).public()]).expect("usable"))?;
    Ok(token.verify_claims(&expected, NOW_S * 1000)? / 1000)
}

#[test]
fn the_example_of_rfc_7515_verifies() {
    // Appendix A.3.
    let key = json!({
        "kty": "EC",
        "crv": "P-256",
        "x": "f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU",
        "y": "x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0",
    });
    let token = "eyJhbGciOiJFUzI1NiJ9.\
        eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ.\
        DtEhU3ljbEg8L38VWAfUAqOyKAM6-Xx-F4GawxaepmXFCgfTjDxw5djxLa8ISlSApmWQxfKTUJqPP3-Kg6NU1Q";
    let keys = key_set(&[key]).expect("usable");
    let verify = |token: &str| {
        Jwt::parse(token.as_bytes())
            .expect("a token")
            .verify_signature(&keys)
    };
    assert!(looks_like_token(token.as_bytes()));
    assert_eq!(verify(token), Ok(()));
    assert_eq!(
        verify(&token.replace("DtEh", "DtEi")),
        Err(Failure::BadSignature)
    );
}

#[test]
fn a_forged_header_or_signature_fails() {
    for (signer, header, expected) in [
        (1, json!({"kid": null}), Ok(())),
        (1, json!({"alg": "Ed25519"}), Ok(())),
        (1, json!({"alg": "none"}), Err(Failure::BadAlgorithm)),
        (1, json!({"alg": "HS256"}), Err(Failure::BadAlgorithm)),
        (1, json!({"alg": null}), Err(Failure::BadAlgorithm)),
        (1, json!({"alg": "ES256"}), Err(Failure::BadSignature)),
        (1, json!({"kid": "k0"}), Err(Failure::BadSignature)),
        (1, json!({"kid": 1}), Err(Failure::Malformed)),
        (1, json!({"crit": ["b64"]}), Err(Failure::Malformed)),
        (2, json!({}), Err(Failure::UnknownKey)),
        (
            2,
            json!({"kid": null, "jwk": Signer(2).public()}),
            Err(Failure::BadSignature),
        ),
    ] {
        let token = Signer(signer).token(header.clone(), json!({}));
        assert_eq!(verify(&token).map(drop), expected, "{header}");
    }
    let token = Signer(1).token(json!({}), json!({}));
    let (signed, _) = token.rsplit_once('.').expect("three parts");
    assert_eq!(verify(&format!("{signed}.")), Err(Failure::BadSignature));
    assert_eq!(verify(signed), Err(Failure::Malformed));
    assert_eq!(verify(&format!("{token}.")), Err(Failure::Malformed));
}

#[test]
fn claims_are_checked_with_the_clock_skew() {
    for (claims, expected) in [
        (json!({"exp": NOW_S + 1, "aud": ["x", "m"]}), Ok(NOW_S + 1)),
        (json!({"exp": NOW_S - 29, "nbf": NOW_S + 30}), Ok(NOW_S + 1)),
        (json!({"exp": 1e300}), Ok(i64::MAX / 1000)),
        (json!({"exp": NOW_S - 30}), Err(Failure::Expired)),
        (json!({"exp": null}), Err(Failure::NoExpiry)),
        (json!({"exp": "4000000000"}), Err(Failure::Malformed)),
        (json!({"nbf": NOW_S + 31}), Err(Failure::NotYetValid)),
        (json!({"iss": "I"}), Err(Failure::BadIssuer)),
        (json!({"iss": null}), Err(Failure::BadIssuer)),
        (json!({"aud": "mm"}), Err(Failure::BadAudience)),
        (json!({"aud": []}), Err(Failure::BadAudience)),
        (json!({"aud": null}), Err(Failure::BadAudience)),
        (json!({"aud": null, "client_id": "m"}), Ok(4_000_000_000)),
        (
            json!({"aud": null, "client_id": "x"}),
            Err(Failure::BadAudience),
        ),
        (
            json!({"aud": null, "client_id": ["m"]}),
            Err(Failure::BadAudience),
        ),
        (json!({"aud": null, "azp": "m"}), Err(Failure::BadAudience)),
        (
            json!({"aud": "x", "client_id": "m"}),
            Err(Failure::BadAudience),
        ),
        (
            json!({"aud": [], "client_id": "m"}),
            Err(Failure::BadAudience),
        ),
    ] {
        assert_eq!(
            verify(&Signer(1).token(json!({}), claims.clone())),
            expected,
            "{claims}"
        );
    }
}

#[test]
fn only_google_has_two_names() {
    let (long, short) = ("https://accounts.google.com", "accounts.google.com");
    for (ours, named, is_valid) in [
        (long, short, true),
        (short, long, true),
        (long, "i", false),
        ("i", short, false),
        ("https://i", "i", false),
    ] {
        let expected = Expected {
            issuer: Some(ours.to_owned()),
            audiences: vec!["m".to_owned()],
            user_claim: "sub".to_owned(),
            clock_skew_ms: 0,
        };
        let token = Signer(1).token(json!({}), json!({"iss": named}));
        let token = Jwt::parse(token.as_bytes()).expect("a token");
        assert_eq!(
            token.verify_claims(&expected, 0).is_ok(),
            is_valid,
            "{ours} {named}"
        );
    }
}

#[test]
fn a_header_with_white_space_is_a_token_and_a_password_with_dots_is_not() {
    let parts =
        [r#"{ "alg": "RS256" }"#, "{}", "s"].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
    assert!(looks_like_token(parts.join(".").as_bytes()));
    assert!(!looks_like_token(b"correct.horse.battery"));
}

#[test]
fn foreign_keys_are_skipped_and_unusable_ones_are_also_named() {
    let changed = |changes| with(Signer(1).public(), changes);
    let foreign = [
        changed(json!({"use": "enc"})),
        changed(json!({"key_ops": ["encrypt"]})),
        changed(json!({"alg": "RSA-OAEP"})),
        changed(json!({"crv": "Ed448"})),
        json!({"kty": "oct", "k": "c2VjcmV0"}),
    ];
    let keys = key_set(&foreign).expect("a set");
    assert_eq!((keys.count(), keys.problem().is_some()), (0, true));
    let keys = key_set(&[&foreign[..], &[Signer(2).public()]].concat()).expect("a set");
    assert_eq!((keys.count(), keys.problem()), (1, None));
    for unusable in [
        changed(json!({"x": "AQAB"})),
        changed(json!({"x": "!"})),
        json!({"kty": "RSA", "n": BASE64_URL_SAFE_NO_PAD.encode([0xff; 128]), "e": "AQAB"}),
        json!({"kty": "EC", "crv": "P-521", "x": "AQAB", "y": "AQAB"}),
        json!(1),
    ] {
        let keys = key_set(&[Signer(2).public(), unusable, Signer(3).public()]).expect("a set");
        let problem = keys.problem().expect("a problem").to_string();
        assert!(problem.starts_with("key 2: "), "{problem}");
        assert_eq!(keys.count(), 2);
    }
    for document in ["", "[]", "{}", "<html>"] {
        assert!(KeySet::parse(document.as_bytes()).is_err(), "{document}");
    }
}

#[test]
fn a_key_may_lack_an_id_and_be_in_plain_base64() {
    for signer in (0..8).map(Signer) {
        let x = BASE64_STANDARD.encode(signer.pair().public_key());
        let keys = key_set(&[with(signer.public(), json!({"kid": null, "x": x}))]).expect("a set");
        let token = signer.token(json!({}), json!({}));
        let token = Jwt::parse(token.as_bytes()).expect("a token");
        assert_eq!(token.verify_signature(&keys), Ok(()));
    }
}

/// What a key set's server answers, and how often it has.
type Served = Arc<Mutex<(String, usize)>>;

async fn start_with_keys() -> (Authenticator, Users, Served) {
    start_with(json!({"keys": [Signer(1).public()]}).to_string()).await
}

async fn start_with(document: String) -> (Authenticator, Users, Served) {
    let served = Served::new(Mutex::new((document, 0)));
    let server = served.clone();
    let get: HttpsGet = Arc::new(move |_| {
        let mut server = server.lock();
        server.1 += 1;
        Box::pin(std::future::ready(Ok(Bytes::from(server.0.clone()))))
    });
    let mut config = Config::default().security;
    config.jwks_url = Some("https://issuer.invalid/keys".to_owned());
    config.token_issuer = Some("i".to_owned());
    config.token_audiences = vec!["m".to_owned()];
    let tokens = Tokens::load(&Env::real(), &config, get)
        .await
        .expect("loaded");
    let (logins, users) = start(tokens).await;
    (logins, users, served)
}

async fn present(logins: &Authenticator, signer: u8) -> Result<(), LoginError> {
    let token = Signer(signer).token(json!({}), json!({}));
    logins.token(&caller(), token.as_bytes()).await.map(drop)
}

#[tokio::test]
async fn unknown_key_ids_cause_one_reload_and_only_a_set_replaces_the_keys() {
    for (document, valid) in [
        (json!({"keys": [Signer(2).public()]}), Some(2)),
        (json!({"keys": []}), None),
        (json!({"error": "busy"}), Some(1)),
    ] {
        let (logins, _, served) = start_with_keys().await;
        assert_eq!(present(&logins, 1).await, Ok(()));
        served.lock().0 = document.to_string();
        for signer in [2, 3, 1] {
            assert_eq!(
                present(&logins, signer).await.is_ok(),
                Some(signer) == valid
            );
        }
        assert_eq!(served.lock().1, 2);
    }
}

#[tokio::test]
async fn a_new_key_with_the_old_id_works_at_once() {
    let (logins, _, served) = start_with_keys().await;
    assert_eq!(present(&logins, 1).await, Ok(()));
    served.lock().0 = json!({"keys": [with(Signer(2).public(), json!({"kid": "k1"}))]}).to_string();
    let token = Signer(2).token(json!({"kid": "k1"}), json!({}));
    assert!(logins.token(&caller(), token.as_bytes()).await.is_ok());
    assert_eq!(present(&logins, 1).await, Err(DENIED));
}

#[tokio::test]
async fn without_keys_passwords_work_and_tokens_are_told_to_retry() {
    let (logins, _, _) = start_with("<html>".to_owned()).await;
    assert!(log_in(&logins, "admin", "root").await.is_ok());
    assert_eq!(present(&logins, 1).await, Err(LoginError::Busy));
}

#[tokio::test]
async fn a_token_logs_in_only_its_own_legal_user() {
    let ((logins, users, _), caller) = (start_with_keys().await, caller());
    users
        .add(&caller, "a", NewPassword::None, Vec::new())
        .await
        .expect("added");
    let token = Signer(1).token(json!({}), json!({}));
    let login = logins
        .password(&caller, None, token.as_bytes())
        .await
        .expect("valid");
    assert_eq!(
        (login.user_id, login.expires_at_ms),
        (users.id_of("a"), Some(4_000_000_000_000))
    );
    assert_eq!(log_in(&logins, "a", &token).await.as_ref(), Ok(&login));
    assert_eq!(log_in(&logins, "b", &token).await, Err(DENIED));
    for user in [json!("admin"), json!("ANONYMOUS"), json!("*"), json!(7)] {
        let token = Signer(1).token(json!({}), json!({"sub": user}));
        assert_eq!(logins.token(&caller, token.as_bytes()).await, Err(DENIED));
    }

    let message = |authzid: &str| format!("n,{authzid},\x01auth=Bearer {token}\x01\x01");
    let mut exchange = logins.sasl(&caller, SaslMechanism::OauthBearer);
    assert_eq!(
        login_in(exchange.step(message("a=a").as_bytes()).await),
        Ok(login)
    );
    let mut exchange = logins.sasl(&caller, SaslMechanism::OauthBearer);
    let step = exchange.step(message("a=b").as_bytes()).await;
    assert!(matches!(step, Ok(SaslStep::Challenge(error)) if error.starts_with(b"{\"status\"")));
    assert_eq!(
        login_in(exchange.step(message("").as_bytes()).await),
        Err(DENIED)
    );
}
