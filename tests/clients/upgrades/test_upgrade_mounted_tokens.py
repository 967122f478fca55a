"""A node confines tokens by the mount points of a node of 0.6.0, which reports only their tags."""

import pytest

from harness.gateways import Gateways
from harness.secured_cluster import SecuredCluster
from harness.tokens import Issuer
from harness.wait import until
from security.test_security_mounted_tokens import LIMIT_S, MOUNT_POINT, settings_of, wait_allowed
from upgrades.test_upgrade import released, run_release  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("released", ["f1abdd5b"], indirect=True)
@pytest.mark.parametrize(
    ("of_new", "of_old", "expected"),
    [
        ({}, {}, ["fleet/ann/x", "fleet/bob/x"]),
        ({MOUNT_POINT: "fleet/%u/"}, {MOUNT_POINT: "fleet/%u/"}, ["fleet/ann/x"]),
        ({}, {MOUNT_POINT: "fleet/%u/"}, []),
        ({}, {MOUNT_POINT: "fleet/%u/", "cluster.intended.differences": MOUNT_POINT}, []),
    ],
    ids=["none", "same", "other", "hidden"],
)
def test_only_a_known_mount_point_lets_an_allow_count(tmp_path, released, of_new, of_old, expected):  # noqa: F811
    issuer = Issuer(tmp_path / "issuer")
    cluster = SecuredCluster(tmp_path / "cluster", 2, settings_of(issuer))
    new, old = cluster.members
    new.settings |= of_new
    old.settings |= of_old
    run_release(old, released)
    try:
        cluster.start()
        wait_allowed(new, issuer, expected)
    finally:
        cluster.kill()


@pytest.mark.parametrize("released", ["f1abdd5b"], indirect=True)
def test_a_gateway_still_counts_while_it_is_stopped_for_its_upgrade(tmp_path, released):  # noqa: F811
    issuer = Issuer(tmp_path / "issuer")
    cluster = SecuredCluster(tmp_path / "cluster", 1, settings_of(issuer))
    (broker,) = cluster.members
    run_release(broker, released)
    try:
        cluster.start()
        with Gateways(cluster) as gateways:
            gateway = gateways.create({MOUNT_POINT: "fleet/%u/"})
            run_release(gateway, released)
            gateway.start()
            del broker.command
            wait_allowed(broker.restart(), issuer, [])

            gateway.stop()
            until(lambda: "still confine tokens" in broker.log_path.read_text(), "the gateway's record", LIMIT_S)
            wait_allowed(broker.restart(), issuer, [])

            del gateway.command
            gateway.start()
            wait_allowed(broker, issuer, ["fleet/ann/x"])
    finally:
        cluster.kill()
