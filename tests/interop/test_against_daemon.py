"""The Python client against real nodes: what one implementation writes, the other reads."""

import asyncio
import io
import secrets
import ssl
import time
import zipfile
from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
from aioquic.quic.configuration import QuicConfiguration
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from attackers.peers import Peer
from daemons import Daemons
from nkad import files, records, transport, wire
from nkad.lookup import Client, WasRejected, acknowledged
from nkad.records import Content, Identity, Immutable, Network, Pair, Provider, Refusal, SignedRecord, Typed, distance
from nkad.transport import Connection, NoAnswer, StreamWasReset, Unreachable
from nkad.wire import Digest, Entry, FindValue, Reason, RecordKind, Verdict, Want

NODES = 5
NETWORK = Network()
DAY = 86400
# Nodes usually know each other immediately. In about 1 % of runs, two nodes that join simultaneously find each other
# only at their first refresh, about 5 s later.
SETTLE_SECONDS = 60

# Application error codes and alerts of section 2.
TOO_LARGE = 2
UNKNOWN_STREAM = 3
NO_APPLICATION_PROTOCOL = 0x178
CERTIFICATE_REQUIRED = 0x174


@pytest.fixture(scope="module")
def daemons(kad_node: str) -> Iterator[Daemons]:
    daemons = Daemons(kad_node)
    try:
        daemons.start(NODES)
        asyncio.run(asyncio.wait_for(wait_for_full_routing_tables(daemons), SETTLE_SECONDS))
        yield daemons
    finally:
        daemons.stop()


async def wait_for_full_routing_tables(daemons: Daemons):
    """Polls the nodes until each lists all others, because they print nothing when they have joined."""
    ids = {node.contact.id for node in daemons.nodes}
    async with Client(Identity(), NETWORK) as client:
        for node in daemons.nodes:
            await client.join(node.socket)
            while {contact.id for contact in await client.find_node(node.contact, bytes(32))} < ids - {node.contact.id}:
                await asyncio.sleep(0.1)


class AgainstDaemons:
    """Gives each test a new identity, and a client that has joined through the first node."""

    @pytest.fixture(autouse=True)
    async def joined(self, daemons):
        async with AsyncExitStack() as self.cleanup:
            self.daemons, self.node, self.identity = daemons, daemons.nodes[0], Identity()
            self.client = await self.cleanup.enter_async_context(Client(self.identity, NETWORK))
            await self.client.join(self.node.socket, self.node.contact.id)
            self.now = int(time.time())
            yield

    def signed_record(self, signer: Identity | None = None, network: Network = NETWORK, **changes) -> SignedRecord:
        fields = dict(version=1, issued=self.now, valid_until=self.now + DAY, salt=b"salt", value=b"value") | changes
        if fields.get("tombstone"):
            fields |= dict(value=b"", valid_until=changes.get("valid_until", self.now + NETWORK.max_ttl))
        owner = changes.pop("owner", self.identity.public_key)
        return SignedRecord(owner=owner, **fields).signed(signer or self.identity, network)

    def provider(self, key: bytes, signer: Identity | None = None, **changes) -> Provider:
        signer = signer or self.identity
        fields = dict(version=1, issued=self.now, valid_until=self.now + DAY, key=key, payload=b"here") | changes
        if fields.get("tombstone"):
            fields |= dict(payload=b"", valid_until=fields["issued"] + NETWORK.max_ttl)
        return Provider(provider=signer.public_key, **fields).signed(signer, NETWORK)

    def pair(self, **changes) -> Pair:
        fields = dict(version=self.now * 10**6, issued=self.now, end=self.now + DAY, value=b"value") | changes
        fields = dict(name=self.identity.id.hex().encode(), valid_until=self.now + NETWORK.max_ttl) | fields
        return Pair(writer=self.identity.public_key, **fields).signed(self.identity, NETWORK)


