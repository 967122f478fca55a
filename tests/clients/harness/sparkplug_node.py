"""A Sparkplug edge node on pysparkplug, driven by JSON lines: see sparkplug.py.

pysparkplug's own `EdgeNode` names every metric, so this program uses its client and its payloads.
"""

import importlib
import json
import sys
import threading
from typing import Any

# The library is not in the tests' own environment, because it needs paho 1.
psp = importlib.import_module("pysparkplug")


def metric(fields: dict[str, Any]) -> Any:
    datatype = psp.DataType[fields["type"].replace("Array", "_ARRAY").upper()]
    now = psp.get_current_timestamp()
    return psp.Metric(now, fields.get("name"), datatype, value=fields["value"], alias=fields.get("alias"))


def main(host: str, port: str, group: str, node: str) -> None:
    def message(kind: str, device: str | None, payload: Any) -> Any:
        message_type = psp.MessageType[kind.upper()]
        topic = psp.Topic(message_type=message_type, group_id=group, edge_node_id=node, device_id=device)
        return psp.Message(topic=topic, payload=payload, qos=psp.QoS.AT_MOST_ONCE, retain=False)

    client, connected = psp.Client(client_id=f"{group}-{node}"), threading.Event()
    bd_seq = metric({"name": "bdSeq", "type": "Int64", "value": 0})
    client.set_will(message("NDeath", None, psp.NDeath(timestamp=1, bd_seq_metric=bd_seq)))
    client.connect(host, port=int(port), callback=lambda _: connected.set())
    connected.wait()
    seq = 0
    for order in map(json.loads, sys.stdin):
        kind = ("D" if order["device"] else "N") + order["kind"]
        metrics = [metric(fields) for fields in order["metrics"]]
        seq = (seq + 1) % 256
        if kind == "NBirth":
            seq = 0
            metrics.append(bd_seq)
        payload = getattr(psp, kind)(timestamp=psp.get_current_timestamp(), seq=seq, metrics=tuple(metrics))
        client.publish(message(kind, order["device"], payload), include_dtypes=order["kind"] == "Birth")


if __name__ == "__main__":
    main(*sys.argv[1:])
