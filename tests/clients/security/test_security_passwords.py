"""A new password ends the connections that used the old one, at once or after `--keep-old`."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

from differential.cases.shapes import scram_credential
from harness.api import Api, Rejected, Tail
from harness.gateways import Gateways
from harness.kafka_connection import errors, logged_in
from harness.mqtt_auth import RE_AUTHENTICATE, Scram, auth_packet, connect, dial, last_words
from harness.packet_client import AUTH, CONNACK
from harness.secured import ADMIN, basic
from harness.secured_cluster import KafkaLogin, SecuredCluster
from harness.wait import until
from security.test_security_login import challenged, finish, imported, log_in, log_in_by_scram

BAD_CREDENTIALS, NOT_AUTHORIZED = 0x86, 0x87
SETTINGS = {"connection.failed.authentication.delay.ms": 0}
METHODS = ("SCRAM-SHA-256", "SCRAM-SHA-512")
WEEK_S = 7 * 24 * 3600


@pytest.fixture(scope="module")
def node(make_secured):
    node = make_secured("passwords", SETTINGS)
    node.allow("User:*", "read,write", "--mqtt", "ward/#")
    node.allow("User:*", "read", "--topic", "ward")
    node.allow("User:*", "describe", "--cluster")
    yield node
    node.stop()


@pytest.fixture
def name():
    return uuid.uuid4().hex


def add(node, name, password):
    Api(node).post("/users/add", name=name, password=password)


def passwd(node, name, password, **more):
    return Api(node).post("/users/passwd", name=name, password=password, **more)


def import_hash(node, name, password):
    """Returns the number of replaced passwords."""
    return Api(node).post("/users/import", users=[imported(name, password)])["replaced"]


def import_row(node, name, password):
    user = {"name": name, "new": False, "password": password, "generated": False, "roles": []}
    assert Api(node).post("/users/import/apply", users=[user])["conflicts"] == []


def alter_scram(node, name, password, iterations=4096):
    with logged_in(node) as admin:
        upsertions = [scram_credential(name, password, iterations)]
        assert not errors(admin.call("AlterUserScramCredentials v0", upsertions=upsertions))


def connected(node, name, password, client_id="", **options):
    client = connect(node, client_id, user=name, password=password, **options)
    assert client.reason == 0
    return client


def connected_by_scram(node, name, password, method=METHODS[0]):
    client, scram = dial(node), Scram(name, password, method)
    client.send(scram.connect_packet(""))
    client.send(scram.answer(client))
    connack = client.expect(CONNACK)
    assert connack[1] == 0
    scram.check_success(connack[2:])
    return client


def console_session(node, name, password):
    token = Api(node, basic(name, password)).post("/login")["token"]
    return Api(node, {"Authorization": f"Session {token}"})


def await_pass(node):
    """Waits until the node has checked every open connection again. It checks the newest one last."""
    witness = uuid.uuid4().hex
    add(node, witness, "first")
    client = connected(node, witness, "first")
    passwd(node, witness, "second")
    assert last_words(client) == NOT_AUTHORIZED


class Logins:
    """One login of each kind with the same password."""

    def __init__(self, node, name, password):
        self.mqtt = [connected(node, name, password)]
        self.mqtt += [connected_by_scram(node, name, password, method) for method in METHODS]
        self.kafka = KafkaLogin(node, name, password)
        assert self.kafka.code == 0
        self.console = console_session(node, name, password)

    def assert_open(self):
        for client in self.mqtt:
            client.ping()
        assert not errors(self.kafka.call("Metadata v4", topics=[]))
        assert self.console.get_status("/status") == 200

    def assert_ended(self):
        assert [last_words(client) for client in self.mqtt] == [NOT_AUTHORIZED] * len(self.mqtt)
        assert self.kafka.is_closed()
        assert self.console.get_status("/status") == 401


# === a new password ===


@pytest.mark.parametrize("change", [passwd, import_hash, import_row])
def test_a_new_password_ends_every_login_with_the_old_one(node, name, change):
    add(node, name, "old")
    old = Logins(node, name, "old")
    change(node, name, "new")
    old.assert_ended()
    assert (log_in(node, name, "old"), log_in(node, name, "new")) == (BAD_CREDENTIALS, 0)


def test_the_session_and_its_queue_stay_and_the_will_is_published(node, name):
    topic = f"ward/{name}"
    add(node, name, "old")
    device = connected(node, name, "old", name, clean=False, will=(topic, b"will"))
    assert device.subscribe(topic) == [1]
    by_certificate = connect(node, "", "mqtt_tls", certificate=node.authority.issue(f"CN={name}"))
    assert by_certificate.reason == 0

    password = node.cli("user", "passwd", name).stdout.strip()
    assert last_words(device) == NOT_AUTHORIZED
    until(lambda: node.metric("mainstem_mqtt_disconnects_total", reason="password_changed"), "the count")
    await_pass(node)
    assert by_certificate.publish(topic, b"queued") == 0

    device = connected(node, name, password, name, clean=False)
    assert device.session_present
    assert {device.message().payload for _ in range(2)} == {b"will", b"queued"}


def test_a_waiting_tail_gets_nothing_that_was_written_after_the_change(node, name):
    add(node, name, "old")
    admin = Api(node)
    admin.post("/mqtt/publish", topic="ward/before", payload={"text": "before"}, qos=1)
    user = Api(node, basic(name, "old"))
    tail = Tail(user, topic="ward")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(tail.read, 2000)
        # No route shows that a read waits. If it has not begun after this one, it is rejected at once.
        Tail(user, topic="ward").read(200)
        passwd(node, name, "new")
        admin.post("/mqtt/publish", topic="ward/after", payload={"text": "after"}, qos=1)
    assert isinstance(waiting.exception(), Rejected) or waiting.result() == []


def test_a_rehash_new_roles_and_the_same_password_again_close_nothing(node, name):
    import_hash(node, name, "old")
    first = connected(node, name, "old")
    until(lambda: log_in_by_scram(node, name, "old") == 0, "the rehash")
    node.cli("user", "passwd", name, "--keep-password", "--role", "other")
    logins = Logins(node, name, "old")

    assert import_hash(node, name, "old") == 0
    import_row(node, name, "old")
    passwd(node, name, "old")
    await_pass(node)
    first.ping()
    logins.assert_open()

    assert import_hash(node, name, "new") == 1
    assert last_words(first) == NOT_AUTHORIZED


def test_kafkas_request_closes_nothing_until_the_next_change(node, name):
    alter_scram(node, name, "first")
    first = connected(node, name, "first")
    alter_scram(node, name, "second")
    await_pass(node)
    first.ping()
    assert log_in(node, name, "first") == BAD_CREDENTIALS

    passwd(node, name, "second")
    assert last_words(first) == NOT_AUTHORIZED


@pytest.mark.parametrize("new", ["new", None])
def test_kafkas_change_of_one_mechanism_ends_a_password_for_both(node, name, new):
    Api(node).post("/users/add", name=name, password="old", roles=["ward"])
    client = connected(node, name, "old")
    if new:
        alter_scram(node, name, new)
        assert log_in(node, name, new) == 0
    else:
        with logged_in(node) as admin:
            assert not errors(admin.call("AlterUserScramCredentials v0", deletions=[{"name": name, "mechanism": 1}]))
        assert last_words(client) == NOT_AUTHORIZED

    assert log_in(node, name, "old") == BAD_CREDENTIALS
    (user,) = (user for user in Api(node).get("/users")["users"] if user["name"] == name)
    assert user["roles"] == ["ward"]


# === keeping the old password ===


@pytest.mark.parametrize("kind", ["csv", "hashes"])
def test_an_import_keeps_the_old_password_and_listings_show_who_uses_it(node, name, kind, tmp_path, visit):
    def marked():
        lines = node.cli("mqtt", "clients").stdout.splitlines()
        return [line.split()[0] for line in lines if name in line and line.endswith(" old_password=true")]

    add(node, name, "old")
    late = connected(node, name, "old", f"{name}-late")
    assert marked() == []

    file = tmp_path / "users"
    if kind == "csv":
        file.write_text(f"name,password\n{name},new\n")
        node.cli("user", "import", file, "--keep-old", "7d")
    else:
        file.write_text(f"{name}:{imported(name, 'new')['hash']}\n")
        node.cli("user", "import", "--mosquitto", file, "--keep-old", "7d")
    assert (log_in(node, name, "old"), log_in_by_scram(node, name, "old")) == (0, 0)

    moved = connected(node, name, "new", f"{name}-moved")
    until(lambda: log_in_by_scram(node, name, "new") == 0, "the new password serves SCRAM")
    assert (log_in(node, name, "old"), log_in_by_scram(node, name, "old")) == (0, 0)
    until(lambda: marked() == [f"client_id={name}-late"], marked)

    console = visit(node)
    console.open("/devices")
    console.log_in(ADMIN, node.admin_password)
    expect(console.row("Devices", f"{name}-late")).to_contain_text("Old password")
    expect(console.row("Devices", f"{name}-moved")).not_to_contain_text("Old password")

    passwd(node, name, "new")
    assert last_words(late) == NOT_AUTHORIZED
    moved.ping()
    moved.close()


@pytest.mark.parametrize("is_generated", [True, False])
def test_both_passwords_log_in_until_the_time_ends(node, name, is_generated):
    old = node.add_user(name, None if is_generated else "old")
    before = Logins(node, name, old)
    new = node.cli("user", "passwd", name, "--keep-old", "7d").stdout.strip()
    during, renewed = Logins(node, name, old), Logins(node, name, new)
    await_pass(node)
    for logins in (before, during, renewed):
        logins.assert_open()
    assert (log_in(node, name, "wrong"), log_in_by_scram(node, name, "wrong")) == (BAD_CREDENTIALS,) * 2

    # The same password again moves only the end.
    node.cli("user", "passwd", name, "--password-stdin", "--keep-old", "1s", stdin=new)
    before.assert_ended()
    during.assert_ended()
    assert (log_in(node, name, old), log_in_by_scram(node, name, old)) == (BAD_CREDENTIALS,) * 2
    assert Api(node, basic(name, old)).get_status("/status") == 401
    await_pass(node)
    renewed.assert_open()


@pytest.mark.parametrize("change", [passwd, import_hash, import_row, alter_scram])
def test_any_other_change_ends_the_kept_password(node, name, change):
    add(node, name, "first")
    passwd(node, name, "second", keep_old_seconds=WEEK_S)
    first = connected(node, name, "first")
    change(node, name, "third")
    assert last_words(first) == NOT_AUTHORIZED
    assert (log_in(node, name, "first"), log_in_by_scram(node, name, "first")) == (BAD_CREDENTIALS,) * 2


def test_only_the_last_password_is_kept_and_going_back_closes_none_of_its_connections(node, name):
    add(node, name, "first")
    passwd(node, name, "second", keep_old_seconds=WEEK_S)
    first, second = (connected(node, name, password) for password in ("first", "second"))
    passwd(node, name, "third", keep_old_seconds=WEEK_S)
    assert last_words(first) == NOT_AUTHORIZED

    third = connected(node, name, "third")
    passwd(node, name, "second")
    assert last_words(third) == NOT_AUTHORIZED
    second.ping()


def test_the_salt_and_iterations_of_kafkas_request_serve_both_passwords(node, name):
    alter_scram(node, name, "old", iterations=5000)
    scram = Scram(name, "old")
    with challenged(node, scram) as (client, challenge):
        passwd(node, name, "new", keep_old_seconds=WEEK_S)
        assert finish(client, scram, scram.final(challenge)) == 0
    for password, method in (("old", METHODS[0]), ("new", METHODS[0]), ("new", METHODS[1])):
        connected_by_scram(node, name, password, method).close()


def test_a_kept_imported_hash_is_rehashed_at_its_first_login(node, name):
    import_hash(node, name, "old")
    passwd(node, name, "new", keep_old_seconds=WEEK_S)
    client = connected(node, name, "old")
    until(lambda: log_in_by_scram(node, name, "old") == 0, "the rehash")
    assert log_in_by_scram(node, name, "new") == 0
    await_pass(node)
    client.ping()


def test_a_reauthentication_moves_a_connection_to_the_new_password(node, name):
    add(node, name, "old")
    moved, left = (connected_by_scram(node, name, "old") for _ in range(2))
    passwd(node, name, "new", keep_old_seconds=WEEK_S)
    scram = Scram(name, "new")
    moved.send(auth_packet(RE_AUTHENTICATE, scram.method, scram.first))
    moved.send(scram.answer(moved))
    assert moved.expect(AUTH)[0] == 0

    passwd(node, name, "new")
    assert last_words(left) == NOT_AUTHORIZED
    moved.ping()


def test_keeping_needs_an_old_and_a_new_password(node, name):
    api = Api(node)
    api.post("/users/add", name=name, no_password=True)
    assert "no password to keep" in node.cli("user", "passwd", name, "--keep-old", "1h", code=1).stderr

    passwd(node, name, "old")
    for more in ({"no_password": True}, {"keep_password": True, "roles": []}):
        assert api.post_status("/users/passwd", name=name, keep_old_seconds=1, **more) == 400
    assert api.post_status("/users/passwd", name=name, keep_old_seconds=0) == 400
    assert api.post_status("/users/add", name=f"{name}-2", keep_old_seconds=1) == 400
    assert log_in(node, name, "old") == 0


def test_a_kept_password_survives_a_restore_and_a_restart(make_secured, name, tmp_path):
    source, file = make_secured("passwords-source", SETTINGS), tmp_path / "users.backup"
    add(source, name, "old")
    passwd(source, name, "new", keep_old_seconds=WEEK_S)
    source.cli("backup", file, "--without-records")
    source.stop()

    target = make_secured("passwords-target", SETTINGS)
    target.cli("restore", file)
    target.kill()
    target.start()
    old, new = (connected_by_scram(target, name, password) for password in ("old", "new"))
    passwd(target, name, "new")
    assert last_words(old) == NOT_AUTHORIZED
    new.ping()
    target.stop()


# === clusters ===


def test_every_broker_and_gateway_ends_the_old_password(request, name):
    cluster = SecuredCluster(request.session.directory / "passwords-cluster", 2, SETTINGS)
    request.session.clusters.append(cluster)
    first, second = cluster.start().members
    add(first, name, "old")
    with Gateways(cluster) as gateways:
        nodes = [first, second, gateways.add()]
        for node in nodes:
            until(lambda node=node: log_in(node, name, "old") == 0, "the user")
        clients = [connected(node, name, "old") for node in nodes]
        connections = [KafkaLogin(node, name, "old") for node in nodes]
        assert [connection.code for connection in connections] == [0] * len(nodes)

        passwd(second, name, "new")
        assert [last_words(client) for client in clients] == [NOT_AUTHORIZED] * len(nodes)
        assert all(connection.is_closed() for connection in connections)
    cluster.kill()
