//! The S3 client against a server on loopback that follows a script.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};

use mainstem_env::Env;
use mainstem_tier::{Page, S3Dialect, S3Keys, S3Options, S3Store, Store, StoreError, TierMetrics};
use prometheus::Registry;

const PART: usize = 16 << 20;
/// Closes the connection without a response.
const LOST: String = String::new();

/// A store whose server gives one response to each connection, and the heads of the requests in lower case.
fn scripted(dialect: S3Dialect<'_>, script: Vec<String>) -> (S3Store, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let (bucket, host) = if dialect.is_virtual_hosted {
        // Together they are the listener's address, so no name is resolved.
        ("127", "0.0.1")
    } else {
        ("bucket", "127.0.0.1")
    };
    let endpoint = format!("http://{host}:{port}");
    let (sender, heads) = mpsc::channel();
    std::thread::spawn(move || {
        for response in script {
            let (mut stream, _) = listener.accept().expect("a connection");
            let _ = sender.send(read_request(&stream));
            stream.write_all(response.as_bytes()).expect("written");
        }
    });
    let metrics = TierMetrics::register(&Registry::new()).expect("metrics");
    let options = S3Options {
        bucket,
        prefix: "",
        endpoint: Some(&endpoint),
        region: "us-east-1",
        keys: S3Keys::Static {
            id: "dummy-id",
            secret: "dummy-secret",
            token: Some("dummy-token"),
        },
        dialect,
    };
    (
        S3Store::new(Env::real(), options, &metrics).expect("a client"),
        heads,
    )
}

fn read_request(stream: &TcpStream) -> String {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head).expect("a line") > 2 {}
    let head = head.to_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let length: u64 = length.map_or(0, |text| text.parse().expect("a number"));
    io::copy(&mut reader.take(length), &mut io::sink()).expect("a body");
    head
}

/// `length` is what it announces, whatever follows.
fn response(status: u16, length: usize, rest: &str) -> String {
    format!(
        "HTTP/1.1 {status} X\r\nconnection: close\r\netag: \"e\"\r\ncontent-length: {length}\r\n{rest}"
    )
}

fn answer(status: u16, body: &str) -> String {
    response(status, body.len(), &format!("\r\n{body}"))
}

fn error(status: u16, code: &str) -> String {
    answer(status, &format!("<Error><Code>{code}</Code></Error>"))
}

#[tokio::test]
async fn transient_failures_are_retried_and_others_are_not() {
    let range = |body: &str| response(206, 4, &format!("content-range: bytes 0-3/4\r\n\r\n{body}"));
    let script = vec![
        error(503, "SlowDown"),
        error(400, "RequestTimeout"),
        answer(200, ""),
        error(400, "ThrottlingException"),
        range("da"),
        range("data"),
        LOST,
        answer(429, ""),
        answer(204, ""),
        error(403, "AccessDenied"),
    ];
    let (store, heads) = scripted(S3Dialect::default(), script);
    assert_eq!(store.put("a", "data".into()).await, Ok(()));
    assert_eq!(store.get("a", 0..4).await, Ok("data".into()));
    assert_eq!(store.delete("a").await, Ok(()));
    let denied = StoreError::Unavailable("S3: 403 Forbidden (AccessDenied)".to_owned());
    assert_eq!(store.get("a", 0..4).await, Err(denied));
    assert_eq!(heads.try_iter().count(), 10);
}

#[tokio::test]
async fn small_request_is_given_up_with_its_cause() {
    let (store, heads) = scripted(S3Dialect::default(), vec![error(503, "SlowDown"); 12]);
    let slow = StoreError::Unavailable("S3: 503 Service Unavailable (SlowDown)".to_owned());
    assert_eq!(store.get("a", 0..4).await, Err(slow));
    assert!((3..12).contains(&heads.try_iter().count()));
}

#[tokio::test]
async fn upload_repeats_only_the_failed_step_and_notices_a_lost_completion() {
    for (stored, is_complete) in [(PART + 1, true), (PART, false)] {
        let script = vec![
            error(500, "InternalError"),
            answer(200, "<Result><UploadId>u</UploadId></Result>"),
            answer(200, ""),
            error(503, "SlowDown"),
            answer(200, ""),
            error(200, "InternalError"),
            LOST,
            error(404, "NoSuchUpload"),
            response(200, stored, "\r\n"),
        ];
        let (store, heads) = scripted(S3Dialect::default(), script);
        let mut upload = store.upload("a").await.expect("begun");
        upload
            .write(vec![0; PART + 1].into())
            .await
            .expect("written");
        assert_eq!(upload.finish().await.is_ok(), is_complete);
        let heads: Vec<String> = heads.try_iter().collect();
        let count = |text: &str| heads.iter().filter(|head| head.contains(text)).count();
        assert_eq!((count("partnumber=1"), count("partnumber=2")), (1, 2));
        assert_eq!(count("head /bucket/a "), 1);
    }
}

#[tokio::test]
async fn empty_token_ends_a_listing() {
    let page = "<Result><NextContinuationToken></NextContinuationToken></Result>";
    let (store, _) = scripted(S3Dialect::default(), vec![answer(200, page)]);
    assert_eq!(store.list("", None).await, Ok(Page::default()));
}

#[tokio::test]
async fn put_is_conditional_where_the_server_knows_conditions() {
    let script = vec![
        error(409, "ConditionalRequestConflict"),
        error(412, "PreconditionFailed"),
        error(501, "NotImplemented"),
        answer(200, ""),
    ];
    let (store, heads) = scripted(S3Dialect::default(), script);
    for _ in 0..2 {
        assert_eq!(store.put_if_absent("a", "x".into()).await, Ok(()));
    }
    let conditions = heads
        .try_iter()
        .map(|head| head.contains("if-none-match: *"));
    assert_eq!(conditions.collect::<Vec<_>>(), [true, true, true, false]);
}

#[tokio::test]
async fn put_carries_the_token_the_encryption_and_the_checksum() {
    let dialect = S3Dialect {
        is_virtual_hosted: false,
        sse_algorithm: Some("aws:kms"),
        sse_kms_key_id: Some("alias/records"),
        checksum: Some("crc64nvme"),
    };
    let (store, heads) = scripted(dialect, vec![answer(200, "")]);
    store.put("a", "x".into()).await.expect("put");
    let head = heads.try_recv().expect("a request");
    for header in [
        "x-amz-security-token: dummy-token",
        "x-amz-server-side-encryption: aws:kms",
        "x-amz-server-side-encryption-aws-kms-key-id: alias/records",
        "x-amz-checksum-crc64nvme: ",
    ] {
        assert!(head.contains(header), "{header}: {head}");
    }
}

#[tokio::test]
async fn virtual_addressing_names_the_bucket_in_the_host_and_not_in_the_path() {
    let dialect = S3Dialect {
        is_virtual_hosted: true,
        ..S3Dialect::default()
    };
    let script = vec![answer(200, ""), answer(200, "<Result></Result>")];
    let (store, heads) = scripted(dialect, script);
    store.put("a", "x".into()).await.expect("put");
    assert_eq!(store.list("", None).await, Ok(Page::default()));
    for start in ["put /a ", "get /?list-type=2"] {
        let head = heads.try_recv().expect("a request");
        assert!(head.starts_with(start), "{head}");
        assert!(head.contains("\r\nhost: 127.0.0.1:"), "{head}");
    }
}
