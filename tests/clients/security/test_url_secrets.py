"""The query of a configured URL may hold a key, so nothing shows it."""

import subprocess

import pytest

from harness.api import Api
from harness.broker import binary
from harness.secured import ADMIN, basic

KEY, SECRET = "mainstem.auth.http.url", "code=key-in-the-query"
URL = f"http://127.0.0.1:1/login?{SECRET}"


def test_a_node_describes_a_url_without_its_query(make_secured):
    node = make_secured("url-secret", {KEY: URL})
    described = str(Api(node, basic(ADMIN, node.admin_password)).get("/cluster/configs", node=1))
    assert "http://127.0.0.1:1/login?(hidden)" in described and SECRET not in described
    command = [binary(), "config", "show", "--config", node.config, f"--set={KEY}={URL}"]
    shown = subprocess.run(command, capture_output=True, check=True)
    assert f"# {KEY} is hidden" in shown.stdout.decode() and SECRET.encode() not in shown.stdout
    node.stop()


@pytest.mark.parametrize("start", ["htps://", "https:/", ""])
def test_a_mistyped_url_is_rejected_without_its_query(start):
    command = [binary(), "config", "show", f"--set={KEY}={start}localhost/login?{SECRET}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0 and "localhost/login?(hidden)" in done.stderr and SECRET not in done.stderr
