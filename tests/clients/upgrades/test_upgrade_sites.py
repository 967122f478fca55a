"""Links to and from the last release without reports work, and send none."""

import pytest

from harness.api import Api
from harness.broker import Broker
from harness.kafka_link import linked
from harness.mqtt_link import LIMIT_S, device, publish_all
from harness.sites import listed, wait_site
from released import LEVELS
from upgrades.test_upgrade import released, run_release  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]
WITHOUT_REPORTS = [release for release, level in LEVELS.items() if level == 7]


def check_first_message(site, centre, name):
    """A report would precede the link's first message."""
    with device(centre) as watcher:
        watcher.subscribe("$link/#", qos=1)
        watcher.subscribe(f"{name}/#", qos=1)
        publish_all(site, f"{name}/1", ["reading"])
        options = ["--url", f"mqtt://{centre.host}:{centre.mqtt_port}", "--out", f"{name}/#", "--from", "earliest"]
        with linked(site, name, *options, "--client-id", name):
            assert [message.topic for message in watcher.expect(1, LIMIT_S)] == [f"{name}/1"]


@pytest.mark.parametrize("released", WITHOUT_REPORTS, indirect=True)
def test_a_site_is_listed_only_once_both_ends_are_upgraded(request, broker, released):  # noqa: F811
    old = Broker(request.session.directory / "old-end")
    request.session.brokers.append(old)
    run_release(old, released)
    old.start()

    check_first_message(broker, old, "to-old")
    check_first_message(old, broker, "from-old")
    assert listed(Api(broker)) == {}

    old.stop()
    del old.command
    old.start()
    check_first_message(broker, old, "to-upgraded")
    wait_site(Api(old), "to-upgraded")
    assert list(listed(Api(old))) == ["to-upgraded"]
    old.stop()
