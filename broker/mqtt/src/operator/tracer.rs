//! The traces that this node records. Each trace is a ring buffer of events, and a read does not
//! remove events.
//!
//! A trace records for as long as it was asked to, with or without a reader. Its events then stay for
//! [`KEPT_AFTER_END`], unless a new trace needs the place.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_admin_types::{
    common::{Binary, Error},
    mqtt::{Event, EventKind, ListedTrace, TracedMessage},
};
use mainstem_broker_core::Core;
use mainstem_env::Env;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

/// The maximum number of client packet traces that a node keeps at a time.
const TRACES_MAX: usize = 16;
/// The maximum number of events that a node keeps of one client's packet trace. The oldest events
/// are dropped first.
const EVENTS_MAX: usize = 10_000;
/// The limit on the estimated memory of one trace's events.
const EVENT_BYTES_MAX: usize = 4 << 20;
/// The maximum bytes of a payload or field value that a packet trace keeps.
const VALUE_BYTES_MAX: usize = 256;
/// The maximum number of fields, and of message properties, that a trace keeps of one packet.
const FIELDS_MAX: usize = 64;
/// The time for which the events of an ended trace can still be read.
const KEPT_AFTER_END: Duration = Duration::from_secs(3_600);
/// The number of stopped traces whose ids a node remembers.
const STOPPED_MAX: usize = 64;

/// The recorder to which connections report packets. While nothing is traced, the cost is one
/// relaxed load per packet.
pub struct Tracer {
    env: Env,
    node: i32,
    /// A 64-bit filter with one hashed [`bit`] set for each traced client id, so that untraced
    /// clients rarely take the lock.
    mask: AtomicU64,
    traces: Mutex<BTreeMap<String, Ring>>,
    /// The ids of the last stopped traces, which a read that is still in flight must not start again.
    /// Locked only under `traces`.
    stopped: Mutex<VecDeque<String>>,
}

/// The packet type, fields and message that a connection reports for one event of a client trace.
/// Long values are truncated.
#[derive(Debug, Default)]
pub struct Traced {
    packet: Option<&'static str>,
    fields: Vec<(String, String)>,
    message: Option<TracedMessage>,
}

/// The id, the client id and the remaining duration of a packet trace, which is all that a node
/// needs to start recording.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Definition {
    pub(super) id: String,
    pub(super) client_id: String,
    /// The time for which the packet trace goes on recording.
    pub(super) remaining: Duration,
}

/// A reader's position in a packet trace: for each node id, the next event in that node's ring
/// buffer.
pub(super) type Cursor = BTreeMap<i32, Position>;

/// A read position in one node's ring buffer of trace events: the buffer's identity, and the number
/// of the next event. The identity changes when the node restarts.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Position(u64, u64);

/// The trace events that one node has recorded since a reader's position, with the next position.
#[derive(Serialize, Deserialize)]
pub(crate) struct Recorded {
    pub(super) events: Vec<Event>,
    pub(super) dropped: u64,
    pub(super) next: Position,
}

struct Ring {
    identity: u64,
    client_id: String,
    ends_at: Duration,
    /// The sequence number of the oldest trace event that is still in the ring buffer.
    first: u64,
    events: VecDeque<Event>,
    bytes: usize,
    /// Ends the trace's timer when the trace is removed.
    _alive: oneshot::Sender<()>,
}

fn bit(client_id: &str) -> u64 {
    1 << (mainstem_record::murmur2(client_id.as_bytes()) & 63)
}

/// Truncates `bytes` to at most [`VALUE_BYTES_MAX`]. Text is cut at a character boundary.
pub(crate) fn cut(bytes: &[u8]) -> &[u8] {
    let Some(start) = bytes.get(..VALUE_BYTES_MAX).filter(|start| *start != bytes) else {
        return bytes;
    };
    match std::str::from_utf8(start) {
        Err(error) if error.error_len().is_none() => &start[..error.valid_up_to()],
        _ => start,
    }
}

