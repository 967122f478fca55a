"""`mainstem topic consume` and `mainstem cluster wait` across nodes, and while one is down."""

import pytest

from harness.command_line import CommandLine
from harness.wait import until


@pytest.mark.long
@pytest.mark.default_timers
def test_an_unreadable_partition_fails_a_read_and_delays_a_follower(make_cluster, end_cluster):
    cluster = make_cluster("cli", 3)
    cli = CommandLine(cluster.nodes[1])
    cli.run("topic", "create", "spread", "-p", 3, "-r", 1)
    for partition in range(3):
        cli.run("topic", "produce", "spread", "-p", partition, "-v", partition)
    assert sorted(cli.text("topic", "consume", "spread").split()) == ["0", "1", "2"]
    (lost,) = cluster.led_by("spread", 3)
    cluster.nodes[3].kill()
    with cli.running("topic", "consume", "spread", "--follow", "--count", 3) as follower:
        done = cli.run("topic", "consume", "spread", code=1)
        assert {int(value) for value in done.stdout.split()} == {0, 1, 2} - {lost}
        assert f"the output is incomplete: cannot read spread-{lost}: " in done.stderr.decode()
        until(lambda: f"cannot read spread-{lost}" in follower.err.read_text(), follower.err.read_text)
        cluster.nodes[3].start()
        assert (follower.finish(), sorted(follower.out.read_text().split())) == (0, ["0", "1", "2"])
    end_cluster(cluster)


def test_wait_for_a_majority_minds_only_the_metadata_voters(make_cluster, end_cluster):
    cluster = make_cluster("cli-majority", 3)
    cluster.add().start()
    cluster.wait_formed()
    cli, majority = CommandLine(cluster.nodes[1]), ("cluster", "wait", "--majority", "--timeout")
    until(lambda: cluster.nodes[1].cluster_status()["voters"] == "1,2,3", cluster.describe, 60)
    cluster.nodes[4].kill()
    until(lambda: cluster.nodes[1].cluster_status()["fenced"] == "4", "node 4 is fenced", 60)
    assert "node 4 is offline" in cli.error("cluster", "wait", "--timeout", 0)
    cli.run(*majority, 0)
    cluster.nodes[3].kill()
    until(lambda: cluster.nodes[1].cluster_status()["fenced"] == "3,4", "node 3 is fenced", 60)
    assert "the other metadata voters are no majority" in cli.error(*majority, 0)
    cluster.nodes[3].start()
    cli.run(*majority, 50)
    end_cluster(cluster)
