"""JoinGroup, SyncGroup, Heartbeat, LeaveGroup, DescribeGroups, ListGroups and DeleteGroups."""

from harness.wait import until

from ..codec import Message
from ..session import LIMIT_S, Only, Session
from .shapes import committing, joining, stable_member

# SyncGroup v5 must name these.
PROTOCOL: Message = {"protocol_type": "consumer", "protocol_name": "range"}


def invalid_joins(k: Session) -> None:
    k.ask("JoinGroup v9: empty group id", **joining(""))
    k.ask("JoinGroup v5: empty group id", **joining(""))
    k.ask("JoinGroup v9: session timeout too short", **joining("bad-1", session_timeout_ms=999))
    k.ask("JoinGroup v9: session timeout too long", **joining("bad-2", session_timeout_ms=1_800_001))
    k.ask("JoinGroup v9: longest session timeout", **joining("bad-3", session_timeout_ms=1_800_000))
    k.ask("JoinGroup v9: no protocols", **joining("bad-4", protocols=[]))
    k.ask("JoinGroup v9: empty protocol type", **joining("bad-5", protocol_type=""))
    k.ask("JoinGroup v9: member of an unknown group", **joining("bad-6", "stranger"))
    k.ask("JoinGroup v9: member of an unknown group, bad timeout", **joining("bad-7", "x", session_timeout_ms=1))
    k.ask("JoinGroup v9: empty instance id", **joining("bad-8", group_instance_id=""))
    k.ask("JoinGroup v9: line feed in the group id", **joining("bad\n9"))
    k.ask("JoinGroup v9: null client id", client_id=None, **joining("bad-10"))
    many = [{"name": f"p{number}"} for number in range(1000)]
    k.ask("JoinGroup v9: 1000 protocols", **joining("bad-13", protocols=many))
    k.ask("JoinGroup v0: oldest", **joining("bad-11"))
    k.ask("JoinGroup v3: negative rebalance timeout", **joining("bad-12", rebalance_timeout_ms=-5))
    k.ask("DescribeGroups v5: after rejected joins", groups=["bad-1", "bad-6"])


def one_member(k: Session) -> None:
    member = k.ask("JoinGroup v9: asks for an id", **joining("one"))["member_id"]
    k.aliases[member] = "<member>"
    k.ask("DescribeGroups v6: only a pending member", groups=["one"])
    k.ask("JoinGroup v9: with the id", **joining("one", member, reason="test"))
    me = {"group_id": "one", "member_id": member, "generation_id": 1}
    k.ask("DescribeGroups v6: completing a rebalance", groups=["one"])
    k.ask("Heartbeat v4: before the assignment", **me)
    k.ask("JoinGroup v9: repeated", **joining("one", member))
    wrong: dict[str, Message] = {
        "wrong generation": {"generation_id": 2},
        "unknown member": {"member_id": "stranger"},
        "empty member id": {"member_id": ""},
        "unknown group": {"group_id": "one-absent"},
        "empty group id": {"group_id": ""},
        "unknown instance id": {"group_instance_id": "i"},
    }
    for what, fields in wrong.items():
        k.ask(f"SyncGroup v5: {what}", **me | fields, **PROTOCOL)
        k.ask(f"Heartbeat v4: {what}", **me | fields)
    k.ask("SyncGroup v5: no protocol", **me)
    k.ask("SyncGroup v5: wrong protocol type", **me, protocol_type="connect", protocol_name="range")
    k.ask("SyncGroup v5: wrong protocol", **me, protocol_type="consumer", protocol_name="sticky")
    parts = [{"member_id": member, "assignment": b"all"}, {"member_id": "stranger", "assignment": b"none"}]
    k.ask("SyncGroup v5: leader", **me, **PROTOCOL, assignments=parts)
    k.ask("SyncGroup v0: repeated", **me)
    k.ask("Heartbeat v0: stable", **me)
    for version in (0, 4, 6):
        k.ask(f"DescribeGroups v{version}: stable", groups=["one"], include_authorized_operations=True)
    k.ask("JoinGroup v9: other protocol type", **joining("one", protocol_type="connect"))
    k.ask("JoinGroup v9: no common protocol", **joining("one", protocols=[{"name": "sticky"}]))
    k.ask("JoinGroup v9: unknown member", **joining("one", "stranger"))
    k.ask("JoinGroup v6: leader again", **joining("one", member))
    k.ask("SyncGroup v4: leader assigns nothing", **me | {"generation_id": 2})
    k.ask("LeaveGroup v0: unknown member", group_id="one", member_id="stranger")
    k.ask("LeaveGroup v2: unknown group", group_id="one-absent", member_id="stranger")
    k.ask("LeaveGroup v5: unknown group", group_id="one-absent", members=[{"member_id": "stranger"}])
    k.ask("LeaveGroup v5: empty group id", group_id="", members=[{"member_id": member}])
    k.ask("LeaveGroup v5: no members", group_id="one")
    k.ask("LeaveGroup v5: member and stranger", group_id="one", members=[{"member_id": member}, {"member_id": "x"}])
    k.ask("DescribeGroups v6: empty", groups=["one"])
    k.ask("Heartbeat v4: after leaving", **me)
    k.ask("JoinGroup v3: other protocol type in an empty group", **joining("one", protocol_type="connect"))


