//! Logins through a login service that the test scripts.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use mainstem_broker_core::Protocol;
use mainstem_config::ResponseMode;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::{super::service::Answer, *};

const ALLOW: &str = r#"{"result":"allow"}"#;

/// A service that responds once `gate` has a permit.
struct Script {
    response: Mutex<Result<(u16, &'static str), String>>,
    calls: AtomicUsize,
    gate: Semaphore,
}

async fn start_with_service(open: usize) -> (Authenticator, Users, Arc<Script>) {
    let script = Arc::new(Script {
        response: Mutex::new(Ok((200, ALLOW))),
        calls: AtomicUsize::new(0),
        gate: Semaphore::new(open),
    });
    let served = script.clone();
    let post: HttpsPost = Arc::new(move |_| {
        let script = served.clone();
        Box::pin(async move {
            script.calls.fetch_add(1, SeqCst);
            drop(script.gate.acquire().await);
            let response = script.response.lock().clone();
            response.map(|(status, body)| (status, Bytes::from_static(body.as_bytes())))
        })
    });
    let (core, audit, users) = crate::users::tests::start().await;
    let secrets = LoginSecrets {
        bootstrap_password: Zeroizing::new(b"root".to_vec()),
        tokens: None,
        service: Some(post),
        service_files: Default::default(),
    };
    let logins = Authenticator::start(&core, secrets, &users, &audit).expect("started");
    (logins, users, script)
}

async fn connect(logins: &Authenticator, name: &str, password: &str) -> Result<Login, LoginError> {
    let device = Caller::anonymous(Protocol::Mqtt, ([10, 0, 0, 1], 1).into(), "c");
    logins
        .password(&device, Some(name), password.as_bytes())
        .await
}

#[tokio::test]
async fn a_failure_admits_nobody_and_is_not_cached() {
    let (logins, _, script) = start_with_service(1).await;
    let failures = [
        Err("connection refused".to_owned()),
        Ok((500, ALLOW)),
        Ok((302, ALLOW)),
        Ok((200, "allow")),
    ];
    for failure in failures {
        *script.response.lock() = failure;
        let login = connect(&logins, "d", "p").await;
        assert_eq!(login, Err(LoginError::Unavailable));
    }
    *script.response.lock() = Ok((200, ALLOW));
    assert!(connect(&logins, "d", "p").await.is_ok());

    *script.response.lock() = Ok((403, ""));
    assert!(connect(&logins, "d", "p").await.is_ok(), "cached");
    assert_eq!(script.calls.load(SeqCst), 5);
    assert_eq!(connect(&logins, "d", "other").await, Err(DENIED));
    assert_eq!(connect(&logins, "dp", "").await, Err(DENIED));
}

#[tokio::test]
async fn the_service_is_never_asked_about_a_known_or_reserved_name_or_for_admin_http() {
    let (logins, users, script) = start_with_service(1).await;
    for (name, password) in [("a", chosen("p")), ("roles", NewPassword::None)] {
        let added = users.add(&caller(), name, password, Vec::new()).await;
        added.expect("added");
    }
    for name in ["a", "roles", "admin", "ANONYMOUS", "*", "a\n"] {
        assert_eq!(connect(&logins, name, "q").await, Err(DENIED), "{name}");
    }
    assert_eq!(log_in(&logins, "d", "p").await, Err(DENIED));
    logins.0.core.set_loading_users(true);
    assert_eq!(connect(&logins, "d", "p").await, Err(LoginError::Busy));
    assert_eq!(script.calls.load(SeqCst), 0);
}

#[tokio::test]
async fn a_hanging_service_gets_few_calls_and_cannot_admit_a_user_that_is_stored_meanwhile() {
    let (logins, users, script) = start_with_service(0).await;
    let env = logins.0.core.env.clone();
    let waiting: Vec<_> = (0..100)
        .map(|number| {
            let logins = logins.clone();
            let login = async move { connect(&logins, &format!("d{number}"), "p").await };
            env.start("login", login)
        })
        .collect();
    while script.calls.load(SeqCst) < 64 {
        env.sleep(Duration::from_millis(1)).await;
    }
    let added = users.add(&caller(), "d0", chosen("q"), Vec::new()).await;
    added.expect("added");
    assert!(connect(&logins, "d0", "q").await.is_ok());
    assert_eq!(script.calls.load(SeqCst), 64);
    script.gate.add_permits(100);
    for (number, login) in waiting.into_iter().enumerate() {
        assert_eq!(login.await.expect("ended").is_ok(), number != 0);
    }
}

#[test]
fn attributes_fill_rules_and_an_unusable_one_gains_nothing() {
    let topics = |permission: &str, site: Value| {
        let topics = ["a/${client_attrs.site}/x", "eq ${client_attrs.site}"];
        let rule = json!({"id": 7, "permission": permission, "action": "pub", "topics": topics, "qos": ["1"]});
        let body = json!({"result": "allow", "is_superuser": "", "client_attrs": {"site": site}, "acl": [rule]});
        let answer = Answer::parse(ResponseMode::Emqx, 200, body.to_string().as_bytes());
        let Ok(Answer::Allow { rights, .. }) = answer else {
            panic!("{answer:?}");
        };
        let rules = rights.expect("rules").rules.clone();
        Vec::from_iter(rules.into_iter().map(|rule| rule.topic))
    };
    let literal = "${client_attrs.site}";
    assert_eq!(topics("allow", json!("b")), ["a/b/x", literal]);
    assert_eq!(topics("deny", json!("b")), ["a/b/x", literal, "b"]);
    for site in [json!("#"), json!("b/c"), json!("b${clientid}"), Value::Null] {
        assert_eq!(topics("allow", site.clone()), [literal]);
        assert_eq!(topics("deny", site), ["a/#", literal, "#"]);
    }
}

#[test]
fn a_form_is_an_answer_unless_it_repeats_a_key() {
    let parse = |body: &str| Answer::parse(ResponseMode::Emqx, 200, body.as_bytes());
    let json = r#"{"result":"allow","is_superuser":true,"expire_at":9}"#;
    assert_eq!(
        parse("result=allow&is_superuser=true&expire_at=9\n"),
        parse(json)
    );
    for body in ["result=deny&result=allow", "allow", "result=allow&acl=t"] {
        assert!(parse(body).is_err(), "{body}");
    }
}

#[test]
fn only_an_answer_that_is_understood_in_full_admits() {
    let parse = |body: &str| Answer::parse(ResponseMode::Emqx, 200, body.as_bytes());
    for denial in [r#"{"result":"ignore"}"#, r#"{"ok":true}"#, "{}"] {
        assert_eq!(parse(denial), Ok(Answer::Deny));
    }
    let twice = r#"{"result":"deny","result":"allow"}"#;
    for body in ["", r#"["allow"]"#, r#"{"result":true}"#, twice] {
        assert!(parse(body).is_err(), "{body}");
    }
    let rule = |key: &str, value: Value| {
        let mut rule = json!({"permission": "deny", "action": "all", "topic": "t"});
        rule[key] = value;
        json!([rule])
    };
    let many = |count| json!({"all": vec!["t"; count]});
    let allow = |key: &str, value| parse(&json!({"result": "allow", key: value}).to_string());
    assert!(allow("acl", many(1000)).is_ok() && allow("acl", rule("qos", json!("0, 2"))).is_ok());
    for (key, value) in [
        ("acl", rule("ipaddr", json!("10.0.0.0/8"))),
        ("acl", rule("permission", json!("Deny"))),
        ("acl", rule("action", Value::Null)),
        ("acl", rule("qos", json!([3]))),
        ("acl", rule("qos", json!([]))),
        ("acl", rule("retain", json!("yes"))),
        ("acl", rule("topic", json!("a/#/b"))),
        ("acl", rule("topic", json!("a/${cert_common_name}"))),
        ("acl", rule("topic", json!("$share/g/t"))),
        ("acl", json!({"deny": ["t"]})),
        ("acl", many(1001)),
        ("acl", json!("t")),
        ("roles", json!(["*"])),
        ("is_superuser", json!("no")),
        ("expire_at", json!(1_900_000_000_000_i64)),
        ("expire_at", json!("soon")),
    ] {
        assert!(allow(key, value.clone()).is_err(), "{key} {value}");
    }
}
