//! The opening handshake of a WebSocket, and frames that carry an MQTT session.

use super::{
    BYTES_FACTOR, BYTES_FREE, SEPARATOR, WEBSOCKET, mqtt::Level, repair_each, with_server,
};
use crate::Target;

const UPGRADE: &[u8] = b"GET /mqtt HTTP/1.1\r\nHost: node\r\nUpgrade: websocket\r\n\
    Connection: Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: mqttv3.1, mqtt\r\n\r\n";
/// The upgrade and the CONNECT.
const OPENING: usize = 2;

const FIN: u8 = 0x80;
const CONTINUATION: u8 = 0;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
const MASKED: u8 = 0x80;
const MASK: [u8; 4] = [1, 2, 3, 4];

pub(in crate::targets) const FRAMES: Target = Target {
    name: "websocket-frames",
    run: |input, trace| {
        with_server(async |server| server.feed(WEBSOCKET, OPENING, input, trace).await);
    },
    seeds,
    repair: |input| repair_each(input, repair),
    bytes_free: BYTES_FREE,
    bytes_factor: BYTES_FACTOR,
    short: 60,
};

/// A frame whose length takes `extended` further bytes: 0, 2 or 8.
fn frame(first: u8, extended: usize, payload: &[u8]) -> Vec<u8> {
    let mut frame = match extended {
        0 => vec![first, MASKED],
        2 => vec![first, MASKED | 126, 0, 0],
        _ => [&[first, MASKED | 127][..], &[0; 8]].concat(),
    };
    frame.extend(MASK);
    frame.extend(payload.iter().zip(MASK.iter().cycle()).map(|(a, b)| a ^ b));
    repair(&mut frame);
    frame
}

/// Makes the payload length of a frame right, if it fits into its field.
fn repair(frame: &mut [u8]) {
    if frame.starts_with(b"GET") {
        return;
    }
    let [_, second, rest @ ..] = frame else {
        return;
    };
    let extended = match *second & !MASKED {
        126 => 2,
        127 => 8,
        _ => 0,
    };
    match rest.len().checked_sub(extended + MASK.len()) {
        Some(length @ ..126) if extended == 0 => *second = MASKED | length as u8,
        Some(length) => {
            rest[..extended].copy_from_slice(&(length as u64).to_be_bytes()[8 - extended..]);
        }
        None => {}
    }
}

/// Each packet in a frame of its own; in fragments around control frames; and two in one frame.
fn seeds() -> Vec<Vec<u8>> {
    let mut packets = Level(5).session();
    let connect = frame(FIN | BINARY, 0, &packets.remove(0));
    // A close frame takes the place of the DISCONNECT, and a long message comes before it.
    packets.pop();
    packets.push(Level(5).publish(0x02, "a/long", &[b'x'; 200]));
    let extended = |packet: &[u8]| if packet.len() < 126 { 0 } else { 2 };
    let whole = packets
        .iter()
        .map(|it| frame(FIN | BINARY, extended(it), it));
    let fragments = packets.iter().flat_map(|packet| {
        let (head, tail) = packet.split_at(1);
        [
            frame(BINARY, 0, head),
            frame(FIN | PING, 0, b"ping"),
            frame(FIN | CONTINUATION, extended(tail), tail),
            frame(FIN | PONG, 0, b""),
        ]
    });
    let together = vec![frame(FIN | BINARY, 8, &packets[..2].concat())];
    let seeds = [whole.collect(), fragments.collect(), together].map(|frames| {
        let close = frame(FIN | CLOSE, 0, b"\x03\xe8bye");
        let messages = [vec![UPGRADE.to_vec(), connect.clone()], frames, vec![close]];
        messages.concat().join(SEPARATOR)
    });
    seeds.into()
}

#[cfg(test)]
mod tests {
    use super::{super::find, *};

    #[test]
    fn seeds_are_served_up_to_their_close_frame() {
        for seed in seeds() {
            let mut responses = with_server(async |it| it.send_each(WEBSOCKET, 0, &seed).await);
            assert!(responses[0].starts_with(b"HTTP/1.1 101"));
            assert_eq!(responses.pop().expect("a response")[0], FIN | CLOSE);
            assert!(find(&responses.concat(), b"once or more").is_some());
        }
    }
}
