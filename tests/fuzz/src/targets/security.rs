//! What clients send before they have logged in, key sets, stored users, and Mosquitto's files.
//!
//! No SCRAM proof and no JWT signature may pass, and only `allow` of a login service admits. A user
//! record that decodes must round-trip. An imported file that parses must pass the broker's checks,
//! and errors must name lines that exist.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use mainstem_broker::security::{Authorizer, ImportedUser, fuzz};
use mainstem_mosquitto::{BAD_LINES_MAX, BadLines, parse_acls, parse_passwords};

use super::Target;
use crate::Trace;

const PROOF: &str = "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
const CLAIMS: &str = r#"{"iss":"i","aud":["b","a"],"sub":"u","nbf":1000,"exp":2e3}"#;
const LOGIN_ANSWERS: [&str; 5] = [
    r#"{"result":"deny"}"#,
    r#"{"result":"allow","is_superuser":true,"expire_at":1900000000}"#,
    r#"{"result":"allow","roles":["a","b"],"client_attrs":{"k":"v"}}"#,
    r#"{"result":"allow","acl":{"pub":["a/${clientid}"],"sub":["eq b/#"],"all":["c/+"]}}"#,
    r#"{"result":"allow","acl":[{"permission":"allow","action":"all","topic":"d-${username}/#","qos":[0,1]},
    {"permission":"deny","action":"publish","topic":"+/${clientid}","retain":true,"qos":"1,2"}]}"#,
];
const ACL_FILE: &str = "\u{feff}# rules\r\ntopic read $SYS/#\r\n\r\nuser a b\ntopic a/b c\n\
    topic deny a/+/x\npattern write s/%u/%c/#\nuser c\ntopic readwrite #\n";

pub(super) const SCRAM: Target = target("scram", scram, || {
    let firsts = [
        "n,,n=u,r=c",
        "y,a=u=2C,n=u=2C,r=c,x=1",
        "n,,n=u=3D,r=c,tokenauth=true",
    ];
    let lasts = [
        "c=biws,r=cserver",
        "c=biws,r=ccserver,x=1",
        "c=biws,r=other",
    ];
    let with_lasts = |first| lasts.map(|last| format!("{first}\n{last},p={PROOF}").into_bytes());
    firsts.into_iter().flat_map(with_lasts).collect()
});

pub(super) const SASL_MESSAGE: Target = target(
    "sasl-message",
    |input, trace| trace.note(fuzz::sasl_message(input)),
    || {
        let bearer = [
            "n,,\x01auth=Bearer a.b.c\x01\x01",
            "n,a=u,\x01k=v\x01auth=bearer t\x01\x01",
        ];
        ["\0u\0p", "u\0u\0p"]
            .into_iter()
            .chain(bearer)
            .map(Vec::from)
            .collect()
    },
);

pub(super) const JWT: Target = target("jwt", jwt, || {
    let header = |(algorithm, id)| format!(r#"{{"alg":"{algorithm}","kid":"{id}"}}"#);
    let headers = [
        ("RS256", "r"),
        ("PS256", "r"),
        ("ES256", "e"),
        ("EdDSA", "o"),
        ("none", "r"),
    ];
    let parts = headers.map(|one| format!("{}\n{CLAIMS}\n{}", header(one), "s".repeat(64)));
    let mut seeds: Vec<Vec<u8>> = parts.map(Vec::from).into();
    seeds.push(encode_token(&seeds[0]));
    seeds
});

pub(super) const JWKS: Target = target("jwks", jwks, || vec![key_set().into()]);

pub(super) const LOGIN_ANSWER: Target = target(
    "login-answer",
    |input, trace| match fuzz::login_answer(input) {
        Ok(outcome) => trace.note(outcome),
        Err(reason) => note_message(trace, &reason),
    },
    || LOGIN_ANSWERS.map(Vec::from).into(),
);

pub(super) const IMPORTED_HASH: Target = target("imported-hash", imported_hash, || {
    hashes().map(Vec::from).into()
});

pub(super) const USER_RECORD: Target = target("user-record", user_record, || {
    let scram =
        |key_bytes: usize| [b"\x80\x20\x04salt".as_slice(), &vec![7; 2 * key_bytes]].concat();
    let record = |id: i64, rest: &[&[u8]]| [&[1], &id.to_be_bytes()[..], &rest.concat()].concat();
    vec![
        record(-1, &[b"\0\0"]),
        record(5, &[b"\x08\x03$6$\x01\x01r"]),
        record(5, &[b"\x02", &scram(64), b"\x02\x01a\x01b"]),
        record(-1, &[b"\x07", &scram(32), &scram(64), &[9; 16], b"\0"]),
    ]
});

pub(super) const MOSQUITTO_PASSWORDS: Target = target("mosquitto-passwords", passwords, || {
    let [a, b, c] = hashes();
    vec![format!("\u{feff}# users\r\na:{a}\r\n\r\n b b:{b}\nc:{c}\na:{a}").into()]
});

pub(super) const MOSQUITTO_ACLS: Target = target("mosquitto-acls", acls, || vec![ACL_FILE.into()]);

pub(super) const fn target(
    name: &'static str,
    run: fn(&[u8], &mut Trace),
    seeds: fn() -> Vec<Vec<u8>>,
) -> Target {
    Target {
        name,
        run,
        seeds,
        repair: |_| {},
        bytes_free: 256 << 10,
        // A JSON object of one member takes a whole node of a B-tree.
        bytes_factor: 512,
        short: 3000,
    }
}

fn lines(input: &[u8], count: usize) -> impl Iterator<Item = &[u8]> {
    input.splitn(count, |byte| *byte == b'\n')
}

/// Notes a message without its numbers, which would make each one new.
pub(super) fn note_message(trace: &mut Trace, message: &str) {
    let words = message.chars().filter(|one| !one.is_ascii_digit());
    trace.note(&words.take(40).collect::<String>());
}

/// Client-first and client-final, one line each.
fn scram(input: &[u8], trace: &mut Trace) {
    let mut messages = lines(input, 2);
    let first = messages.next().unwrap_or_default();
    trace.note(fuzz::scram(first, messages.next().unwrap_or_default()));
}

/// One key of each type. Nobody has their private keys.
fn key_set() -> String {
    let (modulus, point) = (
        BASE64_URL_SAFE_NO_PAD.encode([0xc5; 256]),
        BASE64_URL_SAFE_NO_PAD.encode([0x66; 32]),
    );
    format!(
        r#"{{"keys":[{{"kty":"RSA","kid":"r","use":"sig","n":"{modulus}","e":"AQAB"}},
        {{"kty":"EC","kid":"e","alg":"ES256","crv":"P-256","x":"{point}","y":"{point}"}},
        {{"kty":"OKP","kid":"o","key_ops":["verify"],"crv":"Ed25519","x":"{point}"}}]}}"#
    )
}

