"""Directories beside diff, find, zip, unzip and Python's zipfile."""

import io
import os
import random
import stat
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from network import CLIENT, MB, MIB, Network, run, sizes, timed, write_tree


def metadata(tree: Path) -> set[bytes]:
    """The path, type, mode, time in nanoseconds and link target of each entry."""
    return set(run("find", tree, "-printf", r"%P %y %m %T@ %l\0").stdout.split(b"\0")[:-1])


def restore(network: Network, tree: Path, copy: Path) -> str:
    """Stores a tree, restores it at another node, compares both, and returns the key."""
    writer, reader = network.start(), network.start(*CLIENT)
    stored, put = timed(writer.command, "file", "put", tree)
    _, get = timed(reader.command, "file", "get", stored["key"], "--extract", copy)
    run("diff", "-r", "--no-dereference", tree, copy)
    expected = metadata(tree)
    assert not expected ^ metadata(copy)
    assert len(writer.get("/v1/pins")["pins"]) == 1
    assert reader.get(f"/v1/files/{stored['key']}/")["entries"]
    print(
        f"{len(expected)} entries, {stored['bytes'] // MB} MB: put {put:.1f} s, get {get:.1f} s; "
        f"the daemons peak at {writer.peak_mib()} and {reader.peak_mib()} MiB"
    )
    return stored["key"]


@pytest.fixture
def tree(work: Path) -> Path:
    """A tree with each kind of entry, which is large enough for padding."""
    files = {"a/text": "text\n" * 9999, "a/grüße": "", "large": os.urandom(4 * MB), "run": "#!/bin/sh\n"}
    tree = write_tree(work / "tree", files)
    (tree / "empty").mkdir(0o750)
    (tree / "run").chmod(0o755)
    (tree / "link").symlink_to("a/text")
    (tree / "dangling").symlink_to("/no/such/file")
    os.utime(tree / "run", (0, 1_000_000_001))
    return tree


@sizes("path", "/usr/share/doc/git", "/usr/share/doc")
def test_the_documents_of_this_system_are_restored(network: Network, work: Path, path: str) -> None:
    restore(network, Path(path), work / "copy")


@sizes("count", 2000, 500_000)
def test_a_tree_of_many_entries_is_restored(network: Network, work: Path, tree: Path, count: int) -> None:
    write_tree(tree, {os.fsdecode(b"not UTF-8 \xff"): "x", "back\\slash\nline": "y"})
    for first in range(0, count, 1000):
        (tree / str(first)).mkdir()
        for number in range(first + 1, first + 1000):
            # Most files are empty, as each other file takes a block of the disk.
            Path(tree, str(first), f"file-{number}").write_bytes(b"" if number % 10 else b"%d" % number)
    key, node = restore(network, tree, work / "copy"), network.nodes[0]
    assert node.command("file", "put", work / "copy")["key"] == key
    run(*node.curl(f"/v1/files/{key}", "-o", work / "tree.zip"))
    run("unzip", "-tq", work / "tree.zip")


def test_unzip_and_zipfile_read_a_stored_directory(network: Network, work: Path, tree: Path) -> None:
    node, archive = network.start(), work / "tree.zip"
    node.command("file", "get", node.command("file", "put", tree)["key"], "-o", archive)
    run("unzip", archive, "-d", work / "copy", env=os.environ | {"LC_ALL": "C.UTF-8"})
    run("diff", "-r", "--no-dereference", tree, work / "copy")
    script = (work / "copy/run").stat()
    assert (stat.S_IMODE(script.st_mode), script.st_mtime) == (0o755, 1_000_000_001)
    with zipfile.ZipFile(archive) as opened:
        assert opened.testzip() is None and "a/grüße" in opened.namelist()


@pytest.mark.parametrize("output", ["file", "pipe"])
def test_an_archive_of_zip_is_a_directory_without_set_id_bits(
    network: Network, work: Path, tree: Path, output: str
) -> None:
    node = network.start()
    (tree / "run").chmod(0o6755)
    if output == "file":
        run("zip", "-qry", work / "tree.zip", ".", cwd=tree)
        key = node.put((work / "tree.zip").read_bytes())
        assert node.request("GET", f"/v1/files/{key}/link").problem() == (409, "wrong_kind")
    else:
        # To a pipe, zip writes the sizes after the contents, and refuses to write links.
        (tree / "link").unlink()
        (tree / "dangling").unlink()
        key = node.put(run("zip", "-qr", "-", ".", cwd=tree).stdout)
    node.command("file", "get", key, "--extract", work / "copy")
    run("diff", "-r", "--no-dereference", tree, work / "copy")
    script = (work / "copy/run").stat()
    assert (stat.S_IMODE(script.st_mode), script.st_mtime) == (0o755, 1_000_000_001)
    assert run(*node.curl(f"/v1/files/{key}/a/text", "-r", "40001-40003")).stdout == b"ext"