class TestHandshake(AgainstDaemons):
    async def test_a_node_proves_the_id_that_it_prints(self):
        for node in self.daemons.nodes:
            contact = await self.client.join(node.socket)
            assert contact.id == node.contact.id

    async def test_a_node_with_an_unexpected_id_is_refused(self):
        with pytest.raises(Unreachable):
            await Connection.open(self.node.socket, self.identity, NETWORK, expected_id=bytes(32))

    async def test_a_node_of_another_network_ends_the_handshake(self):
        for other in (Network(name="other"), Network(k=21), Network(max_value=1000), Network(max_ttl=60)):
            with pytest.raises(Unreachable) as refused:
                await Connection.open(self.node.socket, self.identity, other)
            assert refused.value.error_code == NO_APPLICATION_PROTOCOL

    async def test_a_client_without_a_certificate_is_refused(self):
        error = await self.first_request_with(self.configuration())
        assert f"{CERTIFICATE_REQUIRED:#x}" in error

    async def test_a_client_whose_key_is_not_ed25519_is_refused(self):
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "nkad")])
        like = transport.self_signed(self.identity.private_key)
        builder = x509.CertificateBuilder(name, name, key.public_key(), 1)
        builder = builder.not_valid_before(like.not_valid_before_utc).not_valid_after(like.not_valid_after_utc)
        error = await self.first_request_with(
            self.configuration(certificate=builder.sign(key, hashes.SHA256()), private_key=key)
        )
        assert "the connection ended" in error

    def configuration(self, **changes) -> QuicConfiguration:
        return QuicConfiguration(alpn_protocols=[NETWORK.alpn], verify_mode=ssl.CERT_NONE, **changes)

    async def first_request_with(self, configuration: QuicConfiguration) -> str:
        """In TLS 1.3 the client finishes before the server checks its certificate, so its first request fails."""

        async def ping() -> None:
            connection = await Connection.open_with(configuration, self.node.socket)
            self.cleanup.push_async_callback(connection.end)
            await connection.request(wire.Ping())

        with pytest.raises((NoAnswer, Unreachable)) as refused:
            await ping()
        error = refused.value
        code = getattr(error, "error_code", None)
        return str(error) if code is None else f"the connection ended: {code:#x}"


class TestFrames(AgainstDaemons):
    """Responses to invalid frames. The connection stays open in every case."""

    @pytest.fixture(autouse=True)
    async def connected(self, joined):
        self.connection = await Connection.open(self.node.socket, self.identity, NETWORK)
        self.cleanup.push_async_callback(self.connection.end)

    async def answer_to(self, frame: bytes) -> wire.Answer:
        answer = wire.decode_answer(await self.connection.exchange(b"\x01" + frame))
        assert isinstance(await self.connection.request(wire.Ping()), wire.Pong)
        return answer

    async def test_unknown_kinds_versions_and_flags_are_unsupported(self):
        question = bytearray(wire.encode(FindValue(bytes(32), RecordKind.IMMUTABLE)))
        for name, frame in {
            "kind": b"\x01\x20\x00\x00",
            "an answer as a request": b"\x01\x81\x00\x00",
            "version": b"\x02\x01\x00\x00",
            "must-understand flag": b"\x01\x01\x10\x00",
            "record kind": bytes(question[:35]) + b"\x04\x00\x00\x00\x00",
            "want": bytes(question[:35]) + b"\x00\x03\x00\x00\x00",
        }.items():
            assert await self.answer_to(frame) == wire.Rejected(Reason.UNSUPPORTED), name

    async def test_unparsable_frames_are_malformed(self):
        ping = wire.encode(wire.Ping())
        for name, frame in {
            "empty": b"",
            "no flags": ping[:2],
            "no extensions": ping[:3],
            "bytes left over": ping + b"\0",
            "half a target": wire.encode(wire.FindNode(bytes(32)))[:20],
            "a list longer than the frame": b"\x01\x04\x00\x40\x00",
            "a list over its maximum": b"\x01\x04\x00\x41" + b"\x00" * 300,
            "a STORE without entries": wire.encode(wire.Store([])),
            "half an id": wire.encode(wire.Forget(bytes(32)))[:20],
            "a marker that is none": b"\x01\x04\x00\xfe\x00",
            "an option that is neither": wire.encode(FindValue(bytes(32), 0))[:-2] + b"\x02\x00",
            "seventeen extensions": ping[:3] + b"\x11" + b"\x07\x00" * 17,
        }.items():
            assert await self.answer_to(frame) == wire.Rejected(Reason.MALFORMED), name

    async def test_optional_flags_and_extensions_are_ignored(self):
        assert isinstance(await self.answer_to(b"\x01\x01\x0f\x00"), wire.Pong)
        assert isinstance(await self.answer_to(b"\x01\x01\x01\x01\x07\x02hi"), wire.Pong)

    async def test_streams_without_a_valid_request_are_reset(self):
        for name, data, code in (
            ("unknown first byte", b"\x07abc", UNKNOWN_STREAM),
            ("a frame that is too large", b"\x01" + bytes(wire.MAX_FRAME + 1), TOO_LARGE),
        ):
            with pytest.raises(StreamWasReset) as reset:
                await self.connection.exchange(data)
            assert reset.value.error_code == code, name
            assert isinstance(await self.connection.request(wire.Ping()), wire.Pong)


