"""`mainstem debug bundle`: what the archive holds, and what it must never hold."""

import base64
import json
import subprocess
import tarfile
from contextlib import closing

import pytest
from confluent_kafka import Producer

from harness.api import Api
from harness.broker import binary, free_ports
from harness.cluster import SECRET
from harness.packet_client import PacketClient
from harness.ruled import NOT_AUTHORIZED
from harness.secured import ADMIN, basic
from harness.secured_cluster import SecuredCluster
from harness.tokens import Issuer
from harness.wait import until

FILES = {
    *("version.json", "config.json", "status.json", "cluster.json"),
    *("warnings.jsonl", "metrics.txt", "metadata.jsonl"),
}
# Every planted text begins with it.
MARK = "planted4test"
LIMIT_S = 60.0


def unpack(path):
    """Name -> text of every file."""
    with tarfile.open(path, "r:gz") as archive:
        return {one.name.removeprefix("mainstem-debug/"): archive.extractfile(one).read().decode() for one in archive}


def names(*nodes):
    return {"manifest.json"} | {f"node-{node}/{name}" for node in nodes for name in FILES}


def lines(text):
    return [json.loads(line) for line in text.splitlines()]


def spellings(secret):
    """As text, in hex, as a list of bytes, and in base64 at each alignment."""
    raw = secret.encode()
    aligned = [raw[skip:][: (len(raw) - skip) // 3 * 3] for skip in range(3)]
    listed = ", ".join(map(str, raw))
    return [secret, raw.hex(), listed, listed.replace(" ", ""), *(base64.b64encode(it).decode() for it in aligned)]


def bundle_at(node, *arguments, cwd=None):
    """At a node without security."""
    command = [binary(), "debug", "bundle", *map(str, arguments), "--admin", f"{node.host}:{node.ports['admin']}"]
    return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, cwd=cwd, check=False)


@pytest.fixture
def cluster(request):
    directory = request.session.directory / "debug-bundle"
    issuer = Issuer(directory / "issuer")
    # In a `file:` URL the query is part of the file's name.
    keys = issuer.path.rename(f"{issuer.path}?key={MARK}-in-url")
    settings = {
        **issuer.settings,
        "sasl.oauthbearer.jwks.endpoint.url": f"file://{keys}",
        # Tiering is off, so nothing calls this store.
        "mainstem.tier.url": "s3://unused",
        "mainstem.tier.s3.endpoint": f"http://127.0.0.1:{free_ports(1)[0]}",
        "mainstem.tier.s3.access.key.id": f"{MARK}-key-id",
        "mainstem.tier.s3.secret.access.key": f"{MARK}-secret-key",
        "mainstem.tier.s3.session.token": f"{MARK}-session-token",
    }
    cluster = SecuredCluster(directory, 3, settings)
    cluster.token = issuer.token("ann")
    request.session.clusters.append(cluster)
    yield cluster.start()
    cluster.kill()
    request.session.clusters.remove(cluster)


def plant(cluster, node):
    """Sends secrets and payloads through `node`, and returns those that lack the mark."""
    address, admin = (node.host, node.ports["mqtt"]), {"user": ADMIN, "password": node.admin_password}
    node.add_user("ann", f"{MARK}-password")
    cluster.create_topic("orders", 1)
    producer, errors = Producer(cluster.librdkafka()), []
    record = {"key": f"{MARK}-key", "value": f"{MARK}-value", "headers": {f"{MARK}-name": f"{MARK}-header"}}
    producer.produce("orders", **record, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(LIMIT_S) == 0 and errors == [None]
    will = f"pumps/{MARK}-will-topic", f"{MARK}-will".encode()
    with closing(PacketClient(address, "pump", 5, clean=False, will=will, **admin)) as client:
        assert client.publish(f"pumps/{MARK}-topic", f"{MARK}-retained".encode(), retain=True) == 0
        assert client.subscribe(f"valves/{MARK}-filter") == [1]
    with closing(PacketClient(address, "intruder", 5, user="ann", password=f"{MARK}-wrong")) as client:
        assert client.reason >= 0x80
    with closing(PacketClient(address, "denied", 5, user="ann", password=f"{MARK}-password")) as client:
        assert client.publish(f"pumps/{MARK}-denied-topic", f"{MARK}-denied".encode()) == NOT_AUTHORIZED
    # The log has this one, so the bundle must take it out.
    until(lambda: f"{MARK}-denied-topic" in node.log_path.read_text(), "the warning of the denied publish")
    assert Api(node, {"Authorization": f"Bearer {cluster.token}"}).get_status("/status") == 403
    session = Api(node).post("/login")["token"]
    pem = [line for name in ("node.pem", "ca.key") for line in (node.home / name).read_text().splitlines()]
    return [SECRET, node.admin_password, cluster.token, session, *(line for line in pem if len(line) == 64)]


def test_a_secured_cluster_with_a_node_down_gives_a_bundle_without_secrets_or_payloads(cluster, tmp_path):
    first, second, third = cluster.members
    secrets = [MARK, *plant(cluster, second)]
    first.cli("debug", "bundle", tmp_path / "whole.tar.gz")
    third.kill()
    done = first.cli("debug", "bundle", tmp_path / "part.tar.gz", "--json")
    whole, part = unpack(tmp_path / "whole.tar.gz"), unpack(tmp_path / "part.tar.gz")

    assert whole.keys() == names(1, 2, 3) and part.keys() == names(1, 2)
    manifest = json.loads(part["manifest.json"])
    assert manifest["nodes"] == [1, 2] and [one["node"] for one in manifest["unreachable"]] == [3]
    assert json.loads(done.stdout) == {"file": str(tmp_path / "part.tar.gz"), **manifest}
    assert "files of node 3 are missing" in done.stderr
    for number in (1, 2, 3):
        assert json.loads(whole[f"node-{number}/status.json"])["node_id"] == number
        assert "\nmainstem_uptime_seconds " in whole[f"node-{number}/metrics.txt"]
    config = json.loads(part["node-2/config.json"])
    for key in ("cluster.secret", "mainstem.tier.s3.secret.access.key"):
        assert config[key] == {"value": None, "source": "static"}
    assert config["sasl.oauthbearer.jwks.endpoint.url"]["value"].endswith("/jwks.json?(hidden)")
    metadata = lines(part["node-2/metadata.jsonl"])
    (partition,) = (line for line in metadata if line["kind"] == "partition" and line["topic"] == "orders")
    assert partition["last_segment"]["replicas"]
    warnings = [line["fields"] for line in lines(part["node-2/warnings.jsonl"])]
    (denied,) = (one for one in warnings if one["message"] == "rejected mqtt publish")
    assert (denied["client_id"], denied["topic"]) == ("denied", "(hidden)")

    needles = [spelling for secret in secrets for spelling in spellings(secret)]
    for files in (whole, part):
        assert [(name, needle) for name, text in files.items() for needle in needles if needle in text] == []
    first.audited(operation="debug-bundle", resource="node 2")


def test_a_user_who_may_only_describe_gets_no_bundle(secured, tmp_path):
    password = secured.add_user("viewer")
    secured.allow("User:viewer", "describe", "--cluster")
    (tmp_path / "password").write_text(password)
    login = ["--login", "viewer", "--login-password-file", tmp_path / "password"]
    done = secured.cli("debug", "bundle", tmp_path / "denied.tar.gz", *login, code=1)
    assert "not allowed to alter" in done.stderr and not (tmp_path / "denied.tar.gz").exists()
    assert Api(secured, basic("viewer", password)).post_status("/debug/file", node=1, file="config") == 403


def test_the_acls_are_included_only_on_request(secured, tmp_path):
    secured.allow(f"User:{MARK}", "read", "--topic", "orders")
    secured.cli("debug", "bundle", tmp_path / "plain.tar.gz")
    secured.cli("debug", "bundle", tmp_path / "acls.tar.gz", "--acls")
    assert unpack(tmp_path / "plain.tar.gz").keys() == names(1)
    acls = json.loads(unpack(tmp_path / "acls.tar.gz")["acls.json"])
    assert acls == Api(secured).get("/acls") and f"User:{MARK}" in [acl["principal"] for acl in acls]


def test_a_single_node_gives_an_archive_that_tar_reads_and_nothing_is_overwritten(broker, tmp_path):
    done = bundle_at(broker, cwd=tmp_path)
    (path,) = tmp_path.glob("mainstem-debug-*.tar.gz")
    assert (done.returncode, done.stdout) == (0, f"wrote file={path.name} nodes=1 unreachable=0\n"), done.stderr
    assert path.stat().st_mode & 0o777 == 0o600
    listed = subprocess.run(["tar", "-tzf", path], capture_output=True, text=True, timeout=LIMIT_S, check=True)
    assert set(listed.stdout.split()) == {f"mainstem-debug/{name}" for name in names(1)} and not listed.stderr
    version = json.loads(unpack(path)["node-1/version.json"])
    assert version["version"] == broker.status()["version"]
    # Only a release build has a commit.
    shown = subprocess.run([binary(), "--version"], capture_output=True, text=True, check=True)
    assert shown.stdout == f"mainstem {version['version']}\n"
    assert shown.stderr == (f"commit {version['commit']}\n" if version["commit"] else "")
    before = path.read_bytes()
    assert bundle_at(broker, path).returncode == 1 and path.read_bytes() == before
    assert Api(broker).post_status("/debug/file", node=7, file="status") == 404
    assert Api(broker).post_status("/debug/file", node=1, file="../identity") == 400