@pytest.mark.parametrize("name", ["../x", "{outside}/x", "link/x", "zeros", "overlapping", "understated"])
def test_a_hostile_archive_is_refused_by_name(network: Network, work: Path, name: str) -> None:
    node, name, content = network.start(), name.format(outside=work), io.BytesIO()
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        link = zipfile.ZipInfo("link")
        link.external_attr = (stat.S_IFLNK | 0o777) << 16
        archive.writestr(link, str(work))
        archive.writestr(name, bytes(100 * MIB if name == "zeros" else MIB))
        # These changes reach only the central directory.
        if name == "understated":
            archive.getinfo(name).file_size = 10
        if name == "overlapping":
            archive.writestr("overlapping too", bytes(MIB))
            archive.getinfo("overlapping too").header_offset = archive.getinfo(name).header_offset
    key = node.put(content.getvalue())
    result = node.command("file", "get", key, "--extract", work / "copy", status=1)
    if name == "understated":
        # The fault shows only in the content of this entry, so the other entry is restored.
        assert [name in problem["detail"] for problem in result["problems"]] == [True]
        assert os.listdir(work) == ["copy"] and os.listdir(work / "copy") == ["link"]
    else:
        assert name in result["detail"]
        assert list(work.iterdir()) == []
    refused = node.request("GET", f"/v1/files/{key}/{name}")
    assert refused.problem() == (502, "malformed") and name in refused.body.decode()


@sizes("count", 500, 5000)
def test_a_file_that_grows_sends_little_of_its_tree_again(network: Network, work: Path, count: int) -> None:
    _, publisher = network.start(), network.start(*CLIENT)
    generator, size = random.Random(1), count * 100_000
    weights = [generator.lognormvariate(0, 1.5) for _ in range(count - 1)]
    scale = size / sum(weights)
    for number, weight in enumerate(weights):
        write_tree(work, {f"{number // 100:02}/{number}": os.urandom(round(weight * scale))})
    sent = []
    for length in (2000, 3000):
        write_tree(work, {"00/00-early": bytes(length)})
        before = publisher.metric("kad_sent_bytes_total")
        stored = publisher.command("file", "put", work, "--name", "tree")
        sent.append(publisher.metric("kad_sent_bytes_total") - before)
    padding = stored["bytes"] / size - 1
    print(
        f"{count} files, {size // MB} MB: sent {sent[0] / MB:.1f} MB, then {sent[1] / MB:.1f} MB "
        f"({sent[1] / size:.1%} of the tree); padding and headers {padding:.1%}"
    )
    # A change costs a few stripes, however small the tree is.
    assert sent[0] > size and sent[1] <= max(size / 10, 15 * MB) and padding <= 0.1


@pytest.fixture
def exfat(work: Path) -> Iterator[Path]:
    """An empty exFAT file system, which has no links and refuses some names."""
    if not (Path("/dev/fuse").exists() and Path("/dev/loop-control").exists()):
        pytest.skip("needs FUSE and loop devices")
    image, mounted = work / "exfat.img", work / "exfat"
    mounted.mkdir()
    run("truncate", "--size=32M", image)
    run("mkfs.exfat", image)
    run("mount", "-t", "exfat-fuse", "-o", "loop", image, mounted)
    yield mounted
    run("umount", mounted)


def test_exfat_gets_all_entries_that_it_can_hold(network: Network, tree: Path, exfat: Path) -> None:
    write_tree(tree, {"what?": "", "shared/file": "content"})
    (tree / "shared").chmod(0o1777)
    node = network.start()
    key = node.command("file", "put", tree)["key"]

    restored = node.command("file", "get", key, "--extract", exfat / "copy", status=1)
    left_out = {Path(problem["path"]).name for problem in restored["problems"] if "left out" in problem["detail"]}
    assert left_out == {"link", "dangling", "what?"}
    run("diff", "-r", *(f"--exclude={name}" for name in left_out), tree, exfat / "copy")
