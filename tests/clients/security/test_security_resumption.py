"""TLS sessions resume at every node of a cluster, if the keys of their tickets can travel safely."""

import socket
import ssl
from contextlib import ExitStack
from functools import partial

import pytest

from harness.gateways import Gateways
from harness.packet_client import connect_packet
from harness.secured_cluster import SecuredCluster
from harness.wait import until

LIMIT_S = 30.0
ACCEPTED = bytes.fromhex("20020000")


class Ticket:
    """The session of a device that has logged in at `node` with a certificate."""

    def __init__(self, node, version):
        self.context = node.tls_context(node.authority.issue("CN=device"))
        self.context.minimum_version = self.context.maximum_version = version
        self.session = None
        self.session, _ = self.log_in(node)
        assert self.resumes_at(node)

    def log_in(self, node):
        plain = socket.create_connection((node.host, node.ports["mqtt_tls"]), LIMIT_S)
        with self.context.wrap_socket(plain, server_hostname=node.host, session=self.session) as connection:
            connection.sendall(connect_packet(""))
            assert connection.recv(len(ACCEPTED)) == ACCEPTED
            return connection.session, connection.session_reused

    def resumes_at(self, node):
        _, is_resumed = self.log_in(node)
        return is_resumed


@pytest.fixture
def start(request):
    """A function that starts a cluster with a value of `cluster.tls`."""
    with ExitStack() as stack:

        def started(count, mode):
            directory = request.session.directory / f"resumption-{count}-{mode}"
            cluster = SecuredCluster(directory, count, {"cluster.tls": mode})
            request.session.clusters.append(cluster)
            stack.callback(cluster.kill)
            return cluster.start()

        yield started


def test_tickets_of_a_killed_node_resume_at_the_others_after_its_restart_and_at_a_new_gateway(start):
    cluster = start(3, "require")
    first, *others = cluster.members
    tickets = [Ticket(first, version) for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3)]

    def expect_resumption(node):
        for ticket in tickets:
            until(partial(ticket.resumes_at, node), f"the session resumes at node {node.number}", LIMIT_S)

    # The key of a cluster that has only just formed may still be on its way.
    expect_resumption(others[0])
    first.kill()
    for node in others:
        expect_resumption(node)
    expect_resumption(first.start())
    with Gateways(cluster) as gateways:
        expect_resumption(gateways.add())


def test_keys_stay_at_their_node_if_connections_between_nodes_may_be_plain(start):
    cluster = start(1, "prefer")
    ticket = Ticket(cluster.members[0], ssl.TLSVersion.TLSv1_3)
    with Gateways(cluster) as gateways:
        assert not ticket.resumes_at(gateways.add())
    assert ticket.resumes_at(cluster.members[0])


def test_a_node_with_a_second_secret_takes_no_keys_that_the_old_secret_could_fetch(start):
    cluster = start(1, "require")
    ticket = Ticket(cluster.members[0], ssl.TLSVersion.TLSv1_3)
    with Gateways(cluster) as gateways:
        changing = gateways.add({"cluster.second.secret": "the next secret of this cluster"})
        until(partial(ticket.resumes_at, gateways.add()), "the session resumes at a later gateway", LIMIT_S)
        assert not ticket.resumes_at(changing)
