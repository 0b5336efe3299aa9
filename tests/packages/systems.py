"""Builds the packages, and boots the Debian system of the script `image` on machines of the laboratory."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lab.members import Machine
from lab.requirements import program
from processes import until

PACKAGING = Path(__file__).resolve().parents[2] / "kad-node/packaging"
DEBIAN = Path(os.environ.get("KAD_DEBIAN", "target/debian")).resolve()

# Limit on a boot or a command without hardware virtualisation.
SLOW_SECONDS = 300


def output(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True).strip()


def build(kind: str, directory: Path, *flags: str) -> Path:
    return Path(output(PACKAGING / "build", kind, "--program", program("kad-node"), "--out", directory, *flags))


class System:
    """A system with systemd. Each script is a new login of the user alice."""

    def __init__(self, machine: Machine) -> None:
        options = ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=error", "ConnectTimeout=15"]
        options += ["KexAlgorithms=curve25519-sha256", f"IdentityFile={DEBIAN}/ssh-key"]
        self.ssh = machine.namespace.inside("ssh", "-Fnone", *(f"-o{it}" for it in options), "alice@127.0.0.1")

    def run(self, script: str, stdin: bytes = b"", status: int | None = 0) -> str:
        """Checks the exit status, and returns standard output and standard error."""
        command = [*self.ssh, f"set -e; exec 2>&1\n{script}"]
        done = subprocess.run(command, input=stdin, capture_output=True, timeout=SLOW_SECONDS, check=False)
        if status is not None:
            print(f"$ {script.strip()}\n{done.stdout.decode()}")
            assert done.returncode == status, done.stderr
        return done.stdout.decode().strip()

    def json(self, command: str) -> dict:
        return json.loads(self.run(f"kad-node {command} --json --quiet", status=None))

    def upload(self, file: Path) -> None:
        self.run(f"cat >{file.name}", file.read_bytes())

    def wait_for(self, script: str) -> None:
        until(script, lambda: self.run(f"{script}\necho passed", status=None).endswith("passed"), SLOW_SECONDS)


@contextmanager
def booted(machine: Machine, *command: str) -> Iterator[System]:
    # `ip netns exec` would hide the control groups.
    enter = ["nsenter", f"--net=/run/netns/{machine.namespace.name}"]
    with (machine.directory / "console").open("w") as console:
        process = subprocess.Popen([*enter, *command], stdin=subprocess.DEVNULL, stdout=console, stderr=console)
    try:
        system = System(machine)
        until(
            "the system has booted or ended",
            lambda: process.poll() is not None or system.run("echo up", status=None),
            SLOW_SECONDS,
        )
        assert process.poll() is None, (machine.directory / "console").read_text()
        yield system
    finally:
        process.terminate()
        process.wait(SLOW_SECONDS)


def virtual_machine(machine: Machine):
    """Boots in QEMU, behind its NAT. Changes to the disk last until QEMU ends."""
    return booted(
        machine,
        *"qemu-system-x86_64 -m 1024 -nographic -snapshot -device virtio-rng".split(),
        *("-kernel", f"{DEBIAN}/root/vmlinuz"),
        *("-append", "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet mitigations=off cryptomgr.notests"),
        *("-drive", f"file={DEBIAN}/disk.img,format=raw,if=none,id=disk", "-device", "nvme,drive=disk,serial=1"),
        *("-nic", "user,model=virtio-net-pci,net=172.30.0.0/24,hostfwd=tcp:127.0.0.1:22-:22"),
    )


def container(machine: Machine):
    """Boots in systemd-nspawn, with the interfaces of the machine. Each container needs a control group of its own."""
    script = """
        mount --bind "$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)" /sys/fs/cgroup
        group=/sys/fs/cgroup$(sed -n s/^0:://p /proc/self/cgroup)/kad-test-$2
        if [ -d "$group" ]; then find "$group" -depth -type d -delete; fi
        mkdir "$group" && echo $$ >"$group/cgroup.procs"
        mount -t tmpfs none /run
        exec systemd-nspawn --boot --directory "$1" --machine "$2" --volatile=overlay --register=no --keep-unit
    """
    return booted(machine, "unshare", "--mount", "sh", "-ec", script, "-", f"{DEBIAN}/root", machine.name)
