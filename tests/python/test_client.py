"""The calls of the Python package against real daemons."""

import asyncio
import io
import json
import os
import pickle
import signal
import socket
import subprocess
import time
import zipfile
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

import nautilus_kad as kad
from nautilus_kad import Node, _batches, sync
from nautilus_kad._endpoint import DataDirectory
from nautilus_kad._errors import from_problem

pytestmark = pytest.mark.timeout(120)

LOOPBACK = "127.0.0.1:0"


def command(*arguments) -> str:
    return subprocess.check_output([kad.program(), *arguments], text=True)


@pytest.fixture(scope="module")
def pair():
    with (
        sync.Node.start(listen=LOOPBACK) as a,
        sync.Node.start(listen=LOOPBACK, bootstrap=a.addresses, options=["--mode=server"]) as b,
    ):
        b.joined()
        a.joined()
        yield a, b


@pytest.fixture
async def a(pair):
    return await Node.attach(pair[0].data)


@pytest.fixture
async def b(pair):
    return await Node.attach(pair[1].data)


async def shout(reader, writer):
    writer.write((await reader.read()).upper())


async def ask(node, service, question=b"hi"):
    reader, writer = await node.services.connect(service)
    with closing(writer):
        writer.write(question)
        writer.write_eof()
        return await reader.read()


async def test_files_arrive_whole_and_in_ranges(a, b, tmp_path):
    data = os.urandom(700_000)
    stored = await a.files.put(data, encrypt=True, ttl=3600)
    assert (stored.size, stored.replicas, stored.pinned) == (len(data), 2, False)
    assert stored.secret not in repr(stored)
    assert await b.files.get(stored.reference, offset=300_000, length=5) == data[300_000:300_005]
    await b.files.download(stored.reference, tmp_path / "copy")
    with pytest.raises(kad.Forbidden):
        await b.files.download(stored.key, tmp_path / "copy")
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [data]
    assert (await b.files.put_path(tmp_path / "copy")).key == (await b.files.put(a.files.stream(stored.reference))).key
    assert await b.files.get((await a.files.put(b"")).key) == b""
    with pytest.raises(kad.NotFound):
        await b.files.get("0" * 64)


