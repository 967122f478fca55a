"""What operators see of nodes: usage, history and health."""

import re
import subprocess

import pytest
from playwright.sync_api import expect

from harness.api import Api
from harness.browser import cell
from harness.command_line import CommandLine
from harness.secured import basic
from harness.wait import until


def test_a_node_reports_its_usage(broker, visit):
    (usage,) = CommandLine(broker).json("cluster", "usage")["items"]
    assert usage["version"] == broker.status()["version"]
    assert usage["memory_bytes"] > 0
    assert broker.metric("mainstem_build_info", version=usage["version"]) == 1
    until(lambda: Api(broker).get("/cluster/usage")["items"][0]["disk_size_bytes"], "the size of the disk")
    until(lambda: CommandLine(broker).text("cluster", "usage", "--history").startswith("node=1 time="), "a sample")

    console = visit(broker)
    console.open("/")
    expect(cell(console.rows("Nodes"), "Version")).to_have_text(usage["version"])
    console.main.get_by_role("link", name="Node 1", exact=True).click()
    expect(console.fact("Failed logins")).to_have_text("0")
    expect(console.fact("Resident", console.region("Memory"))).to_have_text(re.compile("[MG]iB$"))


def test_the_budget_of_memory_is_shown_by_kind(make_broker, visit):
    node = make_broker("usage-memory", {"mainstem.memory.bytes": str(32 << 20)})
    assert node.metric("mainstem_memory_budget_bytes") == 32 << 20
    assert node.metric("mainstem_memory_share_bytes", kind="input") == 6 << 20
    assert node.metric("mainstem_memory_pressure", kind="input") == 0
    assert node.metric("mainstem_memory_uncharged_bytes") > 1 << 20
    console = visit(node)
    console.open("/")
    console.main.get_by_role("link", name="Node 1", exact=True).click()
    rows = console.rows("Memory by kind")
    expect(cell(rows.filter(has_text="MQTT input"), "Share")).to_have_text(re.compile(r"^6(\.0+)?\sMiB$"))
    expect(cell(rows.filter(has_text="Stored state"), "Counted")).to_have_text(re.compile("[MG]iB$"))
    node.stop()


def test_failed_logins_are_counted(secured):
    assert Api(secured, basic("nobody", "wrong")).get_status("/cluster/usage") == 401
    until(lambda: Api(secured).get("/cluster/usage")["items"][0]["failed_logins"], "the failure is counted")


@pytest.mark.long
def test_the_charts_of_a_new_tab_show_earlier_traffic(broker, devices, visit):
    device, api = devices().start(), Api(broker)

    def is_sampled():
        device.publish("earlier/a", b"x")
        counts = [one["mqtt"]["records_in"] for one in api.get("/cluster/history")["items"]]
        return len(counts) > 1 and counts[-1] >= counts[-2] + 10

    until(is_sampled, "a sample with traffic", 200, every_s=0.2)
    device.stop()
    console = visit(broker)
    console.open("/")
    chart = console.region("Records per second")

    def shows_a_rate():
        plot = chart.locator(".u-over")
        for x in range(1, int(plot.bounding_box()["width"]), 10):
            plot.hover(position={"x": x, "y": 20})
            if console.fact("MQTT in", chart).inner_text() not in ("–", "0"):
                return True
        return False

    until(shows_a_rate, "a point from before the tab was opened", 60)


def test_the_charts_mark_the_time_for_which_a_node_has_no_samples(broker, visit):
    history = until(lambda: (found := Api(broker).get("/cluster/history"))["items"] and found, "a sample")
    first = history["items"][0]
    assert history["complete_since_ms"] == first["time_ms"]
    start_ms = (first["time_ms"] // 60_000 - 60) * 60_000

    def sample(node, minute):
        mqtt = first["mqtt"] | {"records_in": minute * 600}
        return first | {"node": node, "time_ms": start_ms + minute * 60_000, "mqtt": mqtt}

    # Each node gets 10 records a second. Node 2 has restarted in minute 20.
    items = [sample(1, minute) for minute in range(60)] + [sample(2, minute) for minute in range(20, 60)]
    history |= {"items": items, "complete_since_ms": start_ms + 20 * 60_000}
    console = visit(broker)
    console.page.route("**/cluster/history", lambda route: route.fulfill(json=history))
    console.open("/")
    expect(console.main).to_contain_text("The charts are incomplete up to ")
    chart = console.region("Records per second")
    plot = chart.locator(".u-over")
    for share, figure in ((0.1, "10+"), (0.5, "20")):
        plot.hover(position={"x": plot.bounding_box()["width"] * share, "y": 20})
        expect(console.fact("MQTT in", chart)).to_have_text(figure)


def test_a_sound_node_is_healthy(broker):
    cli = CommandLine(broker)
    until(lambda: Api(broker).get("/cluster/health")["verdict"] == "healthy", "the node is healthy")
    assert cli.json("cluster", "health") == {"verdict": "healthy", "reasons": []}


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.default_timers
def test_health_follows_the_loss_of_nodes(make_cluster, end_cluster):
    cluster = make_cluster("health", 3)

    def wait_for(verdict, code, reason=""):
        def is_so():
            command = CommandLine(cluster.nodes[1]).command(["cluster", "health"])
            done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
            return (done.returncode, done.stdout.partition("\n")[0]) == (code, verdict) and reason in done.stdout

        until(is_so, f"the cluster is {verdict}", 120, every_s=0.5)

    wait_for("healthy", 0)
    api = Api(cluster.nodes[1])
    until(lambda: [one["node"] for one in api.get("/cluster/usage")["items"]] == [1, 2, 3], "the usage of all", 60)
    cluster.nodes[3].kill()
    wait_for("degraded", 3, "Node 3 is down")
    cluster.nodes[2].kill()
    wait_for("impaired", 4)
    for node in (2, 3):
        cluster.nodes[node].launch()
    for node in (2, 3):
        cluster.nodes[node].wait_ready()
    wait_for("healthy", 0)
    end_cluster(cluster)
