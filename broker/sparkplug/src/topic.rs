//! Parses the topics `spBv1.0/GROUP/TYPE/NODE[/DEVICE]`.

const NAMESPACE: &str = "spBv1.0";
/// The longest id of a group, an edge node or a device.
const ID_BYTES_MAX: usize = 320;

/// The type of a message, without the letter for edge node or device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Birth,
    Data,
    Death,
    Command,
}

/// The topic of a message that has a Sparkplug B payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Topic<'a> {
    pub group: &'a str,
    pub kind: Kind,
    pub node: &'a str,
    /// `None` for a message of the edge node itself.
    pub device: Option<&'a str>,
}

impl<'a> Topic<'a> {
    /// Returns `None` for any other topic, which includes a host's `STATE`.
    pub fn parse(name: &'a str) -> Option<Self> {
        let mut levels = name.strip_prefix(NAMESPACE)?.strip_prefix('/')?.split('/');
        let mut next = || {
            levels
                .next()
                .filter(|level| (1..=ID_BYTES_MAX).contains(&level.len()))
        };

        let group = next()?;
        let (sender, kind) = next()?.split_at_checked(1)?;
        let kind = match kind {
            "BIRTH" => Kind::Birth,
            "DATA" => Kind::Data,
            "DEATH" => Kind::Death,
            "CMD" => Kind::Command,
            _ => return None,
        };
        let node = next()?;
        let device = match sender {
            "N" => None,
            "D" => Some(next()?),
            _ => return None,
        };

        levels.next().is_none().then_some(Self {
            group,
            kind,
            node,
            device,
        })
    }

    /// Returns the topic of the birth that declares this message's metrics.
    pub fn birth(&self) -> String {
        match self.device {
            Some(device) => format!("{NAMESPACE}/{}/DBIRTH/{}/{device}", self.group, self.node),
            None => self.node_birth(),
        }
    }

    /// Returns the topic of the edge node's birth, which also ends the births of its devices.
    pub fn node_birth(&self) -> String {
        format!("{NAMESPACE}/{}/NBIRTH/{}", self.group, self.node)
    }
}

/// Whether a route for Sparkplug topics may store the messages of one edge node in several
/// partitions. `key` is the route's key template.
pub fn route_may_split(filter: &str, key: Option<&str>, partitions: i32) -> bool {
    const GROUP: usize = 1;
    const TYPE: usize = 2;
    const NODE: usize = 3;

    let levels: Vec<&str> = filter.split('/').collect();
    let is_of_host =
        levels.get(GROUP) == Some(&"STATE") || matches!(levels.get(TYPE), Some(&("NCMD" | "DCMD")));
    if levels[0] != NAMESPACE || is_of_host {
        return false;
    }

    let is_rest = |level: &str| level == "#" || level.ends_with("...}");
    let takes_whole_nodes = levels.len() <= NODE + 2
        && levels.last().is_some_and(|last| is_rest(last))
        && levels
            .get(TYPE)
            .is_none_or(|level| level.starts_with(['+', '#', '{']));

    let varies_within_node = |key: &str| {
        let varying = levels
            .iter()
            .enumerate()
            .filter(|(at, level)| *at == TYPE || is_rest(level));
        let mut names = varying.map(|(_, level)| level.replace("...", ""));
        names.any(|name| key.replace("...", "").contains(&name))
    };
    !takes_whole_nodes || (partitions > 1 && key.is_none_or(varies_within_node))
}
