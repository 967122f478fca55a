"""A broker that has been down since feature level 6 has recorded no mount points, so it may have any."""

import pytest

from harness.secured_cluster import SecuredCluster
from harness.tokens import Issuer
from security.test_security_mounted_tokens import (
    MOUNT_POINT,
    X,
    bearer,
    restart_together,
    settings_of,
    wait_allowed,
)
from upgrades.test_downgrade import run_held
from upgrades.test_upgrade import released  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

# The last release that serves at level 6.
RELEASE_0_7_0 = "245dbc21"


@pytest.mark.parametrize("released", [RELEASE_0_7_0], indirect=True)
@pytest.mark.parametrize("mounted", [0, 2], ids=["at_a_running_broker", "at_that_broker"])
def test_a_token_waits_for_a_broker_that_was_passed_over(tmp_path, released, mounted):  # noqa: F811
    issuer = Issuer(tmp_path / "issuer")
    cluster = SecuredCluster(tmp_path / "cluster", 3, settings_of(issuer))
    first, second, third = cluster.members
    cluster.members[mounted].settings[MOUNT_POINT] = "fleet/%u/"
    for node in cluster.members:
        run_held(node, released, 6)

    try:
        cluster.start()
        third.stop()
        for node in cluster.members:
            del node.command
        restart_together(first, second)

        status, answer = bearer(first, issuer, "ann").send("POST", "/mqtt/publish", {}, {"topic": "x", "payload": X})
        assert (status, "the mount points of node" in answer["error"]) == (503, True)

        third.start()
        wait_allowed(first, issuer, ["fleet/ann/x"])
    finally:
        cluster.kill()