/// Removes the trace that has ended first. Fails if all traces are still recording.
fn evict_ended(traces: &mut BTreeMap<String, Ring>, now: Duration) -> Result<(), Error> {
    let ended = traces
        .iter()
        .filter(|(_, ring)| ring.ends_at <= now)
        .min_by_key(|(_, ring)| ring.ends_at);
    let Some(id) = ended.map(|(id, _)| id.clone()) else {
        let text = format!("{TRACES_MAX} traces are running, which is the limit");
        return Err(Error::Exhausted(text));
    };

    traces.remove(&id);
    Ok(())
}

fn push_field(fields: &mut Vec<(String, String)>, name: &str, value: &str) {
    if fields.len() == FIELDS_MAX {
        fields.push(("truncated".to_owned(), "true".to_owned()));
    } else if fields.len() < FIELDS_MAX {
        let end = value.floor_char_boundary(VALUE_BYTES_MAX);
        let mark = if end < value.len() { "..." } else { "" };
        fields.push((name.to_owned(), format!("{}{mark}", &value[..end])));
    }
}

fn memory_of(event: &Event) -> usize {
    let pair =
        |(name, value): &(String, String)| size_of::<(String, String)>() + name.len() + value.len();
    let message = event.message.as_ref().map_or(0, |message| {
        let payload = message.payload_bytes.min(VALUE_BYTES_MAX) * 4 / 3;
        message.topic.len() + payload + message.properties.iter().map(pair).sum::<usize>()
    });
    size_of::<Event>() + message + event.fields.iter().map(pair).sum::<usize>()
}

// === impl Traced ===

impl Traced {
    /// Starts the description of a traced MQTT packet of type `name`, such as `PUBLISH`.
    pub fn packet(name: &'static str) -> Self {
        Self {
            packet: Some(name),
            ..Self::default()
        }
    }

    /// Adds a field that any reader of the trace may see.
    pub fn field(&mut self, name: &str, value: impl ToString) -> &mut Self {
        push_field(&mut self.fields, name, &value.to_string());
        self
    }

    /// Attaches a PUBLISH's topic and payload to the traced packet. Only operators who may read
    /// `topic` see the payload.
    pub fn message(&mut self, topic: &str, payload: &[u8]) -> &mut Self {
        self.message = Some(TracedMessage {
            topic: topic.to_owned(),
            payload_bytes: payload.len(),
            payload: Some(Binary::of(cut(payload))),
            properties: Vec::new(),
        });
        self
    }

    /// Adds an MQTT 5 property to the traced packet's message, or adds the property as a field if
    /// the packet has no message.
    pub fn property(&mut self, name: &str, value: &str) {
        let of_message = self.message.as_mut().map(|message| &mut message.properties);
        push_field(of_message.unwrap_or(&mut self.fields), name, value);
    }
}

// === impl Tracer ===

impl Tracer {
    pub(crate) fn new(core: &Core) -> Self {
        Self {
            env: core.env.clone(),
            node: core.node_id().0,
            mask: AtomicU64::new(0),
            traces: Mutex::default(),
            stopped: Mutex::default(),
        }
    }

    /// Whether this client is traced.
    #[inline]
    pub fn follows(&self, client_id: &str) -> bool {
        let mask = self.mask.load(Ordering::Relaxed);
        mask != 0 && mask & bit(client_id) != 0 && self.has_trace_of(client_id)
    }

    fn has_trace_of(&self, client_id: &str) -> bool {
        let now = self.env.now();
        let traces = self.traces.lock();
        traces.values().any(|ring| ring.records(client_id, now))
    }

    /// Adds an event to each running trace of a client.
    pub fn record(&self, client_id: &str, address: SocketAddr, kind: EventKind, traced: Traced) {
        let event = Event {
            time_ms: self.env.wall_ms(),
            node: self.node,
            address,
            kind,
            packet: traced.packet.map(str::to_owned),
            fields: traced.fields,
            message: traced.message,
        };
        let now = self.env.now();
        for ring in self.traces.lock().values_mut() {
            if ring.records(client_id, now) {
                ring.push(event.clone());
            }
        }
    }

