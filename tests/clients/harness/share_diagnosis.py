"""A stalled share worker logs no error, and its evidence ends with its process. This pool saves the evidence first."""

import pprint
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from . import process
from .broker import Broker
from .cluster import Cluster, Node
from .kafka_connection import KafkaConnection
from .share_workers import WORKERS, Pool

DUMP_LIMIT_S = 30.0


def all_nodes(site: Broker | Cluster) -> list[Broker]:
    """Returns the nodes of a site, which for a gateway include the brokers behind it."""
    if isinstance(site, Cluster):
        return list(site.brokers())
    return [site, *site.cluster.brokers()] if isinstance(site, Node) else [site]


def thread_dump(worker: process.Driver) -> str:
    if (code := worker.process.poll()) is not None:
        return f"the worker has ended with status {code}"
    if worker.command[0] != "java":
        return "the worker is running"
    return subprocess.check_output(["jcmd", str(worker.process.pid), "Thread.print"], text=True, timeout=DUMP_LIMIT_S)


def group_state(node: Broker, group: str) -> str:
    """Returns a node's view of the members, the start offsets and the configs of a group, and of the group's topic."""
    resource = {"resource_type": 32, "resource_name": group, "configuration_keys": None}
    requests: dict[str, dict[str, Any]] = {
        "ShareGroupDescribe v1": {"group_ids": [group]},
        "DescribeShareGroupOffsets v1": {"groups": [{"group_id": group, "topics": None}]},
        "DescribeConfigs v4": {"resources": [resource]},
        "Metadata v12": {"topics": [{"name": group}]},
    }
    with KafkaConnection(node.ports["kafka"], host=node.host) as connection:
        return pprint.pformat({api: connection.call(api, **fields) for api, fields in requests.items()})


def admin_page(node: Broker, path: str) -> str:
    return str(node.get(path)[2].decode())


class DiagnosedPool(Pool):
    """A pool whose Java workers log every request. If the test fails, the pool writes a diagnosis to `directory`."""

    def __init__(self, site: Broker | Cluster, name: str, directory: Path, poison_every: int, work_ms: int = 0) -> None:
        super().__init__(site.bootstrap, name, directory, poison_every, work_ms)
        self.workers = WORKERS | {"java": [*process.JAVA, "-Dclient.log.level=DEBUG", "ShareWorker"]}
        self.site = site
        self.group = name

    def __exit__(self, *failure: object) -> None:
        try:
            if isinstance(error := failure[1], BaseException):
                self.save_diagnosis()
                error.add_note(f"the diagnosis of the share group is in {self.log_path.parent}")
        finally:
            super().__exit__()

    def save_diagnosis(self) -> None:
        self.save("deliveries.txt", partial(pprint.pformat, self.reported))
        for number, worker in enumerate(self.drivers):
            self.save(f"worker-{number}-threads.txt", partial(thread_dump, worker))
        for node in all_nodes(self.site):
            name = node.directory.name
            self.save(f"{name}-group.txt", partial(group_state, node, self.group))
            self.save(f"{name}-metrics.txt", partial(admin_page, node, "/metrics"))
            self.save(f"{name}-status.json", partial(admin_page, node, "/status"))
            self.save(f"{name}.log", node.log_path.read_text)

    def save(self, name: str, collect: Callable[[], str]) -> None:
        try:
            text = collect()
        except Exception as error:
            # A node that does not answer is a finding, and must not hide the test's own failure.
            text = f"failed to collect: {error!r}"
        self.log_path.with_name(name).write_text(text)
