//! The connection options: the node to call, the certificates to trust, and the login.
//!
//! An option that is not on the command line comes from a profile or from a node's configuration
//! file. A stored password is never sent under another user name.

use std::{
    ffi::OsString,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
};

use clap::{Args, CommandFactory as _};
use mainstem_config::{
    AddressError, CONFIG_VARIABLE, Config, PROFILE_VARIABLE, Sources, process_env, resolve_address,
};
use mainstem_http_client::{Server, Trust};
use mainstem_process::settings::{self, config_from_environment, path, variable};

use super::{
    CommandError, input,
    profile::{self, Profile},
};
use crate::arguments::Cli;

/// The port of an admin address that names none.
const PORT_DEFAULT: u16 = 9404;
/// The connection options that take a value.
const VALUED_OPTIONS: [&str; 6] = [
    "--profile",
    "--config",
    "--admin",
    "--ca",
    "--login",
    "--login-password-file",
];

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection and output")]
pub(crate) struct ConnectionOptions {
    /// Connect as this profile says. It excludes --config, and the other options override it. Without
    /// --profile, --config and --admin, the first of these applies: MAINSTEM_PROFILE, MAINSTEM_CONFIG,
    /// the default profile.
    #[arg(long, global = true, value_name = "NAME")]
    profile: Option<String>,
    /// A node's configuration file. With the MAINSTEM_ variables of the environment, it gives the
    /// admin address, the certificate to trust and the bootstrap user's login. The other options
    /// override it.
    #[arg(long, global = true, value_name = "FILE", value_parser = path())]
    pub(super) config: Option<PathBuf>,
    /// The admin address (`admin.listen`) of any node: HOST[:PORT], or https://HOST[:PORT] for TLS.
    /// Of several, separated by commas, the first node that is ready is called
    /// [default: 127.0.0.1:9404].
    #[arg(long, global = true, value_name = "ADDRESS", value_parser = AdminAddress::parse)]
    #[arg(value_delimiter = ',')]
    admin: Vec<AdminAddress>,
    /// Use TLS, and trust the CAs in this PEM file instead of the system's.
    #[arg(long, global = true, value_name = "FILE", value_parser = path())]
    ca: Option<PathBuf>,
    /// The user to log in as. Reading needs Describe on Cluster, and changing needs Alter.
    #[arg(long, global = true, value_name = "NAME")]
    login: Option<String>,
    /// The file whose first line is that user's password. Without it, a terminal is asked.
    #[arg(long, global = true, value_name = "FILE", value_parser = path())]
    login_password_file: Option<PathBuf>,
    /// Send passwords over plain HTTP to another machine, where anyone on the way can read them.
    #[arg(long, global = true)]
    allow_plaintext: bool,
    /// Print JSON instead of text.
    #[arg(long, global = true)]
    pub(super) json: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct AdminAddress {
    /// `None` if the address has no scheme.
    has_tls: Option<bool>,
    /// The host in URL form, so an IPv6 address has brackets.
    host: String,
    socket: SocketAddr,
}

/// Asks for the password of a user. Returns `None` if nobody can be asked.
type Prompt = fn(&str) -> Result<Option<Vec<u8>>, CommandError>;

/// The server and login that result from the options. Must not implement `Debug`.
pub(super) struct ConnectionTarget {
    pub(super) server: Server,
    /// The nodes to try if `server` is not ready.
    pub(super) alternatives: Vec<Server>,
    /// The user's name and password.
    pub(super) login: Option<(String, Vec<u8>)>,
    /// Whether passwords may leave this machine without TLS.
    pub(super) allow_plaintext: bool,
}

/// Moves the command in front of any preceding connection options, as in
/// `mainstem --config FILE user list`. clap cannot accept the options at the top level, because
/// `serve` and `log` have options with the same names.
pub(crate) fn hoist_command(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let mut index = 1;
    while let Some(argument) = arguments.get(index).map(|one| one.to_string_lossy()) {
        let name = argument.split('=').next().unwrap_or_default();
        let takes_value = VALUED_OPTIONS.contains(&name);
        if !takes_value && !matches!(name, "--json" | "--allow-plaintext") {
            if index > 1
                && Cli::command()
                    .find_subcommand(&*argument)
                    .is_some_and(connects)
            {
                arguments[1..=index].rotate_right(1);
            }
            break;
        }
        let is_value_next = takes_value && name == argument;
        index += if is_value_next { 2 } else { 1 };
    }
    arguments
}

/// Whether a command takes the connection options.
fn connects(command: &clap::Command) -> bool {
    let mut arguments = command.get_arguments();
    arguments.any(|argument| argument.get_id() == "profile")
}

fn load_config(file: &Path) -> Result<Config, CommandError> {
    let sources = Sources {
        file: None,
        env: process_env(),
        // The command opens no listener, and the node may have been started with `--insecure`.
        flags: vec![("insecure".to_owned(), "true".to_owned())],
    };
    let mut loaded = settings::load(Some(file), sources);
    // Configuration warnings are left for the node to report.
    loaded.warnings.clear();
    let config = settings::report(&loaded).cloned();
    config.ok_or_else(|| CommandError::Config(file.to_owned()))
}

/// Pins the certificate in the node's keystore.
fn pinned(keystore: &Path, password: Option<&str>) -> Result<Trust, CommandError> {
    match input::own_certificate(keystore, password) {
        Ok(certificate) => Ok(Trust::Pinned(certificate)),
        Err(CommandError::File { reason, .. }) => Err(CommandError::file(
            keystore,
            format!("{reason}; to reach the node without this file, name its CA with --ca"),
        )),
        Err(error) => Err(error),
    }
}

/// Returns the absolute path of a file for a profile. Fails unless the file is a regular file,
/// which later commands can read again.
fn absolute_regular_file(file: &Path) -> Result<PathBuf, CommandError> {
    if file.is_file() {
        std::path::absolute(file).map_err(|error| CommandError::file(file, error))
    } else {
        Err(CommandError::file(
            file,
            "a profile needs a regular file that exists",
        ))
    }
}

fn usage(text: &str) -> CommandError {
    CommandError::Usage(text.to_owned())
}

// === impl ConnectionOptions ===

impl ConnectionOptions {
    /// Whether an option is set that matters only for a call to a node.
    pub(super) fn names_a_node(&self) -> bool {
        let has_login = self.login.is_some() || self.login_password_file.is_some();
        let has_transport = self.ca.is_some() || self.allow_plaintext;
        !self.admin.is_empty() || self.profile.is_some() || has_transport || has_login
    }