def rebalance(k: Session) -> None:
    first = stable_member(k, "two")
    second = k.call("JoinGroup v9", **joining("two"))["member_id"]
    k.aliases[second] = "<second member>"
    k.ask("Heartbeat v4: pending member", **first | {"member_id": second})
    waiting = k.send("JoinGroup v9", **joining("two", second))
    until(lambda: k.call("Heartbeat v4", **first)["error_code"], "the rebalance begins", LIMIT_S)
    k.ask("Heartbeat v4: during a rebalance", **first)
    k.ask("SyncGroup v5: during a rebalance", **first, **PROTOCOL)
    k.ask("DescribeGroups v6: preparing a rebalance", groups=["two"])
    k.ask("JoinGroup v9: leader of two", **joining("two", first["member_id"]))
    k.answer("JoinGroup v9: follower", waiting)
    k.ask("DescribeGroups v6: completing a second rebalance", groups=["two"])
    k.ask("Heartbeat v4: old generation", **first)
    waiting = k.send("SyncGroup v5", group_id="two", member_id=second, generation_id=2, **PROTOCOL)
    parts = [{"member_id": first["member_id"], "assignment": b"0"}, {"member_id": second, "assignment": b"1"}]
    k.ask("SyncGroup v5: leader of two", **first | {"generation_id": 2}, **PROTOCOL, assignments=parts)
    k.answer("SyncGroup v5: follower", waiting)
    k.ask("JoinGroup v9: follower again, unchanged", **joining("two", second))
    k.ask("LeaveGroup v1: follower", group_id="two", member_id=second)
    k.ask("Heartbeat v4: after another left", **first | {"generation_id": 2})
    pending = k.call("JoinGroup v9", **joining("two"))["member_id"]
    k.ask("LeaveGroup v4: pending member", group_id="two", members=[{"member_id": pending}])


def static_members(k: Session) -> None:
    old = stable_member(k, "static", group_instance_id="i") | {"group_instance_id": "i"}
    k.ask("JoinGroup v9: static leader restarts", **joining("static", group_instance_id="i"))
    k.ask("JoinGroup v5: static leader restarts", **joining("static", group_instance_id="i"))
    k.ask("Heartbeat v4: fenced", **old)
    k.ask("SyncGroup v5: fenced", **old, **PROTOCOL)
    k.ask("JoinGroup v9: fenced", **joining("static", old["member_id"], group_instance_id="i"))
    k.ask("JoinGroup v9: unknown instance with a member id", **joining("static", "x", group_instance_id="j"))
    k.ask("DescribeGroups v6: static member", groups=["static"])
    k.ask("LeaveGroup v5: fenced", group_id="static", members=[{"member_id": "x", "group_instance_id": "i"}])
    k.ask("LeaveGroup v5: unknown instance", group_id="static", members=[{"group_instance_id": "j"}])
    removed = [{"group_instance_id": "i", "reason": "member was removed by an admin"}]
    k.ask("LeaveGroup v5: Admin.removeMembersFromConsumerGroup", group_id="static", members=removed)


def group_administration(k: Session) -> None:
    k.topic("admin")
    stable_member(k, "admin-stable")
    stable_member(k, "admin-connect", protocol_type="connect")
    k.call("OffsetCommit v9", **committing("admin-simple", "admin"))
    mine: Only = {"groups": ["admin-stable", "admin-connect", "admin-simple"]}
    for version in (0, 4, 5):
        k.ask(f"ListGroups v{version}: all", only=mine)
    k.ask("ListGroups v4: state with spaces", only=mine, states_filter=[" stable "])
    for states in (["Stable"], ["EMPTY", "dead"], ["nonsense"]):
        k.ask(f"ListGroups v4: states {','.join(states)}", only=mine, states_filter=states)
    for types in (["Classic", "Consumer"], ["share"], ["nonsense"]):
        k.ask(f"ListGroups v5: types {','.join(types)}", only=mine, types_filter=types)
    for version in (5, 6):
        k.ask(f"DescribeGroups v{version}: unknown group", groups=["admin-absent"], include_authorized_operations=True)
        k.ask(f"DescribeGroups v{version}: empty group id", groups=[""])
    k.ask("DescribeGroups v6: several, one twice", groups=["admin-simple", "admin-connect", "admin-simple"])
    k.ask("DescribeGroups v6: no groups", groups=[])
    k.ask("DeleteGroups v0: with members", groups_names=["admin-stable"])
    k.ask("DeleteGroups v2: unknown group and empty id", groups_names=["admin-absent", ""])
    k.ask("DeleteGroups v2: twice", groups_names=["admin-simple", "admin-simple"])
    k.ask("ListGroups v5: after DeleteGroups", only=mine)
    k.ask("OffsetFetch v7: after DeleteGroups", group_id="admin-simple", topics=None)
