"""Kafka links against Apache Kafka with TLS and SCRAM: the tests of test_links_kafka.py, and its logins."""

from contextlib import closing

import pytest
from confluent_kafka.admin import AclBinding, AclOperation, AclPermissionType, ResourcePatternType, ResourceType

from harness.kafka_link import KafkaLink, linked
from harness.kafka_remote import LIMIT_S
from harness.wait import let_pass
from links.test_links_kafka import (  # noqa: F401 pytest collects them here too
    local,
    node,
    numbered,
    test_a_backlog_of_many_windows_arrives_once_and_in_order_across_a_cut,
    test_a_missing_topic_is_created_only_on_request,
    test_a_record_that_is_too_large_blocks_until_it_is_skipped,
    test_a_record_that_the_topic_rejects_blocks_until_it_is_skipped,
    test_batches_whose_acknowledgements_were_lost_are_stored_once,
    test_committed_records_keep_their_fields_and_are_partitioned_by_key,
    test_inbound_counts_what_retention_took_and_reads_a_recreated_topic_from_its_start,
    test_numbers_survive_cuts_black_holes_and_kills,
    test_the_example_runs_as_written,
    way,
)
from suites.secured_kafka import REAUTHENTICATE_MS, USER, SecuredKafka

# ruff: noqa: F811 the imported fixtures are arguments
pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def remote(request):
    with closing(SecuredKafka(request.session.directory / "apache-kafka-remote")) as remote:
        remote.start()
        yield remote


@pytest.mark.parametrize("login", ["PLAIN", "SCRAM-SHA-256", "certificate"])
def test_other_logins(node, local, remote, login):
    link, wrong = KafkaLink(node, login), remote.secrets / "admin.password"
    remote.create(login)
    local.create(login)
    if login == "certificate":
        anonymous = ["--url", f"kafkas://{remote.certificate_address}", "--ca", str(remote.ca)]
        assert "certificate" in link.run("add", *anonymous, "--out", login, code=1).lower()
        options = [*anonymous, "--cert", str(remote.certificate), "--key", str(remote.certificate)]
    else:
        assert "SASL_AUTHENTICATION_FAILED" in link.run("add", *remote.login(login, wrong), "--out", login, code=1)
        options = remote.login(login)
    with linked(node, login, *options, "--out", login):
        local.write(login, numbered(3))
        remote.wait_for(login, numbered(3))


def test_a_revoked_right_blocks_the_link_until_it_is_back(node, local, remote):
    def allow(user, operation):
        resource = ResourceType.TOPIC, "guarded", ResourcePatternType.LITERAL
        acl = AclBinding(*resource, f"User:{user}", "*", operation, AclPermissionType.ALLOW)
        admin.create_acls([acl])[acl].result(LIMIT_S)
        remote.create(f"after-{operation.name}")

    admin = remote.admin()
    remote.create("guarded")
    local.create("guarded")
    with linked(node, "guarded", *remote.options, "--out", "guarded", "--on-reject", "block") as link:
        # The topic's first ACL takes away all that it does not allow.
        allow(USER, AclOperation.DESCRIBE)
        assert "lacks the right Write" in KafkaLink(node, "x").run("add", *remote.options, "--out", "guarded", code=1)
        local.write("guarded", numbered(100))
        assert "TOPIC_AUTHORIZATION_FAILED" in link.wait_state("blocked")["last_error"]
        allow(USER, AclOperation.WRITE)
        remote.wait_for("guarded", numbered(100))
    assert remote.values("guarded") == numbered(100)


def test_silence_and_an_expired_login_lead_to_new_connections(node, local, remote):
    for side in (local, remote):
        side.create("silent-up")
        side.create("silent-down")
    with linked(node, "silent", *remote.options, "--out", "silent-up", "--in", "silent-down") as link:
        link.wait_state("connected")
        for number, fault in enumerate(("silence", "expiry")):
            if fault == "silence":
                remote.line.black_hole()
                remote.line.heal()
            else:
                let_pass(REAUTHENTICATE_MS / 1000, "Kafka ends a session that has not logged in again")
            local.write("silent-up", numbered(1, number))
            remote.write("silent-down", numbered(1, number))
            remote.wait_for("silent-up", numbered(number + 1))
            local.wait_for("silent-down", numbered(number + 1))
    assert remote.values("silent-up") == local.values("silent-down") == numbered(2)