async def test_an_empty_path_is_not_the_current_directory(a, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for call in (a.files.put_path, Node.start):
        with pytest.raises(kad.InvalidRequest, match="empty"):
            await call("")


async def test_the_text_of_a_secret_file_is_a_secret(a, tmp_path):
    secret = "ab" * 32 + "\n"
    (tmp_path / "note").write_bytes(b"hello")
    file, directory = await a.files.put(b"hello", secret=secret), await a.files.put_path(tmp_path, secret=secret)
    assert directory.secret == secret.strip()
    assert await a.files.get(f"{file.key}#{secret}") == b"hello"
    await a.files.extract(f"{directory.key}#{secret}", tmp_path / "copy")
    assert (tmp_path / "copy/note").read_bytes() == b"hello"


async def test_directories_have_the_key_of_the_command_and_keep_odd_names(a, b, tmp_path, monkeypatch):
    monkeypatch.setattr("nautilus_kad._files.PAGE", 2)
    tree, names = tmp_path / "tree", ["a b#?%41", "z", os.fsdecode(b"\xff")]
    (tree / "sub").mkdir(parents=True)
    for name in names:
        (tree / "sub" / name).write_bytes(os.fsencode(name))
    printed = json.loads(command("file", "put", tree, "--json", "--data", a.data))
    assert (await a.files.put_path(tree)).key == printed["key"]
    stored = await a.files.put_path(tree, encrypt=True, ttl=3600)
    assert [entry.name for entry in await b.files.ls(stored.reference, "sub")] == names
    for name in names:
        assert await b.files.get(stored.reference, f"sub/{name}") == os.fsencode(name)
    with pytest.raises(kad.Forbidden):
        await b.files.extract(stored.key, tmp_path / "copy")
    await b.files.extract(stored.reference, tmp_path / "copy", path="sub")
    assert sorted(os.listdir(tmp_path / "copy")) == names


async def test_a_directory_is_stored_without_its_excluded_entries(a, b, tmp_path):
    (tmp_path / "kept").write_bytes(b"kept")
    (tmp_path / "cache.tmp").write_bytes(b"excluded")
    stored = await a.files.put_path(tmp_path, exclude=["*.tmp"])
    assert [entry.name for entry in await b.files.ls(stored.reference)] == ["kept"]


async def test_a_directory_is_restored_without_its_bad_entry(a, tmp_path):
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("bad", bytes(1000))
        archive.writestr("good", b"good")
        archive.getinfo("bad").file_size = 10
    stored = await a.files.put(content.getvalue())
    with pytest.raises(kad.PartialTree) as partial:
        await a.files.extract(stored.key, tmp_path / "copy")
    assert [Path(path).name for path in partial.value.problems] == ["bad"]
    assert os.listdir(tmp_path / "copy") == ["good"]


async def test_pins_and_names_are_added_listed_and_removed(a, b, monkeypatch):
    monkeypatch.setattr("nautilus_kad._files.PAGE", 1)
    first, second = await a.files.put(b"1", name="docs"), await a.files.put(b"2", name="docs")
    assert {pin.key for pin in await a.files.pins(name="docs")} == {first.key, second.key}
    assert (await a.files.publish("docs", first.key)).version == 3
    assert (await b.files.follow(first.name)).key == first.key
    await b.files.remove_name(first.name)
    assert await b.files.pins(name=first.name) == []
    assert (await b.files.pin(second.key, label="a & b")).label == "a & b"
    await b.files.unpin(second.key)
    with pytest.raises(kad.NotFound):
        await b.files.unpin(second.key)


async def test_a_pair_is_read_watched_and_deleted_through_another_node(a, b):
    with pytest.raises(kad.NotFound):
        await b.get("city/ü")
    version = json.loads(command("put", "city/ü", "Paris", "--json", "--data", str(a.data)))["version"]
    pair = await b.get("city/ü")
    assert (pair.value, pair.version, pair.writer) == (b"Paris", version, a.id)
    assert (await b.get("city/ü", quorum=1)).confirmed
    with pytest.raises(kad.KadError, match="quorum not met") as unconfirmed:
        await b.get("city/ü", quorum=3)
    stale = await b.get("city/ü", quorum=3, allow_stale=True)
    assert not stale.confirmed and unconfirmed.value.stale == stale
    changes = a.watch("city/ü".encode())
    assert await anext(changes) == pair
    assert (await b.put("city/ü", b"\xff", ttl=2)).version > version
    assert (await anext(changes)).value == b"\xff"
    assert (await anext(changes)).expired
    assert (await b.delete("city/ü")).previous is None
    assert (await anext(changes)).deleted
    await changes.aclose()
    with pytest.raises(kad.KadError) as unconfirmed:
        await a.put("city/ü", "Rome", quorum=3)
    assert unconfirmed.value.may_spread


async def test_many_pairs_are_split_by_their_number_and_their_size(a, b, monkeypatch):
    monkeypatch.setattr(_batches, "MAX_PAIRS", 100)
    pairs = {bytes([255, number]): os.urandom(65536) for number in range(30)}
    pairs |= {f"many/{number}": b"%d" % number for number in range(300)}
    written = await a.put_many(pairs, ttl="1h")
    assert list(written) == list(pairs)
    assert not any(result.republished for result in written.values())

    found = await b.get_many([*pairs, "many/unknown"])
    assert found.pop("many/unknown") is None
    assert {key: record.value for key, record in found.items()} == pairs
    assert found["many/7"] == await b.get("many/7")
    assert await a.put_many([]) == await a.get_many([]) == {}


async def test_failed_keys_of_a_batch_raise_with_the_results_of_the_other_keys(a, b):
    with pytest.raises(kad.PartialBatch, match="3 of 4 keys failed") as raised:
        await a.put_many({"": "x", "large": bytes(65537), "huge": bytes(3 << 20), "valid": "x"})
    partial = pickle.loads(pickle.dumps(raised.value))
    codes = {key: error.code for key, error in partial.errors.items()}
    assert codes == {"": "invalid_request", "large": "too_large", "huge": "too_large"}
    assert list(partial.results) == ["valid"]

    with pytest.raises(kad.PartialBatch) as raised:
        await b.get_many(["", "valid"])
    assert raised.value.results["valid"].value == b"x"
    with pytest.raises(kad.InvalidRequest, match="quorum"):
        await b.get_many(["valid"], quorum=99)
    with pytest.raises(kad.InvalidRequest, match="collection"):
        await b.get_many("valid")
    with pytest.raises(kad.InvalidRequest, match="in place of a pair"):
        await b.put_many(["ab", "cd"])
    with pytest.raises(kad.InvalidRequest, match="in place of a pair"):
        await b.put_many([{"key": "city", "value": "Paris"}])


async def test_a_failed_request_of_a_batch_fails_each_of_its_keys(a, monkeypatch):
    monkeypatch.setattr(_batches, "MAX_KEYS", 257)
    with pytest.raises(kad.PartialBatch, match="257 of 258 keys failed") as raised:
        await a.get_many(f"absent/{number}" for number in range(258))
    assert raised.value.results == {"absent/257": None}


def test_a_blocking_node_writes_the_last_value_of_a_repeated_key(pair):
    writer, reader = pair
    written = writer.put_many([("again", "1"), (b"again", "2"), ("again", "3")])
    assert written["again"] == written[b"again"]
    assert reader.get_many(["again"])["again"].value == b"3"


async def test_bans_are_listed_until_they_are_lifted(a):
    node, subnet = await a.ban("ab" * 32, "1h"), await a.ban("203.0.113.7/24", 60)
    assert subnet.target == "203.0.113.0/24" and subnet.expires < node.expires
    assert [ban.target for ban in await a.bans()] == [node.target, subnet.target]
    for ban in (node, subnet):
        assert (await a.unban(ban.target)).target == ban.target
    with pytest.raises(kad.NotFound):
        await a.unban(node.target)
    with pytest.raises(kad.KadError, match="subnet"):
        await a.ban("203.0.113.0/33", "1h")


async def test_a_watch_sees_writes_and_deletions(a, b):
    written = await a.put_record("epoch", b"\xff", if_version=0)
    changes = b.watch_record(written.key)
    assert await anext(changes) == await b.get_record(written.name)
    with pytest.raises(kad.Conflict):
        await a.put_record("epoch", b"8", if_version=5)
    deletion = await a.delete_record("epoch", if_version=written.version)
    assert (await anext(changes)).deleted
    await changes.aclose()
    with pytest.raises(kad.Deleted) as deleted:
        await b.get_record(written.name)
    assert pickle.loads(pickle.dumps(deleted.value)).version == deletion.version


def test_a_blocking_node_puts_gets_watches_and_deletes_a_pair(pair):
    a, b = pair
    a.put("color", "blue")
    assert b.get("color").value == b"blue"
    changes = b.watch("color")
    assert next(changes).value == b"blue"
    a.delete("color")
    assert next(changes).deleted


def test_the_timeout_of_a_blocking_node_applies_to_its_files(pair):
    async def stalled():
        yield b"first"
        await asyncio.Future()

    node = sync.Node.attach(pair[0].data)
    node.timeout = 0.05
    with pytest.raises(TimeoutError):
        node.files.put(stalled())


def test_a_blocking_watch_follows_providers_and_times_out(pair):
    a, b = pair[0], sync.Node.attach(pair[1].data)
    a.provide("gpu/large ü", b"a100")
    lists = b.watch_providers("gpu/large ü")
    assert [(provider.id, provider.value) for provider in next(lists)] == [(a.id, b"a100")]
    assert b.providers("gpu/large ü").complete
    a.withdraw("gpu/large ü")
    assert next(lists) == []
    b.timeout = 0.05
    with pytest.raises(TimeoutError):
        next(lists)


async def test_two_clients_of_one_node_announce_and_withdraw_their_own_instances(pair, a, b):
    other = await Node.attach(pair[0].data)
    await a.provide("web", b"8001", instance="8001")
    await other.provide("web", b"8002", instance="8002")
    listed = sorted((found.instance, found.id, found.value) for found in await b.providers("web"))
    assert listed == [("8001", a.id, b"8001"), ("8002", a.id, b"8002")]

    await a.withdraw("web", instance="8001")
    assert [found.instance for found in await b.providers("web")] == ["8002"]
    await other.withdraw("web", instance="8002")
    assert await b.providers("web") == []
    with pytest.raises(kad.InvalidRequest, match="64 bytes"):
        await a.provide("web", instance="i" * 65)


def test_a_blocking_node_keeps_lists_and_unkeeps_the_records_of_another_owner(pair, monkeypatch):
    owner, keeper = pair
    monkeypatch.setattr("nautilus_kad._records.PAGE", 2)
    written = {name: owner.put_record(name, "hello", horizon="1y") for name in ("bio", "avatar", "links")}
    for record in written.values():
        assert keeper.get_record(record.name).horizon == record.horizon
        assert keeper.keep_record(record.name).until == record.horizon
    assert 365 < (written["bio"].horizon.timestamp() - time.time()) / 86_400 < 366
    assert [kept.key for kept in keeper.kept_records()] == sorted(record.key for record in written.values())

    for record in written.values():
        keeper.unkeep_record(record.key)
    assert list(keeper.kept_records()) == []
    with pytest.raises(kad.NotFound):
        keeper.keep_record(f"absent@{owner.id}")
    with pytest.raises(kad.InvalidRequest, match="10 years"):
        owner.put_record("bio", "", horizon="11y")


async def test_a_refusal_ends_an_endless_upload(a):
    async def endless():
        while True:
            yield bytes(100_000)

    with pytest.raises(kad.InvalidRequest, match="ttl"):
        await a.files.put(endless(), ttl="soon")


@pytest.mark.parametrize("error", [asyncio.CancelledError, OSError])
async def test_an_unfinished_upload_leaves_no_pin(a, error):
    async def pieces():
        yield bytes(600_000)
        if error is OSError:
            raise OSError
        upload.cancel()
        await asyncio.Future()

    upload = asyncio.create_task(a.files.put(pieces(), label="unfinished"))
    with pytest.raises(error):
        await upload
    stored = await a.files.put(b"later", label="unfinished")
    assert [pin.key for pin in await a.files.pins(label="unfinished")] == [stored.key]


async def test_cancelled_calls_release_their_connections(a):
    before = len(os.listdir("/dev/fd"))
    calls = [asyncio.create_task(a.request("GET", "/v1/records/silent/watch")) for _ in range(300)]
    await asyncio.sleep(0.2)
    assert before < len(os.listdir("/dev/fd")) <= before + 128
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)
    assert (await a.status()).contacts == 1
    await asyncio.sleep(0)
    assert len(os.listdir("/dev/fd")) <= before


