"""Installs Python packages for tests."""

from __future__ import annotations

import signal
import subprocess
import sys
import tempfile
import venv
from pathlib import Path


def run_with(requirements: Path) -> None:
    """Runs this program again in a temporary environment that has these packages, and exits as it does."""
    with tempfile.TemporaryDirectory(prefix="natlab-") as directory:
        venv.create(directory, with_pip=True)
        python = f"{directory}/bin/python"
        install = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "-r", str(requirements)]
        subprocess.run(install, check=True)
        # The program handles signals itself, and this environment is removed after its end.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        sys.exit(subprocess.run([python, *sys.argv], check=False).returncode)
