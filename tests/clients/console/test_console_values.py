"""A value that the console or a command shows or saves is exact, or visibly not."""

import base64
import csv
import io
import json
import random
import re
import subprocess
from codecs import BOM_UTF8
from pathlib import Path

import pytest
from playwright.sync_api import expect

from harness.api import Api, to_binary, to_bytes
from harness.browser import cell
from harness.command_line import CommandLine
from harness.mqtt_operator import LIMIT_S
from harness.secured import ADMIN
from harness.secured_cluster import KafkaLogin
from harness.wait import until

SETTINGS = {"num.partitions": "1"}
# The two-byte integer 2050, which is also valid Protobuf.
GUESSABLE = b"\x08\x02"
# Both the CBOR array [100, "a"] and a MessagePack map.
AMBIGUOUS = bytes.fromhex("8218646161")
# The pieces of arbitrary texts: whatever means something to a parser, to a spreadsheet or to the export.
PIECES = [*"=+-@'\";,\t\r\n \\\0\x1b\ufeff\u2028ü😀a", "\r\n", "base64:", "1", "-1.5", "1e9", str(2**64 - 1)]
NAMES = ["+4915112345", "Kühler", "=cmd"]


@pytest.fixture
def console(visit, broker):
    return visit(broker)


@pytest.fixture(scope="module")
def cli(broker):
    return CommandLine(broker)


def store(broker, topic, *values, keys=None):
    keys = keys or [None] * len(values)
    records = [{"key": to_binary(key), "value": to_binary(value)} for key, value in zip(keys, values, strict=True)]
    Api(broker).post("/records/produce", topic=topic, records=records)


def saved(console, button, scope=None):
    with console.page.expect_download() as download:
        console.press(button, scope or console.dialog)
    return Path(download.value.path()).read_bytes()


def parsed(file, **dialect):
    return list(csv.reader(io.StringIO(file.decode("utf-8-sig"), newline=""), **dialect))


def table(file):
    headings, *rows = parsed(file)
    assert len(set(headings)) == len(headings)
    return [dict(zip(headings, row, strict=True)) for row in rows]


def restored(text):
    if text.startswith("base64:"):
        return base64.b64decode(text.removeprefix("base64:"), validate=True)
    return text.removeprefix("'").encode()


def formulas(file):
    """The cells that a spreadsheet would run, whatever its separator, and even if it ignores quotes."""
    dialects = [{"delimiter": ","}] + [
        {"delimiter": delimiter, "quoting": quoting}
        for delimiter in ";\t"
        for quoting in (csv.QUOTE_MINIMAL, csv.QUOTE_NONE)
    ]
    cells = [text.lstrip(' "') for dialect in dialects for row in parsed(file, **dialect) for text in row]
    return [text for text in cells if re.match("[=+@-]", text) and not re.fullmatch(r"-[\d.]+(e\d+)?", text)]


@pytest.fixture(scope="module")
def arbitrary(broker):
    """Stores seeded records in the topic `arbitrary`, and returns each one's key, payload and field `note`."""
    dice = random.Random(1)

    def text():
        return "".join(dice.choices(PIECES, k=dice.randrange(6)))

    payloads = [number.to_bytes(2) for number in range(2000, 2200, 10)]
    payloads += [json.dumps([-1.5, 2, -3], indent=2).encode(), b"a;+1", b"\xa1\x61t\x21", b"\x81\xa1t\x07", AMBIGUOUS]
    payloads += [dice.randbytes(dice.randrange(8)) for _ in range(300)] + [text().encode() for _ in range(600)]
    notes = [text() for _ in range(300)]
    records = [(text().encode(), payload, b"") for payload in payloads]
    records += [(dice.randbytes(2), json.dumps({"note": note}).encode(), note.encode()) for note in notes]
    store(broker, "arbitrary", *(payload for _, payload, _ in records), keys=[key for key, _, _ in records])
    return records


def check_csv(file, records):
    assert [tuple(restored(row[name]) for name in ("key", "value", "note")) for row in table(file)] == records
    assert formulas(file) == []


def check_json_lines(file, records):
    lines = [json.loads(line) for line in file.splitlines()]
    assert [(to_bytes(line["kafka"]["key"]), to_bytes(line["value"])) for line in lines] == [one[:2] for one in records]


