"""The conditions of `--where` give the right records or an error."""

import json

import pytest

from harness.api import Api
from harness.command_line import CommandLine

SETTINGS = {"num.partitions": "1"}
PAYLOADS = [
    {"celsius": 4, "humidity": 10, "state": "door open", "day": "2025-12-31", "room name": "O'Brien"},
    {"celsius": 31, "humidity": 40, "state": "OR", "day": "2026-01-02", "url": "http://a/?b=c", "not": 1},
    {"celsius": 35, "humidity": 90, "state": "rock and roll", "day": None, "token": "YQ==", "temp(C)": 3},
    {"celsius": 100, "humidity": 20, "state": 'say "hi"', "path": "C:\\dir", "tags": ["a", "b"]},
    {"celsius": "5", "humidity": 20, "state": "f(x)"},
    {"other": True},
]
TEXTS = [
    *("a=b", "<none>", "a->b", "ok :)", "1->2", "5 > 3", "<30>Jan 1", "!important", "> quoted", "k=v;k2=v2"),
    *("a&&b", "a||b", "error code=5", "1) first", "rock and roll", "No such file or directory"),
    *('<a href="x">', "'pump' not found", 'say "a=b"', "größe=ü"),
]


@pytest.fixture(scope="module")
def api(broker):
    api = Api(broker)
    api.post("/records/produce", topic="readings", records=[{"value": {"text": json.dumps(one)}} for one in PAYLOADS])
    texts = [{"value": {"text": json.dumps({"m": text, "n": 1})}} for text in TEXTS]
    api.post("/records/produce", topic="texts", records=texts)
    return api


@pytest.fixture(scope="module")
def cli(api):
    return CommandLine(api.node)


def search(cli, *conditions, topic="readings", code=0):
    """The offsets that the command prints, and its standard error."""
    flags = [word for condition in conditions for word in ("--where", condition)]
    done = cli.run("topic", "search", topic, "--json", *flags, code=code)
    return [json.loads(line)["offset"] for line in done.stdout.splitlines()], done.stderr.decode()


@pytest.mark.parametrize(
    ("condition", "offsets"),
    [
        ("celsius>30", [1, 2, 3]),
        ("celsius>30 and humidity<50", [1, 3]),
        ("celsius<5 OR celsius>30 AND humidity>50", [0, 2]),
        ("(celsius<5 or celsius>30)and(humidity>=40)", [1, 2]),
        ("not celsius>30", [0, 4]),
        ("not (celsius>30 or humidity=10)", [4]),
        ("not (celsius>30 and other=false)", [0, 4, 5]),
        ("celsius=4 or other=true", [0, 5]),
        ("celsius!=4", [1, 2, 3, 4]),
        ("humidity<+20 or humidity=040", [0, 1]),
        ("celsius>+4.5", [1, 2, 3, 4]),
        ('celsius!="4,31" and celsius!=off', [0, 1, 2, 3, 4]),
        ('day>"2026"', [1]),
        ("state=\"rock and roll\" or state='say \"hi\"'", [2, 3]),
        ("'room name'='O''Brien'", [0]),
        ("(state=f(x)) or (state = door open )", [0, 4]),
        ("state=door open", [0]),
        ("room name=O'Brien", [0]),
        ("state = OR", [1]),
        ("day>=2026-01-01", [1]),
        ("url=http://a/?b=c", [1]),
        ("token=YQ==", [2]),
        ('path="C:\\dir"', [3]),
        ('tags=["a","b"]', [3]),
        ("temp(C)<4", [2]),
        ("not = 1", [1]),
    ],
)
def test_a_condition_selects_exactly_its_records(api, condition, offsets):
    assert [record["offset"] for record in api.records(topic="readings", where=condition)] == offsets


