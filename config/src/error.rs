//! Configuration errors and warnings, each with the place where the value was set.

use std::{fmt, io, path::PathBuf};

/// The place where a value was set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// The value is the default.
    Default,
    /// A line of the configuration file.
    File {
        /// The path as the user gave it.
        path: PathBuf,
        /// The line number, counted from 1. Zero means the whole file.
        line: usize,
    },
    /// An environment variable.
    Env {
        name: String,
    },
    CommandLine,
}

/// The reason for a configuration error or warning.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    #[error("unknown key{}", suggestion.as_ref().map(|s| format!("; did you mean {s}?")).unwrap_or_default())]
    UnknownKey {
        /// The most similar known key.
        suggestion: Option<String>,
    },
    /// A variable has the `MAINSTEM_` prefix but matches no key.
    #[error("unknown variable, ignored{}", suggestion.as_ref().map(|s| format!("; did you mean {s}?")).unwrap_or_default())]
    UnknownVariable {
        /// The variable of the most similar key.
        suggestion: Option<String>,
    },
    /// The setting has no effect, for the given reason.
    #[error("ignored: {0}")]
    Ignored(String),
    /// Any other problem, as a message.
    #[error("{0}")]
    Other(String),
    /// The value is not allowed.
    #[error("invalid value {value:?}: {reason}")]
    Invalid {
        value: String,
        /// A description of the allowed values.
        reason: String,
    },
    /// The file sets the same key twice, in two different notations.
    #[error("duplicate key: already set on line {first_line}")]
    Duplicate { first_line: usize },
    /// An unprotected listener is reachable from other machines.
    #[error(
        "listener {address} is reachable from other machines, so it needs {missing} (see `mainstem init`); or add --insecure to allow it"
    )]
    Exposed {
        address: std::net::SocketAddr,
        /// The missing protection.
        missing: &'static str,
    },
    /// A TLS listener has no certificate.
    #[error("listener {address} uses TLS, which needs ssl.keystore.location")]
    NoKeystore { address: std::net::SocketAddr },
    /// The setting does not work without the named setting.
    #[error("needs {0}")]
    Needs(&'static str),
    /// An inter-node address is reachable from other machines, but nodes do not authenticate each
    /// other.
    #[error("{address} is reachable from other machines: set cluster.secret to authenticate nodes")]
    SecretNeeded { address: String },
    /// Other nodes cannot connect to the address that would be advertised.
    #[error(
        "other nodes cannot connect to {address}: set cluster.advertise to the host:port they use"
    )]
    NotReachable {
        /// The listen address.
        address: std::net::SocketAddr,
    },
    /// An inter-node address is advertised, but the node has no inter-node listener.
    #[error("cluster.advertise requires cluster.listen or cluster.seeds")]
    NotListening,
    /// Two listeners have the same address.
    #[error("{address} is already used by {other}")]
    SameAddress {
        address: std::net::SocketAddr,
        /// The key of the other listener.
        other: &'static str,
    },
    /// Kafka clients cannot connect to the address that would be advertised.
    #[error("Kafka clients cannot connect to {address}: set {key} to the host:port they use")]
    NotAdvertisable {
        /// The key that sets the advertised address.
        key: &'static str,
        /// The listen address.
        address: std::net::SocketAddr,
    },
    /// An advertised address names a listener that does not exist.
    #[error("kafka.listeners has no listener '{name}'")]
    NoListener { name: String },
    /// A controller-only node has no inter-node listener, so no broker can join.
    #[error("a controller-only node needs other nodes: set cluster.seeds or cluster.listen")]
    NoBroker,
    /// A value exceeds the value of another key, which is the upper bound.
    #[error("{value} exceeds {other}, which is {bound}")]
    AboveOther {
        value: i128,
        /// The key that sets the bound.
        other: &'static str,
        /// The value of `other`.
        bound: i128,
    },
    /// The file is neither TOML nor Java properties.
    #[error("{0}")]
    Syntax(String),
    /// The file cannot be read.
    #[error("failed to read the file: {0}")]
    Unreadable(#[source] io::Error),
}

/// One configuration error or warning.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {}{problem}", if key.is_empty() { String::new() } else { format!("{key}: ") })]
pub struct ConfigError {
    pub place: Place,
    /// The key, or empty if the problem concerns the whole file.
    pub key: String,
    pub problem: Problem,
}

/// All errors of a configuration, displayed one per line as `place: key: problem`.
#[derive(Debug, thiserror::Error)]
pub struct ConfigErrors(pub Vec<ConfigError>);

// === impl ConfigError ===

impl ConfigError {
    pub(crate) fn new(key: &str, place: Place, problem: Problem) -> Self {
        Self {
            place,
            key: key.to_owned(),
            problem,
        }
    }
}

// === impl Place ===

impl Place {
    /// Returns the precedence of the place. A higher layer overrides a lower one.
    pub(crate) fn layer(&self) -> u8 {
        match self {
            Self::Default => 0,
            Self::File { .. } => 1,
            Self::Env { .. } => 2,
            Self::CommandLine => 3,
        }
    }

    /// Returns the line number in a file, or 0 for any other place.
    pub(crate) fn line(&self) -> usize {
        match self {
            Self::File { line, .. } => *line,
            _ => 0,
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { path, line } if *line == 0 => path.display().fmt(f),
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Env { name } => write!(f, "environment variable {name}"),
            Self::CommandLine => f.write_str("command line"),
        }
    }
}

// === impl ConfigErrors ===

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            error.fmt(f)?;
        }
        Ok(())
    }
}
