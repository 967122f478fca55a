"""On a terminal, a destructive command says what will be lost, and asks."""

import pytest

from harness.command_line import CommandLine
from harness.mqtt_link import mosquitto, wait_link
from harness.secured import ADMIN
from harness.wait import until

SETTINGS = {"mqtt.emqx.topics": "true"}


@pytest.fixture(scope="module")
def cli(broker):
    return CommandLine(broker)


def assert_asks(cli, line, loss, state):
    """Checks that the command `line` states `loss`, and changes what the command `state` prints only after a yes."""
    before = cli.text(*state.split())
    code, shown = cli.answered("", *line.split())
    assert code == 1 and loss in shown and shown.endswith("nothing was changed\n"), shown
    assert cli.text(*state.split()) == before
    code, shown = cli.answered("y", *line.split())
    assert code == 0, shown
    until(lambda: cli.text(*state.split()) != before, "the change")


def assert_silent(cli, line):
    code, shown = cli.answered("n", *line.split())
    assert code == 0 and "[y/N]" not in shown, shown


def fill(cli, topic):
    cli.run("topic", "create", topic, "-p", 1)
    cli.run("topic", "produce", topic, stdin=b"1\n2\n3\n4\n5\n")


def test_topics(cli):
    fill(cli, "doomed")
    loss = "This deletes 2 records of topic doomed: everything before offset 2."
    assert_asks(cli, "topic trim doomed --before 2", loss, "topic consume doomed")
    assert cli.text("topic", "consume", "doomed") == "3\n4\n5\n"
    assert_silent(cli, "topic trim doomed --before 1w")
    assert_silent(cli, "topic trim doomed --before latest --dry-run")
    assert_silent(cli, "topic trim doomed --before 3 --yes")
    assert_asks(cli, "topic delete doomed", "This deletes topic doomed with 2 records (", "topic list")
    code, shown = cli.answered("y", "topic", "delete", "doomed")
    assert code == 1 and "does not exist" in shown and "[y/N]" not in shown


def test_only_a_config_that_deletes_records_asks(cli):
    fill(cli, "kept")
    assert_silent(cli, "topic alter kept retention.ms=30d")
    assert_asks(cli, "topic alter kept -c retention.ms=1d", "records that are older than 1d", "topic describe kept")
    assert_silent(cli, "topic alter kept --set retention.ms=1h -y")
    assert "config=retention.ms value=3600000 " in cli.text("topic", "describe", "kept")
    assert_asks(cli, "cluster config log.retention.ms=2d", "in every topic that", "cluster config log.retention.ms")


def test_groups(cli):
    fill(cli, "read")
    cli.run("group", "reset", "reader", "--topic", "read", "--to", 2)
    state = "group describe reader"
    assert_silent(cli, "group reset reader --to 2")
    assert_asks(cli, "group reset reader --to latest", "which then skips unread records in 1 partition.", state)
    assert_asks(cli, "group reset reader --to 1", "which then reads records again in 1 partition.", state)
    assert_asks(cli, "group delete reader", "This deletes group reader with 1 offset.", "group list")


def test_a_session(cli, devices):
    device = devices("pump").start(expiry=3_600)
    device.subscribe("commands/pump")
    device.stop()
    for command in ("start", "stop", "start"):
        cli.run("mqtt", "publish", "commands/pump", "-q", 1, "-m", command)
    loss = "This deletes the session of pump with 1 subscription and 3 waiting messages."
    assert_asks(cli, "mqtt sessions delete pump", loss, "mqtt subscriptions")


def test_retained_and_delayed_messages(cli):
    cli.run("mqtt", "publish", "status/pump", "-r", "-m", "idle")
    assert_asks(cli, "mqtt retained delete status/pump", "retained message of status/pump (4 bytes).", "mqtt retained")
    for topic in ("later/a", "later/b", "other"):
        cli.run("mqtt", "publish", f"$delayed/3600/{topic}", "-m", "on")
    assert_asks(cli, "mqtt delayed cancel --filter later/#", "later/#, of which there are 2 now.", "mqtt delayed")


def test_a_link(broker, cli, tmp_path):
    with mosquitto(tmp_path) as remote:
        options = ("--out", "big/#", "--on-reject", "set-aside", "--max-packet-size", 200)
        cli.run("link", "add", "central", "--url", f"mqtt://{remote.host}:{remote.mqtt_port}", *options)
        for topic in ("big/a", "big/a", "big/b"):
            cli.run("mqtt", "publish", topic, "-q", 1, "-m", "x" * 300)
        wait_link(broker, "central", "all are set aside", lambda link: link.get("set_aside") == 3)
        skip = ("link", "skip", "central", "--topic", "big/a", "--all")
        code, shown = cli.answered("n", *skip)
        assert code == 1 and "This deletes 2 set-aside messages of big/a" in shown

        def set_another_aside():
            cli.run("mqtt", "publish", "big/a", "-q", 1, "-m", "x" * 300)
            wait_link(broker, "central", "another is set aside", lambda link: link.get("set_aside") == 4)

        code, shown = cli.answered("y", *skip, meanwhile=set_another_aside)
        assert code == 1 and "has moved on since the question" in shown
        assert cli.answered("y", *skip)[0] == 0
        wait_link(broker, "central", "one is left", lambda link: link.get("set_aside") == 1)
        assert "did you mean central?" in cli.error("link", "show", "centr")
        code, shown = cli.answered("n", "link", "remove", "central")
        assert code == 1 and "It deletes 1 set-aside message." in shown
        assert cli.answered("y", "link", "remove", "central")[0] == 0
        assert cli.json("link", "list") == []


def test_a_user(secured):
    secured.add_user("ann")
    cli = CommandLine(secured, (ADMIN, secured.admin_password))
    assert_asks(cli, "user remove ann", "This removes user ann with its password", "user list")


def test_the_takeover_of_a_store(cli):
    code, shown = cli.answered("n", "tier", "restore")
    assert code == 1 and "loses its tiered records for good" in shown and shown.endswith("nothing was changed\n")


def test_a_node_of_a_cluster(make_cluster, end_cluster):
    cluster = make_cluster("cli-confirm", 3)
    cli = CommandLine(cluster.nodes[1])
    code, shown = cli.answered("n", "cluster", "remove", 3)
    assert code == 1 and "This takes node 3 out of the cluster for good.\n" in shown
    heading = cli.on_terminal("cluster", "nodes", columns=110).splitlines()[0]
    assert heading.startswith("NODE  ADDRESS  ") and len(heading) <= 110
    end_cluster(cluster)