    /// Returns the configuration file, for a command that calls no node.
    pub(super) fn node_file(&self) -> Option<PathBuf> {
        self.config.clone().or_else(|| {
            profile::warn_if_overridden(&[CONFIG_VARIABLE]);
            config_from_environment()
        })
    }

    /// Whether the options or the profile list several nodes, whether or not their names resolve.
    pub(super) fn lists_several_nodes(&self) -> Result<bool, CommandError> {
        Ok(match self.admin.len() {
            0 => self
                .fallback()?
                .admin
                .is_some_and(|list| list.contains(',')),
            count => count > 1,
        })
    }

    /// Loads the configuration file that the options, the environment or a profile name, and
    /// returns the file's path too.
    pub(super) fn node_config(&self) -> Result<(PathBuf, Config), CommandError> {
        let file = self
            .completed()?
            .config
            .ok_or_else(|| usage("give --config with the file that `mainstem init` created"))?;
        let config = load_config(&file)?;
        Ok((file, config))
    }

    /// Resolves the server and login, reading the files that the options, the environment or a
    /// profile name.
    pub(super) fn target(&self) -> Result<ConnectionTarget, CommandError> {
        self.completed()?.read_target(input::password_prompt)
    }

    /// Builds the profile that `profile add` stores. The named files are read once, so that a
    /// mistake is reported immediately.
    pub(super) fn to_profile(&self) -> Result<Profile, CommandError> {
        if self.profile.is_none() && self.config.is_none() && self.admin.is_empty() {
            return Err(usage("a profile needs --admin or --config"));
        }

        let options = self.completed()?;
        let config = options.config.as_deref().map(load_config).transpose()?;
        let addresses = options.addresses(config.as_ref())?;
        let addresses: Vec<_> = addresses.iter().map(AdminAddress::text).collect();

        let profile = Profile {
            // The address is always stored, so that the environment of a later command cannot
            // redirect the login.
            admin: Some(addresses.join(",")),
            ca: options
                .ca
                .as_deref()
                .map(absolute_regular_file)
                .transpose()?,
            login: options.login.clone(),
            login_password_file: options
                .login_password_file
                .as_deref()
                .map(absolute_regular_file)
                .transpose()?,
            config: options
                .config
                .as_deref()
                .map(absolute_regular_file)
                .transpose()?,
            allow_plaintext: options.allow_plaintext,
        };

        // A profile must name the password's file, so nobody is asked.
        options.read_target(|_| Ok(None))?;
        Ok(profile)
    }

