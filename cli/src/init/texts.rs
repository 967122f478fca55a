//! The configuration files that `mainstem init` writes, and the instructions that the command
//! prints.

use std::net::Ipv6Addr;

use mainstem_process::escape;

use super::certificates::NODE_DAYS;

/// The values that are substituted into the texts.
pub(super) struct Deployment<'a> {
    /// The target directory. The path is absolute, so that the node can start in any working
    /// directory.
    pub(super) dir: &'a str,
    pub(super) hosts: &'a [String],
    pub(super) password: &'a str,
}

// === impl Deployment ===

impl Deployment<'_> {
    /// Renders `mainstem.toml`.
    pub(super) fn configuration(&self) -> String {
        // A JSON string is also a valid TOML string.
        let path = |name| serde_json::Value::from(self.path(name));
        let data = path("data");
        let password = path("admin.password");
        let node = path("node.pem");
        let ca = path("ca.pem");
        let listen = match self.hosts {
            [] => "127.0.0.1",
            hosts if hosts.iter().any(|host| is_ipv6(host)) => "[::]",
            _ => "0.0.0.0",
        };
        let advertise = match self.hosts {
            [] => String::new(),
            _ => format!("kafka.advertise = \"{}\"\n", self.bootstrap_server()),
        };
        format!(
            r#"# A secured Mainstem node. `mainstem config show --config THIS_FILE` prints every key.
data.dir = {data}

# Clients must log in, and are denied what no ACL allows. The user "admin" may do everything.
mainstem.security.enable = true
mainstem.bootstrap.password.file = {password}

# Every listener uses TLS. The empty ones, which would not, are off.
kafka.listen = "{listen}:9092"
{advertise}listener.security.protocol.map = "kafka:SASL_SSL"
mqtt.listen = ""
mqtt.ws.listen = ""
mqtt.tls.listen = "{listen}:8883"
mqtt.wss.listen = "{listen}:8084"
admin.listen = "{listen}:9404"
admin.tls.enable = true

# The node's certificate and key, reloaded when the file changes.
ssl.keystore.location = {node}

# With mqtt.ssl.client.auth = "requested", a device may log in with a certificate from this CA
# instead of a password. Its user name is the certificate's common name.
ssl.truststore.location = {ca}
ssl.principal.mapping.rules = '{COMMON_NAME}'

# Every header that the broker adds to a record is text, which some Kafka frameworks need.
mqtt.header.format = "text"
"#
        )
    }

    /// Renders `client.properties`.
    pub(super) fn client_properties(&self) -> String {
        let server = self.bootstrap_server();
        let password = self.password;
        let ca = java_escaped(&self.path("ca.pem"));
        format!(
            r#"# For Java clients and Kafka's tools (--command-config). It logs in as the super user "admin".
bootstrap.servers={server}
security.protocol=SASL_SSL
ssl.truststore.type=PEM
ssl.truststore.location={ca}
sasl.mechanism=SCRAM-SHA-256
sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required username="admin" password="{password}";
"#
        )
    }

    pub(super) fn next_steps(&self) -> String {
        let dir = escape::line(self.dir);
        let config = shell_word(&escape::line(&self.path("mainstem.toml")));
        let console = self.address(9404);
        format!(
            "Created in {dir}:
  mainstem.toml      the node's configuration
  ca.pem             the CA certificate that clients must trust
  ca.key             the CA's key, which only `mainstem cert` needs: keep it safe
  node.pem           the node's certificate and key, valid for {NODE_DAYS} days
  admin.password     the password of the super user admin
  client.properties  that login for Java clients and Kafka's tools

Start the node, then add a user:
  mainstem serve --config {config}
  mainstem user add NAME --config {config}

The console is then at https://{console}. Log in as admin.
"
        )
    }

    /// Renders the output of `--json`. `files` are the names of the created files.
    pub(super) fn json(&self, files: &[&str]) -> String {
        let created = serde_json::json!({
            "directory": self.dir,
            "files": files,
            "config": self.path("mainstem.toml"),
            "console": format!("https://{}", self.address(9404)),
        });
        escape::json(&format!("{created:#}\n"))
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.dir.trim_end_matches('/'))
    }

    fn bootstrap_server(&self) -> String {
        self.address(9092)
    }

    fn address(&self, port: u16) -> String {
        match self.hosts.first() {
            None => format!("127.0.0.1:{port}"),
            Some(host) if is_ipv6(host) => format!("[{host}]:{port}"),
            Some(host) => format!("{host}:{port}"),
        }
    }
}

/// A mapping rule that extracts the first CN of a subject. The pattern skips whole attributes, so
/// an escaped comma cannot fake a CN.
const COMMON_NAME: &str = r"RULE:^(?:(?:\\.|[^\\])*?[,+])??CN=((?:\\.|[^\\,+])+).*$/$1/,DEFAULT";

fn is_ipv6(host: &str) -> bool {
    host.parse::<Ipv6Addr>().is_ok()
}

/// Escapes a value for a properties file, which Java reads as Latin-1.
fn java_escaped(text: &str) -> String {
    let units = text.encode_utf16().map(|unit| match u8::try_from(unit) {
        Ok(byte @ b' '..=b'~') if byte != b'\\' => char::from(byte).to_string(),
        _ => format!("\\u{unit:04x}"),
    });
    units.collect()
}

fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-".contains(c);
    if text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}
