"""What the laboratory needs of this machine. A missing requirement is an error, never a skipped test."""

import os
import shutil
from pathlib import Path

from .namespace import LabError

BUILD = "run `cargo build --workspace`, and add target/debug to PATH"

REMEDIES = {
    **dict.fromkeys(("kad-node", "calls", "public_network", "response_times", "lookups_during_put"), BUILD),
    **dict.fromkeys(("poll", "record_cases"), BUILD),
    **dict.fromkeys(("mainline", "profiles"), "run `cargo build --examples`, and add target/debug/examples to PATH"),
    **dict.fromkeys(("ip", "tc", "nft", "ssh", "scp", "sshd"), "run `.ci/setup`"),
    **dict.fromkeys(("caddy", "npm"), "run `.ci/setup browser`"),
    **dict.fromkeys(("miniupnpd", "aria2c", "node"), "run `.ci/setup long`"),
    **dict.fromkeys(("iperf3", "wrk", "etcd"), "run `.ci/setup speed`"),
}


def program(name: str) -> str:
    """The path of a program on PATH."""
    remedy, found = REMEDIES[name], shutil.which(name)
    if found is None:
        raise LabError(f"{name} is not on PATH; {remedy}")
    return found


def check_machine() -> None:
    if os.geteuid() != 0:
        raise LabError("network namespaces need root; run this as root")
    for name in ("ip", "tc", "nft"):
        program(name)
    if not Path("/dev/net/tun").exists():
        raise LabError("/dev/net/tun is missing; links with delay are made of TAP devices")
