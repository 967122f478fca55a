"""Importing users from a spreadsheet, on the command line, in the admin API and in the console."""

import csv
import subprocess
from pathlib import Path

import pytest
from playwright.sync_api import expect

from harness.api import Api, to_binary
from harness.browser import NARROW, WIDE
from harness.command_line import CommandLine
from harness.secured import ADMIN, basic
from harness.secured_cluster import KafkaLogin
from harness.wait import until

SHEET = 'name,password,roles\nzoë,"a,b;""c",device\n007,x,"device; staff"\n'


@pytest.fixture(scope="module")
def cli(secured):
    secured.allow("Role:device", "write", "--mqtt", "sensors/%u")
    return CommandLine(secured, (ADMIN, secured.admin_password))


@pytest.fixture
def sheet(tmp_path):
    return tmp_path / "devices.csv"


@pytest.fixture
def saved(tmp_path):
    return tmp_path / "passwords.csv"


def passwords_in(path):
    return {row["name"]: row["password"] for row in csv.DictReader(Path(path).read_text().splitlines())}


def logs_in(node, name, password):
    with KafkaLogin(node, name, password) as connection:
        return connection.code == 0


def roles(node, prefix):
    return {user["name"]: user["roles"] for user in Api(node).get("/users", prefix=prefix)["users"]}


def plan(node, file):
    return Api(node).post("/users/import/plan", file=to_binary(file))


def test_only_new_users_get_passwords_and_a_repetition_changes_nothing(cli, secured, sheet, saved):
    old = secured.add_user("a-old", roles=["staff"])
    secured.cli("user", "add", "a-cert", "--no-password")
    sheet.write_text("device,password,role\na-1,,\na-2,chosen,staff\na-old, ,\na-cert,,\n")
    command = ("user", "import", sheet, "--role", "device", "--passwords", saved)
    assert cli.json(*command, "--dry-run") == {"new": 2, "generated": 1, "existing": 2}
    assert cli.text(*command) == "added 2 users, changed 0, and left 2 unchanged\n"
    assert cli.text(*command) == "added 0 users, changed 0, and left 4 unchanged\n"
    assert (list(passwords_in(saved)), saved.stat().st_mode & 0o777) == (["a-1"], 0o600)
    for name, password in {**passwords_in(saved), "a-2": "chosen", "a-old": old}.items():
        assert logs_in(secured, name, password)
    assert roles(secured, "a-") == {"a-1": ["device"], "a-2": ["staff"], "a-old": ["staff"], "a-cert": []}
    secured.audited(operation="import-user", resource="user a-1 with roles [device]")

    sheet.write_text("name,password,roles\na-2,other,\na-old,,device\n")
    assert cli.answered("n", *command)[0] == 1
    assert cli.json(*command)["changed"] == 2
    assert logs_in(secured, "a-2", "other") and logs_in(secured, "a-old", old)
    assert roles(secured, "a-").items() >= {"a-2": ["staff"], "a-old": ["device"]}.items()


@pytest.mark.parametrize(
    "file",
    [
        SHEET.encode("utf-8-sig"),
        SHEET.replace("\n", "\r\n").encode("utf-16"),
        SHEET.replace("\n", "\n\n,,\n").encode(),
        f"Device\nExported by; Ann, today\n\n{SHEET}".encode(),
        'Role;Name;User name;Password\ndevice;Z;zoë;"a,b;""c"\nstaff,device;B; 007 ;x'.encode(),
    ],
    ids=["bom", "utf-16", "empty-rows", "title", "semicolons"],
)
def test_the_forms_of_a_file_give_the_same_users(secured, file):
    users = [(user["name"], user["password"], user["roles"]) for user in plan(secured, file)["users"]]
    assert users == [("zoë", 'a,b;"c', ["device"]), ("007", "x", ["device", "staff"])]


def test_bad_rows_are_named_and_nothing_changes(cli, secured, sheet):
    bad = ["b-1,hush,", ",hush,", "b-2,hush", "b-3,hush,a,b", "b-4, hush,", "b-5,n/a,", "3.5E+14,,", "admin,hush,"]
    sheet.write_text("name,password,roles\nb-1,hush,\n\n" + "\n".join(bad))
    error = cli.error("user", "import", sheet)
    assert all(f"line {4 + index}: " in error for index in range(len(bad))), error
    assert "hush" not in error and roles(secured, "b-") == {}
    for file, problem in {
        b"b-1,hush": "expected a header",
        b"name,pasword\nb-1,hush": "call it password",
        b"user_id,password_hash\nb-1,00": "--emqx",
        b'name,note\nb-1,"open\nb-2,': "line 2: a quote is not closed",
        b"name\nzo\xeb": "UTF-8",
    }.items():
        sheet.write_bytes(file)
        assert problem in cli.error("user", "import", sheet)


def test_unknown_roles_and_unmatchable_names_get_a_warning(cli, sheet):
    sheet.write_text("name,password\nc/1,x\n")
    for command in (("import", sheet), ("add", "c/2")):
        warnings = cli.error("user", *command, "--role", "devcie", "--role", "device", code=0)
        assert 'roles yet: "devcie"\n' in warnings and 'begins with $: "c/' in warnings


