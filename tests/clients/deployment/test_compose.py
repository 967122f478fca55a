"""examples/cluster/compose.yaml as Compose reads it, with its containers run as processes, and the image's files."""

import fnmatch
import json
import re
import shlex
import socketserver
import subprocess
import threading
import tomllib
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler

import pytest

from harness.containers import ROOT, Container, deploy_tool, output, shell

EXAMPLE = ROOT / "examples" / "cluster"


class EmptyEngine(BaseHTTPRequestHandler):
    """A Docker engine without containers, networks or volumes."""

    def do_GET(self):
        body = b"{}" if re.search(r"/(volumes|info|version)\b", self.path) else b"[]"
        self.send_response(200)
        self.send_header("Api-Version", "1.47")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def compose(tmp_path_factory):
    """Runs Compose against an EmptyEngine, with no variable that the file could use."""
    program, home = deploy_tool("docker-compose"), tmp_path_factory.mktemp("compose")
    environment = {"HOME": str(home), "DOCKER_HOST": f"unix://{home}/socket"}

    def run(*arguments):
        command = [program, "-f", EXAMPLE / "compose.yaml", *arguments]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)

    with socketserver.ThreadingUnixStreamServer(str(home / "socket"), EmptyEngine) as engine:
        threading.Thread(target=engine.serve_forever).start()
        yield run
        engine.shutdown()


@pytest.fixture
def services(compose):
    done = compose("config", "--format", "json")
    assert (done.returncode, done.stderr) == (0, "")
    return json.loads(done.stdout.replace("$$", "$"))["services"]


def test_one_service_builds_the_image_and_none_pulls_it(services):
    assert {name: one["build"]["context"] for name, one in services.items() if "build" in one} == {"init": str(ROOT)}
    assert {(one["image"], one["pull_policy"]) for one in services.values()} == {("mainstem", "never")}


def test_logs_down_and_exec_need_no_variable(compose):
    for command in ("logs", "down"):
        done = compose(command)
        assert done.returncode == 0 and "variable" not in done.stderr, done.stderr
    assert 'service "mainstem-1" is not running' in compose("exec", "mainstem-1", "true").stderr


def initialised(init, directory, secret=""):
    """The files that `init` leaves in the shared volume."""
    assert init["entrypoint"][:2] == ["/bin/sh", "-ec"]
    assert [(one["source"], one["target"]) for one in init["volumes"]] == [("secrets", "/secrets"), ("ca", "/data")]
    volume, ca_volume = directory / "volume", directory / "ca"
    ca_volume.mkdir(parents=True, exist_ok=True)
    assert init["environment"] == {"CLUSTER_SECRET": ""}
    script = init["entrypoint"][2].replace("/data", str(ca_volume)).replace("/secrets", str(volume))
    output(shell(f"CLUSTER_SECRET={shlex.quote(secret)}\n{script}", directory))
    return {f"/secrets/{file.name}": file.read_text().replace(str(volume), "/secrets") for file in volume.iterdir()}


def test_init_generates_the_secret_once(services, tmp_path):
    first, again, other = (initialised(services["init"], tmp_path / name) for name in ("a", "a", "b"))
    assert first == again
    secrets = [re.findall(r'cluster.secret = "(.{32,})"', files["/secrets/mainstem.toml"]) for files in (first, other)]
    assert len(secrets[0]) == 1 and secrets[0] != secrets[1]


def test_only_init_has_the_key_of_the_ca_and_renews_with_it(services, tmp_path):
    init = services.pop("init")
    before = initialised(init, tmp_path)
    assert "/secrets/ca.key" not in before
    assert "ca" not in {one["source"] for node in services.values() for one in node["volumes"]}

    page = (EXAMPLE / "README.md").read_text()
    (arguments,) = re.findall(r"^docker compose run --rm --entrypoint=mainstem init (.*)", page, re.M)
    output(shell(f"mainstem {arguments.replace('/data', str(tmp_path / 'ca'))}", tmp_path))
    assert initialised(init, tmp_path)["/secrets/node.pem"] != before["/secrets/node.pem"]


def test_a_secret_from_the_environment_replaces_the_generated_one_and_is_kept(services, tmp_path):
    chosen = 'sixteen "bytes" \\ or $more'
    *_, kept = (initialised(services["init"], tmp_path, secret) for secret in ("", chosen, ""))
    assert tomllib.loads(kept["/secrets/mainstem.toml"])["cluster"]["secret"] == chosen


def test_the_commands_of_the_readme_give_a_secured_cluster(services, tmp_path):
    files, peers = initialised(services.pop("init"), tmp_path), {}
    for name, service in services.items():
        mounts = [(one["source"], one["target"], one.get("read_only")) for one in service["volumes"]]
        assert ("secrets", "/secrets", True) in mounts
        command = " ".join(["exec", *service["entrypoint"]])
        peers[name] = Container(tmp_path / name, command, service["environment"], files, peers)
    with ExitStack() as stack:
        for container in peers.values():
            container.start(stack)
        for name, container in peers.items():
            container.wait_for(" ".join(services[name]["healthcheck"]["test"][1:]))
        commands = re.findall(r"^docker compose exec mainstem-1 (.*)", (EXAMPLE / "README.md").read_text(), re.M)
        status, password, _rule = map(peers["mainstem-1"].run, commands)
        assert re.search(r"brokers +1,2,3", status), status
        peers["mainstem-3"].assert_rules_of_alice(password.strip())


def test_the_image_build_gets_the_manual_and_every_file_that_the_binary_embeds():
    embedded = [*(ROOT / "console" / "dist").rglob("*")]
    search = ["git", "grep", "--untracked", "-lE", "include_(str|bytes)!", "--", "*.rs", ":!tests"]
    for source in (ROOT / name for name in subprocess.check_output(search, cwd=ROOT, text=True).splitlines()):
        code = source.read_text().partition("#[cfg(test)]\nmod tests {")[0]
        names = re.findall(r'include_(?:str|bytes)!\(\s*"([^"]+)"', code)
        embedded += [(source.parent / name).resolve() for name in names]
    assert embedded
    for directory in ("docs", "deploy/grafana", "deploy/prometheus", "scripts"):
        embedded += (ROOT / directory).iterdir()
    patterns = re.findall(r"^[^#\n].*", (ROOT / ".dockerignore").read_text(), re.M)
    for path in (file.relative_to(ROOT) for file in embedded):
        assert not [one for one in patterns for part in (path, *path.parents) if fnmatch.fnmatch(str(part), one)], path
