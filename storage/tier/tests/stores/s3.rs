//! Against MinIO on loopback, from `scripts/s3-server`.

use std::{net::TcpListener, path::Path, process::Command};

use futures_util::{StreamExt, stream};
use mainstem_env::Env;
use mainstem_tier::{S3Dialect, S3Keys, S3Options, S3Store, Store, StoreError, TierMetrics};
use prometheus::Registry;

use crate::conformance::{self, list};

const SECRET: &str = "mainstem-dummy-secret";

struct Server {
    dir: tempfile::TempDir,
    endpoint: String,
}

fn script(arguments: &[&str]) -> bool {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/s3-server");
    let status = Command::new(path).args(arguments).status();
    status.expect("scripts/s3-server").success()
}

impl Server {
    /// `None` without MinIO, unless `BROKER_REQUIRE_S3` is set: it is then installed.
    fn start() -> Option<Self> {
        if std::env::var_os("BROKER_REQUIRE_S3").is_none() && !script(&["installed"]) {
            eprintln!("skipped: MinIO is not installed; run scripts/s3-server install");
            return None;
        }
        let free = TcpListener::bind("127.0.0.1:0").and_then(|probe| probe.local_addr());
        let address = free.expect("a port");
        let server = Self {
            dir: tempfile::tempdir().expect("directory"),
            endpoint: format!("http://{address}"),
        };
        let (dir, port) = (server.dir.path().to_string_lossy(), address.port());
        assert!(script(&["start", &dir, &port.to_string()]));
        Some(server)
    }

    fn store(&self, bucket: &str, prefix: &str, secret: &str) -> S3Store {
        let metrics = TierMetrics::register(&Registry::new()).expect("metrics");
        let options = S3Options {
            bucket,
            prefix,
            endpoint: Some(&self.endpoint),
            region: "us-east-1",
            keys: S3Keys::Static {
                id: "mainstem",
                secret,
                token: None,
            },
            dialect: S3Dialect::default(),
        };
        S3Store::new(Env::real(), options, &metrics).expect("a client")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        script(&["stop", &self.dir.path().to_string_lossy()]);
    }
}

mod needs_tools {
    use super::*;

    #[tokio::test]
    async fn s3_conforms() {
        let Some(server) = Server::start() else {
            return;
        };
        let neighbour = server.store("mainstem", "some/prefix2", SECRET);
        neighbour.put("a", "x".into()).await.expect("put");
        neighbour.put_if_absent("a", "y".into()).await.expect("put");
        assert_eq!(neighbour.get("a", 0..1).await, Ok("x".into()));
        conformance::check(&server.store("mainstem", "some/prefix", SECRET)).await;
        let whole = server.store("mainstem", "", SECRET);
        assert!(list(&whole, "").await.0.contains_key("some/prefix2/a"));

        conformance::check_missing(&server.store("missing", "", SECRET)).await;
        let rejected = server.store("mainstem", "some/prefix2", "a-wrong-dummy-secret");
        conformance::check_missing(&rejected).await;
        let reason = "S3: 403 Forbidden (SignatureDoesNotMatch)".to_owned();
        let read = rejected.get("a", 0..1).await;
        assert_eq!(read, Err(StoreError::Unavailable(reason)));

        let many = &server.store("mainstem", "many", SECRET);
        let put = |n: u32| async move { many.put(&n.to_string(), "x".into()).await.expect("put") };
        stream::iter(0..1001).for_each_concurrent(8, put).await;
        let (all, pages) = list(many, "").await;
        assert_eq!((all.len(), pages), (1001, 2));

        drop(server);
        conformance::check_missing(&neighbour).await;
    }
}
