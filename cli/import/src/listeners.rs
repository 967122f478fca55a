//! Converts Mosquitto's listeners to named listeners, including the TLS and login settings.
//!
//! A listener whose restrictions Mainstem cannot enforce is left out, so that the import never
//! grants more access than Mosquitto did.

use std::{fs, net::Ipv6Addr};

use super::{
    Failure,
    conf::{Conf, Line, flag},
    settings::Settings,
    source::{MosquittoData, checks_passwords, checks_topics},
};

const DEFAULT_PORT: u16 = 1883;
const LOOPBACK_HOSTS: [&str; 3] = ["127.0.0.1", "::1", "localhost"];
const LOOPBACK_ADDRESSES: &str = "127.0.0.1,::1";

/// A listener of Mosquitto.
struct Listener<'a> {
    conf: &'a Conf,
    /// The listener's number, as in [`Line::listener`].
    number: usize,
    /// The line that declares the listener. Only the default listener can have `None`.
    line: Option<&'a Line>,
    /// The bind address, or empty for all interfaces.
    host: &'a str,
    port: u16,
    /// Whether `allow_anonymous` is set, so that Mosquitto admitted a client that no password file
    /// or plugin checked.
    admits_unchecked: bool,
    /// Whether a client without a user name could connect.
    allows_anonymous: bool,
    /// Whether Mosquitto replaced the client id by the user name.
    ids_are_users: bool,
}

/// Sets the keys of the listeners, and decides whether the node has security.
pub(super) fn map(
    conf: &Conf,
    source: &MosquittoData,
    settings: &mut Settings,
) -> Result<(), Failure> {
    let has_default = conf.listeners == 0 || !conf.all(&["port", "bind_address"]).is_empty();
    let numbers = usize::from(!has_default)..=conf.listeners;
    let listeners = numbers
        .map(|number| Listener::read(conf, source, number))
        .collect::<Result<Vec<_>, _>>()?;
    for listener in &listeners {
        if source.has_rules && !checks_topics(conf, listener.number)? {
            return Err(Failure(listener.about(
                "it has no ACLs and another listener has, but one set of users and ACLs applies to \
                 all listeners: give all the same acl_file or plugin",
            )));
        }
    }

    let all_allow_anonymous = listeners.iter().all(|listener| listener.allows_anonymous);
    // A certificate that names no user is rejected only by a login, which needs security.
    let identities = conf.all(&["use_identity_as_username"]);
    let needs_names = identities
        .iter()
        .any(|line| matches!(line.flag(), Ok(true)));
    settings.has_security =
        source.has_passwords || source.has_rules || needs_names || !all_allow_anonymous;

    settings.set("mqtt.listen", "");
    settings.set("mqtt.ws.listen", "");
    if settings.has_security && !source.has_passwords {
        let is_open = listeners.iter().any(|listener| listener.allows_anonymous);
        settings.set("mqtt.allow.unknown.user", is_open);
    }

    if let Some(line) = conf.all(&["clientid_prefixes"]).pop() {
        return Err(line.bad(
            "remove the line from a copy of the file, and set mqtt.client.id.pattern after the import",
        ));
    }

    let mut problems = Vec::new();
    for listener in &listeners {
        let problem = listener.problem(source)?;
        problems.extend(problem.map(|reason| listener.about(reason)));
        match (problem, listener.line) {
            (Some(problem), Some(line)) => line.leave_out(problem),
            (Some(problem), None) => listener.note(settings, problem),
            (None, _) => listener.set(source, settings)?,
        }
    }

    if problems.len() == listeners.len() {
        problems.push("no listener is left: change or add one in a copy of the file".to_owned());
        return Err(Failure(problems.join("\n")));
    }
    Ok(())
}

/// Whether this machine has IPv6, and a socket on `[::]` accepts IPv4 too.
fn has_dual_stack() -> bool {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    !read("/proc/net/if_inet6").is_empty() && read("/proc/sys/net/ipv6/bindv6only").trim() == "0"
}

// === impl Listener ===

