use std::{
    pin::pin,
    task::{Context, Poll, Waker},
};

use proptest::prelude::*;

use super::{header::V2_BYTES_MAX, *};

const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const TCP4: [u8; 12] = [192, 0, 2, 1, 10, 0, 0, 1, 0x30, 0x39, 7, 0x5b];

/// Reads a header that arrives in two pieces. Returns it, and how many bytes are left.
fn read_whole(bytes: &[u8], cut: usize) -> (Result<Header, HeaderError>, usize) {
    let (first, second) = bytes.split_at(cut.min(bytes.len()));
    let mut stream = first.chain(second);
    let polled = pin!(read_header(&mut stream)).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(result) = polled else {
        panic!("slices are always ready");
    };
    let (first, second) = stream.into_inner();
    (result, first.len() + second.len())
}

/// As [`read_whole`], with only the header's source.
fn read(bytes: &[u8], cut: usize) -> (Result<Option<SocketAddr>, HeaderError>, usize) {
    let (result, left) = read_whole(bytes, cut);
    (result.map(|header| header.source), left)
}

fn name_in(bytes: &[u8]) -> Result<String, CertificateError> {
    let header = read_whole(bytes, 0).0.expect("a header");
    header.verified_name().map(str::to_owned)
}

fn tlv(kind: u8, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(value.len()).expect("a short value");
    [&[kind][..], &length.to_be_bytes(), value].concat()
}

fn ssl(flags: u8, result: u8, details: &[u8]) -> Vec<u8> {
    tlv(0x20, &[&[flags, 0, 0, 0, result], details].concat())
}

fn v2(command: u8, family: u8, body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(body.len()).expect("a short body");
    [SIGNATURE, &[command, family], &length.to_be_bytes(), body].concat()
}

fn valid() -> Vec<(Vec<u8>, Option<&'static str>)> {
    let v4 = Some("192.0.2.1:12345");
    let tcp6 = [&[0; 15][..], &[1], &[0; 16], &[0, 1, 0, 2]].concat();
    let largest = [&TCP4[..], &vec![0; V2_BYTES_MAX - 28]].concat();
    vec![
        (b"PROXY TCP4 192.0.2.1 10.0.0.1 12345 1883\r\n".to_vec(), v4),
        (b"PROXY TCP6 ::ffff:192.0.2.1 ::1 12345 0\r\n".to_vec(), v4),
        (b"PROXY TCP6 ::1 ::2 1 2\r\n".to_vec(), Some("[::1]:1")),
        (b"PROXY UNKNOWN\r\n".to_vec(), None),
        (format!("PROXY UNKNOWN {:091}\r\n", 0).into_bytes(), None),
        (v2(0x21, 0x11, &TCP4), v4),
        (v2(0x21, 0x11, &largest), v4),
        (v2(0x21, 0x21, &tcp6), Some("[::1]:1")),
        (v2(0x21, 0x31, &[0; 216]), None),
        (v2(0x21, 0x00, &[]), None),
        (v2(0x20, 0x00, &[]), None),
        (v2(0x20, 0x11, &TCP4), None),
    ]
}

#[test]
fn a_header_is_read_exactly_wherever_it_is_cut() {
    for (header, source) in valid() {
        let source = source.map(|text| text.parse().expect("an address"));
        let bytes = [&header[..], b"\r\nclient"].concat();
        for cut in 0..header.len().min(120) {
            assert_eq!(read(&bytes, cut), (Ok(source), 8));
            let ended = [HeaderError::Closed, HeaderError::Truncated][cut.min(1)];
            assert_eq!(read(&header[..cut], 0).0, Err(ended));
        }
    }
}

#[test]
fn malformed_headers_are_rejected() {
    let lines = [
        "PROXY TCP4 192.0.2.1 10.0.0.1 1\r\n",
        "PROXY TCP4 192.0.2.1 10.0.0.1 1 2 3\r\n",
        "PROXY TCP4 192.0.2.1  10.0.0.1 1 2\r\n",
        "PROXY TCP4 192.0.2.1 10.0.0.1 65536 2\r\n",
        "PROXY TCP4 192.0.2.1 10.0.0.1 +1 2\r\n",
        "PROXY TCP4 192.0.2.1 10.0.0.1 1 02\r\n",
        "PROXY TCP4 192.0.2.1 10.0.0.1 1 2\n",
        "PROXY TCP4 ::1 ::1 1 2\r\n",
        "PROXY TCP6 ::1 10.0.0.1 1 2\r\n",
        "PROXY UDP4 192.0.2.1 10.0.0.1 1 2\r\n",
        "PROXY \r\n",
    ];
    let blocks = [
        v2(0x11, 0x11, &TCP4),
        v2(0x22, 0x11, &TCP4),
        v2(0x21, 0x12, &TCP4),
        v2(0x21, 0x41, &TCP4),
        v2(0x21, 0x11, &TCP4[..11]),
        v2(0x21, 0x21, &TCP4),
        v2(0x21, 0x31, &TCP4),
    ];
    for bytes in lines.map(Vec::from).into_iter().chain(blocks) {
        let (result, _) = read(&bytes, 0);
        assert!(
            matches!(result, Err(HeaderError::Malformed(_))),
            "{bytes:?}"
        );
    }
}

