"""What each page of the manual assumes, and which of its blocks cannot run in a test."""

from .shell import Page

BUILD = "needs a build"
CLUSTER = "needs a cluster on several machines"
KUBERNETES = "needs Kubernetes"
ROOT_RIGHTS = "needs root, and test_packages.py runs it"
SINKS = "needs PostgreSQL and Telegraf, and suites/test_sinks.py runs it"

BACKUPS = Page(
    given="""
mkdir store
export MAINSTEM_REMOTE_LOG_STORAGE_SYSTEM_ENABLE=true MAINSTEM_BACKUP_URL=file://$PWD/store
serve --set mainstem.backup.interval.ms=0
mainstem topic create events -c remote.storage.enable=true
mainstem topic produce events --value backed-up
""",
    before={"mainstem restore": "serve --data-dir new"},
    exempt={"link rewind": "needs a site, and test_links_rewind.py runs it"},
    then="mainstem topic consume events",
    edits={"s3://bucket/prod": "store"},
    prints=["^good: ", "^backed-up$"],
)

CERTIFICATES = Page(
    given="secure",
    before={"--out pump-7.pem": "serve"},
    then="mainstem topic consume sensors",
    prints=[r"^21\.5$", "^kind=node ", "^renewed ", "^revoked "],
)

CHANGING = Page(
    given="""
serve
seq 2000 | mainstem topic produce sensors
mainstem topic produce orders --value paid
mainstem topic produce refunds --value paid
mainstem group reset billing --to earliest --topic orders --yes
mainstem group reset billing --to earliest --topic refunds --yes
""",
    before={"topic protect": "mainstem topic create sensors"},
    exempt={"--replication-factor 3": CLUSTER},
    prints=[r"\b1500\b"],
)

CREDENTIALS = Page(
    given="""
export MAINSTEM_CLUSTER_SECRET=the-first-secret-of-the-cluster
secure --set mqtt.ssl.client.auth=requested
mainstem user add fleet
""",
    before={
        "cp new/ca.key": "eventually healthy mainstem cluster health --ca new/ca.pem",
    },
    then="mainstem cluster health\nopenssl verify -CAfile node/ca.pem node/node.pem pump-7-new.pem",
    edits={"init new --host 10.0.0.1 --host 10.0.0.2 --host 10.0.0.3": "mainstem init new"},
    prints=[r"^node/node\.pem: OK$", r"^pump-7-new\.pem: OK$"],
)

DEVICES = Page(
    given="""
serve
mosquitto_pub -q 1 -r -t lamps/hall -m on
mosquitto_sub -i pump-2 -c -q 1 -t commands/pump-2 -E
mosquitto_pub -q 1 -t commands/pump-2 -m stop
mosquitto_sub -i pump-1 -c -q 1 -t commands/pump-1 -v >device &
eventually pump-1 mainstem mqtt subscriptions
""",
    before={"mqtt kick": "eventually start cat device\ncat device", "user retire": "secure"},
    edits={
        "mainstem mqtt subscribe": "follow start mainstem mqtt subscribe",
        "mainstem mqtt trace": "follow tracing mainstem mqtt trace",
    },
    prints=["client_id=pump-2 .*waiting=1", "^commands/pump-1 start$", "^stop$", "^banned user pump-1$"],
)

FROM_EMQX = Page(
    given="""
secure --set mqtt.emqx.topics=true
digest=$(printf secretsalt | sha256sum | cut -c -64)
printf 'user_id,password_hash,salt\\npump-1,%s,salt\\n' "$digest" >users.csv
echo '[{"user_id":"pump-2","password_hash":"$2b$04$abcdefghijklmnopqrstuujydOTSfIH/d5oUHpsygqV5X9xJLQc6e"}]' >users.json
""",
    prints=["topic=lamps/hall", r"^allowed \(checked by the node itself\)$"],
)

