"""On a terminal, a destructive command says what will be lost. It asks a person, and pauses in a script."""

import re
import shlex
import shutil
import time
import uuid

import pytest

from harness.command_line import CommandLine, converse
from harness.mqtt_link import mosquitto, wait_link
from harness.secured import ADMIN
from harness.wait import let_pass, until

SETTINGS = {"mqtt.emqx.topics": "true"}
QUESTION = "Continue? [y/N] "
PAUSE = "to cancel; --yes skips this pause.\n"
OFFER = f"Press Ctrl-C or enter n {PAUSE}"
BASH = ["bash", "--norc"]
SCRIPTS = {
    "plain": "COMMAND\ntrue\n",
    "exec": "exec COMMAND\n",
    "monitor": "set -m\nCOMMAND\ntrue\n",
    "reads": 'COMMAND\nread -r line\necho "later: $line"\n',
    "Makefile": "all:\n\t@COMMAND\n",
}


@pytest.fixture(scope="module")
def cli(broker):
    return CommandLine(broker)


def assert_asks(cli, line, loss, state):
    """Checks that the command `line` states `loss`, and changes what the command `state` prints only after a yes."""

    def read_state():
        # A group's lag in seconds grows by itself.
        return re.sub(r"lag_seconds=\S+", "", cli.text(*state.split()))

    before = read_state()
    code, shown = cli.answered("", *line.split())
    assert code == 1 and loss in shown and shown.endswith("nothing was changed\n"), shown
    assert "mainstem: cluster at " in shown.partition(loss)[0], shown
    assert read_state() == before
    code, shown = cli.answered("y", *line.split())
    assert code == 0, shown
    until(lambda: read_state() != before, "the change")


def assert_silent(cli, line):
    code, shown = cli.answered("n", *line.split())
    assert code == 0 and "[y/N]" not in shown and PAUSE not in shown, shown


def fill(cli, topic):
    cli.run("topic", "create", topic, "-p", 1)
    cli.run("topic", "produce", topic, stdin=b"1\n2\n3\n4\n5\n")


class Deletion:
    """A new topic and the command that deletes it. `COMMAND` in a line or in one of `SCRIPTS` stands for that."""

    def __init__(self, cli, directory):
        self.cli = cli
        self.topic = f"topic-{uuid.uuid4().hex}"
        self.words = cli.command(["topic", "delete", self.topic])
        self.loss = f"This deletes topic {self.topic} with "
        self.directory = directory
        cli.run("topic", "create", self.topic, "-p", 1)
        for name, script in SCRIPTS.items():
            (directory / name).write_text(script.replace("COMMAND", shlex.join(self.words)))

    def typed(self, shell, line, replies, end=""):
        line = line.replace("COMMAND", shlex.join(self.words))
        return converse(shell, replies, typed=f"cd {self.directory}; {line}{end}\n")[1]

    def cancelled(self, shell, line):
        """Types `line`, and declines the question or interrupts the pause. Returns all that was shown."""
        shown = self.typed(shell, line, {QUESTION: "n\nexit\n", PAUSE: "\x03exit\n"})
        assert self.loss in shown and not self.is_done(), shown
        return shown

    def is_done(self):
        return self.topic not in self.cli.text("topic", "list")


@pytest.fixture
def deletion(cli, tmp_path):
    return Deletion(cli, tmp_path)


@pytest.mark.parametrize(
    ("shell", "line"),
    [
        (["dash"], "COMMAND"),
        (BASH, "COMMAND"),
        (["bash", "--init-file", "/dev/null", "-o", "vi", "-i"], "COMMAND"),
        (["bash", "-c", "exec -a -bash bash --noprofile"], "COMMAND"),
        (BASH, "COMMAND | cat"),
        (BASH, "env A=1 COMMAND"),
        # These wrappers replace themselves with the command, which is then the shell's own job.
        (BASH, "bash -c 'COMMAND'"),
        (BASH, "bash exec"),
    ],
    ids=str,
)
def test_a_typed_command_asks(deletion, shell, line):
    assert QUESTION in deletion.cancelled(shell, line)


@pytest.mark.parametrize(
    "line",
    [
        "bash plain",
        "dash plain",
        "bash monitor",
        "dash monitor",
        "bash -e -o pipefail monitor",
        "bash -c 'set -m; COMMAND; true'",
        "bash -c 'bash exec; true'",
        """dash -c "bash -c 'COMMAND'; true\"""",
        "make",
        "xargs --arg-file /dev/null COMMAND",
        "echo $(COMMAND)",
    ],
)
def test_a_script_pauses_and_can_be_interrupted(deletion, line):
    assert OFFER in deletion.cancelled(BASH, line)