    /// Starts recording a trace, unless the trace is already known or was stopped.
    pub(super) fn start(self: &Arc<Self>, core: &Core, trace: &Definition) -> Result<(), Error> {
        let now = self.env.now();
        let identity = self.env.random_u64();
        let mut traces = self.traces.lock();
        if traces.contains_key(&trace.id) || self.stopped.lock().contains(&trace.id) {
            return Ok(());
        }
        if traces.len() >= TRACES_MAX {
            evict_ended(&mut traces, now)?;
        }

        let (alive, removal) = oneshot::channel();
        let ring = Ring {
            identity,
            client_id: trace.client_id.clone(),
            ends_at: now.saturating_add(trace.remaining),
            first: 0,
            events: VecDeque::new(),
            bytes: 0,
            _alive: alive,
        };
        traces.insert(trace.id.clone(), ring);
        self.mask.fetch_or(bit(&trace.client_id), Ordering::Relaxed);
        drop(traces);

        let tracer = self.clone();
        let trace = trace.clone();
        let stop = core.stop.clone();
        core.spawn("mqtt trace", async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                _ = removal => {}
                () = tracer.expire(&trace) => {}
            }
        });
        Ok(())
    }

    async fn expire(&self, trace: &Definition) {
        self.env.sleep(trace.remaining).await;
        self.refresh_mask(&self.traces.lock());

        self.env.sleep(KEPT_AFTER_END).await;
        self.traces.lock().remove(&trace.id);
    }

    /// Leaves only the bits of the traces that are recording.
    fn refresh_mask(&self, traces: &BTreeMap<String, Ring>) {
        let now = self.env.now();
        let mask = traces
            .values()
            .filter(|ring| now < ring.ends_at)
            .fold(0, |mask, ring| mask | bit(&ring.client_id));
        self.mask.store(mask, Ordering::Relaxed);
    }

    pub(super) fn list(&self) -> Vec<ListedTrace> {
        let now = self.env.now();
        let now_ms = self.env.wall_ms();
        let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);

        let traces = self.traces.lock();
        let listed = traces.iter().map(|(id, ring)| {
            let left_ms = millis(ring.ends_at) - millis(now);
            ListedTrace {
                id: id.clone(),
                client_id: ring.client_id.clone(),
                ends_at_ms: now_ms.saturating_add(left_ms),
                remaining_ms: u64::try_from(left_ms).unwrap_or(0),
            }
        });
        listed.collect()
    }

    pub(super) fn definition(&self, id: &str) -> Option<Definition> {
        self.traces.lock().get(id).map(|ring| Definition {
            id: id.to_owned(),
            client_id: ring.client_id.clone(),
            remaining: ring.ends_at.saturating_sub(self.env.now()),
        })
    }

    pub(super) fn read(&self, id: &str, from: Option<Position>) -> Option<Recorded> {
        let traces = self.traces.lock();
        let ring = traces.get(id)?;
        let from = from
            .filter(|from| from.0 == ring.identity)
            .map_or(0, |from| from.1);
        let known = usize::try_from(from.saturating_sub(ring.first)).unwrap_or(usize::MAX);
        Some(Recorded {
            events: ring.events.iter().skip(known).cloned().collect(),
            dropped: ring.first.saturating_sub(from),
            next: Position(ring.identity, ring.first + ring.events.len() as u64),
        })
    }

    /// Removes a trace, and returns whether the trace existed.
    pub(super) fn stop(&self, id: &str) -> bool {
        let mut traces = self.traces.lock();
        if traces.remove(id).is_none() {
            return false;
        }
        self.refresh_mask(&traces);

        let mut stopped = self.stopped.lock();
        stopped.push_front(id.to_owned());
        stopped.truncate(STOPPED_MAX);
        true
    }
}

// === impl Ring ===

impl Ring {
    fn records(&self, client_id: &str, now: Duration) -> bool {
        self.client_id == client_id && now < self.ends_at
    }

    fn push(&mut self, event: Event) {
        self.bytes += memory_of(&event);
        self.events.push_back(event);
        while (self.events.len() > EVENTS_MAX || self.bytes > EVENT_BYTES_MAX)
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= memory_of(&oldest);
            self.first += 1;
        }
    }
}
