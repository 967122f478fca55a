"""A broker for each test module, its log kept, and the matrix of clients at the end of the run."""

import gc
import os
import shutil
import tempfile
from pathlib import Path

import pytest

from harness import defaults, disk, matrix, network, tier
from harness.broker import Broker
from harness.cluster import Cluster
from harness.demo import Demo
from harness.secured import SecuredNode

KEPT = []


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keeps the garbage collector off the imported modules. Searching them is a third of the time of a collection."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item, call):
    """Puts the end of the broker's log under a failure."""
    outcome = yield
    report = outcome.get_result()
    if report.failed:
        clusters = getattr(item.session, "clusters", [])
        nodes = [node for cluster in clusters for node in cluster.nodes.values()]
        for broker in (*getattr(item.session, "brokers", []), *nodes):
            if broker.process is None:
                continue
            report.sections.append((f"log of the node in {broker.directory}", broker.log_tail(20)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item, nextitem):
    """Records which module each directory belongs to, and kills the nodes that a module leaves running."""
    defaults.choose({marker.name for marker in item.iter_markers()})
    session = item.session
    failures = session.testsfailed
    result = yield
    for path in session.directory.iterdir():
        session.owners.setdefault(path, item.path)
    if session.testsfailed > failures:
        session.failed_modules.add(item.path)
    if nextitem is None or nextitem.path != item.path:
        for one in (*session.brokers, *session.clusters):
            one.kill()
        session.brokers.clear()
        session.clusters.clear()
        if item.path not in session.failed_modules and not os.environ.get("BROKER_KEEP"):
            remove_directories(session, item.path)
    return result


def remove_directories(session, module):
    """The data of a whole run would take gigabytes, and the worker's next module may use the same names."""
    for directory in [path for path, owner in session.owners.items() if owner == module]:
        shutil.rmtree(directory, ignore_errors=True)
        del session.owners[directory]


def pytest_sessionstart(session):
    session.owners = {}
    session.failed_modules = set()
    session.brokers = []
    session.clusters = []
    session.directory = Path(tempfile.mkdtemp(prefix="mainstem-clients-"))


def pytest_sessionfinish(session, exitstatus):
    for one in (*session.brokers, *session.clusters):
        one.kill()
    if exitstatus == 0 and not os.environ.get("BROKER_KEEP"):
        shutil.rmtree(session.directory, ignore_errors=True)
        return
    KEPT.append(session.directory)
    if exitstatus == pytest.ExitCode.TESTS_FAILED and not os.environ.get("BROKER_KEEP"):
        for path, module in session.owners.items():
            if module not in session.failed_modules:
                shutil.rmtree(path, ignore_errors=True)


def pytest_terminal_summary(terminalreporter):
    table = matrix.RESULTS.render()
    if table:
        terminalreporter.write_sep("=", "clients: produced by (row), consumed by (column)")
        terminalreporter.write_line(table)
        if os.environ.get("BROKER_MATRIX"):
            Path(os.environ["BROKER_MATRIX"]).write_text(table + "\n")
    for directory in KEPT:
        terminalreporter.write_line(f"data and logs of the nodes are kept in {directory}")


@pytest.fixture(scope="session")
def make_broker(request):
    """A function that starts a node of its own: make_broker(name, settings, restartable)."""

    def make(name, settings=None, restartable=False):
        for old in request.session.brokers:
            assert old.directory.name != name, f"two nodes called {name}"
        broker = Broker(request.session.directory / name, settings, restartable)
        request.session.brokers.append(broker)
        return broker.start()

    return make


@pytest.fixture(scope="session")
def make_cluster(request):
    """A function that starts a cluster of its own: make_cluster(name, count, settings, isolated=True)."""

    def make(name, count, settings=None, isolated=False, relayed=False, disks=False):
        if isolated:
            if why := network.unavailable():
                pytest.skip(why)
            network.remove_leftovers()
        if disks:
            if why := disk.unavailable():
                pytest.skip(why)
            disk.remove_leftovers()
        cluster = Cluster(request.session.directory / name, count, settings, isolated, relayed, disks)
        request.session.clusters.append(cluster)
        return cluster.start()

    return make


@pytest.fixture
def end_cluster(request):
    """A function that ends a cluster of make_cluster: stops all nodes, which must end well."""

    def end(cluster):
        cluster.stop()
        request.session.clusters.remove(cluster)

    return end


@pytest.fixture(scope="module")
def broker(request, make_broker):
    """One node for the module; a module may name SETTINGS and RESTARTABLE."""
    name = request.module.__name__.rsplit(".", 1)[-1]
    settings = getattr(request.module, "SETTINGS", None)
    broker = make_broker(name, settings, getattr(request.module, "RESTARTABLE", False))
    yield broker
    if broker.process is not None:
        broker.stop()
    request.session.brokers.remove(broker)


@pytest.fixture
def devices(broker):
    """A function that makes a Device of this module's node; all are dropped at the end."""
    from harness.device import Device

    made = []

    def make(*arguments, **options):
        made.append(Device(broker, *arguments, **options))
        return made[-1]

    yield make
    for device in made:
        device.drop()


@pytest.fixture(scope="session")
def make_secured(request):
    """A function that starts a node from `mainstem init`: make_secured(name, settings)."""

    def make(name, settings=None):
        node = SecuredNode(request.session.directory / name, settings)
        request.session.brokers.append(node)
        return node.start()

    return make


@pytest.fixture(scope="module")
def secured(request, make_secured):
    """One secured node for the module; a module may name SETTINGS."""
    name = request.module.__name__.rsplit(".", 1)[-1]
    node = make_secured(f"{name}-secured", getattr(request.module, "SETTINGS", None))
    yield node
    node.stop()


@pytest.fixture(scope="module")
def demo(request):
    """One `mainstem demo` for the module."""
    name = request.module.__name__.rsplit(".", 1)[-1]
    node = Demo(request.session.directory / f"{name}-demo")
    request.session.brokers.append(node)
    yield node.start()
    node.stop()


@pytest.fixture(scope="session")
def make_store(request):
    """A function that creates an empty file:// store of tiered storage: make_store(name)."""
    return lambda name: tier.DirectoryStore(request.session.directory / f"{name}-store")


@pytest.fixture(scope="module")
def s3_server(request):
    """MinIO for the module; tier.S3Store(s3_server, prefix) is an empty store in it."""
    name = request.module.__name__.rsplit(".", 1)[-1]
    server = tier.S3Server(request.session.directory / f"{name}-s3")
    server.start()
    yield server
    server.stop()


@pytest.fixture(scope="module")
def chromium():
    """A headless browser for the module."""
    from harness.browser import launched

    with launched() as browser:
        yield browser


@pytest.fixture
def visit(chromium):
    """A function that opens a tab: visit(node, size). The test fails if a tab has seen a fault."""
    from harness.browser import Console

    made = []

    def make(*arguments, **options):
        made.append(Console(chromium, *arguments, **options))
        return made[-1]

    yield make
    for console in made:
        console.context.close()
    assert [fault for console in made for fault in console.faults] == []
