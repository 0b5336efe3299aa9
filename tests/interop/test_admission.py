"""A member admits the Python client with a certificate. All other nodes get no byte of a stream from it."""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest
from aioquic.asyncio.server import QuicServer
from aioquic.quic.events import StreamDataReceived

from daemons import Daemons
from nkad import wire
from nkad.members import NOT_A_MEMBER, REVOKED, Member
from nkad.records import Identity
from nkad.transport import REQUEST_STREAM, Connection, NoAnswer, configuration

TIMEOUT_SECONDS = 60

DUPLICATE_KEY = 12


class Family(Daemons):
    """A network with the one member `server`."""

    async def kad(self, *arguments: str) -> dict:
        return await self.command(*arguments, "--data", str(self.directory / "server"))

    async def add(self, *arguments: str) -> Member:
        return Member.of(await self.kad("member", "add", *arguments))


class Recording(Connection):
    """Keeps the bytes of all streams."""

    received = b""

    def _data_received(self, event: StreamDataReceived) -> None:
        self.received += event.data
        super()._data_received(event)


@pytest.fixture
async def family(kad_node: str) -> AsyncIterator[Family]:
    family = Family(kad_node)
    try:
        await family.kad("member", "init", "family", "--member", "server")
        family.start(1, "--data", str(family.directory / "server"))
        yield family
    finally:
        family.stop()


async def test_only_a_member_with_its_key_is_admitted(family: Family, tmp_path) -> None:
    member, revoked, socket = await family.add("python"), await family.add("stolen"), family.nodes[0].socket
    await family.kad("member", "revoke", "stolen")
    await family.command("member", "init", "family", "--member", "python", "--data", str(tmp_path))
    foreign = Member.of(json.loads((tmp_path / "member.json").read_text()))
    thief = replace(member, identity=Identity())
    attempts = [
        (Identity(), lambda connection: connection.request(wire.FindNode(bytes(32))), NOT_A_MEMBER),
        (member.identity, lambda connection: connection.request(wire.Ping()), NOT_A_MEMBER),
        (thief.identity, thief.introduce, NOT_A_MEMBER),
        (foreign.identity, foreign.introduce, NOT_A_MEMBER),
        (revoked.identity, revoked.introduce, REVOKED),
    ]
    for alpn in (member.network.alpn, f"nkad-app/18/{member.network.alpn[-16:]}"):
        for identity, attempt, code in attempts:
            config = replace(configuration(identity, member.network), alpn_protocols=[alpn])
            connection = await Recording.open_with(config, socket)
            with pytest.raises(NoAnswer):
                await attempt(connection)
            await connection.end()
            assert (connection.close_code, connection.received) == (code, b"")
            assert not connection._quic.tls._peer_certificate_chain

    connection = await Connection.open(socket, member.identity, member.network)
    assert (await member.introduce(connection)).name == "server"
    assert isinstance(await connection.request(wire.Ping()), wire.Pong)
    await family.kad("member", "revoke", "python")
    await asyncio.wait_for(connection.wait_closed(), TIMEOUT_SECONDS)
    await connection.end()
    assert connection.close_code == REVOKED


async def test_a_later_release_is_admitted_with_the_common_version(family: Family) -> None:
    member = await family.add("later")
    versions = [f"nkad/999/{member.network.alpn[-16:]}", member.network.alpn]
    config = replace(configuration(member.identity, member.network), alpn_protocols=versions)
    connection = await Connection.open_with(config, family.nodes[0].socket)
    await member.introduce(connection, version=b"9.0.0\0" + bytes(500))
    assert (await connection.request(wire.Ping())).version == (await family.kad("ping", "server"))["version"]
    await connection.end()


async def test_a_stranger_at_the_address_of_a_member_learns_no_name(family: Family) -> None:
    copied, calls = await family.add("copied"), asyncio.Queue()

    class Stranger(Recording):
        def __init__(self, quic, stream_handler=None) -> None:
            super().__init__(quic)
            calls.put_nowait(self)

        def _data_received(self, event: StreamDataReceived) -> None:
            if not self.received:
                introduction = wire.encode(wire.Introduction(bytes(copied.certificate)))
                self._quic.send_stream_data(event.stream_id, introduction, end_stream=True)
            self.received += event.data

    config = configuration(Identity(), copied.network, is_client=False)
    socket, server = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: QuicServer(configuration=config, create_protocol=Stranger), local_addr=("127.0.0.1", 0)
    )
    await family.add("moved", "--address", f"127.0.0.1:{socket.get_extra_info('sockname')[1]}")
    call = await asyncio.wait_for(calls.get(), TIMEOUT_SECONDS)
    await asyncio.wait_for(call.wait_closed(), TIMEOUT_SECONDS)
    server.close()
    assert (call.close_code, call.received[:1]) == (NOT_A_MEMBER, REQUEST_STREAM)
    # The only frame has the key of the TLS handshake, and the concealed certificate.
    proof, _ = wire.decode_request(call.received[1:])
    assert proof.is_proof and len(proof.content) == 32 + 96
    assert b"server" not in call.received


async def test_a_member_cannot_stop_a_starting_member_by_claiming_a_second_process(family: Family) -> None:
    member, server = await family.add("liar"), family.nodes[0]
    for proof in ("", "x" * 72, ""):
        connection = await Connection.open(server.socket, member.identity, member.network)
        await member.introduce(connection)
        assert isinstance(await connection.request(wire.Ping()), wire.Pong)
        connection.close(DUPLICATE_KEY, proof)
        await connection.end()
    warning = await asyncio.to_thread(server.errors.wait, lambda line: "without proof" in line, TIMEOUT_SECONDS)
    assert warning and member.identity.id.hex() in warning[1], server.said()
    assert (await family.kad("ping", "server"))["version"]


async def test_the_entries_of_a_thief_leave_the_members_neither_unequal_nor_full(family: Family) -> None:
    certificates, removals, purges = 0, 4, 5
    join_file, home = family.directory / "home.join", str(family.directory / "home")
    await family.kad("member", "add", "home", "--out", str(join_file))
    family.start(1, "--join", str(join_file), "--data", home)
    thief = await family.add("laptop", "--no-store")
    await family.kad("status", "--wait")

    async def send(connection: Connection, collection: int, payloads: list[bytes]) -> set[int]:
        entries = [wire.Entry(thief.entry(collection, payload).on_wire(3600)) for payload in payloads]
        return {verdict for verdict, _ in (await connection.request(wire.Store(entries))).verdicts}

    connections = [await Connection.open(node.socket, thief.identity, thief.network) for node in family.nodes]
    await asyncio.gather(*map(thief.introduce, connections))
    # Each member gets other entries, up to the quota.
    addresses = [[f"127.66.{member}.{host}:4000".encode() for host in range(1, 17)] for member in (0, 1)]
    await asyncio.gather(*map(send, connections, [certificates] * 2, addresses))
    assert await send(connections[0], removals, [bytes([number]) * 2000 for number in range(64)]) == {
        wire.Verdict.STORED
    }
    assert await send(connections[0], purges, [bytes.fromhex(family.nodes[1].id)]) == {wire.Verdict.REFUSED}
    await asyncio.gather(*(connection.end() for connection in connections))

    await family.kad("member", "revoke", "laptop")
    await family.kad("status", "--wait")
    used = (await family.command("status", "--wait", "--data", home))["storage_used_bytes"]
    await asyncio.sleep(2)
    await family.kad("member", "restore", "laptop", "--at", "1s", "--remove-later")
    assert (await family.command("status", "--wait", "--data", home))["storage_used_bytes"] < used - 64 * 2000
