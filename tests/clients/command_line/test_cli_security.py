"""`mainstem topic` and `mainstem group` need the rights on the cluster and those of a client."""

import pytest

from harness.command_line import CommandLine
from harness.secured import ADMIN


@pytest.fixture(scope="module")
def admin(secured):
    admin = CommandLine(secured, (ADMIN, secured.admin_password))
    for name in ("open", "closed"):
        admin.run("topic", "produce", name, "-K", ":", stdin=b"a:first\nb:second\n")
        admin.run("group", "reset", name, "--topic", name, "--to", "earliest")
    return admin


def user(secured, name, on_cluster):
    password = secured.add_user(name)
    secured.allow(f"User:{name}", on_cluster, "--cluster")
    return CommandLine(secured, (name, password))


def test_config_names_both_a_file_and_topic_configs(secured, admin):
    secured.cli("topic", "create", "both", "--config", "retention.ms=5000")
    assert "config=retention.ms value=5000 " in admin.text("topic", "describe", "both")


def test_a_login_is_required(secured):
    assert "login failed" in CommandLine(secured, ("nobody", "wrong")).error("topic", "list")


def test_rights_on_the_cluster_give_no_records(secured, admin):
    limited = user(secured, "limited", "alter")
    secured.allow("User:limited", "read,write", "--topic", "open")
    secured.allow("User:limited", "read", "--group", "open")
    assert [topic["name"] for topic in limited.items("topic", "list")] == ["open"]
    assert [group["id"] for group in limited.items("group", "list")] == ["open"]
    assert limited.text("topic", "consume", "open") == "first\nsecond\n"
    limited.run("group", "reset", "open", "--to", "1")
    described = limited.run("topic", "describe", "open")
    assert (b"partition=0" in described.stdout, b"DescribeConfigs" in described.stderr) == (True, True)
    for line in (
        "topic consume closed",
        "topic describe closed",
        "topic produce closed --value forged",
        "topic create closed --if-not-exists",
        "topic delete open",
        "group describe closed",
        "group reset closed --to latest",
        "group reset open --topic closed --to latest",
    ):
        done = limited.run(*line.split(), code=1)
        assert (done.stdout, b"not allowed" in done.stderr or b"authoriz" in done.stderr) == (b"", True), line
    assert admin.text("topic", "consume", "closed") == "first\nsecond\n"
    assert admin.json("group", "describe", "closed")["group"]["lag"] == 2
    secured.audited(event="denied", principal="User:limited", operation="read", resource="topic closed")


def test_describe_on_the_cluster_changes_nothing(secured, admin):
    looker = user(secured, "looker", "describe")
    secured.allow("User:looker", "all", "--topic", "open")
    secured.allow("User:looker", "all", "--group", "open")
    assert looker.text("topic", "consume", "open") == "first\nsecond\n"
    for line in ("topic delete open", "topic create open", "group reset open --to 0"):
        assert "not allowed to alter the cluster" in looker.error(*line.split())


def test_a_filter_shows_what_a_subscriber_would_get(secured, admin):
    device = user(secured, "device", "describe")
    for topic_filter in ("open/#", "$replay/#"):
        secured.allow("User:device", "read", "--mqtt", topic_filter)
    secured.deny("User:device", "read", "--mqtt", "open/b")
    assert device.text("topic", "consume", "--filter", "open/+", "--keys") == "open/a\tfirst\n"
    assert device.run("topic", "consume", "--filter", "closed/#", code=1).stdout == b""
    assert device.run("topic", "consume", "open", code=1).stdout == b""