class TestRouting(AgainstDaemons):
    async def test_pong_has_the_time_and_the_observed_address(self):
        pong = await self.client.ping(self.node.contact)
        assert abs(pong.unix - self.now) < 60
        assert [str(socket.ip) for socket in pong.observed] == ["127.0.0.1"]

    async def test_find_node_returns_the_closest_nodes_except_the_responder(self):
        target = Identity().id
        contacts = await self.client.find_node(self.node.contact, target)
        others = [node.contact.id for node in self.daemons.nodes[1:]]
        # The order is unspecified.
        assert self.sorted([contact.id for contact in contacts], target) == self.sorted(others, target)

    async def test_a_lookup_through_one_node_finds_all(self):
        target = Identity().id
        found = await self.client.closest(target)
        assert [contact.id for contact in found] == self.sorted([n.contact.id for n in self.daemons.nodes], target)
        assert {contact.address for contact in found} == {node.contact.address for node in self.daemons.nodes}

    async def test_a_node_sees_the_sender_at_its_external_address(self):
        connection = await Connection.open(self.node.socket, Identity(), NETWORK)
        external = wire.Socket.of("127.0.0.1", 14000)
        ping = wire.encode(wire.Ping(), client_mode=True, external_address=external)
        pong = wire.decode_answer(await connection.exchange(transport.REQUEST_STREAM + ping))
        await connection.end()
        assert pong.observed == (external,)

    async def test_a_node_in_client_mode_enters_no_routing_table(self):
        other = Client(Identity(), NETWORK)
        await self.cleanup.enter_async_context(other)
        for node in self.daemons.nodes:
            await other.join(node.socket)
            assert self.identity.id not in [c.id for c in await other.find_node(node.contact, self.identity.id)]

    async def test_the_command_finds_the_same_nodes(self):
        target = Identity().id
        answer = await self.daemons.ask("lookup", target.hex())
        named = [contact["id"] for contact in answer["closest"]]
        assert named == [contact.id.hex() for contact in await self.client.closest(target)]

    @staticmethod
    def sorted(ids, target):
        return sorted(ids, key=lambda node: distance(node, target))