def test_the_command_line_exports_arbitrary_bytes(cli, arbitrary, tmp_path):
    search = ("topic", "search", "arbitrary")
    check_csv(cli.run(*search, "--csv", "--all-fields").stdout, arbitrary)
    check_json_lines(cli.run(*search, "--json", "--decode", "auto").stdout, arbitrary)

    named = (*search, "--csv", "--fields", "note")
    piped = cli.run(*named).stdout
    check_csv(piped, arbitrary)
    with (tmp_path / "saved.csv").open("wb") as file:
        subprocess.run(cli.command(named), stdout=file, timeout=LIMIT_S, check=True)
    assert piped.startswith(b'"time"')
    assert (tmp_path / "saved.csv").read_bytes() == BOM_UTF8 + piped


def test_the_console_exports_arbitrary_bytes_as_the_command_line_does(console, cli, arbitrary):
    console.open("/messages", topic="arbitrary")
    console.press("Export")
    file = saved(console, "Save as CSV")
    check_csv(file, arbitrary)
    assert file.startswith(BOM_UTF8)
    assert table(file) == table(cli.run("topic", "search", "arbitrary", "--csv", "--all-fields").stdout)
    expect(console.dialog).to_contain_text("Exported")
    check_json_lines(saved(console, "Save as JSON lines"), arbitrary)


def test_headings_are_distinct(console, cli, broker):
    store(broker, "headings", b'{"value":1,"time":2,"celsius":3}')
    fields = "value,time,celsius,celsius"
    console.open("/messages", topic="headings")
    console.press("Export")
    console.fill(console.dialog, {"Fields": fields})
    printed = cli.run("topic", "search", "headings", "--csv", "--fields", fields).stdout
    for file in (saved(console, "Save as CSV"), printed):
        (row,) = table(file)
        assert list(row.items())[6:-1] == [
            ("field.value", "1"),
            ("field.time", "2"),
            ("celsius", "3"),
            ("field.celsius", "3"),
        ]


@pytest.fixture(scope="module")
def guessable(broker, cli):
    cli.run("mqtt", "publish", "raw/a", "--retain", "--qos", 1, "-m", GUESSABLE)


def test_the_console_marks_a_guess(console, guessable):
    marked = 'Protobuf? {"1":2}'
    console.open("/messages", view="tree", filter="raw/#")
    expect(console.main.locator(".last")).to_have_text(marked)
    console.open("/retained", filter="raw/#")
    expect(console.main.locator(".leaf .last")).to_have_text(marked)

    console.open("/messages", view="plot", filter="raw/#", field="1")
    expect(console.main.locator(".notice.warn")).to_contain_text("guessed as Protobuf")
    assert table(saved(console, "Save as CSV", console.main))[0]["guessed_max"] == "2"

    console.open("/messages", filter="raw/#", fields="1")
    expect(cell(console.rows("Records"), "Payload")).to_have_text(marked)
    expect(cell(console.rows("Records"), "1")).to_have_text("Protobuf? 2")
    console.press("Export")
    assert parsed(saved(console, "Save as CSV"))[1][6:] == ["2", "base64:CAI=", "true"]


def test_the_command_line_marks_a_guess_and_gives_a_pipe_the_bytes(cli, guessable):
    search, consume = ("topic", "search", "raw"), ("topic", "consume", "raw")
    listings = [search, (*consume, "--details"), ("mqtt", "tree", "raw/#")]
    retained = ("mqtt", "retained", "show", "raw/a", "--decode")
    for command in (consume, *listings):
        assert "Protobuf? {" in cli.on_terminal(*command, "--decode", "auto", columns=200), command
    assert "Protobuf? {" in cli.on_terminal(*retained)
    assert "Protobuf? 2" in cli.on_terminal(*search, "--fields", "1", columns=200)

    assert cli.run(*consume, "--decode", "auto").stdout == GUESSABLE + b"\n"
    for command in listings:
        assert "CAI=" in cli.text(*command, "--decode", "auto"), command
    assert "CAI=" in cli.text(*retained)

    (row,) = table(cli.run(*search, "--csv", "--all-fields", "--decode", "auto").stdout)
    assert list(row.items())[6:] == [("guessed.1", "2"), ("value", "base64:CAI=")]
    (row,) = table(cli.run(*search, "--csv", "--fields", "1,.").stdout)
    assert (row["1"], row["."], row["guessed"]) == ("2", "", "true")
    assert cli.text(*search, "--fields", "1").endswith(" guessed=true\n")
    assert cli.text("topic", "plot", "raw", "--field", "1").endswith(" guessed=true\n")