async def test_calls_share_a_connection_until_it_is_closed(a, monkeypatch):
    opened = []
    connect = DataDirectory.connect

    async def recording_connect(directory):
        opened.append(await connect(directory))
        return opened[-1]

    monkeypatch.setattr(DataDirectory, "connect", recording_connect)
    await a.close()
    await a.put("shared", "connection")
    with pytest.raises(kad.NotFound):
        await a.get("absent")
    assert (await a.get("shared")).value == b"connection"
    assert len(opened) == 1
    # The socket then reports the end of the data, as if the node had closed it.
    opened[0].shutdown(socket.SHUT_RD)
    assert (await a.get("shared")).value == b"connection"
    assert len(opened) == 2
    await a.close()
    assert [sock.fileno() for sock in opened] == [-1, -1]


def test_a_connection_outlasts_its_event_loop(pair):
    async def attach():
        return await Node.attach(pair[0].data)

    node = asyncio.run(attach())
    assert asyncio.run(node.status()).contacts == 1


async def test_a_service_admits_only_allowed_peers_and_ends_with_its_context_manager(a, b):
    async with a.services.serve("shout", shout, allow=b.id) as address:
        assert await ask(b, address, b"x" * 500_000) == b"X" * 500_000
        async with b.services.forward(address) as port:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with closing(writer):
                writer.write(b"port")
                writer.write_eof()
                assert await reader.read() == b"PORT"
    async with a.services.serve("private", shout, allow=[a.id]) as address:
        with pytest.raises(kad.Forbidden):
            await b.services.connect(address)
    assert await a.services.ls() == []