impl<'a> Listener<'a> {
    fn read(conf: &'a Conf, source: &MosquittoData, number: usize) -> Result<Self, Failure> {
        let (line, port, host) = match conf.take_of(number, "listener") {
            Some(line) => (Some(line), line.number::<u16>()?, line.text.words().nth(1)),
            None => {
                let port = conf.take(&["port"]);
                let host = conf.take(&["bind_address"]);
                // If the configuration declares no listener, Mosquitto 2 serves only the local
                // machine.
                let local = port.is_none().then_some("127.0.0.1");
                let name = host.map(|line| line.text.value.as_str()).or(local);
                (
                    port.or(host),
                    port.map_or(Ok(DEFAULT_PORT), Line::number)?,
                    name,
                )
            }
        };

        let anonymous = if conf.is_per_listener()? {
            conf.take_of(number, "allow_anonymous")
        } else {
            conf.take(&["allow_anonymous"])
        };
        let anonymous = flag(
            conf.take_of(number, "listener_allow_anonymous")
                .or(anonymous),
        )?
        .unwrap_or(line.is_none() && !source.has_passwords);
        let ids_are_users = flag(conf.take_of(number, "use_username_as_clientid"))? == Some(true);

        let mut listener = Self {
            conf,
            number,
            line,
            host: host.unwrap_or_default(),
            port,
            admits_unchecked: anonymous,
            allows_anonymous: anonymous && !ids_are_users,
            ids_are_users,
        };
        listener.allows_anonymous &= !listener.has_proxy_identity()?;
        Ok(listener)
    }