LAYOUTS = Page(
    before={
        "mqtt.mount.point": "secure",
        "fleet/{user}/#": "serve",
        "tenants/{t}": "serve",
    },
    then="mainstem topic consume tenants --json",
    edits={"8884": "$SERVICE_PORT"},
    prints=[
        r"^lamp-7\strue$",
        r"^a4cf120b\s21\.5$",
        r"^meter-7\s230$",
        r"^acme/m1\s4\.2$",
        "topic=lorawan key=a840410b",
        "topic=vehicles key=acme:agv-7",
        r'"mqtt\.client".*"acme:m1".*"mqtt\.user".*"acme"',
    ],
)

LINKS = Page(
    given="""
secure
init remote
start --config remote/mainstem.toml
at_remote() { mainstem "$@" --config remote/mainstem.toml; }
cp remote/ca.pem centre-ca.pem
cp remote/ca.pem company-ca.pem
at_remote user add berlin >centre.password
at_remote user add mainstem >company.password
at_remote acl add --principal User:berlin --allow read,write --mqtt 'sites/berlin/#'
at_remote acl add --principal User:berlin --deny write --mqtt sites/berlin/telemetry/camera
at_remote acl add --principal User:mainstem --allow write --topic sensors
at_remote acl add --principal User:mainstem --allow read --topic commands
at_remote topic create sensors
at_remote topic create commands
""",
    before={
        "link list": """
eventually state=connected mainstem link show centre
eventually state=connected mainstem link show company
mainstem mqtt publish telemetry/boiler --message 70 --qos 1
mainstem mqtt publish telemetry/camera --message picture --qos 1
mainstem mqtt publish sensors/hall --message 21 --qos 1
at_remote mqtt publish sites/berlin/commands/boiler --message by-mqtt --qos 1
at_remote topic produce commands --key boiler --value by-kafka
eventually telemetry/camera mainstem link show centre
""",
    },
    then="""
eventually '^70$' at_remote topic consume sites
eventually '^21$' at_remote topic consume sensors
eventually by-mqtt mainstem topic consume commands
eventually by-kafka mainstem topic consume commands
""",
    edits={
        "centre.example.com": "$REMOTE_MQTT",
        "kafka-1.example.com:9093,kafka-2.example.com:9093": "$REMOTE_KAFKA",
    },
)

LOGIN_SERVICE = Page(
    given="""
$PYTHON - <<'END' &
import http.server, os

class Service(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(204 if b'"secret"' in body else 401)
        self.end_headers()

http.server.HTTPServer(("127.0.0.1", int(os.environ["SERVICE_PORT"])), Service).serve_forever()
END
eventually 501 curl -s "127.0.0.1:$SERVICE_PORT"
secure --set "mainstem.auth.http.url=http://127.0.0.1:$SERVICE_PORT/login"
PASSWORD=secret
""",
    prints=[r"^allowed \(the node asked the login service\)$"],
)

MONITORING = Page(
    given="secure",
    then='curl -fsS --cacert ca.pem -u "prometheus:$(cat prometheus.password)" https://localhost:9404/metrics',
    edits={"sudo ": "", "/etc/mainstem": "node"},
    exempt={"promtool check": "needs Prometheus, and test_monitoring_files.py checks its configuration"},
    prints=["^mainstem_uptime_seconds"],
)

PRESENCE = Page(
    given="""
serve
mosquitto_sub -i pump-7 -t commands/pump-7 &
""",
    before={"acl add": "secure --set mqtt.presence.enable=true"},
    then="""
login=$(mainstem user add fleet)
follow CONNACK stdbuf -oL mosquitto_sub -d -h localhost -p 8883 --cafile node/ca.pem \\
  -u fleet -P "$login" -i app -t '$presence/#'
kcat -b localhost:9092 -X security.protocol=SASL_SSL -X ssl.ca.location=node/ca.pem -X sasl.mechanism=SCRAM-SHA-256 \\
  -X sasl.username=fleet -X sasl.password="$login" -X auto.offset.reset=earliest \\
  -G fleet -c 1 -f 'read %k\\n' mqtt.presence
""",
    edits={
        "mainstem topic consume": "follow connected mainstem topic consume",
        "mosquitto_sub -t '$presence/#'": "follow connected mosquitto_sub -t '$presence/#'",
    },
    prints=[r'^\$presence/pump-7 \{"event":"connected"', "^read app$"],
)