    /// Returns the defaults for options that are not given. If the command line names a node, only
    /// an explicit `--profile` applies, so that no login goes to the wrong node.
    fn fallback(&self) -> Result<Profile, CommandError> {
        if let Some(name) = &self.profile {
            if self.config.is_some() {
                return Err(usage("give --profile or --config, not both"));
            }
            return profile::named(name);
        }
        if self.config.is_some() || !self.admin.is_empty() {
            return Ok(Profile::default());
        }
        profile::warn_if_overridden(&profile::VARIABLES);
        if let Some(name) = variable(PROFILE_VARIABLE) {
            return profile::named(&name.to_string_lossy());
        }
        Ok(match config_from_environment() {
            Some(file) => Profile {
                config: Some(file),
                ..Profile::default()
            },
            None => profile::chosen()?.unwrap_or_default(),
        })
    }

    /// Returns the options with missing values filled in from the fallback.
    fn completed(&self) -> Result<Self, CommandError> {
        let fallback = self.fallback()?;
        let mut options = self.clone();
        if let ([], Some(text)) = (self.admin.as_slice(), &fallback.admin) {
            let addresses =
                AdminAddress::parse_stored(text).map_err(|error| CommandError::Unreachable {
                    node: text.clone(),
                    reason: format!("the profile's address: {error}"),
                });
            options.admin = addresses?;
            // A profile's permission holds only for the profile's addresses.
            options.allow_plaintext |= fallback.allow_plaintext;
        }
        // A profile's password is never sent under another name.
        if self.login.is_none() || self.login == fallback.login {
            let file = options.login_password_file.take();
            options.login_password_file = file.or(fallback.login_password_file);
        }
        options.login = options.login.take().or(fallback.login);
        options.ca = options.ca.take().or(fallback.ca);
        options.config = options.config.take().or(fallback.config);
        Ok(options)
    }

    fn read_target(&self, prompt: Prompt) -> Result<ConnectionTarget, CommandError> {
        let config = self.config.as_deref().map(load_config).transpose()?;
        let mut others = self.addresses(config.as_ref())?;
        let address = others.remove(0);
        // An address that lacks the scheme by mistake would get the password in clear text.
        if others.iter().any(|other| other.has_tls != address.has_tls) {
            return Err(usage("give all addresses of --admin the same scheme"));
        }

        let trust = self.trust(&address, config.as_ref())?;
        if !others.is_empty() && matches!(trust, Some(Trust::Pinned(_))) {
            let text = "several addresses need --ca: --config trusts only one node's certificate";
            return Err(usage(text));
        }

        let tls = trust
            .map(Trust::config)
            .transpose()
            .map_err(|error| match &self.ca {
                Some(file) => CommandError::file(file, error),
                None => CommandError::Unreachable {
                    node: address.socket.to_string(),
                    reason: format!("{error}; name the node's CA with --ca"),
                },
            })?;

        let server_at = |address: AdminAddress| Server {
            host: address.host,
            addresses: vec![address.socket],
            tls: tls.clone(),
        };
        Ok(ConnectionTarget {
            server: server_at(address),
            alternatives: others.into_iter().map(server_at).collect(),
            login: self.login(config.as_ref(), prompt)?,
            allow_plaintext: self.allow_plaintext,
        })
    }

