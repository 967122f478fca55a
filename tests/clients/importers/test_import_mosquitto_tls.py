"""`mainstem import mosquitto`: the certificates of devices and of the server mean what they meant to Mosquitto."""

import socket
import ssl
from contextlib import contextmanager, suppress

from harness.broker import free_ports
from harness.packet_client import PacketClient
from harness.wait import until
from importers.test_import_mosquitto import Imported, import_mosquitto, listens, run

BAD_USER, NOT_AUTHORIZED = 0x86, 0x87
CA = ["-addext", "basicConstraints=critical,CA:TRUE", "-addext", "keyUsage=keyCertSign"]
LEAF = ["-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1"]


def issue(files, name, subject, issuer="root", kind=LEAF):
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", files / f"{name}.key"]
    signer = ["-CA", files / f"{issuer}.crt", "-CAkey", files / f"{issuer}.key"] if issuer else []
    names = ["-utf8", "-multivalue-rdn", "-subj", subject]
    run("openssl", "req", "-x509", *key, *signer, *names, *kind, "-out", files / f"{name}.crt")


def connect(files, port, certificate=None):
    """A device that trusts only the root."""
    tls = ssl.create_default_context(cafile=files / "root.crt")
    if certificate:
        tls.load_cert_chain(files / f"{certificate}.crt", files / f"{certificate}.key")
    return PacketClient(("127.0.0.1", port), "device", 5, tls=tls)


@contextmanager
def imported(files, listeners, acls):
    """Yields the port of each listener."""
    ports = free_ports(len(listeners))
    server = f"certfile {files}/server.crt\nkeyfile {files}/server.key\n"
    lines = [f"listener {port} 127.0.0.1\n{server}{own}\n" for port, own in zip(ports, listeners, strict=True)]
    (files / "acls").write_text(acls, encoding="utf-8")
    (files / "mosquitto.conf").write_text(f"allow_anonymous true\nacl_file {files}/acls\n{''.join(lines)}")
    done = import_mosquitto(files / "mosquitto.conf", files / "node")
    assert done.returncode == 0, done.stderr
    node = Imported(files / "node")
    try:
        node.start()
        until(lambda: all(map(listens, ports)), "the node listens")
        yield ports
    finally:
        node.stop()


def test_a_certificate_names_the_user_that_it_named(tmp_path):
    # The subject, its identity, and the subject as Mosquitto writes it.
    devices = [
        ("/CN=dev/CN=alice", "dev", "CN=alice,CN=dev"),
        ("/CN=Doe, John", "Doe, John", r"CN=Doe\, John"),
        ("/CN=id=7", "id=7", "CN=id=7"),
        ("/CN=m/emailAddress=a@b.de", "m", "emailAddress=a@b.de,CN=m"),
        ("/CN=s/serialNumber=12", "s", "serialNumber=12,CN=s"),
        ("/CN=Küche", "Küche", r"CN=K\C3\BCche"),
        ("/O=Acme", None, "O=Acme"),
    ]
    issue(tmp_path, "root", "/CN=root", None, CA)
    issue(tmp_path, "server", "/CN=server")
    acls = ""
    for number, (subject, *names) in enumerate(devices):
        issue(tmp_path, number, subject)
        acls += "".join(f"user {name}\ntopic write {number}/{at}\n" for at, name in enumerate(names) if name)
    asks = f"cafile {tmp_path}/root.crt\nrequire_certificate true\n"
    listeners = [f"{asks}use_{what}_as_username true" for what in ("identity", "subject")]
    with imported(tmp_path, listeners, acls) as ports:
        until(lambda: connect(tmp_path, ports[0], "0").reason == 0, "logins work")
        for number, (subject, *names) in enumerate(devices):
            for at, name in enumerate(names):
                device = connect(tmp_path, ports[at], str(number))
                assert device.reason == (0 if name else BAD_USER), subject
                if name:
                    assert device.publish(f"{number}/{at}", b"x") < 0x80, name
                    assert device.publish(f"{number}/{1 - at}", b"x") == NOT_AUTHORIZED, name


def test_the_served_chain_is_completed_also_after_a_renewal(tmp_path):
    def renew(name):
        issue(tmp_path, "issuer", f"/CN={name}", "root", CA)
        issue(tmp_path, "server", "/CN=server", "issuer")
        (tmp_path / "cas/issuer.pem").write_bytes((tmp_path / "issuer.crt").read_bytes())
        run("openssl", "rehash", tmp_path / "cas")

    def serves(port, issuer):
        tls = ssl.create_default_context(cafile=tmp_path / "root.crt")
        with (
            suppress(ssl.SSLError),
            socket.create_connection(("127.0.0.1", port), 30) as plain,
            tls.wrap_socket(plain, server_hostname="127.0.0.1") as secured,
        ):
            return secured.getpeercert()["issuer"] == ((("commonName", issuer),),)
        return False

    (tmp_path / "cas").mkdir()
    issue(tmp_path, "root", "/CN=root", None, CA)
    renew("first")
    issue(tmp_path, "stranger", "/CN=ann", "issuer")
    directory = f"capath {tmp_path}/cas"
    listeners = [f"cafile {tmp_path}/issuer.crt", directory, f"cafile {tmp_path}/root.crt\n{directory}"]
    with imported(tmp_path, listeners, "user CN=ann\ntopic write own\n") as ports:
        for port in ports:
            assert serves(port, "first")
            until(lambda port=port: connect(tmp_path, port).reason == 0, "logins work")
            assert connect(tmp_path, port, "stranger").publish("own", b"x") == NOT_AUTHORIZED
        renew("second")
        until(lambda: all(serves(port, "second") for port in ports), "the new chain is served")
