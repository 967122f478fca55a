//! The ends of records: at an empty slice, and at the size that the client has asked for.

use std::{
    pin::Pin,
    sync::atomic::AtomicUsize,
    task::{Context, Poll},
};

use mainstem_env::Stream;
use openssl::ssl::{ExtensionContext, Ssl, SslContext, SslMethod, SslVersion};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, ReadBuf};

use super::*;
use crate::tls::{
    client_hello::ClientHello,
    configs::Provider,
    legacy,
    stream::{ReadAhead, TLS12_SEPARATE_RECORDS_MAX, TlsStream},
};

/// A socket that counts its writes.
struct CountedWrites {
    socket: DuplexStream,
    writes: Arc<AtomicUsize>,
}

impl Stream for CountedWrites {}

impl AsyncRead for CountedWrites {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for CountedWrites {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writes.fetch_add(1, Ordering::Relaxed);
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

/// Returns a connection over a pipe of `pipe_bytes`, and the count of the server's writes.
async fn connect_counted(
    openssl: Option<OpensslOptions>,
    version: &'static SupportedProtocolVersion,
    pipe_bytes: usize,
) -> ((Client, Secured), Arc<AtomicUsize>) {
    let world = World::new();
    let tls = world.start(TlsFiles { openssl, ..files() }).await;
    let acceptor = tls
        .expect("good files")
        .acceptor(ClientCertificate::None, LONG);
    let connector = tokio_rustls::TlsConnector::from(world.client(version, None));

    let (near, socket) = tokio::io::duplex(pipe_bytes);
    let writes = Arc::<AtomicUsize>::default();
    let far = CountedWrites {
        socket,
        writes: writes.clone(),
    };
    let (client, server) = tokio::join!(
        Box::pin(connector.connect("localhost".try_into().expect("a name"), near)),
        Box::pin(acceptor.accept(Box::new(far)))
    );

    let mut pair = (client.expect("a handshake"), server.expect("a handshake"));
    exchange(&mut pair).await;
    writes.store(0, Ordering::Relaxed);
    (pair, writes)
}

/// Returns a connection of rustls whose records are limited to 512 bytes. The limit is set directly,
/// because the client of rustls cannot ask for one.
async fn connect_limited(version: &'static SupportedProtocolVersion) -> (Client, Box<dyn Stream>) {
    let world = World::new();
    let tls = world.start(files()).await.expect("good files");
    let configs = tls.0.configs.load_full();
    let Ok(Provider::Rustls(config)) = configs.provider(ClientCertificate::None) else {
        panic!("the default provider is rustls");
    };
    let acceptor = tokio_rustls::TlsAcceptor::from(config);
    let connector = tokio_rustls::TlsConnector::from(world.client(version, None));

    let (near, far) = tokio::io::duplex(4096);
    let hello = ClientHello {
        received: Vec::new(),
        record_bytes_max: Some(512),
    };
    let (client, server) = tokio::join!(
        Box::pin(connector.connect("localhost".try_into().expect("a name"), near)),
        Box::pin(acceptor.accept(ReadAhead::new(Box::new(far), hello)))
    );

    let session = server.expect("a handshake");
    let stream = Box::new(TlsStream::new(session, None));
    (client.expect("a handshake"), stream)
}

/// Writes all slices, and returns the sizes of the records in which they arrive.
async fn sizes_of_write(
    (client, server): &mut (Client, Box<dyn Stream>),
    slices: &[&[u8]],
) -> Vec<usize> {
    let count = slices.concat().len();
    let slices: Vec<_> = slices.iter().copied().map(IoSlice::new).collect();
    assert_eq!(server.write_vectored(&slices).await.expect("write"), count);

    let (flushed, sizes) = tokio::join!(server.flush(), record_sizes(client, count));
    flushed.expect("flush");
    sizes
}

/// Reads `count` bytes of plain text. The buffer of rustls shows one record at a time.
async fn record_sizes(client: &mut Client, count: usize) -> Vec<usize> {
    let mut sizes = Vec::new();
    while sizes.iter().sum::<usize>() < count {
        let size = client.fill_buf().await.expect("read").len();
        assert!(size > 0, "the stream has ended");
        client.consume(size);
        sizes.push(size);
    }
    sizes
}

#[tokio::test]
async fn an_empty_slice_ends_a_record_and_all_records_leave_in_one_write() {
    let record = [&[1; 100][..], &[2; 200], &[]].map(IoSlice::new);
    for openssl in [None, Some(OpensslOptions::default())] {
        for version in [&TLS12, &TLS13] {
            let ((mut client, mut server), writes) =
                connect_counted(openssl.clone(), version, 1 << 20).await;

            let written = server.stream.write_vectored(&record.repeat(200)).await;
            assert_eq!(written.expect("write"), 60_000);
            assert_eq!(writes.load(Ordering::Relaxed), 1);
            assert_eq!(record_sizes(&mut client, 60_000).await, [300; 200]);
        }
    }
}

#[tokio::test]
async fn records_that_wait_for_the_socket_stay_ahead_of_later_writes() {
    let record = [&[1; 300][..], &[]].map(IoSlice::new);
    for openssl in [None, Some(OpensslOptions::default())] {
        let ((mut client, mut server), _) = connect_counted(openssl, &TLS13, 4096).await;
        let written = server.stream.write_vectored(&record.repeat(100)).await;
        assert_eq!(written.expect("write"), 30_000);

        let last = async {
            server.stream.write_all(b"last").await.expect("write");
            server.stream.flush().await.expect("flush");
        };
        let ((), sizes) = tokio::join!(last, record_sizes(&mut client, 30_004));
        assert_eq!(sizes, [&[300; 100][..], &[4]].concat());
    }
}

#[tokio::test]
async fn a_busy_connection_of_tls_1_2_saves_the_records_that_its_keys_allow() {
    let record = [&[1][..], &[]].map(IoSlice::new);
    let count = TLS12_SEPARATE_RECORDS_MAX as usize;
    for (version, expected) in [(&TLS12, &[2][..]), (&TLS13, &[1, 1])] {
        let ((mut client, mut server), _) = connect_counted(None, version, 1 << 20).await;
        let written = server.stream.write_vectored(&record.repeat(count)).await;
        assert_eq!(written.expect("write"), count);
        assert_eq!(record_sizes(&mut client, count).await.len(), count);

        let written = server.stream.write_vectored(&record.repeat(2)).await;
        assert_eq!(written.expect("write"), 2);
        assert_eq!(record_sizes(&mut client, 2).await, expected);
    }
}

#[tokio::test]
async fn every_kind_of_write_keeps_to_the_requested_record_size() {
    for version in [&TLS12, &TLS13] {
        let mut pair = connect_limited(version).await;
        let joined = sizes_of_write(&mut pair, &[&[1; 300], &[2; 800]]).await;
        assert_eq!(joined, [512, 512, 76]);
        let separate = sizes_of_write(&mut pair, &[&[1; 600], &[], &[2; 100]]).await;
        assert_eq!(separate, [512, 88, 100]);

        let (mut client, mut server) = pair;
        let large = vec![3; 512 * 300];
        let plain_write = async {
            assert_eq!(server.write(&[]).await.expect("write"), 0);
            server.write_all(&large).await.expect("write");
            server.flush().await.expect("flush");
        };
        let ((), sizes) = tokio::join!(plain_write, record_sizes(&mut client, large.len()));
        assert_eq!(sizes, [512; 300]);
    }
}

#[tokio::test]
async fn a_busy_connection_of_tls_1_2_fills_its_records_only_to_the_requested_size() {
    let mut pair = connect_limited(&TLS12).await;
    let count = TLS12_SEPARATE_RECORDS_MAX as usize;
    let tiny_records = [&[1][..], &[]].repeat(count);
    assert_eq!(sizes_of_write(&mut pair, &tiny_records).await.len(), count);

    let sizes = sizes_of_write(&mut pair, &[&[1; 600], &[], &[2; 600]]).await;
    assert_eq!(sizes, [512, 512, 176]);
}

/// A client of OpenSSL that asks for small records with `record_size_limit` alone.
fn client_with_record_size_limit(version: SslVersion, limit: u16) -> Ssl {
    let mut builder = SslContext::builder(SslMethod::tls_client()).expect("a context");
    builder
        .set_max_proto_version(Some(version))
        .expect("a version");
    builder
        .add_custom_ext(
            28,
            ExtensionContext::CLIENT_HELLO,
            move |_, _, _| Ok(Some(limit.to_be_bytes())),
            |_, _, _, _| Ok(()),
        )
        .expect("an extension that OpenSSL does not know");

    let mut ssl = Ssl::new(&builder.build()).expect("a connection");
    ssl.set_connect_state();
    ssl
}

#[tokio::test]
async fn either_provider_keeps_to_a_record_size_limit() {
    for openssl in [None, Some(OpensslOptions::default())] {
        for version in [SslVersion::TLS1_2, SslVersion::TLS1_3] {
            let world = World::new();
            let openssl = openssl.clone();
            let tls = world.start(TlsFiles { openssl, ..files() }).await;
            let acceptor = tls
                .expect("good files")
                .acceptor(ClientCertificate::None, LONG);

            let ssl = client_with_record_size_limit(version, 1501);
            let (near, far) = tokio::io::duplex(1 << 20);
            let (client, server) = tokio::join!(
                Box::pin(legacy::Session::handshake(
                    ssl,
                    Box::new(near),
                    ClientHello::default()
                )),
                Box::pin(acceptor.accept(Box::new(far)))
            );
            let mut client = client.expect("a handshake");
            let mut server = server.expect("a handshake").stream;

            server.write_all(&[1; 4000]).await.expect("write");
            server.flush().await.expect("flush");
            // A read of OpenSSL returns one record.
            let mut buffer = vec![0; 4000];
            for size in [1500, 1500, 1000] {
                assert_eq!(client.read(&mut buffer).await.expect("read"), size);
            }
        }
    }
}
