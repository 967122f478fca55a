"""What the commands print to a pipe, which scripts take apart by names and by positions."""

import re
import shlex
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path

from harness import tier, transactional
from harness.records import Message
from harness.sites import SimulatedSite
from harness.wait import until

from . import LIMIT_S, metrics, write_level_2
from .deployment import Deployment, run

# They run in this order on one node, and are never edited: a release's snapshot has them as its keys.
COMMANDS = """
topic create orders --partitions 1 --config retention.ms=1d
topic produce orders --key ann --header unit=kg --value '{"weight":2}'
topic list
topic describe orders --segments
topic consume orders
topic consume orders --keys
topic consume orders --details
topic consume --filter sensors/# --keys
topic search orders --where weight>1
topic search orders --where 'weight>1 and weight<3'
topic search orders --fields weight --csv
log dump --no-batches --partition {orders} {directory}/node-1/data
topic alter orders retention.ms=2d
topic alter orders --partitions 2
topic protect orders
topic protect orders --off
topic reassign orders
group reset billing --topic orders --to earliest
group list
group describe billing
group config billing consumer.session.timeout.ms=50000
group delete billing
topic trim orders --before latest
mqtt route add --filter fleet/{id}/position --topic orders --key {id}
mqtt route list
mqtt route test fleet/7/position
mqtt route remove --filter fleet/{id}/position
mqtt publish sensors/hall --message warm --retain
mqtt clients
mqtt sessions list
mqtt sessions list --waiting
mqtt sessions show sleeper
mqtt device sleeper
mqtt subscriptions
mqtt retained list
mqtt retained show sensors/hall
mqtt tree sensors/#
mqtt retained delete sensors/hall
mqtt delayed
mqtt delayed cancel --filter sensors/#
mqtt kick pump
mqtt sessions delete sleeper
user add ann --no-password --role readers
user list
acl add --principal User:ann --allow read --topic orders
acl list
acl check --principal User:ann --op read --topic orders
acl remove --principal User:ann --allow read --topic orders
quota set --user ann producer_byte_rate=1000000
quota list
quota remove --user ann producer_byte_rate
ban add client thief
ban list
ban remove client thief
link add uplink --url {mqtt} --out sensors/# --remote-prefix site/ --as ann --paused --no-check
link list
link show uplink
link pause uplink
link remove uplink
user remove ann
cluster status
cluster health
cluster nodes
cluster usage
cluster transactions
cluster config log.retention.ms=30d
cluster elect
cluster wait
tier status
backup {directory}/cluster.backup
backup --to file://{directory}/backups
backup status
backup list --from file://{directory}/backups
backup verify --from file://{directory}/backups
debug bundle {directory}/bundle.tar.gz
topic create gauges --partitions 1
topic produce gauges --key 1 --value '{"bar":2}'
schema check gauges --file {directory}/gauge.json
schema set gauges --file {directory}/gauge.json --on-invalid count
schema list
schema show gauges
schema remove gauges
topic search gauges --all-fields --csv
mqtt troubled --summary
user import {directory}/devices.csv --role device --passwords {directory}/passwords.csv --dry-run
user import {directory}/devices.csv --role device --passwords {directory}/passwords.csv
topic delete orders --dry-run
topic delete orders
diff {directory}/setup.toml
apply {directory}/setup.toml
export
cert revoke pump-3
cert list
user retire pump-2 --dry-run
user retire pump-2
mqtt rebalance --dry-run
mqtt rebalance
cluster config mainstem.log.level=info
cert list --revoked
backup {directory}/metadata.backup --without-records
mqtt publish sensors/cellar --message cold --retain
mqtt retained list --search CELL
mqtt sessions list --search POST
mqtt retained delete --filter sensors/#
link add centre --url {mqtt} --out sensors/# --remote-prefix site/ --as admin --from earliest --paused --no-check
link rewind centre --to earliest --dry-run
link rewind centre --to earliest
link sites
""".strip().splitlines()
SETUP = """version = 1

[topics.invoices]
partitions = 1
configs = { "retention.ms" = "30d" }

[[acls]]
principal = "User:shop"
allow = ["write"]
topic = "invoices"
"""
FILES = {
    "gauge.json": '{"type": "object", "required": ["bar"]}\n',
    "devices.csv": "name\npump-2\n",
    "setup.toml": SETUP,
}
# These commands read files, and call no node.
LOCAL = ("backup list", "backup verify", "log ")
# The exit codes other than 0. The node has no schedule of backups, a file has no records, and `diff` finds changes.
CODES = {"backup status": 1, "backup {directory}/cluster.backup": 3, "diff {directory}/setup.toml": 3}
# These commands print the records themselves, so another line would be taken for a record.
RECORDS = ("topic consume", "topic search")
SETTINGS = metrics.SETTINGS | write_level_2.SETTINGS | write_level_2.SECURITY | {"mqtt.emqx.topics": "true"}
# Patterns of the values that differ between runs, each with its replacement.
VARYING = [
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UUID"),
    (r"(?<=\bid=)[0-9a-f-]{16,}|(?<=\bring=)[0-9a-f]+", "HEX"),
    (r"\d{4}-\d\d-\d\dT[\d:.]+Z", "TIME"),
    (r"\d+\.\d+\.\d+(\.\d+:\d+)", "ADDRESS"),
    (r"\d+\.\d+\.\d+(-dev)?(?![.\d])", "VERSION"),
    (r"\d+", "N"),
    (r"(?<=\S) +", " "),
]


