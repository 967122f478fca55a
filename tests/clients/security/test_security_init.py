"""`mainstem init`, and the guide's commands on the node that it describes."""

import os
import re
import ssl
import stat
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from cryptography import x509

from harness.broker import START_LIMIT_S, binary, free_ports
from harness.secured import init
from harness.wait import until
from released import ROOT

MODES = {"mainstem.toml": 0o640, "ca.pem": 0o644}
MODES |= dict.fromkeys(("ca.key", "node.pem", "admin.password", "client.properties"), 0o600)


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_secrets_are_private_and_nothing_is_overwritten(tmp_path):
    done = init(tmp_path)
    assert done.returncode == 0, done.stderr
    assert {path.name: stat.S_IMODE(path.stat().st_mode) | 0o600 for path in tmp_path.iterdir()} == MODES
    password = (tmp_path / "admin.password").read_text().strip()
    assert len(password) >= 32 and password not in done.stdout + (tmp_path / "mainstem.toml").read_text()

    for name in MODES.keys() - {"ca.key"}:
        (tmp_path / name).unlink()
    before = contents(tmp_path)
    again = init(tmp_path)
    assert again.returncode == 1 and "ca.key exists" in again.stderr
    assert contents(tmp_path) == before


@pytest.mark.parametrize(
    ("hosts", "listen", "advertise"),
    [
        ([], "127.0.0.1:9092", None),
        (["Broker.Example", "10.0.0.7"], "0.0.0.0:9092", "broker.example:9092"),
        (["[fd00::7]"], "[::]:9092", "[fd00::7]:9092"),
    ],
)
def test_hosts_decide_addresses_and_names_in_any_directory(tmp_path, hosts, listen, advertise):
    home = tmp_path / "it's a \"küche\" \\"
    done = init(home, *(f"--host={host}" for host in hosts))
    assert done.returncode == 0 and f"https://{(advertise or listen).replace(':9092', ':9404')}" in done.stdout
    config = tomllib.loads((home / "mainstem.toml").read_text())
    assert (config["kafka"]["listen"], config["kafka"].get("advertise")) == (listen, advertise)
    assert config["data"]["dir"] == str(home / "data")
    checked = subprocess.run([binary(), "config", "check", home / "mainstem.toml"], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stderr
    certificate = x509.load_pem_x509_certificate((home / "node.pem").read_bytes())
    extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    names = {str(name.value) for name in extension.value}
    assert names == {host.lower().strip("[]") for host in hosts} | {"localhost", "127.0.0.1", "::1"}


def test_an_address_is_also_a_dns_name_behind_all_other_names(tmp_path):
    init(tmp_path, "--host=10.0.0.7", "--host=[fd00::7]", "--host=broker.example", "--host=10.0.0.7")

    certificate = x509.load_pem_x509_certificate((tmp_path / "node.pem").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["broker.example", "localhost", "10.0.0.7", "fd00::7"]
    assert list(map(str, names.get_values_for_type(x509.IPAddress))) == ["10.0.0.7", "fd00::7", "127.0.0.1", "::1"]


@pytest.mark.parametrize("host", ["broker:9092", "https://broker", "0.0.0.0", "two words", ""])
def test_a_bad_host_writes_nothing(tmp_path, host):
    assert init(tmp_path / "node", f"--host={host}").returncode == 2
    assert contents(tmp_path) == {}


def test_the_guide_runs_as_written(tmp_path):
    ports = dict(zip(("9092", "8883", "8084", "9404"), map(str, free_ports(4)), strict=True))

    def with_free_ports(text):
        return re.sub(r"\b(9092|8883|8084|9404)\b", lambda port: ports[port[0]], text)

    def shell(script):
        done = subprocess.run(["bash", "-ec", script], **where, capture_output=True, text=True, timeout=90)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def served_certificate():
        return ssl.get_server_certificate(("127.0.0.1", int(ports["8883"])), ca_certs=tmp_path / "node" / "ca.pem")

    guide = with_free_ports((ROOT / "docs" / "tasks" / "security.md").read_text().partition("## Enabling security")[0])
    start, rules, clients, fleet, new_password = re.findall(r"```sh\n(.*?)```", guide, re.S)
    (tmp_path / "device.py").write_text(re.search(r"```python\n(.*?)```", guide, re.S)[1])
    (tmp_path / "mainstem").symlink_to(Path(binary()).absolute())
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "MAINSTEM_GROUP_INITIAL_REBALANCE_DELAY_MS": "0"}
    where = {"cwd": tmp_path, "env": environment}
    create, bind_ids, serve = start.splitlines()
    assert all(command in (ROOT / "README.md").read_text() for command in (create, serve))

    shell(create)
    shell(bind_ids)
    config, log = tmp_path / "node" / "mainstem.toml", tmp_path / "log"
    config.write_text(with_free_ports(config.read_text()))
    with log.open("w") as output:
        node = subprocess.Popen(serve.split(), **where, stdout=output, stderr=output)
    try:
        until(lambda: " ready " in log.read_text(), log.read_text, START_LIMIT_S)
        paho = f"DEVICE_PASSWORD=$DEVICE_PASSWORD {sys.executable} device.py\n"
        assert shell(rules + clients + paho + clients[clients.index("kcat") :]).splitlines()[-2:] == ["21.5", "22"]
        shell(f"export MAINSTEM_CONFIG={config}\n{fleet}")
        password = re.search(r'"pump-2","(.*)"', (tmp_path / "passwords.csv").read_text())[1]
        publish = f"mosquitto_pub -p {ports['8883']} --cafile node/ca.pem -u pump-2 -P {password} -t sensors/pump-2 -n"
        assert "identifier rejected" in shell(f"{publish} -i pump-2; ! {publish} -i pump-3 2>&1")
        renewed = shell(f"export MAINSTEM_CONFIG={config}\n{new_password}").strip()
        shell(f"! {publish} -i pump-2 && {publish.replace(password, renewed)} -i pump-2")
        # Without a file of its own, the audit log is in the node's.
        until(lambda: re.search(r'^\{"time":.*"event":"change".*pump-1', log.read_text(), re.M), "an audit event")
        old = served_certificate()
        shell(f"mainstem cert renew --config {config}")
        until(lambda: served_certificate() != old, "the renewed certificate is served")
    finally:
        node.kill()
        node.wait()