    /// Returns one address or more.
    fn addresses(&self, config: Option<&Config>) -> Result<Vec<AdminAddress>, CommandError> {
        if !self.admin.is_empty() {
            return Ok(self.admin.clone());
        }
        let listen = config.map_or_else(
            || Config::default().admin_listen,
            |loaded| loaded.admin_listen,
        );
        let socket = listen.filter(|socket| socket.port() != 0);
        let missing = || usage("admin.listen is off or has no fixed port: give --admin");
        Ok(vec![AdminAddress::of(socket.ok_or_else(missing)?)])
    }

    /// Returns the certificates to trust, or `None` for plain HTTP.
    fn trust(
        &self,
        address: &AdminAddress,
        config: Option<&Config>,
    ) -> Result<Option<Trust>, CommandError> {
        let tls = config.map(|config| &config.tls).filter(|tls| tls.admin);
        let keystore = tls.and_then(|tls| tls.keystore.as_deref());
        let password = tls.and_then(|tls| tls.keystore_password.text());
        Ok(match (address.has_tls, &self.ca, keystore) {
            (Some(false), Some(_), _) => return Err(usage("--ca needs https://, not http://")),
            (Some(false), None, _) | (None, None, None) => None,
            (_, Some(ca), _) => Some(Trust::Authorities(input::certificates(ca)?)),
            // The node's own certificate is pinned, so the CA and the host names do not matter.
            (_, None, Some(keystore)) => Some(pinned(keystore, password)?),
            (Some(true), None, None) => Some(Trust::System),
        })
    }

    fn login(
        &self,
        config: Option<&Config>,
        prompt: Prompt,
    ) -> Result<Option<(String, Vec<u8>)>, CommandError> {
        let security = config
            .map(|config| &config.security)
            .filter(|security| security.enable);
        let name = self
            .login
            .as_ref()
            .or(security.map(|security| &security.bootstrap_user));
        // The bootstrap password is never sent under another name.
        let bootstrap = security.filter(|security| Some(&security.bootstrap_user) == name);
        let bootstrap_file =
            bootstrap.and_then(|security| security.bootstrap_password_file.as_ref());

        match (name, self.login_password_file.as_ref().or(bootstrap_file)) {
            (None, None) => Ok(None),
            (Some(name), _) if name.contains(':') => Err(usage(
                "a user name with a colon cannot log in to admin HTTP (RFC 7617)",
            )),
            (Some(name), Some(file)) => Ok(Some((name.clone(), input::password_file(file)?))),
            (Some(name), None) => match prompt(name)? {
                Some(password) => Ok(Some((name.clone(), password))),
                None => Err(usage("--login needs --login-password-file")),
            },
            (None, Some(_)) => Err(usage("--login-password-file needs --login")),
        }
    }
}

// === impl AdminAddress ===

impl AdminAddress {
    /// Parses an address in any form that `admin.listen` accepts, a host alone, or a URL.
    fn parse(text: &str) -> Result<Self, AddressError> {
        let text = text.trim().trim_end_matches('/');
        let (has_tls, text) = match text.split_once("://") {
            Some(("https", rest)) => (Some(true), rest),
            Some(("http", rest)) => (Some(false), rest),
            _ => (None, text),
        };

        let lacks_port = text.ends_with(']') || !(text.is_empty() || text.contains(':'));
        let text = if lacks_port {
            format!("{text}:{PORT_DEFAULT}")
        } else {
            text.to_owned()
        };

        let socket = resolve_address(&text)?;
        let mut address = Self::of(socket);
        address.has_tls = has_tls;
        if let Some((host, _)) = text.rsplit_once(':')
            && !socket.ip().is_unspecified()
        {
            host.clone_into(&mut address.host);
        }
        Ok(address)
    }

