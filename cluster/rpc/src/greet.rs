//! Runs the handshake over a byte stream, inside TLS if TLS is used.

use mainstem_env::Stream;
use mainstem_record::BrokerId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    HandshakeError, Lane,
    admission::Admission,
    connection::Side,
    handshake::{self, Dialler, Listener, Local, PREFIX_BYTES, Remote, rest_bytes},
    shared::PeersState,
    tls::{Tls, begins_tls},
};

/// The result of a handshake: the peer, the connection's slot, and the stream that carries the
/// frames.
pub(crate) type Greeted = (Remote, Admission, Box<dyn Stream>);

type Prefix = [u8; PREFIX_BYTES];

/// Reads exactly one handshake message, and no byte more.
async fn read(stream: &mut dyn Stream) -> Result<Vec<u8>, HandshakeError> {
    let prefix = read_prefix(stream).await?;
    read_rest(stream, prefix).await
}

async fn read_prefix(stream: &mut dyn Stream) -> Result<Prefix, HandshakeError> {
    let mut prefix = [0; PREFIX_BYTES];
    let read = stream.read_exact(&mut prefix).await;
    read.map_err(|_| HandshakeError::Ended)?;
    Ok(prefix)
}

/// Reads the rest of the message that begins with `prefix`, and returns the whole message.
async fn read_rest(stream: &mut dyn Stream, prefix: Prefix) -> Result<Vec<u8>, HandshakeError> {
    let mut message = vec![0; PREFIX_BYTES + rest_bytes(&prefix)?];
    let (head, tail) = message.split_at_mut(PREFIX_BYTES);
    head.copy_from_slice(&prefix);
    let read = stream.read_exact(tail).await;
    read.map_err(|_| HandshakeError::Ended)?;
    Ok(message)
}

async fn write(stream: &mut dyn Stream, message: &[u8]) -> Result<(), HandshakeError> {
    let ended = |_| HandshakeError::Ended;
    stream.write_all(message).await.map_err(ended)?;
    stream.flush().await.map_err(ended)
}

/// Runs the dialler's side of the handshake, in plain text if `tls` is `None`.
pub(crate) async fn dialled(
    shared: &PeersState,
    mut stream: Box<dyn Stream>,
    tls: Option<&Tls>,
    lane: Lane,
    expected: Option<BrokerId>,
) -> Result<Greeted, HandshakeError> {
    let id = shared.next_id();
    let mut local = shared.local();
    if let Some(tls) = tls {
        let (encrypted, binding) = Box::pin(tls.connect(stream)).await?;
        stream = encrypted;
        local.channel_binding = Some(binding);
    }
    let (mut dialler, hello) = Dialler::start(local, lane, expected, shared.nonce());
    write(&mut *stream, &hello).await?;
    let challenge = read(&mut *stream).await?;
    let proof = dialler.challenge(&challenge)?;
    write(&mut *stream, &proof).await?;
    let accept = read(&mut *stream).await?;
    let remote = dialler.accepted(&accept)?;
    let admission = shared
        .admissions
        .admit(&remote.identity, Side::Dialled, id, tls.is_some())?;
    Ok((remote, admission, stream))
}

/// Runs the listener's side of the handshake. The first bytes show whether TLS is used. A rejected
/// dialler is told the reason.
pub(crate) async fn accepted(
    shared: &PeersState,
    mut stream: Box<dyn Stream>,
    id: u64,
) -> Result<Greeted, HandshakeError> {
    let mut local = shared.local();
    let mut prefix = read_prefix(&mut *stream).await?;
    if let Some(tls) = shared.tls.as_ref()
        && begins_tls(&prefix)
    {
        let (encrypted, binding) = Box::pin(tls.accept(stream, prefix)).await?;
        stream = encrypted;
        local.channel_binding = Some(binding);
        prefix = read_prefix(&mut *stream).await?;
    }

    match accept(shared, &mut *stream, local, prefix, id).await {
        Ok((remote, admission)) => Ok((remote, admission, stream)),
        Err(HandshakeError::Ended) => Err(HandshakeError::Ended),
        Err(error) => {
            // The dialler may be gone, so errors are ignored.
            let _ = write(&mut *stream, &handshake::reject(&error)).await;
            let _ = stream.shutdown().await;
            Err(error)
        }
    }
}

async fn accept(
    shared: &PeersState,
    stream: &mut dyn Stream,
    local: Local,
    prefix: Prefix,
    id: u64,
) -> Result<(Remote, Admission), HandshakeError> {
    let is_plain = local.channel_binding.is_none();
    if is_plain && begins_tls(&prefix) {
        return Err(HandshakeError::TlsOff);
    }
    let hello = read_rest(stream, prefix).await?;
    let (mut listener, challenge) = Listener::hello(local, &hello, shared.nonce())?;
    if is_plain && shared.admissions.requires_tls() {
        return Err(HandshakeError::PeerWithoutTls);
    }
    write(stream, &challenge).await?;
    let proof = read(stream).await?;
    let remote = listener.proof(&proof)?;
    let admission = shared
        .admissions
        .admit(&remote.identity, Side::Accepted, id, !is_plain)?;
    write(stream, &listener.accept()).await?;
    Ok((remote, admission))
}