@pytest.mark.parametrize(
    ("condition", "problem"),
    [
        ("celsius>30 && humidity<50", "join comparisons with `and` or `or`"),
        ("celsius>30, humidity<50", "join comparisons"),
        ("celsius=4 humidity=10", "join comparisons"),
        ("30<celsius<40", "join comparisons"),
        ("celsius>30,5", "`30,5` is none"),
        ("celsius>30C", "`30C` is none"),
        ("celsius!=4,31", "`4,31` is none"),
        ("celsius=31C", "`31C` is none"),
        ('celsius>"30"', "write a number without quotes"),
        ("celsius<>4", "at `<>4`: expected one of the operators"),
        ("celsius=>30", "expected one of the operators"),
        ("celsius=<-5", "expected one of the operators"),
        ("celsius=> 30", "expected one of the operators"),
        ("celsius= >30", "join comparisons"),
        ("celsius=!30", "expected one of the operators"),
        ('state=!"open"', "expected one of the operators"),
        ("state===open", "expected one of the operators"),
        ("state!==open", "expected one of the operators"),
        ("celsius=4,humidity=10", "join comparisons"),
        ("state!=closed & celsius>50", "join comparisons"),
        ("state!=closed, celsius>50", "join comparisons"),
        ("state=open celsius>30", "join comparisons"),
        ("state=open & kind=door", "join comparisons"),
        ("state=open&&celsius>30", "join comparisons"),
        ("state=open || closed", "join comparisons"),
        ('state="open" celsius>30', "expected `and`, `or` or the end"),
        ("state=open and celsius=>30", "expected one of the operators"),
        ("state=open and", "at its end: expected a field"),
        ("state=a->b and celsius>30", "put the text in quotes"),
        ("celsius=30)", "expected `and`, `or` or the end"),
        ("(state=open", "expected `and`, `or` or `)`"),
        ("state=open or closed", "at `closed`: expected a field"),
        ("open and celsius>30", "expected a field"),
        ("celsius>30 and", "at its end: expected a field"),
        ("celsius=", "expected a value"),
        ("", "expected a field"),
        ("(celsius>30", "expected `and`, `or` or `)`"),
        ("celsius>30)", "expected `and`, `or` or the end"),
        ('state="a" "b"', "expected `and`, `or` or the end"),
        ('state="open', "the quote is not closed"),
        ("state=“open”", "use straight quotes"),
        ("(" * 17 + "a=1" + ")" * 17, "at most 16 levels"),
        ("not " * 17 + "a=1", "at most 16 levels"),
        (" or ".join(["a=1"] * 33), "at most 32 comparisons"),
        ("a=" + "x" * 1023, "at most 1024 bytes"),
    ],
    ids=lambda text: text[:40],
)
def test_a_mistake_is_named(api, condition, problem):
    for path in ("/records", "/records/summary"):
        status, answer = api.send("GET", path, {"topic": "readings", "where": condition})
        assert status == 400 and problem in str(answer), answer


@pytest.mark.parametrize("text", TEXTS)
def test_a_text_with_the_syntax_of_a_condition_needs_quotes(api, cli, text):
    assert api.get_status("/records", topic="texts", where=f"m={text}") == 400
    assert "--where: invalid condition" in search(cli, f"m={text}", topic="texts", code=2)[1]

    offset = TEXTS.index(text)
    others = [other for other in range(len(TEXTS)) if other != offset]
    quoted = '"' + text.replace('"', '""') + '"'
    for form, offsets in (("m={}", [offset]), ("m == {} ", [offset]), ("m!={}", others)):
        assert [record["offset"] for record in api.records(topic="texts", where=form.format(quoted))] == offsets, form
    assert search(cli, f"m={quoted}", "n=1", topic="texts") == ([offset], "")


def test_numbers_in_other_records_do_not_hide_a_text(api):
    payloads = [{"id": 7, "serial": "12345"}, {"id": "550e8400-e29b", "serial": "A200"}, {"id": "1.2.3"}]
    api.post("/records/produce", topic="mixed", records=[{"value": {"text": json.dumps(one)}} for one in payloads])
    for condition, offsets in (("id=550e8400-e29b", [1]), ("id!=1.2.3", [0, 1]), ("serial>=A100", [1])):
        assert [record["offset"] for record in api.records(topic="mixed", where=condition)] == offsets


def test_repeated_flags_must_all_hold_and_stay_apart(cli):
    assert search(cli, "celsius<5 or celsius>30", "humidity>=40") == ([1, 2], "")
    assert "--where: invalid condition" in search(cli, "celsius=4) or (celsius=31", "humidity=40", code=2)[1]


@pytest.mark.parametrize("field", ["celcius", "$.celsius", ".celsius"])
def test_a_field_that_no_record_has_is_named(cli, field):
    warning = f'no record that was searched has the field "{field}"'
    for condition, expected in ((f"{field}>2", []), (f"not {field}>2", []), (f"celsius=4 or {field}>2", [0])):
        offsets, errors = search(cli, condition)
        assert offsets == expected and warning in errors and errors.count("warning") == 1
    assert warning in cli.error("topic", "plot", "readings", "--field", "celsius", "--where", f"{field}>2", code=0)


def test_a_field_that_only_an_earlier_page_has_is_not_named(api, cli):
    values = ['{"rare": 1}'] + ['{"usual": 1}'] * 1500
    api.post("/records/produce", topic="pages", records=[{"value": {"text": value}} for value in values])
    offsets, errors = search(cli, "usual=1 or rare=2", topic="pages")
    assert offsets == list(range(1, 1501)) and "warning" not in errors


def test_the_api_reports_absent_fields_only_of_records_that_it_has_tested(api):
    page = api.get("/records", topic="readings", where="celsius>1000 and celcius>2")
    assert page["where"] == {"tested": True, "absent_fields": ["celcius"]}
    assert not api.get("/records", topic="readings", where="celsius>2", **{"from": "latest"})["where"]["tested"]
    assert "where" not in api.get("/records", topic="readings")