SCHEMAS = Page(
    given="""
"$SRFAKE" >registry.url &
eventually http cat registry.url
serve --set "schema.registry.url=$(cat registry.url)"
""",
    prints=["^checked=1 invalid=0", "celsius=21", "pump-2.*mqtt.error", "00 00 00 00 01 00 08 16$", "^0816$"],
)

SHARE_GROUPS = Page(
    before={
        "share.delivery.count.limit": "follow picture $PYTHON -u program.py",
        "acl add": "secure",
    },
    prints=["camera-1.*picture", "type=share"],
)

SITES = Page(
    # The page moves the site's ports, so the site gets its free ports after that.
    given="cp node.sed centre.sed\ntouch site.sed",
    before={
        "serve --config centre": "sed 's|^s/:|s/:1|' remote.sed | sed -i -f - site/mainstem.toml",
        "-m 71.5": "eventually state=connected mainstem link show centre",
        "link sites": "eventually state=ok mainstem link sites --config centre/mainstem.toml",
    },
    then='[ "$(as_service kcat -C -t telemetry -o 1 -c 1 -f %T)" -lt "$resumed_ms" ]',
    edits={
        "\nserve --config": "\nstart --config",
        "18883": "${REMOTE_MQTT#*:}",
        "mainstem link resume": "resumed_ms=$(date +%s%3N)\nmainstem link resume",
    },
    prints=[
        r"^sites/berlin/telemetry/boiler 71\.5$",
        "^set 65, reply to replies/boiler with job-1$",
        r"^sites/berlin/replies/boiler ok .*mqtt\.correlation-data=job-1",
        r"^\d{13} 93$",
        "^commands/boiler set 60$",
        "^site=berlin .*state=ok",
    ],
)

SPARKPLUG = Page(
    given=r"""
serve
printf '\x12\x10\x0a\x08Pressure\x10\x01\x20\x03\x50\x03' | mosquitto_pub -q 1 -s -t spBv1.0/plant/DBIRTH/line-1/pump
printf '\x12\x04\x10\x01\x50\x05' | mosquitto_pub -q 1 -s -t spBv1.0/plant/DDATA/line-1/pump
""",
    before={
        "topic consume": """
serve --set mqtt.sparkplug.metrics.topic=plant-metrics
eventually '"value":5' mainstem topic consume plant-metrics
""",
    },
    edits={"mosquitto_sub": "follow pump mosquitto_sub"},
    prints=[r"metrics\.Pressure=5", r"^\$sparkplug/.*/pump$", '^plant-metrics/plant/line-1/pump/Pressure .*"value":5'],
)

TELEMETRY = Page(
    given="""
serve
mosquitto_pub -q 1 -t sensors/kitchen -m '{"celsius": 31.5, "battery": {"volts": 3.1}}'
mosquitto_pub -q 1 -t sensors/cellar -m '{"celsius": 12, "battery": {"volts": 2.2}}'
mainstem topic produce orders --value 'a seal for pump-7'
""",
    before={"mosquitto_sub": "eventually sensors/cellar mainstem mqtt retained"},
    then="""
cat orders.jsonl sensors.csv
"$PYTHON" -c 'import duckdb; print(duckdb.read_parquet("readings/*/*").select("mqtt_topic, celsius, volts").fetchall())'
""",
    edits={"python3 parquet.py": '"$PYTHON" program.py'},
    prints=[
        r"battery\.volts=3\.1",
        "a seal for pump-7",
        r"sensors/cellar.*,12\b",
        r'^sensors/kitchen \{"celsius": 31\.5,',
        "^topic=sensors/cellar qos=1 .*published_at=",
        r"\('sensors/cellar', 12\.0, 2\.2\)",
    ],
)

TROUBLESHOOTING = Page(
    given="""
secure
mainstem acl add --principal User:pump-1 --allow write --mqtt 'sensors/%u/#'
mainstem mqtt publish sensors/pump-1/temp --message 21.5
""",
    edits={"mainstem mqtt trace": "follow tracing mainstem mqtt trace", "journalctl -u mainstem": "cat node-*.log"},
    prints=[r"\bhealthy\b", r"^21\.5$", "^wrote file="],
)