def observe(directory: Path) -> dict[str, list[str]]:
    """Command -> the lines that it prints, without the values that differ between runs."""
    for store in ("store", "backups"):
        (directory / store).mkdir(parents=True)
    for name, text in FILES.items():
        (directory / name).write_text(text)
    settings = {key: value.replace("{directory}", str(directory)) for key, value in SETTINGS.items()}
    with Deployment(directory, 1, settings) as deployment:
        deployment.start()
        clients = _connect_clients(deployment)
        found = {command: _output(deployment, command) for command in COMMANDS}
        del clients
    return found


def _connect_clients(deployment: Deployment) -> list[object]:
    """Gives the listings a row each. The caller must hold the clients that are returned."""
    deployment.create_topic("history", 1, tier.TOPIC)
    deployment.create_topic("sensors", 1, {})
    sleeper = deployment.device("sleeper").start(clean=False, expiry=3600)
    sleeper.subscribe("sensors/#", qos=1)
    sleeper.stop()
    pump = deployment.device("pump").start()
    for topic in ("sensors/pump", "$delayed/3600/sensors/pump"):
        assert pump.publish_message(Message(topic, b"on", 1)) == 0
    _report_site(deployment)
    payer = transactional.Librdkafka(deployment.bootstrap, "payer", write_level_2.TIMEOUT_MS)
    payer.write("history", [(0, "open")])
    until(deployment.delayed, "the delayed message is listed", LIMIT_S)
    return [pump, payer]


def _report_site(deployment: Deployment) -> None:
    node = deployment.nodes[0]
    with closing(SimulatedSite((node.host, node.mqtt_port), "outpost")) as site:
        site.report()
        site.ping()


def _output(deployment: Deployment, command: str) -> list[str]:
    places = {"{directory}": str(deployment.directory), "{mqtt}": deployment.url("mqtt")}
    if "{orders}" in command:
        places["{orders}"] = re.findall(r" id=(\S+)", deployment.command("topic", "describe", "orders"))[0] + "/0"
    words = shlex.split(command)
    for name, place in places.items():
        words = [word.replace(name, place) for word in words]
    if command.startswith("log dump"):
        # The node writes its checkpoint in the background.
        until(lambda: "\nsynced " in run(*words).stdout, "the checkpoint has the partition", LIMIT_S)
    if command == "link sites":
        # On a slow machine, the site counts as silent by now.
        _report_site(deployment)
        until(lambda: " state=ok " in deployment.command(*words), "the site's new report", LIMIT_S)
    if command.startswith(LOCAL):
        done = run(*words)
        assert done.returncode == 0, f"{command}: {done.stderr}"
        text = done.stdout
    else:
        text = deployment.command(*words, code=CODES.get(command, 0))
    text = text.replace(str(deployment.directory), "DIRECTORY")
    text = text.replace(deployment.nodes[0].status()["cluster_id"], "CLUSTER")
    for pattern, replacement in VARYING:
        text = re.sub(pattern, replacement, text)
    return text.splitlines()


def missing_lines(released: Mapping[str, Sequence[str]], found: Mapping[str, Sequence[str]]) -> list[str]:
    """The released lines that are not printed in their order. New lines, and new fields at a line's end, may come."""
    missing = []
    for command, lines in released.items():
        rest = list(found.get(command, []))
        for line in lines:
            at = next((at for at, other in enumerate(rest) if _extends(other, line)), None)
            if at is None:
                missing.append(f"{command}: {line}")
            else:
                del rest[: at + 1]
        if command.startswith(RECORDS) and list(found.get(command, [])) != list(lines):
            missing.append(f"{command}: prints something else than its records")
    return missing


def _extends(line: str, released: str) -> bool:
    return line.startswith(released) and re.fullmatch(r'( \w+=("[^"]*"|\S*))*', line[len(released) :]) is not None
