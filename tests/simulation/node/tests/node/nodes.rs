//! Several nodes in one world, each on its own host with its own disk and metadata store: started,
//! stopped, killed, cut off and stopped by a schedule of faults. Whether they are a cluster is a matter
//! of their configurations.

use std::{path::Path, sync::Arc, time::Duration};

use mainstem_config::Config;
use mainstem_env::{Clock as _, Env, Fs as _};
use mainstem_metadata::{Command, MemoryDisk};
use mainstem_simulation::{Dice, Fault, HostId, Process, SimFs, Step, World};
use parking_lot::Mutex;

use crate::{
    disk::{Crash, Disk},
    node::{Door, Node},
    slow_disk::SlowDisk,
    store::SimStore,
    world::Place,
};

/// How often one looks whether a node has started.
const LOOK: Duration = Duration::from_millis(1);

/// A node that has not stopped by then is killed, as supervisors do: its disk may stall meanwhile, and
/// a log is not closed before its bytes are durable.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// The size of a disk whose free space is set.
pub(crate) const DISK_BYTES: u64 = 1 << 40;

/// A node, or why it does not start.
type Started = Result<Arc<Node>, String>;

/// The nodes of a world, numbered from 1 on.
pub(crate) struct Nodes {
    pub(crate) world: World,
    nodes: Vec<Member>,
    dice: Dice,
    /// Lives that ended by an error of the node's own before it had started.
    pub(crate) failed_starts: u64,
    /// How often a node lost its power, and with it what it had not synced.
    pub(crate) power_cuts: usize,
    /// How many disks were destroyed or rolled back.
    pub(crate) destroyed: usize,
    /// The object store that they share, if any.
    pub(crate) store: Option<SimStore>,
}

/// Whether a node belongs to the cluster. Only one in service is ever started.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Service {
    NotYet,
    In,
    Retired,
}

struct Member {
    number: u16,
    service: Service,
    config: Arc<Config>,
    lives: u64,
    /// What the last life has left.
    fs: SimFs,
    metadata: MemoryDisk,
    /// The free bytes of its disk, if they are set.
    available: Option<u64>,
    /// The time of each write and sync of its disk.
    disk_latency: Arc<Mutex<Duration>>,
    door: Option<Door>,
    running: Option<Running>,
}

/// A life. The node is there once it has started; it starts as a task of its process, so that faults
/// can hit it on the way.
struct Running {
    place: Place,
    disk: Disk,
    started: Arc<Mutex<Option<Started>>>,
}

/// A copy of a node's volume.
pub(crate) struct Snapshot {
    fs: SimFs,
    metadata: MemoryDisk,
}

// === impl Member ===

impl Member {
    fn is_gateway(&self) -> bool {
        self.config.cluster.roles.is_gateway()
    }
}

// === impl Nodes ===

impl Nodes {
    /// One of each of these configurations; none is started.
    pub(crate) fn new(world: &World, configs: Vec<Arc<Config>>) -> Self {
        let member = |(number, config)| Member {
            number,
            service: Service::In,
            config,
            lives: 0,
            fs: world.disk(),
            metadata: MemoryDisk::default(),
            available: None,
            disk_latency: Arc::default(),
            door: None,
            running: None,
        };
        Self {
            world: world.clone(),
            nodes: (1..).zip(configs).map(member).collect(),
            dice: world.dice(2000),
            failed_starts: 0,
            power_cuts: 0,
            destroyed: 0,
            store: None,
        }
    }

    /// The hosts of those that are in service.
    pub(crate) fn hosts(&self) -> Vec<HostId> {
        let nodes = self.nodes.iter().filter(|it| it.service == Service::In);
        nodes.map(|node| HostId(node.number)).collect()
    }

    /// Keeps the last node out of service until it [joins](Self::join).
    pub(crate) fn hold_back_last(&mut self) {
        let host = HostId(self.nodes.last().expect("a node").number);
        self.take_out(host, Service::NotYet);
    }

    /// The host of a node that is out of service stays on, so that connections to it fail at once.
    fn take_out(&mut self, host: HostId, service: Service) {
        self.member(host).service = service;
        self.world.process_on(host, &SimFs::new(), 0).end();
    }

    /// The node that has yet to join, if any.
    pub(crate) fn spare(&self) -> Option<HostId> {
        let spare = self.nodes.iter().find(|it| it.service == Service::NotYet);
        spare.map(|node| HostId(node.number))
    }

    /// Puts a node into service, and starts it.
    pub(crate) fn join(&mut self, host: HostId) {
        self.member(host).service = Service::In;
        self.start(host);
    }