    /// Returns the listener's last line of an option, without marking it as carried over.
    fn last(&self, name: &str) -> Option<&'a Line> {
        self.conf
            .all(&[name])
            .into_iter()
            .rfind(|line| line.listener == self.number)
    }

    fn has(&self, name: &str) -> bool {
        self.last(name).is_some()
    }

    fn has_tls(&self) -> bool {
        self.has("certfile") || self.has("psk_hint")
    }

    fn take(&self, name: &str) -> Option<&'a Line> {
        self.conf.take_of(self.number, name)
    }

    fn is_set(&self, name: &str) -> Result<bool, Failure> {
        Ok(flag(self.take(name))? == Some(true))
    }

    fn protocol(&self) -> &'a str {
        self.take("protocol").map_or("mqtt", Line::word)
    }

    fn key(&self, setting: &str) -> String {
        format!("mqtt.listeners.listener{}.{setting}", self.number)
    }

    fn about(&self, text: &str) -> String {
        format!("the listener on port {}: {text}", self.port)
    }

    fn note(&self, settings: &mut Settings, text: &str) {
        settings.notes.push(self.about(text));
    }

    /// Whether the user name comes from the client's certificate or pre-shared key.
    fn names_users(&self) -> Result<bool, Failure> {
        let by_identity = self.is_set("use_identity_as_username")?;
        Ok(self.is_set("use_subject_as_username")? || by_identity)
    }

    /// Whether Mosquitto required a client certificate in a PROXY header.
    fn needs_proxy_certificate(&self) -> Result<bool, Failure> {
        let version = self.last("enable_proxy_protocol").map(Line::word);
        Ok(version == Some("2") && self.is_set("require_certificate")?)
    }

    /// Whether the user name comes from the certificate in a PROXY header.
    fn has_proxy_identity(&self) -> Result<bool, Failure> {
        Ok(self.needs_proxy_certificate()?
            && self.is_set("use_identity_as_username")?
            && !self.is_set("use_subject_as_username")?
            && !self.has_tls())
    }

    /// Returns the reason why the listener must be left out, if any.
    fn problem(&self, source: &MosquittoData) -> Result<Option<&'static str>, Failure> {
        let has_proxy_identity = self.has_proxy_identity()?;
        let needs_certificate = self.is_set("require_certificate")?;
        let names_users = self.names_users()?;
        let lacks_cas = self.has("certfile") && !self.has("cafile") && needs_certificate;
        let lacks_identity = if self.needs_proxy_certificate()? {
            !has_proxy_identity
        } else if self.has("certfile") {
            names_users && !needs_certificate
        } else {
            (names_users || needs_certificate) && !self.has("psk_hint")
        };

        let gains_passwords = source.has_passwords
            && !(self.allows_anonymous || names_users || checks_passwords(self.conf, self.number)?);
        // Mosquitto still runs its login for a name from a proxy, and that login has no password.
        let rejects_proxy_users = has_proxy_identity
            && (!self.admits_unchecked || checks_passwords(self.conf, self.number)?);

        let mount_point = self.last("mount_point").map_or("", |line| &line.text.value);
        let has_special_mount_point = mount_point.starts_with('$')
            || ["%u", "%c", "${"]
                .iter()
                .any(|text| mount_point.contains(text));

        let checks_proxy_tls = self.is_set("proxy_protocol_v2_require_tls")? && !has_proxy_identity;
        let domain = self.conf.all(&["socket_domain"]);
        let is_ipv6 = |line: &&Line| line.listener == self.number && line.word() == "ipv6";
        let is_ipv6_only = domain.iter().any(is_ipv6) && !self.host.contains(':');

        let problems = [
            (self.port == 0, "left out, because it is a Unix socket"),
            (
                has_special_mount_point,
                "left out, because its mount point begins with $, or looks like a template",
            ),
            (
                lacks_cas,
                "left out, because the CAs of its clients are in no cafile",
            ),
            (
                lacks_identity,
                "left out, because it needs a client certificate that it does not ask for itself",
            ),
            (
                gains_passwords,
                "left out, because the passwords of other listeners would open it",
            ),
            (
                rejects_proxy_users,
                "left out, because Mosquitto admits the users of a PROXY header only with \
                 allow_anonymous and without passwords",
            ),
            (
                self.has("bind_interface") || is_ipv6_only,
                "left out, because it is bound to an interface or to IPv6: name an address instead",
            ),
            (
                self.has("websockets_origin") || checks_proxy_tls,
                "left out, because it checks origins or its proxy's TLS",
            ),
            (
                !matches!(self.protocol(), "mqtt" | "websockets"),
                "left out, because it does not serve MQTT",
            ),
        ];
        Ok(problems
            .into_iter()
            .find_map(|(is, text)| is.then_some(text)))
    }

    /// Returns the host to listen on. Without an address, Mosquitto serves both IPv4 and IPv6.
    fn bound_host(&self, settings: &mut Settings) -> &'a str {
        let is_ipv4_only = self
            .take("socket_domain")
            .is_some_and(|line| line.word() == "ipv4");
        if self.line.is_none() {
            self.note(settings, "it listens on 127.0.0.1, and not on ::1");
        } else if self.host.is_empty() && !is_ipv4_only {
            if has_dual_stack() {
                return "::";
            }
            self.note(
                settings,
                "it serves only IPv4, because IPv6 is off or net.ipv6.bindv6only is set",
            );
        }
        self.host
    }

    fn set(&self, source: &MosquittoData, settings: &mut Settings) -> Result<(), Failure> {
        let host = self.bound_host(settings);
        let port = self.port;
        let address = if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        };
        settings.set(&self.key("listen"), address);
        // Mosquitto sets IPV6_V6ONLY on every IPv6 socket.
        if self.host.parse() == Ok(Ipv6Addr::UNSPECIFIED) {
            settings.set(&self.key("ipv6.only"), true);
        }

        let has_tls = self.has_tls();
        let transport = match (self.protocol() == "websockets", has_tls) {
            (false, false) => "tcp",
            (false, true) => "tls",
            (true, false) => "ws",
            (true, true) => "wss",
        };
        settings.set(&self.key("transport"), transport);
        if self.protocol() == "websockets" && self.needs_no_login(settings)? {
            settings.set("mqtt.ws.allowed.origins", "*");
            let text = "as in Mosquitto, the pages of any site may use it without a login: list \
                        your own sites in mqtt.ws.allowed.origins instead of *";
            self.note(settings, text);
        }

        if let Some(line) = self.take("max_connections") {
            let most = line.number::<i32>()?;
            settings.set(
                &self.key("max.connections"),
                if most > 0 { most } else { i32::MAX },
            );
        }
        if self.take("enable_proxy_protocol").is_some() {
            settings.set(&self.key("proxy.protocol"), true);
        }

        if has_tls {
            self.set_tls(settings)?;
        }
        self.set_identity(source, settings)?;
        if let Some(line) = self.take("mount_point") {
            settings.set(&self.key("mount.point"), line.text.value.as_str());
            let text = "its mount point now applies to response topics too, so the clients of \
                        other listeners must use them with that prefix";
            self.note(settings, text);
        }

        let is_exposed = !LOOPBACK_HOSTS.contains(&host);
        if !settings.has_security {
            if is_exposed {
                settings.set("insecure", true);
            }
            return Ok(());
        }

        settings.set(&self.key("allow.anonymous"), self.allows_anonymous);
        if is_exposed && !has_tls {
            settings.set(&self.key("allow.plaintext"), true);
        }

        if self.allows_anonymous
            && !self.names_users()?
            && !checks_passwords(self.conf, self.number)?
        {
            let text = if source.has_passwords {
                "a user name now needs its password, as on the other listeners"
            } else {
                "no password proves a user name, so a client with one counts as anonymous"
            };
            self.note(settings, text);
        }
        Ok(())
    }

    fn needs_no_login(&self, settings: &Settings) -> Result<bool, Failure> {
        let needs_certificate = self.has("certfile") && self.is_set("require_certificate")?;
        Ok(!settings.has_security || (self.allows_anonymous && !needs_certificate))
    }

    /// Sets where the listener's users and client ids come from.
    fn set_identity(&self, source: &MosquittoData, settings: &mut Settings) -> Result<(), Failure> {
        if self.has_proxy_identity()? {
            let trusted = self.key("proxy.trusted.addresses");
            settings.set(&self.key("proxy.identity"), true);
            settings.set(&trusted, LOOPBACK_ADDRESSES);
            let text = format!(
                "its proxy can name any user, so only this machine may connect: add the address \
                 of your load balancer to {trusted}"
            );
            self.note(settings, &text);
        }
        if self.ids_are_users {
            settings.set(&self.key("client.id.override"), "%u");
            if !source.has_passwords && !self.names_users()? {
                let text = "a user name that becomes a client id now needs a password: add the \
                            users with `mainstem user add`";
                self.note(settings, text);
            }
        }
        Ok(())
    }

    fn set_tls(&self, settings: &mut Settings) -> Result<(), Failure> {
        settings.set(&self.key("provider"), "openssl");
        if let Some(line) = self.take("ciphers") {
            settings.set(&self.key("ciphers"), line.text.value.as_str());
        }
        match self.take("tls_version").map(|line| (line, line.word())) {
            None | Some((_, "tlsv1.2")) => {}
            Some((_, "tlsv1.3")) => settings.set(&self.key("min.version"), "TLSv1.3"),
            Some((line, _)) => line.leave_out("the listener needs TLS 1.2 or later"),
        }

        let needs_certificate = self.has("certfile") && self.is_set("require_certificate")?;
        for (name, setting, is_used) in [
            ("certfile", "keystore.location", true),
            ("keyfile", "key.location", self.has("certfile")),
            ("crlfile", "crl.location", needs_certificate),
        ] {
            if let Some(line) = self.take(name)
                && is_used
            {
                settings.set_path(&self.key(setting), &line.path()?)?;
            }
        }

        // The CAs also complete the server's certificate chain. The CAs admit clients only if
        // `client.auth` is set.
        let mut authorities = Vec::new();
        if let Some(line) = self.take("cafile") {
            authorities.push(line.path()?.into_os_string());
        }
        if let Some(line) = self.take("capath") {
            let path = line.path()?;
            let mut entries = std::fs::read_dir(&path).into_iter().flatten().flatten();
            if needs_certificate {
                line.leave_out("only the CAs in cafile admit clients and complete the chain");
            } else if entries.any(|entry| entry.path().extension().is_some_and(|end| end == "0")) {
                authorities.push(path.into_os_string());
            } else {
                line.leave_out("no certificate with a name from `openssl rehash` is found there");
            }
        }
        if self.has("certfile") && !authorities.is_empty() {
            let list = authorities.join(std::ffi::OsStr::new(":"));
            settings.set_path(
                &self.key("truststore.location"),
                std::path::Path::new(&list),
            )?;
        }
        if needs_certificate {
            settings.set(&self.key("client.auth"), "required");
        }

        let hint = self.take("psk_hint");
        if let Some(hint) = hint {
            hint.leave_out("the keys are carried over, but no hint is sent");
            let keys = if self.conf.is_per_listener()? {
                self.take("psk_file")
            } else {
                self.conf.take(&["psk_file"])
            };
            let keys = keys.ok_or_else(|| hint.bad("it needs psk_file"))?;
            settings.set_path(&self.key("psk.file"), &keys.path()?)?;
        }

        if self.is_set("use_identity_as_username")? {
            settings.set(&self.key("principal.mapping.rules"), "MOSQUITTO_IDENTITY");
        } else if self.is_set("use_subject_as_username")? {
            settings.set(&self.key("principal.mapping.rules"), "MOSQUITTO_SUBJECT");
        }
        if !self.names_users()? && (needs_certificate || hint.is_some()) {
            settings.set(&self.key("user.from"), "password");
        }
        Ok(())
    }
}
