"""Nodes in neighbouring steps of a change of the cluster secret work together, and are still compared."""

import subprocess

import pytest

from harness.broker import binary
from harness.cluster import SECRET
from harness.gateways import Gateways
from harness.secured_cluster import SecuredCluster
from harness.wait import until
from security.test_security_advertised import LIMIT_S, wait_reasons

NEW = "the next secret of a cluster in a test"
# The first and the second secret in each step.
OLD_ONLY, ACCEPTS_NEW, ACCEPTS_OLD, NEW_ONLY = (SECRET, ""), (SECRET, NEW), (NEW, SECRET), (NEW, "")


def with_secrets(node, secrets):
    node.settings["cluster.secret"], node.settings["cluster.second.secret"] = secrets
    return node


@pytest.fixture
def start(request):
    """A function that starts one broker with its secrets, and returns it with its gateways."""
    cluster = SecuredCluster(request.session.directory / f"second-secret-{request.node.callspec.id}", 1)
    request.session.clusters.append(cluster)
    with Gateways(cluster) as gateways:
        yield lambda secrets: (with_secrets(cluster.members[0], secrets).start(), gateways)
    cluster.kill()


@pytest.mark.parametrize(
    ("of_broker", "of_gateway"),
    [(OLD_ONLY, ACCEPTS_NEW), (ACCEPTS_NEW, ACCEPTS_OLD), (ACCEPTS_OLD, NEW_ONLY)],
    ids=["first-step", "second-step", "third-step"],
)
def test_nodes_in_neighbouring_steps_differ_only_in_what_really_differs(start, of_broker, of_gateway):
    broker, gateways = start(of_broker)
    gateway = with_secrets(gateways.create({"delete.topic.enable": "false"}), of_gateway).start()
    gateways.wait_live()

    for node in (broker, gateway):
        assert wait_reasons(node, 2) == [
            "Node 1 differs from node 101 in delete.topic.enable",
            "Node 101 differs from node 1 in delete.topic.enable",
        ]


@pytest.mark.parametrize(
    ("of_broker", "of_gateway"),
    [(NEW_ONLY, OLD_ONLY), (ACCEPTS_OLD, ("neither of the two secrets", ""))],
    ids=["old", "third"],
)
def test_any_other_secret_is_rejected(start, of_broker, of_gateway):
    broker, gateways = start(of_broker)
    gateway = with_secrets(gateways.create(), of_gateway)
    gateway.launch()

    until(lambda: "cluster secrets differ" in gateway.log_path.read_text(), gateway.log_tail, LIMIT_S)
    assert broker.cluster_status()["live_gateways"] in ("", "-")


def test_a_second_secret_needs_a_first_and_is_never_shown():
    command = [binary(), "config", "show", "--set", f"cluster.second.secret={NEW}"]
    alone = subprocess.run(command, capture_output=True, text=True, check=False)
    assert alone.returncode == 2 and "needs cluster.secret" in alone.stderr

    both = subprocess.run([*command, "--set", f"cluster.secret={SECRET}"], capture_output=True, text=True, check=True)
    assert "cluster.second.secret" in both.stdout
    assert NEW not in both.stdout + both.stderr + alone.stderr