    /// Ends a node, and keeps it out of service.
    pub(crate) fn retire(&mut self, host: HostId) {
        self.kill(host);
        self.take_out(host, Service::Retired);
    }

    /// The same for a node that still holds data.
    pub(crate) fn destroy(&mut self, host: HostId) {
        self.destroyed += 1;
        self.retire(host);
    }

    /// Starts a retired node again, on an empty disk.
    pub(crate) fn replace(&mut self, host: HostId) {
        let empty = self.world.disk();
        let node = self.member(host);
        (node.fs, node.metadata) = (empty, MemoryDisk::default());
        self.join(host);
    }

    /// A snapshot of a node that runs, with or without what is only in the page cache.
    pub(crate) fn snapshot(&mut self, host: HostId) -> Option<Snapshot> {
        let disk = self.disk(host)?;
        let fs = if self.dice.one_in(2) {
            disk.copy()
        } else {
            disk.power_cut(self.dice.next_u64())
        };
        let metadata = self.member(host).metadata.copy();
        Some(Snapshot { fs, metadata })
    }

    /// Kills a node, and puts a snapshot in the place of its disk.
    pub(crate) fn roll_back(&mut self, host: HostId, snapshot: Snapshot) {
        self.destroyed += 1;
        self.kill(host);
        let node = self.member(host);
        (node.fs, node.metadata) = (snapshot.fs, snapshot.metadata);
    }

    /// Puts a synced file on every disk, before the nodes are started.
    pub(crate) fn install(&self, path: &str, content: &[u8]) {
        for node in &self.nodes {
            let written = node.fs.write_atomic(Path::new(path), content);
            written.expect("the disk has no faults yet");
        }
    }

    /// Begins a life of a node; nothing happens if it has one, or is not in service.
    pub(crate) fn start(&mut self, host: HostId) {
        let (world, store) = (self.world.clone(), self.store.clone());
        let node = self.member(host);
        if node.running.is_some() || node.service != Service::In {
            return;
        }
        let config = node.config.clone();
        let disk = Disk::new(node.fs.clone());
        if let Some(available) = node.available {
            disk.set_space(available, DISK_BYTES);
        }
        let mut place = Place::new(&world, node.number, node.lives, Arc::new(disk.clone()));
        place.env.tasks = Arc::new(SlowDisk {
            tasks: place.env.tasks.clone(),
            clock: world.clock().clone(),
            fs: disk.present(),
            latency: node.disk_latency.clone(),
        });
        place.store = store.map(|store| store.client(host));
        node.lives += 1;
        node.door = Some(Door::new(&place, &config));
        let started = Arc::new(Mutex::new(None));
        let (inner, there) = (place.clone(), started.clone());
        let metadata = node.metadata.clone();
        place.env.spawn("start", async move {
            let node = Node::start(&inner, &config, &metadata).await;
            let node = node.map(Arc::new);
            *there.lock() = Some(node.clone());
            // As the binary does.
            if let Ok(node) = node {
                node.broker.core().cluster_admin.removed().await;
                node.drain().await;
            }
        });
        node.running = Some(Running {
            place,
            disk,
            started,
        });
    }

    /// Waits until a node that lives has started.
    ///
    /// # Panics
    /// If it does not start.
    pub(crate) async fn started(&self, host: HostId) -> Arc<Node> {
        let running = self.nodes[usize::from(host.0 - 1)].running.as_ref();
        let running = running.expect("the node lives");
        loop {
            if let Some(node) = running.started.lock().clone() {
                return node.expect("the node starts");
            }
            self.world.clock().sleep(LOOK).await;
        }
    }

    /// Those that have started, and in which of their lives they are.
    pub(crate) fn living(&self) -> Vec<(HostId, u64, Arc<Node>)> {
        let living = self.nodes.iter().filter_map(|node| {
            let started = node.running.as_ref()?.started.lock().clone();
            Some((HostId(node.number), node.lives, started?.ok()?))
        });
        living.collect()
    }

    /// Begins another life of those that did not start, as supervisors do.
    pub(crate) fn start_again(&mut self) {
        for host in self.hosts() {
            let running = self.member(host).running.as_ref();
            let started = running.and_then(|running| running.started.lock().clone());
            if let Some(Err(reason)) = started {
                tracing::warn!(?host, %reason, "the node did not start");
                self.failed_starts += 1;
                self.kill(host);
                self.start(host);
            }
        }
    }

    /// The process of a node that lives.
    pub(crate) fn process(&self, host: HostId) -> Option<Process> {
        let running = self.nodes[usize::from(host.0 - 1)].running.as_ref()?;
        Some(running.place.process.clone())
    }

