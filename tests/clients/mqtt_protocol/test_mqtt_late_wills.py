"""The wills of a killed node reach subscribers, and leave the values that were retained after the kill."""

import struct
from contextlib import ExitStack, closing

from harness.packet_client import CONNACK, SUBACK, PacketConnection, connect_packet, field, packet
from harness.ruled import Site
from harness.secured import ADMIN
from harness.wait import let_pass

DELAY_S = 3600
EXPIRY_S = 100
NO_LOCAL = 0x04


def test_delayed_wills_leave_what_was_retained_after_a_restart(make_secured):
    node = make_secured("late-wills", {})
    site = Site(node, "t")
    owner, denied = (site.user(name, "read,write", "t/#") for name in ("owner", "denied"))
    names = ["before", "after", "cleared", "denied", "shared", "shared"]
    with ExitStack() as stack:
        for number, name in enumerate(names):
            program = stack.enter_context(closing(PacketConnection((node.host, node.ports["mqtt"]), 5)))
            connect = connect_packet(
                f"program-{number}",
                5,
                will=(f"t/{name}", b"offline"),
                user=ADMIN,
                password=node.admin_password,
                properties=struct.pack(">BI", 0x11, DELAY_S),
                will_properties=struct.pack(">BI", 0x18, DELAY_S),
            )
            program.send(connect)
            assert program.expect(CONNACK)[1] == 0
        site.connect(owner).store("t/before", retain=True)
        node.kill()
    node.start()

    back = site.connect(owner)
    assert back.publish("t/after", b"online", 2, True, struct.pack(">BI", 0x02, EXPIRY_S)) == 0
    back.store("t/cleared", "", retain=True)
    site.connect(denied).store("t/denied", retain=True)
    site.deny(denied, "write", "t/#")
    # Neither subscription asks for retained messages. A repeat at QoS 2 would fail the watcher's reads.
    watcher = site.connect(ADMIN)
    for client, options in ((watcher, 0x22), (back, 0x21 | NO_LOCAL)):
        client.send(packet(0x82, b"\0\1\0" + field("t/#") + bytes([options])))
        client.expect(SUBACK)

    let_pass(1, "a second of the expiry interval")
    for number in range(len(names)):
        # A clean start ends the session, and with it the delay of the will.
        site.connect(ADMIN, f"program-{number}")
    messages = [watcher.message() for _ in range(len(names) + 2)]
    assert [back.message().payload for _ in names] == [b"offline"] * len(names)
    site.connect().store("t/zz", retain=True)
    assert watcher.topics_until("t/zz") == back.topics_until("t/zz") == []
    assert {name: [it.payload for it in messages if it.topic == f"t/{name}"] for name in names} == {
        "before": [b"offline"],
        "after": [b"offline", b"online"],
        "cleared": [b"offline", b""],
        "denied": [b"offline"],
        "shared": [b"offline", b"offline"],
    }
    repeat = next(it for it in messages if it.payload == b"online")
    assert 0 < struct.unpack(">BI", repeat.properties)[1] < EXPIRY_S
    kept = ["t/before", "t/denied", "t/shared"]
    assert site.retained(ADMIN, "t/#", "t/zz") == ["t/after", *kept]
    site.deny(owner, "write", "t/#")
    assert site.retained(ADMIN, "t/#", "t/zz") == kept
    site.close()
    node.stop()
