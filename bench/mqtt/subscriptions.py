"""What many subscriptions of one client cost."""

from ..harness import wire
from ..harness.context import Context
from . import brokers
from .client import QOS_1_PUBLISH, UNSUBACK, Client, subscribe, unsubscribe
from .sections import Subscriptions

COUNT = 10_000


def run(context: Context) -> None:
    brokers.measure(context, "subscriptions", list(Subscriptions), COUNT, load)


def load(broker: brokers.Broker, count: int) -> brokers.Rows:
    rows: brokers.Rows = {}
    filters = [f"fleet/device-{number:08}/+" for number in range(count)]
    message = (f"fleet/device-{count - 1:08}/command", b"x")
    with brokers.running(broker) as port:
        publisher = Client(port, "publisher").accepted()
        publisher.publish([("fleet/first", b"x")])
        client = Client(port, "gateway", clean=False).accepted()
        with brokers.cpu(broker, rows, Subscriptions.SUBSCRIBE):
            client.exchange((subscribe(it, 1, number) for number, it in enumerate(filters)), wire.SUBACK)
        with brokers.cpu(broker, rows, Subscriptions.RESUME):
            client.disconnect()
            publisher.publish([message])
            client = Client(port, "gateway", clean=False).accepted(session_present=True)
            if client.message(QOS_1_PUBLISH) != message:
                raise wire.WireError("the resumed session got another message")
        with brokers.cpu(broker, rows, Subscriptions.UNSUBSCRIBE):
            client.exchange((unsubscribe(it, number) for number, it in enumerate(filters)), UNSUBACK)
    return rows