def test_an_outdated_sheet_names_everyone_whom_it_lets_in_again(cli, secured, sheet):
    secured.add_user("h-same", "kept")
    secured.add_user("h-rotated")
    secured.allow("User:h-removed", "read", "--mqtt", "doors/#")
    sheet.write_text("name,password\nh-removed,leaked\n")
    assert cli.answered("n", "user", "import", sheet)[0] == 1
    sheet.write_text("name,password\nh-same,kept\nh-rotated,leaked\nh-removed,leaked\n")
    warnings = cli.error("user", "import", sheet, code=0)
    assert 'removed on purpose: "h-removed"\n' in warnings and 'already name them: "h-removed"\n' in warnings
    assert [f'replaced the password of "{name}"' in warnings for name in ("h-same", "h-rotated")] == [False, True]


def test_no_user_is_stored_unless_its_password_is_saved(cli, secured, sheet, saved):
    sheet.write_text("name\nd-1\n")
    saved.write_text("earlier")
    command = ("user", "import", sheet, "--passwords")
    assert "--passwords" in cli.error("user", "import", sheet, code=2)
    for target in ([saved], [saved, "--resume"], [saved / "below"]):
        assert "nothing was imported" in cli.error(*command, *target)
    with open("/dev/full", "wb") as full:
        assert subprocess.run(cli.command([*command, "-"]), stdout=full, check=False).returncode == 1
    assert (roles(secured, "d-"), saved.read_text()) == ({}, "earlier")
    saved.write_text(cli.text(*command, "-"))
    assert logs_in(secured, "d-1", passwords_in(saved)["d-1"])


def test_a_killed_import_is_resumed_with_the_saved_passwords(cli, secured, sheet, saved):
    sheet.write_text("name\n" + "".join(f"e-{number}\n" for number in range(510)))
    command = ("user", "import", sheet, "--passwords", saved)
    with cli.running(*command):
        until(lambda: roles(secured, "e-0"), "the first batch", 90)
    passwords = passwords_in(saved)
    secured.cli("user", "passwd", "e-1")
    error = cli.error(*command, "--resume")
    assert 'changed the user "e-1"' in error and "failed to import 1 user\n" in error, error
    assert roles(secured, "e-").keys() == passwords.keys()
    assert all(logs_in(secured, name, passwords[name]) for name in ("e-0", "e-300", "e-509"))
    assert not logs_in(secured, "e-1", passwords["e-1"])


def test_an_outdated_plan_replaces_and_revives_nobody(secured):
    api = Api(secured)
    secured.add_user("f-gone")
    users = plan(secured, b"name,password,roles\nf-gone,x,\nf-taken,,staff\nf-new,,")["users"]
    api.post("/users/remove", name="f-gone")
    password = secured.add_user("f-taken")
    for added in (1, 0):
        stored = api.post("/users/import/apply", users=users)
        assert (stored["added"], stored["conflicts"]) == (added, ["f-gone", "f-taken"])
    assert roles(secured, "f-") == {"f-new": [], "f-taken": []} and logs_in(secured, "f-taken", password)
    for change in ({"name": ADMIN}, {"password": "weak"}, {"password": None}):
        assert api.post_status("/users/import/apply", users=[users[2] | change]) == 400
    secured.allow("User:f-taken", "all", "--cluster")
    secured.deny("User:f-taken", "alter", "--cluster")
    assert Api(secured, basic("f-taken", password)).post_status("/users/import/apply", users=users) == 403


def test_the_console_saves_the_passwords_first_and_survives_a_lost_response(visit, secured, sheet):
    console = visit(secured)
    console.expected.add("503")
    console.open("/users", search="g")
    console.log_in(ADMIN, secured.admin_password)
    console.press("Import")
    for rows, shown in (("g-1;\ng-1;", "Line 3: the user is also on line 2"), ("g-1;\ng/<b>;x", '"g/<b>"')):
        sheet.write_text(f"name;password\n{rows}", "utf-16")
        console.dialog.get_by_label("CSV file").set_input_files(sheet)
        console.look("import-file")
        console.submit("Check file", {"Roles": "devcie"})
        expect(console.dialog).to_contain_text(shown)
    expect(console.dialog.get_by_role("button", name="Import")).to_be_disabled()
    with console.page.expect_download() as download:
        console.submit("Save passwords")
    assert roles(secured, "g") == {}
    console.look("import-plan")
    console.dialog.get_by_label("I have the file").check()

    def lose_response(route):
        Api(secured).post("/users/import/apply", **route.request.post_data_json)
        route.fulfill(status=503, body="the node is stopping")

    console.page.route("**/import/apply", lose_response, times=1)
    console.submit("Import")
    expect(console.dialog).to_contain_text("incomplete")
    for width, height in (NARROW, WIDE):
        console.page.set_viewport_size({"width": width, "height": height})
        console.look(f"import-{width}")
    console.submit("Continue")
    console.submit("Done")
    for name in ("g-1", "g/<b>"):
        expect(console.row("Users", name)).to_have_count(1)
    assert logs_in(secured, "g-1", passwords_in(download.value.path())["g-1"])