def test_bytes_that_fit_two_encodings_are_decoded_only_if_one_is_named(console, cli, broker):
    # As MessagePack, this array would have the same key twice.
    store(broker, "pair", bytes.fromhex("8218641865"))
    assert cli.text("topic", "consume", "pair", "--decode", "auto") == "[100,101]\n"

    store(broker, "cells", AMBIGUOUS)
    assert cli.run("topic", "consume", "cells", "--decode", "auto").stdout == AMBIGUOUS + b"\n"
    assert table(cli.run("topic", "search", "cells", "--csv", "--decode", "cbor").stdout)[0]["value"] == '[100,"a"]'

    console.open("/messages", topic="cells")
    expect(cell(console.rows("Records"), "Payload")).to_have_text("hex 82 18 64 61 61")
    console.open("/messages", topic="cells", decode="cbor")
    expect(cell(console.rows("Records"), "Payload")).to_have_text('CBOR [100,"a"]')


# Records the labels of the last drawing's axis of values, which alone are aligned to the right.
RECORD_TICKS = """
    const { clearRect, fillText } = CanvasRenderingContext2D.prototype;
    CanvasRenderingContext2D.prototype.clearRect = function (...area) {
        window.ticks = [];
        clearRect.apply(this, area);
    };
    CanvasRenderingContext2D.prototype.fillText = function (text, ...place) {
        if (this.textAlign === "right" && text) window.ticks.push(text);
        fillText.call(this, text, ...place);
    };
"""


def wait_for_ticks(console, low, high):
    """Returns the axis's ticks once two of them lie in the range. A plot is drawn a frame after its table."""

    def drawn():
        return [json.loads(tick.replace(",", "")) for tick in console.page.evaluate("window.ticks ?? []")]

    until(lambda: sum(low <= tick <= high for tick in drawn()) >= 2, lambda: f"{low} to {high} in {drawn()}", LIMIT_S)
    return drawn()


def test_a_plot_keeps_every_digit(console, cli, broker):
    ranges = {
        "counter": (123_456_700, 123_456_745),
        "latitude": (52.5200066, 52.5200071),
        "seconds": (1_700_000_000.125, 1_700_000_000.875),
        "large": (2**53 + 1, 2**53 + 41),
        "unsigned": (2**64 - 9, 2**64 - 1),
        "signed": (-(2**63), -(2**63) + 7),
    }
    store(broker, "meter", *(json.dumps({name: pair[at] for name, pair in ranges.items()}).encode() for at in (0, 1)))
    console.page.add_init_script(RECORD_TICKS)
    console.page.set_viewport_size({"width": 1280, "height": 800})

    for field, (low, high) in ranges.items():
        console.open("/messages", view="plot", topic="meter", field=field)
        expect(cell(console.rows("Lines"), "Min")).to_have_text(f"{low:,}")
        expect(cell(console.rows("Lines"), "Max")).to_have_text(f"{high:,}")
        ticks = wait_for_ticks(console, low, high)
        assert len(set(ticks)) == len(ticks), (field, ticks)
        assert console.overflow() == 0, field

        printed = cli.run("topic", "plot", "meter", "--field", field, "--csv").stdout
        for file in (saved(console, "Save as CSV", console.main), printed):
            rows = table(file)
            assert (rows[0]["min"], rows[-1]["max"]) == (str(low), str(high))


def test_saved_passwords_have_names_that_log_in(visit, secured, tmp_path):
    def check(file, names):
        rows = table(file)
        assert file.startswith(BOM_UTF8)
        assert [row["name"] for row in rows] == [*names[:2], f"'{names[2]}"]
        for name, row in zip(names, rows, strict=True):
            with KafkaLogin(secured, name, row["password"]) as connection:
                assert connection.code == 0

    sheet, passwords = tmp_path / "devices.csv", tmp_path / "passwords.csv"
    sheet.write_text("\n".join(["name", *NAMES]))
    cli = CommandLine(secured, (ADMIN, secured.admin_password))
    command = ("user", "import", sheet, "--passwords", passwords)
    assert 'log in as shown here: "=cmd"\n' in cli.error(*command, code=0)
    assert "left 3 unchanged" in cli.text(*command, "--resume")
    check(passwords.read_bytes(), NAMES)

    others = [f"{name}0" for name in NAMES]
    sheet.write_text("\n".join(["name", *others]))
    console = visit(secured)
    console.open("/users")
    console.log_in(ADMIN, secured.admin_password)
    console.press("Import")
    console.dialog.get_by_label("CSV file").set_input_files(sheet)
    console.submit("Check file")
    expect(console.dialog).to_contain_text("log in as shown here: =cmd0")
    file = saved(console, "Save passwords")
    console.dialog.get_by_label("I have the file").check()
    console.submit("Import")
    expect(console.dialog).to_contain_text("Added 3 users")
    check(file, others)

    sheet.write_text("name\nZoë\n")
    assert cli.run("user", "import", sheet, "--passwords", "-").stdout.startswith(b'"name"')
