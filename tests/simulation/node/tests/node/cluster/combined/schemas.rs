//! A device sends valid and invalid messages at QoS 2, while framing is switched on and off. Each
//! message is stored once and in order, in its topic or as a dead letter. Subscribers get exactly the
//! valid ones, without a prefix.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_broker::Broker;
use mainstem_broker_core::topics::{NewTopic, Replicas};
use mainstem_metadata::{
    Command, TopicOrigin,
    schemas::{AlterSchema, OnInvalid, SchemaFile, SchemaFormat, SchemaVersion, TopicSchema},
};
use mainstem_simulation::Dice;

use super::{Run, any_broker, count};
use crate::{
    actors::{Publisher, Subscriber, check_order},
    cluster::{
        clients::{FINISHES, PATIENCE, go_on, read},
        security::ask,
    },
    node::Door,
};

const TOPIC: &str = "checked";
const DEAD_LETTERS: &str = "checked.invalid";
const ID: u32 = 7;
const PREFIX: &str = "\0\0\0\0\x07";

/// Sets the schema, with the opposite of the present framing. The simulation has no registry to give
/// an id, so this proposes the command itself.
async fn switch_framing(broker: Broker) -> Option<()> {
    let core = broker.core();
    for (name, origin) in [
        (TOPIC, TopicOrigin::Mqtt),
        (DEAD_LETTERS, TopicOrigin::DeadLetters),
    ] {
        let new = NewTopic {
            name: name.to_owned(),
            partitions: 1,
            replicas: Replicas::Default,
            origin,
            configs: BTreeMap::new(),
        };
        core.topic_admin.ensure_topic(new).await.ok()?;
    }
    let image = core.image();
    let topic = image.topic(TOPIC)?.id;
    let present = image.schemas.get(&topic);
    let file = SchemaFile {
        name: "text.json".to_owned(),
        text: r#"{"type":"string"}"#.to_owned(),
    };
    let schema = TopicSchema {
        revision: image.version,
        format: SchemaFormat::Json,
        versions: vec![SchemaVersion {
            version: 1,
            id: Some(ID),
            former_ids: Vec::new(),
            subject: None,
            message: None,
            files: vec![file],
        }],
        on_invalid: OnInvalid::DeadLetter,
        frame: present.is_none_or(|present| !present.frame),
    };
    let command = Command::AlterSchema(AlterSchema {
        topic,
        expected: present.map(|present| present.revision),
        schema: Some(Arc::new(schema)),
    });
    core.metadata.propose(command).await.ok().map(drop)
}

async fn switch_at_any_broker(run: &Run, dice: &mut Dice) -> Option<()> {
    let node = any_broker(run, dice)?;
    ask(&node, PATIENCE, switch_framing).await?
}

fn all_know_the_schema(run: &Run) -> bool {
    let living = run.nodes.borrow().living();
    living
        .iter()
        .all(|(.., node)| !node.broker.core().image().schemas.is_empty())
}

pub(super) async fn work(run: &Run, door: &Door) {
    let env = &door.clients;
    let mut dice = run.nodes.borrow().world.dice(9578);
    while switch_at_any_broker(run, &mut dice).await.is_none() {
        env.sleep(Duration::from_millis(100)).await;
    }
    while !all_know_the_schema(run) {
        env.sleep(Duration::from_millis(100)).await;
    }
    let mut device = Publisher::new("checked", TOPIC, 2, env.random_u64());
    device.shape = |number, value| match number % 3 {
        0 => value,
        _ => format!("\"{value}\""),
    };
    let mut subscribers =
        ["bare-live", "bare-late"].map(|name| Subscriber::new(name, &[(TOPIC, 2)]));
    for subscriber in &mut subscribers {
        while env.timeout(PATIENCE, subscriber.begin(door)).await.is_err() {}
    }
    let online = &mut subscribers[0];
    let switching = async {
        while !run.stops.get() {
            env.sleep(Duration::from_millis(dice.below(3000))).await;
            if switch_at_any_broker(run, &mut dice).await.is_some() {
                count(run, "change of a schema");
            }
        }
    };
    let publishing = go_on(env, &run.stops, async || device.live(door, 3).await);
    let listening = go_on(env, &run.stops, async || online.live(door, |_| false).await);
    tokio::join!(
        Box::pin(switching),
        Box::pin(publishing),
        Box::pin(listening)
    );
    let finished = env.timeout(FINISHES, device.live(door, 0)).await;
    finished.expect("everything is answered when all is well");

    let sent = device.sent().iter().cloned();
    let (valid, invalid): (Vec<_>, Vec<_>) = sent.partition(|value| value.starts_with('"'));
    for subscriber in &mut subscribers {
        let has_all = |subscriber: &Subscriber| subscriber.has(TOPIC, &valid);
        // The check says what is missing.
        let _ = env.timeout(FINISHES, subscriber.live(door, has_all)).await;
        subscriber.check(TOPIC, &valid);
    }
    // The removed nodes are left out.
    let door = run.nodes.borrow().cluster_door(env.clone());
    for (topic, expected) in [(TOPIC, valid), (DEAD_LETTERS, invalid)] {
        let records = read(&door, topic).await;
        let bare = records
            .values()
            .map(|value| value.strip_prefix(PREFIX).unwrap_or(value));
        check_order(topic, &Vec::from_iter(bare), &expected, 2);
    }
}
