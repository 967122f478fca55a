"""`mainstem user import --emqx`."""

import base64
import csv
import hashlib
import json
from contextlib import closing

import pytest

from harness.mqtt_auth import connect

HEADER = "user_id,password_hash,salt,is_superuser\n"
PASSWORD, SALT = b"correct horse", "de1024f462fb83910fd13151bd4bd235"
PREFIXED, SUFFIXED = SALT.encode() + PASSWORD, PASSWORD + SALT.encode()
SHA256 = hashlib.sha256(PREFIXED).hexdigest()
SHA256_PREFIX = "sha256 --salt-position prefix"
HASHES = {
    SHA256_PREFIX: SHA256,
    "sha256 --salt-position suffix": hashlib.sha256(SUFFIXED).hexdigest().upper(),
    "sha512 --salt-position disable": hashlib.sha512(PASSWORD).hexdigest(),
    "md5 --salt-position suffix": hashlib.md5(SUFFIXED).hexdigest(),
    "sha --salt-position prefix": hashlib.sha1(PREFIXED).hexdigest(),
    "bcrypt": "$2b$04$abcdefghijklmnopqrstuujydOTSfIH/d5oUHpsygqV5X9xJLQc6e",
    "pbkdf2 --mac-fun sha256 --iterations 4096": hashlib.pbkdf2_hmac("sha256", PASSWORD, SALT.encode(), 4096).hex(),
    "pbkdf2 --mac-fun sha --iterations 10": hashlib.pbkdf2_hmac("sha1", PASSWORD, SALT.encode(), 10, 48).hex(),
}


@pytest.fixture
def run(secured, tmp_path):
    def run(text, algorithm, code=0):
        (tmp_path / "users").write_text(text)
        options = ["--algorithm", *algorithm.split()] if algorithm else []
        return secured.cli("user", "import", "--emqx", tmp_path / "users", *options, code=code)

    return run


def logs_in(node, user, password):
    with closing(connect(node, "device", user=user, password=password)) as client:
        return client.reason == 0


def test_each_algorithm_admits_its_password_only(secured, run):
    for number, (algorithm, hashed) in enumerate(HASHES.items()):
        name = f"user{number}"
        as_json = json.dumps([{"user_id": name, "password_hash": hashed, "salt": SALT, "is_superuser": False}])
        done = run(as_json if number % 2 else f"{HEADER}{name},{hashed},{SALT},false\r\n", algorithm)
        assert (done.stdout, done.stderr) == ("imported 1 user\n", "")
        assert not logs_in(secured, name, b"correct horsf"), algorithm
        assert logs_in(secured, name, PASSWORD), algorithm


@pytest.mark.parametrize(
    ("name", "first_line", "delimiter", "line_end", "encoding"),
    [
        ("Doe, John", "", ",", "\r\n", "utf-8-sig"),
        ("Küche;1", "sep=;\r\n", ";", "\r\n", "utf-8"),
        ("Küche 2", "", "\t", "\r\n", "utf-16"),
        ('the "old" Mac', "", ",", "\r", "utf-8"),
    ],
)
def test_a_csv_is_read_as_spreadsheets_save_it(secured, tmp_path, name, first_line, delimiter, line_end, encoding):
    with (tmp_path / "users.csv").open("w", encoding=encoding, newline="") as file:
        file.write(first_line)
        rows = [HEADER.strip().split(","), [name, SHA256, SALT, "TRUE"], [""] * 4]
        csv.writer(file, delimiter=delimiter, lineterminator=line_end).writerows(rows)
    done = secured.cli("user", "import", "--emqx", tmp_path / "users.csv", "--algorithm", *SHA256_PREFIX.split())
    assert done.stdout == "imported 1 user\n" and "is a super user in EMQX" in done.stderr
    assert logs_in(secured, name, PASSWORD)


def test_the_header_may_have_any_letter_case(secured, run):
    run(f"{HEADER.upper()}capitals,{SHA256},{SALT},false\n", SHA256_PREFIX)
    assert logs_in(secured, "capitals", PASSWORD)


def test_the_export_of_emqx_4_is_read(secured, run):
    salt = b"\0\0\xfe\x17"
    password = base64.b64encode(salt + hashlib.sha256(salt + PASSWORD).hexdigest().encode()).decode()
    user = {"login": "old", "type": "username", "password": password, "created_at": 1}
    export = json.dumps({"version": "4.4", "rules": [], "auth_mnesia": [user]})
    assert "needs --salt-position prefix" in run(export, "sha256 --salt-position suffix", 1).stderr
    assert "client id" in run(export.replace("username", "clientid"), SHA256_PREFIX, 1).stderr
    run(export, SHA256_PREFIX)
    assert logs_in(secured, "old", PASSWORD)


def test_a_super_user_gets_no_rights(secured, run):
    assert "boss is a super user in EMQX" in run(f"{HEADER}boss,{SHA256},{SALT},true\n", SHA256_PREFIX).stderr
    with closing(connect(secured, "boss", user="boss", password=PASSWORD)) as client:
        assert client.publish("a", b"") == 0x87


def test_bad_input_changes_nothing_and_quotes_no_secret(secured, run):
    good = f"{HEADER}first,{SHA256},{SALT},false\n"
    for text, problem in (
        (f"{good}b,{SHA256[:-2]},{SALT},false\n", "line 3: a hash of 31 bytes"),
        (f"{good}b,hunter2,{SALT},false\n", "line 3: the hash is not hexadecimal"),
        (f"{good}b,,,false\n", "line 3: a hash of 0 bytes"),
        (f"{good}b,{SHA256}\n", "line 3: expected 4 fields"),
        (f"{good}first,{SHA256},,false\n", "line 3: the user is listed twice"),
        (f"{good},{SHA256},,false\n", "line 3: "),
        (f"first,{SHA256},{SALT},false\n", "expected the header"),
        ("user_id,password\nfirst,hunter2\n", "clear text"),
        ('[{"user_id": "first", "password_hash": 7}]', "user 1: expected the text `password_hash`"),
        ('["hunter2"', "invalid JSON"),
        ("```json\n[]\n```\n", "or JSON with nothing before its ["),
        ('{"data": []}', "expected a list of users"),
    ):
        error = run(text, SHA256_PREFIX, 1).stderr
        assert problem in error and "hunter2" not in error and SHA256[:20] not in error
    assert "iterations must be" in run(good, "pbkdf2 --mac-fun sha256 --iterations 1000001", 1).stderr
    for algorithm in ("", "sha256", "pbkdf2 --iterations 1", "bcrypt --salt-position prefix", "plain"):
        run(good, algorithm, 2)
    assert "first" not in secured.cli("user", "list").stdout
