//! A remote with the habits of a cloud service: it throttles or discards above a rate, loses acknowledgements,
//! denies a topic, and forgets all that it has. Each topic still arrives whole and in order, and the remote ends
//! with the site's retained messages (I-LINK-6).

use std::{cell::RefCell, collections::BTreeMap, io, time::Duration};

use bytes::{Buf as _, Bytes};
use mainstem_admin_types::links::State;
use mainstem_broker::{Caller, Protocol};
use mainstem_env::{Env, Stream};
use mainstem_links::LinkSpec;
use mainstem_simulation::{Dice, HostId, LinkOptions, Seeds, SimFs};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{FLAGS, LOOK, add_link};
use crate::{
    mqtt::{Mqtt, Packet},
    node::{self, Node},
    nodes::Nodes,
    seeds,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds { short: 4, long: 32 };
const CLOUD: HostId = HostId(900);
const MESSAGES: u64 = 600;
const TOPICS: u64 = 6;
const DENIED: &str = "plant/3";
/// The messages that the remote takes in a second, and at once.
const RATE: f64 = 100.0;
const BURST: f64 = 10.0;
const DRAINS: Duration = Duration::from_secs(300);
const NOT_AUTHORIZED: u8 = 0x87;
const QUOTA_EXCEEDED: u8 = 0x97;

/// An MQTT 5 broker for one client.
struct Cloud {
    dice: Dice,
    discards: bool,
    denies: bool,
    /// The tokens of the rate, and when they were counted.
    tokens: f64,
    counted_at: Duration,
    has_session: bool,
    logins: u32,
    arrivals: BTreeMap<String, Vec<u64>>,
    retained: BTreeMap<String, u64>,
}

impl Cloud {
    /// The reason code of the PUBACK, if there is one.
    fn take(&mut self, topic: &str, number: u64, now: Duration) -> Option<u8> {
        self.tokens = BURST.min(self.tokens + (now - self.counted_at).as_secs_f64() * RATE);
        self.counted_at = now;
        if self.tokens < 1.0 {
            return (!self.discards).then_some(QUOTA_EXCEEDED);
        }
        self.tokens -= 1.0;
        if self.denies && topic == DENIED {
            return Some(NOT_AUTHORIZED);
        }
        self.arrivals
            .entry(topic.to_owned())
            .or_default()
            .push(number);
        self.retained.insert(topic.to_owned(), number);
        (!self.dice.one_in(200)).then_some(0)
    }
}

async fn serve(cloud: &RefCell<Cloud>, env: &Env, mut stream: Box<dyn Stream>) -> io::Result<()> {
    let mut aliases = BTreeMap::new();
    loop {
        // The link drops its properties, so every length has one byte.
        let (first, length) = (stream.read_u8().await?, stream.read_u8().await?);
        let mut body = vec![0; usize::from(length)];
        stream.read_exact(&mut body).await?;
        let mut body = Bytes::from(body);
        let answer = match first >> 4 {
            1 => {
                let cloud = &mut *cloud.borrow_mut();
                let is_present = std::mem::replace(&mut cloud.has_session, true);
                cloud.logins += 1;
                // It grants three topic aliases.
                vec![0x20, 6, u8::from(is_present), 0, 3, 0x22, 0, 3]
            }
            _ if !cloud.borrow().has_session => return Ok(()),
            3 => {
                let length = usize::from(body.get_u16());
                let mut topic = String::from_utf8(body.split_to(length).to_vec()).expect("text");
                let [high, low] = body.get_u16().to_be_bytes();
                let length = usize::from(body.get_u8());
                let alias = body.split_to(length);
                if topic.is_empty() {
                    topic.clone_from(aliases.get(&alias).expect("a known alias"));
                }
                let number = str::from_utf8(&body)
                    .expect("text")
                    .parse()
                    .expect("a number");
                let code = cloud.borrow_mut().take(&topic, number, env.now());
                if code == Some(0) {
                    aliases.insert(alias, topic);
                }
                code.map_or_else(Vec::new, |code| vec![0x40, 3, high, low, code])
            }
            12 => vec![0xd0, 0],
            _ => return Ok(()),
        };
        stream.write_all(&answer).await?;
    }
}

/// Waits until the link is idle, and has this many messages set aside.
async fn drained(node: &Node, set_aside: Option<u64>) {
    let deadline = node.env.now() + DRAINS;
    loop {
        node.env.sleep(LOOK).await;
        let status = node.links().list().await.remove(0).status;
        assert!(
            status.state != State::Blocked && status.skipped.is_empty(),
            "{status:?}"
        );
        if status.lag_records == Some(0) && status.set_aside == set_aside {
            return;
        }
        assert!(node.env.now() < deadline, "{status:?}");
    }
}

async fn operate(nodes: &Nodes, cloud: &RefCell<Cloud>) {
    let host = nodes.hosts()[0];
    let spec = LinkSpec {
        url: format!("mqtt://{}", CLOUD.ip()),
        out: vec!["plant/#".to_owned()],
        on_reject: Some("set-aside".to_owned()),
        drop_properties: vec!["all".to_owned()],
        keep_alive: Some(4),
        ..LinkSpec::default()
    };
    Box::pin(add_link(nodes, host, spec)).await;
    let (node, mut sent) = (nodes.started(host).await, BTreeMap::<_, Vec<_>>::new());
    let (mut device, _) = Mqtt::connect(&nodes.door(host), "device", true)
        .await
        .unwrap();
    let caller = Caller::anonymous(Protocol::Admin, (CLIENTS.ip(), 1).into(), "");
    for number in 0..MESSAGES {
        let topic = format!("plant/{}", number % TOPICS);
        device.retain(&topic, 1, &number.to_string()).await.unwrap();
        assert_eq!(device.receive().await, Ok(Packet::PubAck(1)));
        sent.entry(topic).or_default().push(number);
        if number == MESSAGES * 3 / 4 {
            // The retry meets the topic's live messages.
            drained(&node, Some(sent[DENIED].len() as u64)).await;
            cloud.borrow_mut().denies = false;
            node.links().retry(&caller, "centre", None).await.unwrap();
        }
    }
    drained(&node, None).await;
    let newest = sent
        .iter()
        .map(|(topic, all)| (topic.clone(), all[all.len() - 1]));
    let newest = BTreeMap::from_iter(newest);
    assert_eq!(cloud.borrow().retained, newest);
    assert_eq!(cloud.borrow().logins, 2, "the check's, and one connection");
    for (topic, numbers) in &sent {
        let mut arrivals = cloud.borrow().arrivals[topic].clone().into_iter();
        let is_whole = numbers
            .iter()
            .all(|number| arrivals.any(|arrived| arrived == *number));
        assert!(is_whole, "{topic} has not arrived in order");
    }
    cloud.borrow_mut().has_session = false;
    cloud.borrow_mut().retained.clear();
    node.env.sleep(Duration::from_secs(10)).await;
    drained(&node, None).await;
    assert_eq!(cloud.borrow().retained, newest);
}

fn run(seed: u64) {
    mainstem_simulation::run(seed, |world| async move {
        let mut nodes = Nodes::new(&world, vec![node::config(FLAGS)]);
        let host = nodes.hosts()[0];
        nodes.start(host);
        let line = LinkOptions {
            delay: Duration::from_millis([5, 150][seed as usize / 2 % 2]),
            jitter: Duration::from_millis(5),
            loss_per_10_000: 100,
        };
        world.net().set_link(host, CLOUD, Some(line));
        world.net().set_link(CLOUD, host, Some(line));
        let env = world.process_on(CLOUD, &SimFs::new(), 1 << 29).env;
        let listener = env.net.listen((CLOUD.ip(), 1883).into()).await.unwrap();
        let cloud = RefCell::new(Cloud {
            dice: world.dice(1),
            discards: seed % 2 == 1,
            denies: true,
            tokens: BURST,
            counted_at: env.now(),
            has_session: false,
            logins: 0,
            arrivals: BTreeMap::new(),
            retained: BTreeMap::new(),
        });
        let serving = async {
            while let Ok((stream, _)) = listener.accept().await {
                // The end of a connection is no fault of the remote.
                let _ = serve(&cloud, &env, stream).await;
            }
        };
        tokio::select! {
            biased;
            () = Box::pin(operate(&nodes, &cloud)) => {}
            () = Box::pin(serving) => panic!("the listener has failed"),
        }
    });
}

#[test]
fn a_link_gets_everything_to_a_remote_that_throttles_discards_denies_and_forgets() {
    seeds::all("cloud", SEEDS.count(), run);
}
