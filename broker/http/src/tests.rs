//! The client against scripted servers on loopback.

use std::num::NonZeroUsize;

use hyper::StatusCode;
use mainstem_env::{Scheduler, SchedulerOptions};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    sync::{mpsc, oneshot},
};

use super::*;

const LIMITS: Limits = Limits {
    response_bytes_max: 8,
    wait_max: Duration::from_secs(10),
};
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
const REDIRECT: &str = "HTTP/1.1 302 Found\r\nLocation: next\r\nContent-Length: 0\r\n\r\n";

/// Starts a server that has a list of responses for each connection, and closes the connection after
/// the last of them. Also returns the requests that the server has read.
async fn scripted(
    env: &Env,
    connections: Vec<Vec<&'static str>>,
) -> (Server, mpsc::UnboundedReceiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let server = Server {
        host: "localhost".to_owned(),
        addresses: vec![listener.local_addr().expect("an address")],
        tls: None,
    };

    let (sender, requests) = mpsc::unbounded_channel();
    env.spawn("scripted server", async move {
        for responses in connections {
            let (mut stream, _) = listener.accept().await.expect("a client");
            for response in responses {
                let mut request = vec![0; 4096];
                let bytes = stream.read(&mut request).await.expect("a request");
                let _ = sender.send(String::from_utf8_lossy(&request[..bytes]).into_owned());
                stream.write_all(response.as_bytes()).await.expect("sent");
            }
        }
    });
    (server, requests)
}

/// Returns what the client makes of a server that sends `response` and closes.
async fn answered(env: &Env, response: &'static str) -> Result<Bytes, HttpError> {
    let (server, _) = scripted(env, vec![vec![response]]).await;
    let response = server.send(env, Request::default(), LIMITS).await;
    response.map(Response::into_body)
}

async fn download(server: &Server) -> Result<Bytes, String> {
    let url = format!("http://{}/keys?secret", server.addresses[0]);
    get(Env::real(), url).await
}

#[tokio::test]
async fn bodies_are_whole_and_bounded() {
    let env = Env::real();
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    assert_eq!(answered(&env, chunked).await.expect("chunked"), "ok");
    let to_the_end = answered(&env, "HTTP/1.0 200 OK\r\n\r\nok").await;
    assert_eq!(to_the_end.expect("closed"), "ok");

    let large = answered(&env, "HTTP/1.0 200 OK\r\n\r\n123456789").await;
    assert!(matches!(large, Err(HttpError::TooLarge(8))), "{large:?}");
    for broken in ["HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nok", "MQTT", ""] {
        let result = answered(&env, broken).await;
        assert!(matches!(result, Err(HttpError::Http(_))), "{result:?}");
    }
}

#[test]
fn a_request_completes_on_the_nodes_own_scheduler() {
    let scheduler = Scheduler::start(SchedulerOptions::new(NonZeroUsize::MIN)).expect("workers");
    let env = scheduler.env();
    let (sender, body) = oneshot::channel();
    scheduler.env().spawn("client", async move {
        let _ = sender.send(answered(&env, OK).await);
    });

    let body = scheduler.block_on(body).expect("the task's result");
    assert_eq!(body.expect("a response"), "ok");
    scheduler.shut_down(LIMITS.wait_max);
}

#[tokio::test]
async fn a_failed_handshake_is_told_from_a_failed_connection() {
    let env = Env::real();
    let (mut server, _) = scripted(&env, vec![vec![OK]]).await;
    server.tls = Some(Arc::new(trust::nobody().expect("a configuration")));
    let result = server.send(&env, Request::default(), LIMITS).await;
    assert!(matches!(result, Err(HttpError::Tls(_))), "{result:?}");

    // A port that is bound without listening refuses, and no other process can take it.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket
        .bind((Ipv4Addr::LOCALHOST, 0).into())
        .expect("a port");
    server.addresses = vec![socket.local_addr().expect("an address")];
    let result = server.send(&env, Request::default(), LIMITS).await;
    let error = result.expect_err("nobody listens");
    assert!(matches!(error, HttpError::Connect(_)), "{error:?}");
    assert!(error.to_string().contains("refused"), "{error}");
}

#[tokio::test]
async fn a_kept_connection_is_reused_and_replaced_once_it_is_closed() {
    let env = Env::real();
    let (server, _) = scripted(&env, vec![vec![OK, OK, ""], vec![OK]]).await;
    let mut connection = KeptConnection::new(env, server);
    for _ in 0..3 {
        let response = connection.send(Request::default(), LIMITS).await;
        assert_eq!(response.expect("a response").into_body(), "ok");
    }
}

#[tokio::test]
async fn a_request_that_may_have_a_login_follows_no_redirect() {
    let env = Env::real();
    let (server, _) = scripted(&env, vec![vec![REDIRECT]]).await;
    let response = server.send(&env, Request::default(), LIMITS).await;
    assert_eq!(response.expect("a response").status(), StatusCode::FOUND);
}

#[tokio::test]
async fn a_download_follows_five_redirects_and_passes_on_no_query() {
    let env = Env::real();
    let moved = "HTTP/1.1 302 Found\r\nLocation: next\r\nConnection: close\r\n\r\n";

    let mut script = vec![vec![moved]; 5];
    script.push(vec![OK]);
    let (server, mut requests) = scripted(&env, script).await;
    assert_eq!(download(&server).await.expect("a body"), "ok");
    requests.recv().await.expect("the first request");
    let second = requests.recv().await.expect("the second request");
    assert!(second.starts_with("GET /next "), "{second}");
    assert!(!second.contains("secret"), "{second}");

    let (server, _) = scripted(&env, vec![vec![moved]; 6]).await;
    let error = download(&server).await.expect_err("too many");
    assert_eq!(error, "more than 5 redirects");
}