async def test_a_failed_handler_resets_its_caller(a, b, caplog):
    async def fail(reader, writer):
        writer.write(await reader.read())
        raise RuntimeError("half an answer")

    async with a.services.serve("fail", fail, allow=b.id) as address:
        with pytest.raises(ConnectionResetError):
            await ask(b, address)
    assert "half an answer" in caplog.text


@pytest.mark.long
async def test_an_old_connection_closes_cleanly_among_many_new_connections(a):
    async with a.services.serve("many", shout, allow=a.id) as address:
        reader, writer = await a.services.connect(address)
        for _ in range(1030):
            assert await ask(a, address) == b"HI"
        writer.write_eof()
        for _ in range(10):
            await ask(a, address)
        assert await reader.read() == b""
        writer.close()


async def test_members_join_and_connect_by_name(tmp_path):
    command("member", "init", "family", "--member", "server", "--data", tmp_path / "server")
    async with Node.start(tmp_path / "server", listen=LOOPBACK) as server:
        (tmp_path / "join").write_text(command("member", "add", "home", "--data", server.data))
        async with Node.start(join=tmp_path / "join") as home:
            await home.joined()
            assert home.name == "home"
            assert {member.name for member in await home.members() if member.state == "online"} == {"home", "server"}
            async with server.services.serve("shout", shout):
                assert await ask(home, "shout") == b"HI"