# A page that is not listed runs on a new node without security.
PAGES = {
    "README.md": Page(
        edits={"make -s print-binary": "command -v mainstem"},
        exempt={"make run": BUILD},
        prints=[r"^kitchen/temp 21\.5$", "^sensors/attic/temp 14$", "^mainstem_uptime_seconds"],
    ),
    "docs/concepts/durability.md": Page(given="serve\nmainstem topic create metrics"),
    "docs/concepts/sessions.md": Page(
        given="serve\nmosquitto_pub -q 1 -t sensors/hall/temp -m 19",
        edits={"mosquitto_sub -v -t '$replay": "follow temp mosquitto_sub -v -t '$replay"},
        prints=["^start$", "^sensors/hall/temp 19$", "^lamps/hall on$"],
    ),
    "docs/concepts/topics.md": Page(prints=["topic=telemetry key=pump"]),
    "docs/tasks/backups.md": BACKUPS,
    "docs/tasks/certificates.md": CERTIFICATES,
    "docs/tasks/changing.md": CHANGING,
    "docs/tasks/credentials.md": CREDENTIALS,
    "docs/tasks/databases.md": Page(
        exempt={"CREATE USER": SINKS, "user add sink": SINKS, "telegraf --config": SINKS},
        then="mainstem topic consume readings",
        prints=[r'^\{"celsius": 21\.5\}$'],
    ),
    "docs/tasks/devices.md": DEVICES,
    "docs/tasks/from-emqx.md": FROM_EMQX,
    "docs/tasks/gateways.md": Page(exempt={"process.roles=gateway": CLUSTER}),
    "docs/tasks/layouts.md": LAYOUTS,
    "docs/tasks/links.md": LINKS,
    "docs/tasks/login-service.md": LOGIN_SERVICE,
    "docs/tasks/monitoring.md": MONITORING,
    "docs/tasks/presence.md": PRESENCE,
    "docs/tasks/recovery.md": Page(
        given="serve\nmainstem topic create sensors",
        exempt={"cluster remove": CLUSTER, "cluster recover": CLUSTER},
    ),
    "docs/tasks/routine.md": Page(
        given="serve\nmainstem topic create sensors",
        exempt={
            "cert renew --host": "needs a cluster, and test_security_credentials.py runs it",
            "cluster drain": CLUSTER,
            "cluster remove": CLUSTER,
            "--timeout 0": KUBERNETES,
            "kubectl delete pod": KUBERNETES,
        },
        prints=[r"\bhealthy\b"],
    ),
    "docs/tasks/schemas.md": SCHEMAS,
    "docs/tasks/security.md": Page(
        given="",
        edits={"sensors/pump-2/temp": "sensors/pump-2/temp || [ $? = 3 ]"},
        exempt={"systemctl restart": ROOT_RIGHTS},
        prints=[r"^21\.5$", "^allowed: allow Role:device write ", "^denied: no ACL allows it$"],
    ),
    "docs/tasks/setup-file.md": Page(given="secure", prints=["^exit code 3$", "^applied 3 changes$"]),
    "docs/tasks/setup.md": Page(
        given="",
        edits={"/var/lib/mainstem": "data"},
        exempt={
            "mainstem init": CLUSTER,
            "MAINSTEM_CLUSTER_SECRET": CLUSTER,
            "# healthy": CLUSTER,
            "kubectl exec": KUBERNETES,
        },
    ),
    "docs/tasks/share-groups.md": SHARE_GROUPS,
    "docs/tasks/sites.md": SITES,
    "docs/tasks/sparkplug.md": SPARKPLUG,
    "docs/tasks/upgrading.md": Page(given="serve", prints=["^would move 0 clients$", "^moved 0 clients$"]),
    "docs/tasks/telemetry.md": TELEMETRY,
    "docs/tasks/tiering.md": Page(given="", prints=["^topic=events partition=0 "]),
    "docs/tasks/troubleshooting.md": TROUBLESHOOTING,
}
