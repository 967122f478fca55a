"""A copy-on-write view of this machine's root, in which a test installs packages without changing the machine."""

import os
import subprocess
from collections.abc import Iterable
from pathlib import Path

PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# An empty /run keeps a package's scripts from the machine's service manager. The mounts end with this process.
MOUNT = """
mount -t tmpfs tmpfs "$1"
cd "$1"
mkdir upper work root
mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work root
mount --rbind /dev root/dev
mount -t proc proc root/proc
mount -t tmpfs -o mode=755 tmpfs root/run
mount --bind -o ro "$2" root/mnt
shift 2
for hidden; do [ ! -d "root$hidden" ] || mount -t tmpfs tmpfs "root$hidden"; done
echo mounted
exec cat
"""


class PrivateRoot:
    """It has the directory `shared` at /mnt, and those of `hidden` are empty. Needs root."""

    def __init__(self, directory: Path, shared: Path, hidden: Iterable[Path]) -> None:
        directory.mkdir()
        self.root = directory / "root"
        command = ["unshare", "--mount", "--propagation=private", "sh", "-ec", MOUNT, "sh", str(directory), str(shared)]
        pipe = subprocess.PIPE
        self.holder = subprocess.Popen([*command, *map(os.path.realpath, hidden)], stdin=pipe, stdout=pipe, text=True)
        assert self.holder.stdout and self.holder.stdout.readline() == "mounted\n"

    def command(self, *words: str) -> list[str]:
        """Each program of it replaces the one before, so signals reach the last."""
        enter = ["nsenter", f"--target={self.holder.pid}", "--mount", "/usr/sbin/chroot", str(self.root)]
        return [*enter, "/usr/bin/env", "-i", f"PATH={PATH}", *words]

    def run(self, script: str) -> str:
        done = subprocess.run(self.command("bash", "-ec", script), capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def close(self) -> None:
        self.holder.communicate()