@pytest.mark.parametrize("answer", ["n", "N", "no", "nn", "\nn"])
def test_a_no_during_the_pause_cancels_as_under_ssh(deletion, answer):
    code, shown = converse(deletion.words, {PAUSE: f"{answer}\n"})
    assert code == 1 and shown.endswith("nothing was changed\n") and not deletion.is_done(), shown


def test_a_no_cancels_after_an_enter_that_came_before_the_pause(deletion):
    code, shown = converse(deletion.words, {OFFER: "n\n"}, typed="\n")
    assert code == 1 and not deletion.is_done(), shown


def test_a_no_behind_another_line_cancels(deletion):
    def echoed():
        let_pass(0.5, "the command sees the first line alone")

    code, shown = converse(deletion.words, {PAUSE: "wait\n", "wait\n": "n\n"}, meanwhile=echoed)
    assert code == 1 and not deletion.is_done(), shown


@pytest.mark.parametrize(("before", "during"), [("n\n", ""), ("", "next command\n")], ids=["before", "during"])
def test_a_script_continues_and_keeps_its_later_input(deletion, before, during):
    code, shown = converse(["dash", str(deletion.directory / "reads")], {PAUSE: during}, typed=before)
    assert code == 0 and shown.endswith(f"later: {before}{during}") and deletion.is_done(), shown


def test_a_job_that_moves_to_the_background_during_the_pause_is_not_stopped(deletion):
    replies = {PAUSE: "\x1a", "moved\n": "n\n"}
    shown = deletion.typed(BASH, "bash plain; bg; sleep 0.5; echo moved; wait", replies, end="; exit")
    assert OFFER in shown and "moved\nn\n" in shown and deletion.is_done(), shown


@pytest.mark.skipif(not shutil.which("sudo"), reason="sudo is not installed")
def test_sudo_pauses_and_can_be_cancelled(deletion):
    if converse(["sudo", "--non-interactive", "true"], {})[0] != 0:
        pytest.skip("sudo needs a password")
    assert OFFER in deletion.cancelled(BASH, "exec sudo COMMAND")
    shown = deletion.typed(BASH, "exec sudo COMMAND", {PAUSE: "n\n"})
    assert "nothing was changed" in shown and not deletion.is_done(), shown


def test_a_session_leader_as_under_ssh_continues_after_the_pause(deletion):
    began = time.monotonic()
    code, shown = converse(deletion.words, {QUESTION: "n\n"})
    assert code == 0 and deletion.loss in shown and deletion.is_done(), shown
    assert time.monotonic() - began >= 5


def test_a_background_job_continues_after_the_pause(deletion):
    shown = deletion.typed(BASH, "COMMAND & wait", {}, end="; exit")
    assert deletion.loss in shown and f"Kill the command {PAUSE}" in shown and deletion.is_done(), shown


@pytest.mark.parametrize(
    "line",
    [
        "bash -c 'COMMAND --yes; true'",
        "true | COMMAND",
        "echo | xargs COMMAND",
        "COMMAND 2>/dev/null",
        "stty tostop; COMMAND >/dev/null & wait",
    ],
)
def test_nothing_waits_with_yes_or_without_a_usable_terminal(deletion, line):
    shown = deletion.typed(BASH, line, {QUESTION: "n\n"}, end="; exit")
    assert deletion.loss not in shown and deletion.is_done(), shown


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


def test_a_reset_skips_no_record_that_arrives_during_the_question(cli):
    fill(cli, "growing")
    cli.run("group", "reset", "late", "--topic", "growing", "--to", 2)
    produce = ("topic", "produce", "growing", "--value", "6")
    code, shown = cli.answered("y", "group", "reset", "late", "--to", "latest", meanwhile=lambda: cli.run(*produce))
    assert code == 0, shown
    assert "committed=5 end_offset=6" in cli.text("group", "describe", "late")


def test_a_doubtful_change_gets_the_consoles_warning(cli):
    assert "created topic mistyped" in cli.answered("", "topic", "produce", "mistyped", "--value", "1")[1]
    assert "has a blank" in cli.answered("", "mqtt", "route", "add", "--filter", " z/#", "--topic", "zones")[1]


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
    cli.run("mqtt", "publish", "status/valve", "-r", "-m", "open")
    assert_asks(cli, "mqtt retained delete --filter status/#", "1 retained message of status/#", "mqtt retained")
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
            count = cli.json("link", "show", "central")["set_aside"] + 1
            cli.run("mqtt", "publish", "big/a", "-q", 1, "-m", "x" * 300)
            wait_link(broker, "central", "another is set aside", lambda link: link.get("set_aside") == count)

        code, shown = cli.answered("y", *skip, meanwhile=set_another_aside)
        assert code == 1 and "has moved on in the meantime" in shown
        code, shown = converse(cli.command(skip), {PAUSE: ""}, meanwhile=set_another_aside)
        assert code == 1 and "has moved on in the meantime" in shown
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
    assert_asks(cli, "user retire ann", "This bans ann for good", "ban list")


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
