"""How the scripts of `.ci` record results. `.ci/long` runs in a repository of its own, with stubs as suites."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

CI = Path(__file__).resolve().parents[2] / ".ci"

# `.ci/long` runs a script for each of these suites.
SUITES = ["fuzz", "portability", "packaging"]

# Notes that it has run, and then does what the file target/SUITE says.
STUB = """#!/bin/sh
basename "$0" >>target/runs
touch target/"$(basename "$0")"
. target/"$(basename "$0")"
"""


class Repository:
    def __init__(self, root: Path, groups: dict[str, list[str]]) -> None:
        self.root = root
        (root / ".ci").mkdir()
        (root / "target").mkdir()
        (root / ".gitignore").write_text("target/\n")
        shutil.copy(CI / "steps.sh", root / ".ci")
        script = (CI / "long").read_text()
        for group, suites in groups.items():
            script = re.sub(rf"(?m)^{group}=.*", f"{group}=({' '.join(suites)})", script)
        for name, text in {"long": script, **dict.fromkeys(SUITES, STUB)}.items():
            (root / ".ci" / name).write_text(text)
            (root / ".ci" / name).chmod(0o755)
        self.git("init")
        self.commit()

    def git(self, *arguments: str) -> None:
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
        subprocess.run(["git", *identity, *arguments], cwd=self.root, check=True, capture_output=True)

    def commit(self) -> None:
        self.git("add", ".")
        self.git("commit", "--allow-empty", "--message", "A change")

    def set_suite(self, suite: str, script: str) -> None:
        (self.root / "target" / suite).write_text(script)

    def long(self, *arguments: str) -> tuple[bool, list[str], str]:
        """Whether the script has succeeded, the suites that it has run, and its output."""
        runs = self.root / "target/runs"
        runs.write_text("")
        options = {"capture_output": True, "text": True, "start_new_session": True}
        # A background job inherits that SIGINT is ignored.
        command = ["env", "--default-signal=INT", self.root / ".ci/long", *arguments]
        ended = subprocess.run(command, check=False, **options)
        return ended.returncode == 0, runs.read_text().split(), ended.stdout


@pytest.fixture(autouse=True)
def default_target(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CARGO_TARGET_DIR", raising=False)


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return Repository(tmp_path, {"BACKGROUND": [], "FOREGROUND": SUITES[:2], "ALONE": SUITES[2:]})


@pytest.mark.parametrize("result", ["true", "false"])
def test_background_suites_run_beside_the_foreground_and_end_before_the_other_suites(
    tmp_path: Path, result: str
) -> None:
    repository = Repository(tmp_path, {"BACKGROUND": ["fuzz"], "FOREGROUND": ["portability"], "ALONE": ["packaging"]})
    wait_for = "timeout 20 sh -c 'until [ -e target/{} ]; do sleep 0.05; done' || exit 1".format
    repository.set_suite("fuzz", f"touch target/began; {wait_for('seen')}; sleep 0.5; touch target/ended; {result}")
    repository.set_suite("portability", f"{wait_for('began')}; touch target/seen")
    repository.set_suite("packaging", "test -e target/ended")

    has_passed, _, table = repository.long()
    assert (has_passed, table.count("| passed")) == ((True, 3) if result == "true" else (False, 2))


@pytest.mark.parametrize("stop", ["kill -KILL 0", "trap 'exit 2' INT; kill -INT 0"])
def test_a_stopped_run_goes_on_with_the_interrupted_suite(repository: Repository, stop: str) -> None:
    repository.set_suite("portability", stop)
    assert repository.long()[:2] == (False, ["fuzz", "portability"])
    has_passed, runs, table = repository.long("--table")
    assert (has_passed, runs, table.count("not run")) == (False, [], 2)

    repository.set_suite("portability", "")
    assert repository.long()[:2] == (True, ["portability", "packaging"])
    assert repository.long()[:2] == (True, [])


def test_a_failed_suite_runs_again_only_by_name_and_stays_in_the_table(repository: Repository) -> None:
    repository.set_suite("fuzz", "false")
    assert repository.long()[:2] == (False, SUITES)
    repository.set_suite("fuzz", "")
    assert repository.long()[:2] == (False, [])

    has_passed, runs, table = repository.long("fuzz")
    assert (has_passed, runs) == (True, ["fuzz"])
    assert "failed before" in table


def test_a_result_counts_only_for_its_commit(repository: Repository) -> None:
    assert repository.long()[:2] == (True, SUITES)
    (repository.root / "new").touch()
    for _ in range(2):
        assert repository.long()[:2] == (True, SUITES)
    assert repository.long("--table")[:2] == (False, [])

    repository.commit()
    has_passed, _, table = repository.long("--table")
    assert (has_passed, table.count("another commit")) == (False, 3)
    assert repository.long()[:2] == (True, SUITES)


def test_an_edit_during_a_run_gives_results_for_no_commit(repository: Repository) -> None:
    repository.set_suite("portability", "touch new")
    assert repository.long()[2].count("+changes |") == 2


@pytest.mark.parametrize("foreground", ["true", "false"])
@pytest.mark.parametrize("background", ["true", "false"])
def test_each_failure_of_concurrent_steps_counts(foreground: str, background: str) -> None:
    script = f"""
        source ./steps.sh
        tests() {{ step test {foreground}; }}
        checks() {{ step lint {background}; step documents echo checked; }}
        concurrently tests checks
        finish
    """
    result = subprocess.run(["bash", "-c", script], cwd=CI, capture_output=True, text=True, check=False)

    failures = [foreground, background].count("false")
    assert result.returncode == min(failures, 1)
    assert result.stdout.count("FAILED") == failures
    assert "checked" in result.stdout and f"{failures} failed" in result.stdout