/// Header, claims and signature are lines of `input`, so that mutations reach the JSON.
fn encode_token(input: &[u8]) -> Vec<u8> {
    let parts = lines(input, 3).map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
    parts.collect::<Vec<_>>().join(".").into()
}

fn check_token(key_set: &[u8], token: &[u8], trace: &mut Trace) {
    match fuzz::token(key_set, token) {
        Ok(outcomes) => trace.note(&outcomes.join(" ")),
        Err(reason) => note_message(trace, &reason),
    }
}

fn jwt(input: &[u8], trace: &mut Trace) {
    for token in [input, &encode_token(input)] {
        check_token(key_set().as_bytes(), token, trace);
    }
}

fn jwks(input: &[u8], trace: &mut Trace) {
    for (algorithm, bytes) in [("RS256", 256), ("ES256", 64), ("EdDSA", 64)] {
        let parts = format!(
            "{{\"alg\":\"{algorithm}\"}}\n{CLAIMS}\n{}",
            "\x05".repeat(bytes)
        );
        check_token(input, &encode_token(parts.as_bytes()), trace);
    }
}

fn hashes() -> [String; 3] {
    let (salt, hash) = ("c2FsdHNhbHRzYWx0", "A".repeat(86));
    [
        format!("$6${salt}${hash}=="),
        format!("$7$101${salt}${hash}=="),
        format!("$argon2id$v=19$m=47104,t=1,p=1${salt}${hash}"),
    ]
}

fn imported_hash(input: &[u8], trace: &mut Trace) {
    let user = ImportedUser {
        name: "u".to_owned(),
        hash: String::from_utf8_lossy(input).into_owned(),
    };
    match user.check() {
        Ok(()) => assert!(user.hash.is_ascii() && user.hash.starts_with('$')),
        Err(reason) => note_message(trace, &reason),
    }
}

fn user_record(input: &[u8], trace: &mut Trace) {
    let (credentials, roles) = fuzz::user_record(input).unwrap_or((usize::MAX, usize::MAX));
    trace.note(&format!("{credentials} credentials"));
    trace.note(&format!("{} roles", roles.min(3)));
}

pub(super) fn check_bad_lines(input: &[u8], bad: &BadLines, trace: &mut Trace) {
    assert!((1..=BAD_LINES_MAX).contains(&bad.0.len()));
    let count = lines(input, usize::MAX).count();
    for note in &bad.0 {
        assert!((1..=count).contains(&note.line));
        note_message(trace, &note.text);
    }
}

fn passwords(input: &[u8], trace: &mut Trace) {
    let users = match parse_passwords(input) {
        Ok(users) => users,
        Err(bad) => return check_bad_lines(input, &bad, trace),
    };
    trace.note_size("users", users.len());
    for (index, user) in users.iter().enumerate() {
        assert!(users[..index].iter().all(|other| other.name != user.name));
        let (name, hash) = (user.name.clone(), user.hash.clone());
        assert_eq!(ImportedUser { name, hash }.check(), Ok(()));
    }
}

fn acls(input: &[u8], trace: &mut Trace) {
    match parse_acls(input) {
        Ok(file) => {
            trace.note_size("rules", file.acls.len());
            assert!(
                file.acls
                    .iter()
                    .all(|acl| Authorizer::validate(acl).is_ok())
            );
        }
        Err(bad) => check_bad_lines(input, &bad, trace),
    }
}
