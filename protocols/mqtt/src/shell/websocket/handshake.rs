//! The opening handshake (RFC 6455, section 4.2; MQTT 5.0, chapter 6).

use std::io;

use mainstem_config::Config;
use mainstem_env::{MemoryShare, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tungstenite::{
    handshake::{
        machine::TryParse,
        server::{Request, Response, create_response, write_response},
    },
    http::{HeaderValue, header::SEC_WEBSOCKET_PROTOCOL},
};

use super::{WebSocket, origin};

/// The maximum size of the upgrade request with its headers, which may include a browser's cookies.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// The size beyond which a request draws on the node's share of memory for logins.
const OWN_BYTES: usize = 4 << 10;
/// The size of one read of the request.
const READ_BYTES: usize = 1024;

/// The subprotocol names of MQTT, in order of preference.
const PROTOCOLS: [&str; 2] = ["mqtt", "mqttv3.1"];

/// The reason that an upgrade request is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    #[error("request is not a WebSocket upgrade")]
    BadRequest,
    #[error("request offers neither the subprotocol mqtt nor mqttv3.1")]
    Subprotocol,
    #[error("request path is not mqtt.ws.path")]
    NotFound,
    #[error("request headers are too large")]
    TooLarge,
    #[error("the page's origin {0} is not in mqtt.ws.allowed.origins")]
    Origin(String),
}

/// Upgrades a newly accepted stream to a WebSocket. The caller must apply a timeout.
///
/// Without `mqtt.ws.path`, any path is accepted, because libraries and reverse proxies use their own.
///
/// # Errors
/// The stream failed, or the request was rejected ([`io::ErrorKind::InvalidData`]). The client has
/// then received an HTTP error.
pub(crate) async fn upgrade(
    mut stream: Box<dyn Stream>,
    config: &Config,
    checks_origins: bool,
    share: &MemoryShare,
) -> io::Result<Box<dyn Stream>> {
    match read_request(&mut *stream, config, checks_origins, share).await? {
        Ok((response, ahead)) => {
            let mut bytes = Vec::new();
            write_response(&mut bytes, &response).map_err(io::Error::other)?;
            stream.write_all(&bytes).await?;
            stream.flush().await?;

            let frame_bytes_max = config.mqtt.ws_frame_bytes_max;
            Ok(Box::new(WebSocket::new(stream, ahead, frame_bytes_max)))
        }
        Err(rejection) => {
            stream.write_all(rejection.response()).await?;
            stream.shutdown().await?;
            Err(io::Error::new(io::ErrorKind::InvalidData, rejection))
        }
    }
}

/// Reads the upgrade request, and returns the response and any bytes that followed the request.
async fn read_request(
    stream: &mut dyn Stream,
    config: &Config,
    checks_origins: bool,
    share: &MemoryShare,
) -> io::Result<Result<(Response, Vec<u8>), Rejection>> {
    let mut lease = share.lease();
    let mut bytes = Vec::new();
    let mut scratch = [0; READ_BYTES];
    loop {
        let count = stream.read(&mut scratch).await?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        if bytes.len() + count > OWN_BYTES && lease.bytes() == 0 {
            lease.merge(share.take(REQUEST_BYTES_MAX).await);
        }
        bytes.extend_from_slice(scratch.get(..count).unwrap_or_default());

        match Request::try_parse(&bytes) {
            Ok(Some((request_bytes, request))) => {
                let ahead = bytes.split_off(request_bytes);
                let answered = answer(&request, config, checks_origins);
                return Ok(answered.map(|response| (response, ahead)));
            }
            Ok(None) if bytes.len() >= REQUEST_BYTES_MAX => return Ok(Err(Rejection::TooLarge)),
            Ok(None) => {}
            Err(_) => return Ok(Err(Rejection::BadRequest)),
        }
    }
}

fn answer(request: &Request, config: &Config, checks_origins: bool) -> Result<Response, Rejection> {
    let mut response = create_response(request).map_err(|_| Rejection::BadRequest)?;
    if checks_origins && let Some(other) = origin::of_other_site(request.headers(), config) {
        return Err(Rejection::Origin(other));
    }

    let path = config.mqtt.ws_path.as_deref();
    let asked = request.uri().path().trim_end_matches('/');
    if path.is_some_and(|path| path.trim_end_matches('/') != asked) {
        return Err(Rejection::NotFound);
    }

    let offered = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL);
    let offered: Vec<&str> = offered
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(',').map(str::trim))
        .collect();
    let chosen = PROTOCOLS
        .into_iter()
        .find(|protocol| offered.contains(protocol))
        .ok_or(Rejection::Subprotocol)?;
    response
        .headers_mut()
        .insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(chosen));
    Ok(response)
}

// === impl Rejection ===

impl Rejection {
    fn response(&self) -> &'static [u8] {
        match self {
            Self::BadRequest | Self::Subprotocol => {
                b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            }
            Self::Origin(_) => {
                b"HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            }
            Self::NotFound => {
                b"HTTP/1.1 404 Not Found\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            }
            Self::TooLarge => {
                b"HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\n\
                  Content-Length: 0\r\n\r\n"
            }
        }
    }
}
