"""A login service on loopback, whose responses a test scripts by user name."""

import json
import socket
import ssl
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from .broker import free_ports

PASSWORD = "s3cret-of-the-device"


def rule(text: str, **conditions: object) -> dict[str, object]:
    """For example rule("allow publish a/#", qos=[1])."""
    permission, action, topic = text.split(" ", 2)
    return {"permission": permission, "action": action, "topic": topic, **conditions}


class Server(ThreadingHTTPServer):
    request_queue_size = 256
    service: "LoginService"

    def handle_error(self, request: Any, client_address: Any) -> None:
        """The node hangs up on a response that is late or too large."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def setup(self) -> None:
        super().setup()
        self.server.service.connections.append(self.connection)

    def do_POST(self) -> None:
        service = self.server.service
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        service.requests.append({**request, "headers": {name.lower(): value for name, value in self.headers.items()}})
        if service.hangs_up_once:
            service.hangs_up_once, self.close_connection = False, True
            return
        service.open.wait()
        time.sleep(service.delay_s)
        status, body = service.responses.get(request["username"], service.default)
        if request["password"] != service.passwords.get(request["username"], PASSWORD):
            status, body = 401, b""
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Location", self.path)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002
        """Quiet."""


class LoginService:
    """Denies a password other than PASSWORD, or that in `passwords`. It hangs while `open` is cleared."""

    def __init__(self) -> None:
        (self.port,) = free_ports(1)
        self.settings = {"mainstem.auth.http.url": f"http://127.0.0.1:{self.port}/login"}
        self.responses: dict[str, tuple[int, bytes]] = {}
        self.passwords: dict[str, str] = {}
        self.default = 404, b""
        self.delay_s, self.hangs_up_once = 0.0, False
        self.requests: list[dict[str, Any]] = []
        self.connections: list[socket.socket] = []
        self.open = threading.Event()
        self.open.set()

    def start(self, tls: ssl.SSLContext | None = None) -> None:
        self.server = Server(("127.0.0.1", self.port), Handler)
        self.server.service = self
        if tls:
            self.server.socket = tls.wrap_socket(self.server.socket, server_side=True)
        threading.Thread(target=self.server.serve_forever, args=(0.02,), daemon=True).start()

    def stop(self) -> None:
        """Also closes the connections that nodes keep open."""
        self.open.set()
        self.server.shutdown()
        self.server.server_close()
        while self.connections:
            with suppress(OSError):
                self.connections.pop().shutdown(socket.SHUT_RDWR)

    def allow(self, user: str, *acl: object, **fields: object) -> None:
        """`acl` has texts for `rule`, or its results."""
        rules = [rule(one) if isinstance(one, str) else one for one in acl]
        self.responses[user] = 200, json.dumps({"result": "allow", "acl": rules, **fields}).encode()

    def calls(self, user: str) -> list[dict[str, Any]]:
        return [request for request in self.requests if request["username"] == user]