    /// Parses the addresses of a profile. The name of a node that is down may not resolve, so one
    /// usable address is enough.
    fn parse_stored(list: &str) -> Result<Vec<Self>, AddressError> {
        let parsed: Vec<_> = list.split(',').map(Self::parse).collect();
        let has_usable = parsed.iter().any(Result::is_ok);
        parsed
            .into_iter()
            .filter(|one| one.is_ok() || !has_usable)
            .collect()
    }

    /// Formats the address for [`Self::parse`]. A host name is kept, so that each command resolves
    /// the name again.
    fn text(&self) -> String {
        let scheme = match self.has_tls {
            Some(true) => "https://",
            Some(false) => "http://",
            None => "",
        };
        format!("{scheme}{}:{}", self.host, self.socket.port())
    }

    /// Builds the address of a listener. A listener on all interfaces is reached over loopback.
    fn of(mut socket: SocketAddr) -> Self {
        if socket.ip().is_unspecified() {
            socket.set_ip(match socket {
                SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
            });
        }
        let host = match socket {
            SocketAddr::V4(socket) => socket.ip().to_string(),
            SocketAddr::V6(socket) => format!("[{}]", socket.ip()),
        };
        Self {
            has_tls: None,
            host,
            socket,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_keep_their_scheme_and_host_name() {
        for (text, has_tls, host, socket) in [
            (":1", None, "127.0.0.1", "127.0.0.1:1"),
            ("localhost", None, "localhost", "127.0.0.1:9404"),
            ("[::1]", None, "[::1]", "[::1]:9404"),
            ("[::]:1", None, "[::1]", "[::1]:1"),
            ("http://10.0.0.1:1/", Some(false), "10.0.0.1", "10.0.0.1:1"),
            (
                "https://localhost:1",
                Some(true),
                "localhost",
                "127.0.0.1:1",
            ),
        ] {
            let expected = AdminAddress {
                has_tls,
                host: host.to_owned(),
                socket: socket.parse().expect("an address"),
            };
            assert_eq!(AdminAddress::parse(text).expect(text), expected);
            assert_eq!(AdminAddress::parse(&expected.text()).expect(text), expected);
        }
        for text in ["ftp://localhost:1", "", "9404"] {
            assert!(AdminAddress::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_profile_needs_one_usable_address() {
        let count = |list| AdminAddress::parse_stored(list).map(|all| all.len()).ok();
        assert_eq!(count("127.0.0.1:1,[::1]:2"), Some(2));
        assert_eq!(count("127.0.0.1:x,127.0.0.1:2"), Some(1));
        assert_eq!(count("127.0.0.1:x"), None);
    }

    #[test]
    fn every_command_that_calls_a_node_takes_the_options_in_front() {
        fn calls_a_node(command: &clap::Command) -> bool {
            connects(command) || command.get_subcommands().any(calls_a_node)
        }
        let root = Cli::command();
        let remote = root.get_subcommands().filter(|one| calls_a_node(one));
        let names: Vec<_> = remote.map(clap::Command::get_name).collect();
        assert!(names.contains(&"schema"));
        for name in names {
            let words = ["m", "--profile", "p", name].map(OsString::from);
            assert_eq!(hoist_command(words.into())[1], name);
        }
    }

    #[test]
    fn only_connection_options_are_moved_behind_their_command() {
        let hoisted = |line: &str| {
            let arguments = line.split(' ').map(OsString::from).collect();
            hoist_command(arguments).join(" ".as_ref())
        };
        assert_eq!(
            hoisted("m --login user --json --ca=c acl list"),
            "m acl --login user --json --ca=c list"
        );
        for unchanged in ["m", "m user add acl", "m --config f serve", "m --ca"] {
            assert_eq!(hoisted(unchanged), unchanged);
        }
    }
}