    /// The disk of a node that lives.
    pub(crate) fn disk(&self, host: HostId) -> Option<SimFs> {
        let running = self.nodes[usize::from(host.0 - 1)].running.as_ref()?;
        Some(running.disk.present())
    }

    /// Sets the free bytes of a node's disk, also for its later incarnations. Returns that disk, if the node runs.
    pub(crate) fn set_available(&mut self, host: HostId, available: u64) -> Option<Disk> {
        let node = self.member(host);
        node.available = Some(available);
        let disk = node.running.as_ref()?.disk.clone();
        disk.set_space(available, DISK_BYTES);
        Some(disk)
    }

    /// Sets the time of each write and sync of a node's disk, also for its later incarnations.
    pub(crate) fn set_disk_latency(&mut self, host: HostId, latency: Duration) {
        *self.member(host).disk_latency.lock() = latency;
    }

    /// The commands in the Raft log of the first node.
    pub(crate) fn commands(&self) -> Vec<Command> {
        self.nodes[0].metadata.commands()
    }

    /// Where clients that live in `clients` find all of them together; only the gateways, if there are any.
    pub(crate) fn cluster_door(&self, clients: Env) -> Door {
        let has_gateways = self.nodes.iter().any(Member::is_gateway);
        let nodes = self
            .nodes
            .iter()
            .filter(|it| it.service != Service::Retired);
        let nodes = nodes.filter(|node| node.is_gateway() == has_gateways);
        let nodes = nodes.map(|node| (HostId(node.number), &*node.config));
        Door::of_cluster(clients, &nodes.collect::<Vec<_>>())
    }

    /// Where clients find a node that was started once.
    pub(crate) fn door(&self, host: HostId) -> Door {
        let door = self.nodes[usize::from(host.0 - 1)].door.clone();
        door.expect("the node was started")
    }

    /// The clean stop that a step begins with, if its node has started; the step itself comes after it,
    /// and kills whom that takes too long.
    pub(crate) fn stopping(&self, step: Step) -> Option<impl Future<Output = ()> + use<>> {
        let (Fault::Restart(host), true) = (step.fault, step.begins) else {
            return None;
        };
        let running = self.nodes[usize::from(host.0 - 1)].running.as_ref()?;
        let node = running.started.lock().clone()?.ok()?;
        let env = running.place.clients.clone();
        Some(async move {
            let _ = env.timeout(STOP_LIMIT, node.drain()).await;
        })
    }

    /// Kills a node's process; its host goes on.
    pub(crate) fn kill(&mut self, host: HostId) {
        self.end(host, Crash::ProcessKill);
    }

    /// Takes the power of a node's host, until the node is started again.
    pub(crate) fn power_cut(&mut self, host: HostId) {
        self.power_cuts += 1;
        self.world.net().power_off(host);
        self.end(host, Crash::PowerCut);
    }

    /// Stops a node as SIGSTOP does.
    pub(crate) fn pause(&mut self, host: HostId) {
        if let Some(running) = &self.member(host).running {
            running.place.process.pause();
        }
    }

    /// Lets it go on.
    pub(crate) fn resume(&mut self, host: HostId) {
        if let Some(running) = &self.member(host).running {
            running.place.process.resume();
        }
    }

    /// Begins or ends a fault of the schedule.
    pub(crate) fn apply(&mut self, step: Step) {
        if self.world.apply(step.fault, step.begins) {
            return;
        }
        match (step.fault, step.begins) {
            (Fault::PowerCut(host), _) if !self.hosts().contains(&host) => {}
            (Fault::Stall(host), stalls) => {
                if let Some(running) = &self.member(host).running {
                    running.place.stall.set(stalls);
                }
            }
            (Fault::Pause(host), true) => self.pause(host),
            (Fault::Pause(host), false) => self.resume(host),
            (Fault::Restart(host) | Fault::Kill(host), true) => self.kill(host),
            (Fault::PowerCut(host), true) => self.power_cut(host),
            (fault, _) => self.start(fault.process().expect("a fault of a process")),
        }
    }

    fn end(&mut self, host: HostId, crash: Crash) {
        let (seed, empty) = (self.dice.next_u64(), self.world.disk());
        let node = self.member(host);
        if let Some(running) = node.running.take() {
            running.disk.end_now(crash, seed);
            running.place.process.end();
            node.fs = running.disk.left();
            // What the last life still holds of it changes nothing any more.
            node.metadata = node.metadata.copy();
            // A gateway's directory may be thrown away.
            if node.is_gateway() && seed.is_multiple_of(2) {
                (node.fs, node.metadata) = (empty, MemoryDisk::default());
            }
        }
    }

    fn member(&mut self, host: HostId) -> &mut Member {
        &mut self.nodes[usize::from(host.0 - 1)]
    }
}