#[test]
fn missing_and_oversized_headers_are_rejected_without_waiting_for_more() {
    assert_eq!(read(&[0x10], 0).0, Err(HeaderError::Missing));
    assert_eq!(read(b"PROXIMA", 0).0, Err(HeaderError::Missing));
    let line = format!("PROXY UNKNOWN {:092}\r\n", 0);
    assert_eq!(read(line.as_bytes(), 0).0, Err(HeaderError::TooLarge(107)));
    let block = v2(0x21, 0x11, &vec![0; V2_BYTES_MAX - 15]);
    let too_large = Err(HeaderError::TooLarge(V2_BYTES_MAX));
    assert_eq!(read(&block[..16], 0).0, too_large);
}

#[test]
fn only_a_presented_and_verified_certificate_names_a_user() {
    use CertificateError::{Malformed, NoName, NoTls, NotPresented, NotVerified};
    let name = tlv(0x22, b"ann");
    let good = ssl(0x07, 0, &[tlv(0x21, b"TLSv1.3"), name.clone()].concat());
    for (tlvs, expected) in [
        ([tlv(0x02, b"host"), good.clone()].concat(), Ok("ann")),
        (ssl(0x05, 0, &name), Ok("ann")),
        (Vec::new(), Err(NoTls)),
        (name.clone(), Err(NoTls)),
        (tlv(0x02, &good), Err(NoTls)),
        (ssl(0x06, 0, &name), Err(NoTls)),
        (ssl(0x01, 0, &name), Err(NotPresented)),
        (ssl(0x07, 21, &name), Err(NotVerified)),
        ([ssl(0x07, 0, &[]), name.clone()].concat(), Err(NoName)),
        (ssl(0x07, 0, &tlv(0x22, b"\xff")), Err(NoName)),
        (ssl(0x07, 0, &name.repeat(2)), Err(Malformed)),
        (good.repeat(2), Err(Malformed)),
        (tlv(0x20, &[0x07, 0]), Err(Malformed)),
        (
            [ssl(0x07, 0, &name[..3]), name.clone()].concat(),
            Err(Malformed),
        ),
        ([&good[..], &[0]].concat(), Err(Malformed)),
    ] {
        for (family, address_bytes) in [(0x11, 12), (0x21, 36), (0x31, 216)] {
            let body = [vec![0; address_bytes], tlvs.clone()].concat();
            let found = name_in(&v2(0x21, family, &body));
            assert_eq!(found, expected.map(str::to_owned), "{tlvs:?}");
            assert_eq!(name_in(&v2(0x20, family, &body)), Err(NoTls));
        }
    }
    assert_eq!(name_in(b"PROXY UNKNOWN\r\n"), Err(NoTls));
}

proptest! {
    #[test]
    fn damaged_tlvs_give_no_name_from_beyond_them(
        damage in proptest::collection::vec((0usize..14, any::<u8>()), 0..4),
        end in 0usize..=14,
    ) {
        let mut tlvs = ssl(0x07, 0, &tlv(0x22, b"ann"));
        for (at, byte) in damage {
            tlvs[at] = byte;
        }
        tlvs.truncate(end);
        let bytes = [v2(0x21, 0x11, &[&TCP4[..], &tlvs].concat()), b"client".to_vec()].concat();
        if let Ok(name) = name_in(&bytes) {
            prop_assert!(name.len() <= 3);
        }
    }

    #[test]
    fn a_damaged_header_is_read_within_the_bound(
        header in proptest::sample::select(valid()),
        damage in proptest::collection::vec((0usize..64, any::<u8>()), 0..4),
        cut in 0usize..64,
    ) {
        let mut bytes = [header.0, vec![b' '; V2_BYTES_MAX]].concat();
        for (at, byte) in damage {
            bytes[at] = byte;
        }
        let (_, left) = read(&bytes, cut);
        prop_assert!(bytes.len() - left <= V2_BYTES_MAX);
    }
}
