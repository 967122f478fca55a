use std::io::IoSlice;

use bytes::Bytes;
use mainstem_peers::golden::Golden;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::mpsc,
};

use super::{channel::WINDOW_BYTES, *};
use crate::{Principal, Protocol};

/// Both ends of a link, without a network.
struct Ends {
    gateway: Arc<TunnelLink>,
    broker: Arc<TunnelLink>,
    accept: Acceptor,
}

fn caller() -> Caller {
    Caller {
        principal: Principal::user("alice"),
        user_id: Some(7),
        ..Caller::anonymous(Protocol::Kafka, "[::1]:4711".parse().unwrap(), "")
    }
}

fn origin() -> Origin {
    Origin {
        gateway: BrokerId(101),
        listener: Arc::from("kafka"),
        generation: 3,
    }
}

impl Ends {
    fn new() -> (Self, mpsc::Receiver<(Caller, Channel)>) {
        let (sender, accepted) = mpsc::channel(8);
        let stop = CancellationToken::new();
        let ends = Self {
            gateway: TunnelLink::new(&stop),
            broker: TunnelLink::new(&stop),
            accept: Box::new(move |caller, channel| {
                assert_eq!(channel.origin(), Some(&origin()));
                assert!(sender.try_send((caller, channel)).is_ok());
            }),
        };
        (ends, accepted)
    }

    /// Carries messages while `test` runs.
    async fn run(&self, test: impl Future<Output = ()>) {
        let carry =
            async |from: &Arc<TunnelLink>, to: &Arc<TunnelLink>, accept: Option<&Acceptor>| {
                while to.receive(&from.next_message().await, accept).is_some() {}
            };
        tokio::select! {
            biased;
            () = test => {}
            () = carry(&self.gateway, &self.broker, Some(&self.accept)) => panic!("violation"),
            () = carry(&self.broker, &self.gateway, None) => panic!("violation"),
        }
    }
}

#[tokio::test]
async fn a_channel_that_is_not_read_holds_one_window_and_blocks_no_other() {
    let (ends, mut accepted) = Ends::new();
    let sent: Vec<u8> = (0..5 * WINDOW_BYTES).map(|at| (at % 251) as u8).collect();
    let test = async {
        let [stuck, other] = [(); 2].map(|()| ends.gateway.open(&caller(), &origin()).unwrap());
        (&stuck).write_all(&sent[..WINDOW_BYTES]).await.unwrap();
        let _unread = accepted.recv().await.unwrap();
        let (seen, far) = accepted.recv().await.unwrap();
        assert_eq!(seen.principal, caller().principal);
        assert_eq!(seen.address, caller().address);
        assert_eq!(seen.user_id, Some(7));
        let write = async {
            (&other).write_all(&sent).await.unwrap();
            other.close();
        };
        let (mut received, mut reader, mut writer) = (Vec::new(), &far, &stuck);
        tokio::select! {
            biased;
            _ = writer.write_all(b"x") => panic!("written beyond the window"),
            _ = async { tokio::join!(write, reader.read_to_end(&mut received)) } => {}
        }
        assert!(received == sent && far.ending().is_cancelled());
    };
    ends.run(test).await;
}

#[tokio::test]
async fn a_lost_link_ends_its_channels_and_opens_no_more() {
    let (ends, _accepted) = Ends::new();
    let channel = ends.gateway.open(&caller(), &origin()).unwrap();
    ends.gateway.close();
    assert_eq!((&channel).read(&mut [0]).await.unwrap(), 0);
    assert!((&channel).write_all(b"x").await.is_err());
    assert!(ends.gateway.open(&caller(), &origin()).is_none());
}

#[test]
fn violations_are_detected() {
    let (ends, _accepted) = Ends::new();
    let receive = |message: Bytes| ends.broker.receive(&message, Some(&ends.accept));
    let data = |bytes| wire::data(1, &[IoSlice::new(&vec![0; bytes])], bytes);
    assert!(receive(wire::open(1, &caller(), Some(&origin()))).is_some());
    assert!(receive(data(WINDOW_BYTES)).is_some());
    assert!(receive(data(1)).is_none(), "beyond the window");
    assert!(receive(wire::credit(1, 1)).is_none(), "never sent");
    assert!(
        receive(wire::open(1, &caller(), Some(&origin()))).is_none(),
        "not a new id"
    );
    assert!(receive(wire::close(1).slice(..5)).is_none(), "truncated");
    assert!(
        ends.gateway
            .receive(&wire::open(1, &caller(), Some(&origin())), None)
            .is_none()
    );
}

#[test]
fn a_broker_without_security_rejects_a_gateway_with_it() {
    let from = BrokerId(101);
    let code = |has_security, hello: &[u8]| {
        let server = TunnelServer {
            has_security,
            stop: CancellationToken::new(),
            accept: Box::new(|_, _| {}),
        };
        server.admit(from, hello).err().map(|it| it.code)
    };
    let [open, secured] = [false, true].map(|has_security| Hello { has_security }.encode());
    assert_eq!(code(false, &secured), Some(Code::Unsecured.number()));
    assert_eq!(code(true, &secured).or(code(true, &open)), None);
    assert_eq!(code(false, &open), None);
    assert_eq!(code(true, &[9, 1]), Some(Code::Malformed.number()));
}

#[test]
fn golden_tunnel() {
    let mut golden = Golden::default();
    for has_security in [false, true] {
        golden.pin("hello", &Hello { has_security }, Hello::encode, |body| {
            Hello::decode(body)
        });
    }
    let encode = |sample: &(u64, wire::Message)| match &sample.1 {
        wire::Message::Open(caller, origin) => wire::open(sample.0, caller, origin.as_ref()),
        wire::Message::Data(data) => wire::data(sample.0, &[IoSlice::new(data)], data.len()),
        wire::Message::Credit(bytes) => wire::credit(sample.0, *bytes),
        wire::Message::Close => wire::close(sample.0),
    };
    let rights = crate::LoginRights {
        allows_all: true,
        ..Default::default()
    };
    let with_rights = Caller {
        login_rights: Some(Arc::new(rights)),
        user_id: None,
        ..caller()
    };
    for message in [
        wire::Message::Open(caller(), None),
        wire::Message::Open(caller(), Some(origin())),
        wire::Message::Open(with_rights, Some(origin())),
        wire::Message::Data("data".into()),
        wire::Message::Credit(300),
        wire::Message::Close,
    ] {
        golden.pin("message", &(9, message), encode, wire::decode);
    }
    golden.check(env!("CARGO_MANIFEST_DIR"), "tunnel");
}
