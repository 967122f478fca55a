//! A login service that is down, slow or wrong admits nobody, is not cached, and delays no stored user.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use mainstem_broker::{Caller, Protocol, security::LoginError};
use mainstem_env::{Env, Listener, Stream};
use mainstem_simulation::{Seeds, SimFs};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    HEALS, SPREADS, Secured,
    items::{Kind, ask, security},
};
use crate::{node::Node, seeds, world::CLIENTS};

const SEEDS: Seeds = Seeds { short: 1, long: 6 };
const PORT: u16 = 8080;
/// More than may call at once, so that some wait in the queue.
const DEVICES: usize = 6;
/// Longer than `mainstem.auth.http.timeout.ms`.
const LATE: Duration = Duration::from_secs(6);
/// A login that waits for nothing takes no longer, in simulated time.
const AT_ONCE: Duration = Duration::from_millis(50);
const ALLOW: &str = r#"{"result":"allow"}"#;

/// How the service treats a request.
#[derive(Debug, Clone, Copy)]
enum Mood {
    Responds(u16, &'static str),
    HangsUp,
    /// It allows, too late.
    Slow,
    /// It allows, and closes the connection before the length that it has announced.
    CutShort,
}

const HEALTHY: Mood = Mood::Responds(200, ALLOW);
const FAILURES: [Mood; 7] = [
    Mood::HangsUp,
    Mood::Slow,
    Mood::CutShort,
    Mood::Responds(500, ALLOW),
    Mood::Responds(307, ALLOW),
    Mood::Responds(200, "allow"),
    Mood::Responds(200, r#"{"result":"allow","acl":[{"topic":"t"}]}"#),
];

async fn serve(env: Env, listener: Box<dyn Listener>, mood: Arc<Mutex<Mood>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let responding = respond(env.clone(), stream, mood.clone());
        env.spawn("login call", async move {
            responding.await;
        });
    }
}

/// Serves one connection until it ends. A request ends with its only closing brace.
async fn respond(env: Env, mut stream: Box<dyn Stream>, mood: Arc<Mutex<Mood>>) -> Option<()> {
    loop {
        while stream.read_u8().await.ok()? != b'}' {}
        let mood = *mood.lock();
        let (status, body, missing) = match mood {
            Mood::Responds(status, body) => (status, body, 0),
            Mood::HangsUp => return None,
            Mood::Slow => {
                env.sleep(LATE).await;
                (200, ALLOW, 0)
            }
            Mood::CutShort => (200, ALLOW, 1),
        };
        let length = body.len() + missing;
        let response =
            format!("HTTP/1.1 {status} Status\r\ncontent-length: {length}\r\n\r\n{body}");
        stream.write_all(response.as_bytes()).await.ok()?;
        if missing > 0 {
            return None;
        }
    }
}

/// The outcome of an MQTT login; `None` if it takes longer than `limit`.
async fn log_in(
    node: &Node,
    limit: Duration,
    user: String,
    password: String,
) -> Option<Result<(), LoginError>> {
    ask(node, limit, |broker| async move {
        let caller = Caller::anonymous(Protocol::Mqtt, ([10, 9, 0, 1], 1).into(), "c");
        let logins = security(&broker).authenticator();
        let login = logins.password(&caller, Some(&user), password.as_bytes());
        login.await.map(drop)
    })
    .await
}

/// The devices of one round log in at once, and a stored user while they wait.
async fn expect(
    node: &Node,
    round: usize,
    stored: &(String, String),
    outcome: Result<(), LoginError>,
) {
    let device = |number| log_in(node, HEALS, format!("d{round}-{number}"), "p".to_owned());
    let user = async {
        node.clients.sleep(AT_ONCE).await;
        log_in(node, AT_ONCE, stored.0.clone(), stored.1.clone()).await
    };
    let (devices, user) = tokio::join!(join_all((0..DEVICES).map(device)), user);
    assert_eq!(devices, [Some(outcome); DEVICES], "round {round}");
    assert_eq!(user, Some(Ok(())), "the stored user in round {round}");
}

mod seeded {
    use super::*;

    #[test]
    fn a_failing_login_service_admits_nobody_and_leaves_no_trace() {
        seeds::all("login service", SEEDS.count(), |seed| {
            mainstem_simulation::run(seed, |world| async move {
                let address = SocketAddr::new(CLIENTS.ip(), PORT);
                let url = format!("http://{address}/login");
                let flags = [
                    ("mainstem.auth.http.url", url.as_str()),
                    ("mainstem.auth.http.max.requests", "2"),
                    ("mainstem.auth.http.deny.cache.ms", "600000"),
                    ("insecure", "true"),
                ];
                let secured = Box::pin(Secured::start_with(&world, &flags)).await;
                let (mut dice, index) = (world.dice(9000), secured.enter(Kind::User));
                assert!(secured.change(&mut dice, index, true).await);
                secured.sleep(SPREADS).await;
                let item = secured.entries.borrow()[index].item.clone();
                let stored = (item.user, item.password.unwrap());
                let (_, node) = secured.any_node(&mut dice).unwrap();
                let unavailable = Err(LoginError::Unavailable);

                // Nothing listens yet.
                expect(&node, 0, &stored, unavailable).await;
                let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
                let listener = env.net.listen(address).await.unwrap();
                let mood = Arc::new(Mutex::new(HEALTHY));
                env.spawn("login service", serve(env.clone(), listener, mood.clone()));
                expect(&node, 0, &stored, Ok(())).await;

                let mut failures = FAILURES;
                failures.rotate_left(dice.index(FAILURES.len()));
                for (round, failure) in (1..).zip(failures) {
                    *mood.lock() = failure;
                    expect(&node, round, &stored, unavailable).await;
                    // The calls that their logins have given up end meanwhile.
                    secured.sleep(LATE).await;
                    *mood.lock() = HEALTHY;
                    expect(&node, round, &stored, Ok(())).await;
                }
            });
        });
    }
}
