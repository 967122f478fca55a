"""Downloads Mosquitto's source from Debian's archive, and unpacks its tests."""

import hashlib
import io
import tarfile
import urllib.error
import urllib.request
from pathlib import Path

from suites.install import stamped

VERSION = "2.1.2"
SHA256 = "a8e37cc4c1d4141e56c5a8729c5fa36b1f0b1ca95378a12131d68f0509de122a"
# Plain HTTP, as for APT: the checksum authenticates the archive.
URL = f"http://deb.debian.org/debian/pool/main/m/mosquitto/mosquitto_{VERSION}.orig.tar.gz"


def installed() -> Path:
    """Returns the directory `test/broker` of the source."""
    [tests] = stamped("mosquitto", [Path(__file__)], unpack).glob("*/test/broker")
    return tests


def unpack(directory: Path) -> None:
    try:
        with urllib.request.urlopen(URL, timeout=120) as answer:
            archive = answer.read()
    except urllib.error.HTTPError as error:
        raise RuntimeError(f"{URL}: {error}. If Debian has moved on, update VERSION and SHA256") from None
    if hashlib.sha256(archive).hexdigest() != SHA256:
        raise RuntimeError(f"{URL} does not have the SHA-256 checksum {SHA256}")
    with tarfile.open(fileobj=io.BytesIO(archive)) as source:
        tests = [member for member in source if member.name.split("/")[1:2] == ["test"]]
        source.extractall(directory, tests, filter="data")