async def test_attach_finds_the_node_of_the_command_and_a_url(tmp_path, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    base = tmp_path / ("long" * 30)
    monkeypatch.delenv("KAD_DATA")
    monkeypatch.setenv("XDG_DATA_HOME", str(base))
    async with Node.start(base / "kad-node", options=["--api", address]) as node:
        async with Node.attach() as attached:
            assert attached.id == node.id
        assert (await Node.attach(f"http://{address}", token=command("admin", "token"))).id == node.id
        with pytest.raises(kad.Forbidden):
            await Node.attach(f"http://{address}", token="wrong")
        monkeypatch.setenv("KAD_DATA", str(tmp_path))
        with pytest.raises(kad.NotRunning):
            await Node.attach()


async def test_attach_uses_the_system_service_unless_the_user_has_a_node(a, tmp_path, monkeypatch):
    monkeypatch.delenv("KAD_DATA")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr("pwd.getpwuid", lambda _: SimpleNamespace(pw_dir=tmp_path))
    monkeypatch.setattr("nautilus_kad._endpoint.SYSTEM_DIRECTORY", a.data)
    monkeypatch.setattr("nautilus_kad._endpoint.SYSTEM_CONFIG", __file__)
    assert (await Node.attach()).id == a.id
    async with Node.start(tmp_path / "kad-node") as own:
        assert (await Node.attach()).id == own.id


async def test_failures_to_start_and_to_join_name_their_cause(a):
    with pytest.raises(kad.StartFailed, match="in use"):
        await Node.start(listen=a.addresses)
    with pytest.raises(kad.StartFailed, match="--colour"):
        await Node.start(options=["--colour"])
    async with Node.start(bootstrap=a.addresses, network="other") as stranger:
        with pytest.raises(kad.Unavailable, match=a.addresses[0]):
            await stranger.joined(timeout=0)


async def test_a_killed_node_truncates_nothing_silently():
    async with Node.start() as node:
        await node.put_record("epoch", b"7")
        changes, pieces = node.watch_record("epoch"), node.files.stream((await node.files.put(bytes(4_000_000))).key)
        await anext(changes)
        await anext(pieces)
        os.kill(node.pid, signal.SIGKILL)
        with pytest.raises(kad.NotRunning):
            await anext(changes)
        with pytest.raises(kad.Unavailable):
            _ = [piece async for piece in pieces]


def test_each_code_of_the_api_has_its_exception():
    document = json.loads((Path(__file__).parents[2] / "kad-node/openapi.json").read_text())
    errors = [from_problem({"code": code, "detail": ""}) for code in document["components"]["schemas"]["Code"]["enum"]]
    assert {error.code for error in errors if type(error) is kad.KadError} == {"internal", "malformed"}


def test_the_blocking_node_has_every_method_except_serve_and_connect():
    def missing(original, blocking):
        return {name for name in set(dir(original)) - set(dir(blocking)) if name[0] != "_"}

    assert missing(Node, sync.Node) == missing(kad.Files, sync.Files) == set()
    assert missing(kad.Services, sync.Services) == {"serve", "connect"}