class TestStoring(AgainstDaemons):
    """Requests sent directly to one node."""

    async def store(self, record, expected=None, remaining=DAY):
        on_wire = record.on_wire(remaining) if isinstance(record, Immutable) else record.on_wire()
        return (await self.client.store_at(self.node.contact, Entry(on_wire, expected)))[0]

    async def test_only_an_open_network_has_a_write_rate_and_refuses_permanent_pairs(self, kad_node):
        versions = [Entry(self.signed_record(version=version, salt=b"fast").on_wire()) for version in range(1, 21)]
        permanent = Entry(self.pair(valid_until=records.NEVER).on_wire())
        verdicts = await self.client.store_at(self.node.contact, *versions, permanent)
        assert [code for code, _ in verdicts] == [Verdict.STORED] * 21

        strangers = Daemons(kad_node)
        self.cleanup.callback(strangers.stop)
        strangers.start(1, "--network-kind", "open")
        *verdicts, refusal = await self.client.store_at(strangers.nodes[0].contact, *versions, permanent)
        assert [code for code, _ in verdicts] == [Verdict.STORED] * 16 + [Verdict.TOO_OFTEN] * 4
        assert refusal == (Verdict.REFUSED, Refusal.NOT_A_CLUSTER)

    async def test_each_invalid_record_gets_its_own_verdict(self):
        good = self.signed_record()
        forged = replace(good, value=b"other").on_wire()
        long_ago, ahead = self.now - DAY, self.now + 2 * records.MAX_CLOCK_AHEAD
        entries = [
            (good.on_wire(), (Verdict.STORED, 0)),
            (forged, Refusal.BAD_SIGNATURE),
            (self.signed_record(signer=Identity()).on_wire(), Refusal.BAD_SIGNATURE),
            (self.signed_record(network=Network(name="other")).on_wire(), Refusal.BAD_SIGNATURE),
            (self.signed_record(issued=long_ago, valid_until=self.now - 1).on_wire(), Refusal.EXPIRED),
            (self.signed_record(valid_until=self.now + NETWORK.max_ttl + 1).on_wire(), Refusal.BAD_TTL),
            (self.signed_record(tombstone=True, valid_until=self.now + DAY).on_wire(), Refusal.BAD_TTL),
            (self.signed_record(issued=ahead, valid_until=ahead + DAY).on_wire(), Refusal.FROM_THE_FUTURE),
            (self.provider(bytes(32), payload=bytes(records.MAX_PAYLOAD + 1)).on_wire(), Refusal.TOO_LARGE),
            (self.signed_record(salt=bytes(records.MAX_SALT + 1)).on_wire(), Refusal.MALFORMED),
            (Immutable(b"none left").on_wire(0), Refusal.EXPIRED),
            (Immutable(b"too long").on_wire(NETWORK.max_ttl + 1), Refusal.BAD_TTL),
            (wire.WireRecord(DAY, b"\x02\x00\x00value"), Refusal.UNKNOWN_VERSION),
            (wire.WireRecord(DAY, b"\x01\x04\x00value"), Refusal.UNKNOWN_KIND),
            (Typed(16, bytes(32), 0, self.now + DAY, b"key", b"value").on_wire(), Refusal.UNKNOWN_KIND),
            (self.pair(version=ahead * 10**6).on_wire(), Refusal.FROM_THE_FUTURE),
            (self.pair(end=self.now + DAY + 1, valid_until=self.now + DAY).on_wire(), Refusal.BAD_TTL),
            (self.pair(name=bytes(records.MAX_KEY + 1)).on_wire(), Refusal.MALFORMED),
            (wire.WireRecord(DAY, b"\x01\x00\x04value"), Refusal.UNKNOWN_KIND),
            (wire.WireRecord(DAY, b"\x01\x00"), Refusal.MALFORMED),
        ]
        verdicts = await self.client.store_at(self.node.contact, *(Entry(record) for record, _ in entries))
        for at, ((_, expected), verdict) in enumerate(zip(entries, verdicts, strict=True)):
            assert verdict == ((Verdict.REFUSED, expected) if isinstance(expected, Refusal) else expected), (
                f"entry {at}"
            )

    async def test_a_value_that_is_too_large_is_refused_and_the_largest_is_not(self):
        largest = Immutable(self.identity.id * (records.MAX_VALUE // 32))
        signed = self.signed_record(value=bytes(records.MAX_SIGNED_VALUE + 1))
        assert await self.store(signed) == (Verdict.REFUSED, Refusal.TOO_LARGE)
        # The largest immutable value fills a message.
        with pytest.raises(WasRejected, match=f"reason {Reason.MALFORMED.value}"):
            await self.store(Immutable(largest.value + b"!"))
        assert await self.store(largest) == (Verdict.STORED, 0)
        found, _ = await self.client.find_at(self.node.contact, FindValue(largest.key, RecordKind.IMMUTABLE))
        assert found == [largest]

    async def test_a_signature_by_a_small_order_key_is_refused(self):
        neutral = (1).to_bytes(32, "little")
        forged = replace(self.signed_record(), owner=neutral, signature=neutral + bytes(32))
        assert await self.store(forged) == (Verdict.REFUSED, Refusal.BAD_SIGNATURE)

    async def test_an_expiring_value_is_listed_with_the_expiring_bit_and_fetched_without_it(self):
        record = Immutable(b"expiring" + self.identity.id)
        assert await self.store(record, remaining=3600) == (Verdict.STORED, 0)
        connection = await Peer.open(self.node.socket, self.identity, NETWORK)
        self.cleanup.push_async_callback(connection.end)
        segment = records.segment_of(record, 64)
        compared = await connection.request(wire.Compare([(segment, records.fingerprint([record], DAY))]))
        assert compared == wire.Compared([wire.Listed([records.listed_mark(record, 3600)])])
        fetched = await connection.request(wire.Fetch(segment, [records.listed_mark(record, DAY)]))
        assert [records.verify(found, NETWORK, self.now) for found in fetched.records] == [record]

    async def test_stored_records_are_compared_and_fetched(self):
        record = Immutable(self.identity.id)
        assert await self.store(record) == (Verdict.STORED, 0)
        connection = await Peer.open(self.node.socket, self.identity, NETWORK)
        self.cleanup.push_async_callback(connection.end)
        mark = records.listed_mark(record, DAY)
        segment = records.segment_of(record, 64)
        nothing, it = wire.Fingerprint(), records.fingerprint([record], DAY)
        for fingerprint, difference in ((nothing, wire.Listed([mark])), (it, wire.Same())):
            compared = await connection.request(wire.Compare([(segment, fingerprint)]))
            assert compared == wire.Compared([difference])
        fetch = wire.Fetch(segment, sorted([mark, bytes(wire.MARK)]))
        fetched = await connection.request(fetch)
        assert [records.verify(found, NETWORK, self.now) for found in fetched.records] == [record]
        whole = await connection.request(wire.Compare([(wire.Segment(0, 0), nothing)]))
        match whole.differences:
            case [wire.Listed(marks)]:
                assert mark in marks
            case [wire.InParts(parts)]:
                assert parts[record.key[0] >> 4].count > 0
            case other:
                pytest.fail(f"{other} where something is held")
        twice = await connection.request(wire.Compare([(segment, nothing), (segment, nothing)]))
        assert twice == wire.Rejected(Reason.MALFORMED)

    async def test_an_immutable_value_keeps_its_longest_ttl(self):
        value = Immutable(b"of " + self.identity.id)
        assert await self.store(value, remaining=1000) == (Verdict.STORED, 0)
        assert await self.store(value, remaining=500) == (Verdict.UNCHANGED, 0)
        assert await self.store(value, remaining=2000) == (Verdict.STORED, 0)
        values = (await self.client.find_at(self.node.contact, FindValue(value.key, RecordKind.IMMUTABLE)))[1]
        assert 1000 < values.found[0].remaining <= 2000

    async def test_versions_and_compare_and_swap(self):
        first, second = self.signed_record(version=5), self.signed_record(version=6)
        assert await self.store(first, expected=4) == (Verdict.STORED, 0), "a new holder catches up"
        assert await self.store(first) == (Verdict.UNCHANGED, 0)
        assert await self.store(second, expected=0) == (Verdict.CONFLICT, 5)
        assert await self.store(second, expected=5) == (Verdict.STORED, 0)
        assert await self.store(first) == (Verdict.STALE, 6)
        rival = self.signed_record(version=6, value=b"z greater value")
        assert await self.store(rival) == (Verdict.STORED, 0)
        assert await self.store(self.signed_record(version=6, tombstone=True)) == (Verdict.STORED, 0)
        assert await self.store(rival) == (Verdict.STALE, 6)

    async def test_compare_and_swap_of_a_provider_uses_its_version(self):
        record = self.provider(self.identity.id)
        assert await self.store(record, expected=0) == (Verdict.STORED, 0)
        later = self.provider(self.identity.id, version=2)
        assert await self.store(later, expected=0) == (Verdict.CONFLICT, 1)
        assert await self.store(later, expected=1) == (Verdict.STORED, 0)

    async def test_find_value_supports_digests_and_a_minimum_version(self):
        record = self.signed_record(version=300)
        await self.store(record)
        question = FindValue(record.key, RecordKind.SIGNED, Want.DIGEST, min_version=300)
        found, _ = await self.client.find_at(self.node.contact, question)
        assert found == [Digest(300, records.record_digest(record))]
        found, values = await self.client.find_at(self.node.contact, replace(question, min_version=301))
        assert found == []
        assert values.contacts

    async def test_providers_come_in_pages_in_the_order_of_their_ids(self):
        key = Identity().id
        signers = [Identity() for _ in range(wire.MAX_RECORDS + 6)]
        entries = [Entry(self.provider(key, signer).on_wire()) for signer in signers]
        verdicts = await self.client.store_at(self.node.contact, *entries[: wire.MAX_RECORDS])
        verdicts += await self.client.store_at(self.node.contact, *entries[wire.MAX_RECORDS :])
        assert acknowledged(verdicts) == len(entries)
        right = sorted(signer.id for signer in signers)

        async def page(after: bytes | None, until: bytes | None = None) -> tuple[list[bytes], bytes | None]:
            question = FindValue(key, RecordKind.PROVIDER, after=after, until=until)
            found, values = await self.client.find_at(self.node.contact, question)
            return [records.node_id(record.provider) for record in found], values.next

        for start in (None, right[10], right[-1], bytes(32), secrets.token_bytes(32)):
            behind = [provider for provider in right if start is None or provider > start]
            round_trip = behind + right[: len(right) - len(behind)]
            first, after = await page(start)
            assert (first, after) == (round_trip[: wire.MAX_RECORDS], first[-1])
            # The page continues past the start, which shows the requester that the list has wrapped around.
            second, after = await page(after)
            assert second[:6] == round_trip[wire.MAX_RECORDS :]
            assert after is not None
            assert await page(first[-1], until=start or b"\xff" * 32) == (round_trip[wire.MAX_RECORDS :], None)
        assert set(await self.client.providers(key)) == set(right)


class TestSpace:
    """Networks of their own, because their nodes are full, store nothing, or stop."""

    @pytest.fixture
    async def start(self, kad_node: str):
        async with Client(Identity(), NETWORK) as self.client:
            self.daemons = Daemons(kad_node)

            async def start(*groups: tuple) -> list[wire.Contact]:
                """Starts each group: a number of daemons, and their options."""
                for group in groups:
                    self.daemons.start(*group)
                await asyncio.wait_for(wait_for_full_routing_tables(self.daemons), SETTLE_SECONDS)
                return [await self.client.join(node.socket) for node in self.daemons.nodes]

            try:
                yield start
            finally:
                self.daemons.stop()

    async def wait_for_voters(self, contact, nodes):
        async with asyncio.timeout(SETTLE_SECONDS):
            while True:
                roster = await self.client.roster_at(contact)
                if roster and not roster.incoming and {voter.id for voter in roster.voters} == {n.id for n in nodes}:
                    return roster
                await asyncio.sleep(0.1)

    async def test_a_killed_node_is_a_voter_until_it_is_forgotten(self, start):
        first, second, third = await start((3, "--max-storage", "50MB", "--network-kind", "cluster"))
        before = await self.wait_for_voters(first, [first, second, third])
        assert 40_000_000 < (await self.client.space_at(first)).free <= 50_000_000
        self.daemons.nodes[2].process.kill()
        await asyncio.to_thread(self.daemons.nodes[2].process.wait, SETTLE_SECONDS)
        assert (await self.client.space_at(first)).storing_nodes == 3

        for node in first, second:
            await self.client.forget_at(node, third.id)
        after = await self.wait_for_voters(second, [first, second])
        assert after.deployment == before.deployment
        assert after.version > before.version

    async def test_an_open_network_counts_no_storing_nodes(self, start):
        first, second = await start((2, "--network-kind", "open"))
        assert (await self.client.space_at(first)).storing_nodes == 1
        with pytest.raises(WasRejected) as rejected:
            await self.client.forget_at(first, second.id)
        assert rejected.value.reason == Reason.UNSUPPORTED

    async def test_the_next_nodes_replace_those_that_refuse(self, start):
        *storing, routing = await start((5,), (1, "--no-store"))
        with pytest.raises(WasRejected) as rejected:
            await self.client.space_at(routing)
        assert rejected.value.reason == Reason.STORES_NOTHING
        chunks = (Immutable(secrets.token_bytes(32), Content.CHUNK) for _ in range(10_000))
        chunk = next(chunk for chunk in chunks if chunk.key[0] == routing.id[0])
        verdicts = await self.client.put(chunk)
        assert sorted(code for code, _ in verdicts) == [Verdict.STORED] * 5 + [Verdict.STORES_NOTHING]
        for node in storing:
            assert (await self.client.find_at(node, FindValue(chunk.key, RecordKind.IMMUTABLE)))[0] == [chunk]


class TestBothWays(AgainstDaemons):
    """The CLI reads records that Python stores, and vice versa, through the whole network."""

    async def fetched(self, *arguments: str) -> tuple[dict, bytes]:
        path = self.daemons.directory / f"fetched-{self.identity.id.hex()}"
        answer = await self.daemons.ask(*arguments, "--output", str(path))
        return answer, path.read_bytes()

    async def test_the_command_reads_an_immutable_value_from_python(self):
        value = Immutable(b"from Python to " + self.identity.id)
        assert acknowledged(await self.client.put(value)) == NODES
        assert (await self.fetched("file", "get", value.key.hex()))[1] == value.value

    async def test_python_reads_an_immutable_value_from_the_command(self):
        value = b"from the command to " + self.identity.id
        key = (await self.daemons.ask("file", "put", "-", stdin=value))["key"]
        assert key == Immutable(value).key.hex()
        assert await self.client.get_immutable(bytes.fromhex(key)) == Immutable(value)

    async def test_the_command_reads_a_file_from_python(self):
        data = self.identity.id * 20_000
        parts = files.split(data, NETWORK)
        for part in parts:
            assert acknowledged(await self.client.put(part)) == NODES
        assert (await self.fetched("file", "get", parts[-1].key.hex()))[1] == data

    async def test_python_reads_a_file_from_the_command(self):
        data = self.identity.id * 10_000
        plain = ("--replication-factor", "2", "--parity", "none")
        for options in ((), plain):
            key = bytes.fromhex((await self.daemons.ask("file", "put", "-", *options, stdin=data))["key"])
            assert await self.client.get_file(key) == data
            assert (key == files.split(data, NETWORK)[-1].key) == (options == plain)

    async def test_the_command_reads_a_named_directory_from_python(self):
        archive = io.BytesIO()
        with zipfile.ZipFile(archive, "w") as directory:
            directory.writestr("a/b", self.identity.id)
        file = Immutable(archive.getvalue())
        for record in (file, self.signed_record(salt=b"docs", value=f"kad:{file.key.hex()}".encode())):
            assert acknowledged(await self.client.put(record)) == NODES
        assert (await self.fetched("file", "get", f"docs@{self.identity.id.hex()}/a/b"))[1] == self.identity.id

    async def test_the_cli_reads_a_signed_record_from_python(self):
        for version, value in ((1, b"old"), (2, b"new")):
            verdicts = await self.client.put(
                self.signed_record(version=version, salt=b"blog", value=value), expected=version - 1
            )
            assert acknowledged(verdicts) == NODES
        question = ("record", "get", f"blog@{self.identity.id.hex()}")
        answer = await self.daemons.ask(*question)
        assert (answer["version"], answer["value"]) == (2, "new")
        await self.client.put(self.signed_record(version=3, salt=b"blog", tombstone=True))
        assert (await self.daemons.ask(*question, status=1))["code"] == "deleted"

    async def test_python_reads_a_signed_record_from_the_cli(self):
        key_file = str(self.daemons.directory / f"{self.identity.id.hex()}.key")
        owner = bytes.fromhex((await self.daemons.command("admin", "key", "new", "--out", key_file))["public_key"])
        arguments = ("blog", "--sign-with", key_file)
        for value in (b"old", b"new"):
            answer = await self.daemons.ask("record", "put", "--wait-for-all", *arguments, "-", stdin=value)
            assert self.now <= answer["version"] / 10**6 <= time.time()
        found = await self.client.get_mutable(owner, b"blog")
        assert (found.version, found.value, found.tombstone) == (answer["version"], b"new", False)
        answer = await self.daemons.ask("record", "rm", *arguments)
        found = await self.client.get_mutable(owner, b"blog")
        assert (found.version, found.value, found.tombstone) == (answer["version"], b"", True)

    async def test_a_pair_from_python_with_the_greatest_version_is_overwritten_by_the_command(self):
        pair = self.pair(version=(self.now + records.MAX_CLOCK_AHEAD + 1) * 10**6 - 1)
        key = pair.name.decode()
        assert acknowledged(await self.client.put(pair)) == NODES
        answer = await self.daemons.ask("get", key)
        assert (answer["value"], answer["writer"]) == ("value", self.identity.id.hex())
        written = await self.daemons.ask("put", key, "honest", "--wait-for-all")
        found = await self.client.get_pair(pair.name)
        assert (found.value, records.node_id(found.writer).hex()) == (b"honest", written["writer"])
        await self.daemons.ask("rm", key)
        assert (await self.client.get_pair(pair.name)).tombstone

    async def test_a_blind_write_of_a_pair_learns_of_a_later_version_and_of_a_later_expiry(self):
        expiry = self.pair().valid_until + 60
        held = self.pair(version=10, valid_until=expiry)
        assert acknowledged(await self.client.put(held, expected=9)) == NODES

        same_version = self.pair(name=held.name, version=10, value=b"other", valid_until=expiry)
        assert await self.client.put(same_version, expected=9) == [(Verdict.CONFLICT, 10)] * NODES
        shorter = self.pair(name=held.name, version=20)
        assert await self.client.put(shorter, expected=19) == [(Verdict.OUTLIVED, expiry)] * NODES
        successor = self.pair(name=held.name, version=21, valid_until=expiry)
        assert acknowledged(await self.client.put(successor, expected=20)) == NODES

    async def test_a_peer_record_is_kept_under_the_id_of_its_owner(self):
        peer_record = self.signed_record(salt=b"", value=b"card")
        assert peer_record.key == self.identity.id
        assert acknowledged(await self.client.put(peer_record)) == NODES
        assert await self.client.get_mutable(self.identity.public_key, b"") == peer_record
        for node in await self.client.closest(peer_record.key):
            assert await self.client.peer_record_at(node, peer_record.key) == peer_record
            assert await self.client.peer_record_at(node, Identity().id) is None

    async def test_the_command_lists_a_provider_from_python(self):
        key = Identity().id
        assert acknowledged(await self.client.put(self.provider(key))) == NODES
        (listed,) = (await self.daemons.ask("providers", key.hex()))["providers"]
        assert (listed["id"], listed["value"]) == (self.identity.id.hex(), "here")
        await self.client.put(self.provider(key, version=2, tombstone=True))
        await self.daemons.ask("providers", key.hex(), status=1)
        assert await self.client.providers(key) == {}

    async def test_python_lists_a_provider_from_the_command(self):
        key = Identity().id
        key_file = str(self.daemons.directory / f"{self.identity.id.hex()}.key")
        node = bytes.fromhex((await self.daemons.command("admin", "key", "new", "--out", key_file))["id"])
        await self.daemons.ask("provide", "--wait-for-all", key.hex(), "--sign-with", key_file, "--payload", "there")
        found = await self.client.providers(key)
        assert {id: record.payload for id, record in found.items()} == {node: b"there"}
        await self.daemons.ask("provide", "--wait-for-all", key.hex(), "--sign-with", key_file, "--withdraw")
        assert await self.client.providers(key) == {}

    async def test_a_missing_record_is_not_found(self):
        key = Identity().id
        assert await self.client.get_immutable(key) is None
        assert await self.client.get_mutable(self.identity.public_key, b"none") is None
        await self.daemons.ask("file", "get", key.hex(), "--output", str(self.daemons.directory / "none"), status=1)


class TestWatches(AgainstDaemons):
    async def test_a_waiting_request_is_answered_with_the_next_version_of_its_key_only(self):
        record, holder = self.signed_record(), self.node.contact
        first = await self.client.watch_at(holder, None, RecordKind.SIGNED, record.key)
        waiting = asyncio.create_task(self.client.watch_at(holder, first.cursor, RecordKind.SIGNED, record.key))
        for stored in (self.signed_record(salt=b"other"), self.provider(record.key), record):
            await self.client.store_at(holder, Entry(stored.on_wire()))
        changes = await waiting
        assert (first.records, changes.records) == ([], [record.on_wire().bytes])
        assert changes.cursor != first.cursor
