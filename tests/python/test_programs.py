"""Whole Python programs: the examples of the guides, and all ways to end. No node may stay behind."""

import os
import re
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from unittest.mock import ANY

import pytest

import nautilus_kad
from pages import code_blocks, frozen_pages

ROOT = Path(__file__).resolve().parents[2]
GUIDES = ["docs/python.md", "docs/apps/python.md", "kad-node/python/README.md"]
# The page of each example. An example of a frozen page runs once if today's guide has it too.
EXAMPLES = {body: page for page in frozen_pages() + GUIDES for info, body in code_blocks(page) if info == "python"}

PROLOGUE = """
import asyncio, multiprocessing, os, signal, sys, threading
from nautilus_kad import Node, sync
"""

ENDINGS = [
    "with sync.Node.start() as node: node.files.put(b'x')",
    "node = sync.Node.start(); node.put_record('a', b''); changes = node.watch_record('a'); next(changes)",
    "async def main(): await Node.start()\nasyncio.run(main())",
    """
async def main():
    start = asyncio.ensure_future(Node.start())
    await asyncio.sleep(0)
    start.cancel()
    await asyncio.wait([start])
    assert not os.listdir(os.environ['TMPDIR'])
asyncio.run(main())
""",
]


class Programs:
    """Runs programs with a temporary directory of their own, which identifies their nodes."""

    def __init__(self, directory: Path):
        self.directory, self.temporary = directory, directory / "tmp"
        self.temporary.mkdir()

    def start(self, source: str) -> subprocess.Popen:
        variables = {"TMPDIR": str(self.temporary), "PYTHONPATH": str(Path(nautilus_kad.__file__).parents[1])}
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        # Python 3.12 warns about each fork of a process with threads.
        command = [sys.executable, "-W", "ignore:This process", "-c", source]
        return subprocess.Popen(command, cwd=self.directory, env=os.environ | variables, text=True, **pipes)

    def run(self, source: str) -> str:
        process = self.start(source)
        try:
            output, errors = process.communicate(timeout=90)
        finally:
            process.kill()
        assert process.returncode == 0 and not re.search("Traceback|Warning|Task", errors), errors
        assert not self.nodes() and not os.listdir(self.temporary)
        return output

    def nodes(self) -> int:
        count = 0
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):
                count += bytes(self.temporary) in Path(f"/proc/{pid}/cmdline").read_bytes()
        return count


@pytest.fixture
def programs(tmp_path):
    return Programs(tmp_path)


@pytest.mark.parametrize("example", EXAMPLES, ids=EXAMPLES.get)
def test_an_example_prints_what_its_comments_say(programs, example):
    comments = re.findall(r"print\(.*?\)(?:  # (.*))?$", example, re.MULTILINE)
    assert programs.run(example).splitlines() == [comment or ANY for comment in comments]


def test_the_package_and_the_examples_pass_mypy_strict(tmp_path):
    # Strict mode reports an unused `ignore`, so this fails if the blocking calls lose their types.
    wrong = """
from nautilus_kad.sync import Node
Node.start().put('key', 7)  # type: ignore[arg-type]
Node.start().files.put('text')  # type: ignore[arg-type]
"""
    for number, example in enumerate([*EXAMPLES, wrong]):
        (tmp_path / f"example_{number}.py").write_text(example)
    mypy = [sys.executable, "-m", "mypy", "--strict", "--python-version=3.10", f"--cache-dir={os.devnull}"]
    subprocess.run([*mypy, ROOT / "kad-node/python/nautilus_kad", tmp_path], check=True)


@pytest.mark.parametrize("starts", [len(ENDINGS), pytest.param(200, marks=pytest.mark.long)])
def test_repeated_starts_and_exits_leak_nothing(programs, starts):
    for number in range(starts):
        programs.run(PROLOGUE + ENDINGS[number % len(ENDINGS)])


def test_forks_use_the_node_and_leave_it_running(programs):
    source = """
with sync.Node.start() as node:
    key = node.files.put(b'x').key
    if os.fork() == 0:
        sys.exit(node.files.get(key) != b'x')
    assert os.wait()[1] == 0 and node.files.get(key) == b'x'

async def main():
    async with Node.start() as node:
        await node.status()
        child = multiprocessing.get_context('fork').Process(target=lambda: asyncio.run(node.put_record('a', b'fork')))
        child.start()
        child.join()
        print((await node.get_record('a')).value)
asyncio.run(main())
"""
    assert programs.run(PROLOGUE + source) == "b'fork'\n"


def test_a_node_ends_with_its_killed_parent_while_a_fork_continues(programs):
    source = """
thread = threading.Thread(target=sync.Node.start)
thread.start()
thread.join()
if os.fork():
    print('ready', flush=True)
sys.stdin.read()
"""
    with programs.start(PROLOGUE + source) as parent:
        assert parent.stdout.readline() == "ready\n" and programs.nodes() == 1
        parent.kill()
        deadline = time.monotonic() + 10
        while programs.nodes():
            assert time.monotonic() < deadline, "the node still runs"
            time.sleep(0.1)
        parent.communicate()
    assert os.listdir(programs.temporary)
    programs.run(PROLOGUE + ENDINGS[0])


def test_a_node_refuses_a_parent_that_has_already_ended():
    command = [nautilus_kad.program(), "run", "--parent", str(2**31)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert result.returncode == 2 and "not the parent" in result.stderr
