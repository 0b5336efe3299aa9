"""Horizons, markers, conditions and instances between the Python client and real nodes."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace

import pytest

from daemons import Daemons
from nkad import records, wire
from nkad.lookup import Client, acknowledged
from nkad.records import Identity, Network, Provider, Refusal, SignedRecord
from nkad.transport import Connection
from nkad.wire import Entry, FindValue, RecordKind, Verdict
from test_against_daemon import SETTLE_SECONDS, wait_for_full_routing_tables

NODES = 3
NETWORK = Network()
HOUR = 3600
DAY = 86400
YEAR = 365 * DAY
# The most seconds that pass between a write and the read that checks its expiry.
DELAY = 60


@pytest.fixture(scope="class")
def daemons(kad_node: str, request: pytest.FixtureRequest) -> Iterator[Daemons]:
    daemons = Daemons(kad_node)
    try:
        daemons.start(NODES, "--network-kind", request.cls.NETWORK_KIND)
        asyncio.run(asyncio.wait_for(wait_for_full_routing_tables(daemons), SETTLE_SECONDS))
        yield daemons
    finally:
        daemons.stop()


class InNetwork:
    """Gives each test an owner, and a client of another identity that has joined through the first node."""

    @pytest.fixture(autouse=True)
    async def joined(self, daemons: Daemons) -> AsyncIterator[None]:
        self.daemons = daemons
        self.holder = daemons.nodes[0].contact
        self.owner = Identity()
        self.now = int(time.time())
        async with Client(Identity(), NETWORK) as self.client:
            await self.client.join(daemons.nodes[0].socket)
            yield

    def version(self, version: int, **changes: object) -> SignedRecord:
        record = SignedRecord(self.owner.public_key, version, self.now, self.now + DAY, b"profile", b"value")
        return replace(record, **changes).signed(self.owner, NETWORK)

    def lasting(self, version: int, **changes: object) -> SignedRecord:
        return self.version(version, **dict(valid_until=self.now + YEAR, has_horizon=True) | changes)

    def announcement(self, instance: bytes, version: int = 1, **changes: object) -> Provider:
        end = self.now + NETWORK.max_ttl
        record = Provider(self.owner.public_key, version, self.now, end, self.owner.id, b"here", instance=instance)
        return replace(record, **changes).signed(self.owner, NETWORK)

    async def store(self, record: SignedRecord | Provider, remaining: int = 0) -> tuple[int, int]:
        (verdict,) = await self.client.store_at(self.holder, Entry(record.on_wire(remaining)))
        return verdict

    async def remaining(self, record: SignedRecord) -> int:
        """The `remaining` with which the first node serves a record. It must hold exactly that record."""
        found, values = await self.client.find_at(self.holder, FindValue(record.key, RecordKind.SIGNED))
        assert found == [record]
        return values.found[0].remaining

    async def assert_kept_for(self, record: SignedRecord, seconds: int) -> None:
        assert seconds - DELAY <= await self.remaining(record) <= seconds

    async def get_with_cli(self, status: int = 0) -> dict:
        return await self.daemons.ask("record", "get", f"profile@{self.owner.id.hex()}", status=status)

    async def new_key_file(self) -> tuple[str, bytes]:
        """The path of a new key file of the CLI, and its public key."""
        path = str(self.daemons.directory / f"{self.owner.id.hex()}.key")
        created = await self.daemons.command("admin", "key", "new", "--out", path)
        return path, bytes.fromhex(created["public_key"])


class TestOpenNetwork(InNetwork):
    NETWORK_KIND = "open"

    @pytest.mark.parametrize("remaining", [0, 30 * DAY, records.NEVER])
    async def test_a_horizon_is_stored_for_at_most_the_maximum_ttl(self, remaining: int) -> None:
        record = self.lasting(1)
        assert acknowledged(await self.client.put(record, remaining)) == NODES
        await self.assert_kept_for(record, NETWORK.max_ttl)
        assert (await self.get_with_cli())["value"] == "value"

    async def test_any_node_extends_a_horizon_and_no_node_shortens_it(self) -> None:
        record = self.lasting(1, issued=self.now - YEAR)
        assert await self.store(record, HOUR) == (Verdict.STORED, 0)
        await self.assert_kept_for(record, HOUR)

        for remaining in (DAY, 1):
            assert await self.store(record, remaining) == (Verdict.UNCHANGED, 0)
            await self.assert_kept_for(record, DAY)

    async def test_invalid_horizons_are_refused(self) -> None:
        for record in (
            self.lasting(1, valid_until=self.now + records.MAX_HORIZON + 1),
            self.lasting(1, issued=records.NEVER, valid_until=records.NEVER),
            self.lasting(1, valid_until=self.now + DAY, tombstone=True, value=b""),
        ):
            assert await self.store(record) == (Verdict.REFUSED, Refusal.BAD_TTL)

    async def test_a_tombstone_with_a_horizon_keeps_the_deleted_version_out(self) -> None:
        tombstone = self.lasting(2, tombstone=True, value=b"")
        assert acknowledged(await self.client.put(tombstone, HOUR)) == NODES
        assert await self.client.put(self.lasting(1), DAY) == [(Verdict.STALE, 2)] * NODES
        await self.assert_kept_for(tombstone, DAY)
        assert (await self.get_with_cli(status=1))["code"] == "deleted"

    async def test_a_marker_hides_a_replayed_older_version(self) -> None:
        old = self.lasting(1, issued=self.now - 2 * DAY)
        ended = self.version(2, issued=self.now - DAY, valid_until=self.now - HOUR)
        assert await self.store(ended) == (Verdict.REFUSED, Refusal.EXPIRED)
        assert acknowledged(await self.client.put(ended, HOUR)) == NODES

        assert await self.client.put(old, DAY) == [(Verdict.STALE, 2)] * NODES
        await self.assert_kept_for(ended, DAY)
        found = await self.client.get_mutable(self.owner.public_key, b"profile")
        assert found == ended and not found.is_live(self.now)
        assert (await self.get_with_cli(status=1))["code"] == "not_found"

    async def test_a_successor_with_a_short_ttl_is_kept_in_place_of_a_horizon(self) -> None:
        assert await self.store(self.lasting(1), HOUR) == (Verdict.STORED, 0)
        successor = self.version(2)
        assert await self.store(successor) == (Verdict.STORED, 0)
        await self.assert_kept_for(successor, NETWORK.max_ttl)

    async def test_a_condition_cannot_be_stripped(self) -> None:
        rival = self.version(2)
        assert await self.store(rival) == (Verdict.STORED, 0)

        swap = self.version(3, condition=1)
        assert await self.store(swap) == (Verdict.CONFLICT, 2), "without `expected`"
        assert await self.client.store_at(self.holder, Entry(swap.on_wire(), expected=2)) == [(Verdict.CONFLICT, 2)]
        for condition in (None, 2):
            assert await self.store(replace(swap, condition=condition)) == (Verdict.REFUSED, Refusal.BAD_SIGNATURE)

        assert await self.store(self.version(3, condition=2)) == (Verdict.STORED, 0)
        assert await self.store(rival) == (Verdict.STALE, 3)

    async def test_a_creation_follows_a_marker(self) -> None:
        ended = self.version(1, issued=self.now - DAY, valid_until=self.now - HOUR)
        assert await self.store(ended, HOUR) == (Verdict.STORED, 0)
        assert await self.store(self.version(2, condition=0)) == (Verdict.STORED, 0)
        assert await self.store(self.version(3, condition=0)) == (Verdict.CONFLICT, 2)

    async def test_readers_overrule_a_swap_that_only_one_holder_has(self) -> None:
        rival = self.version(2, value=b"rival")
        assert await self.store(self.version(3, condition=1)) == (Verdict.STORED, 0)
        verdicts = await self.client.put(rival)
        assert sorted(verdicts) == [(Verdict.STORED, 0)] * (NODES - 1) + [(Verdict.CONFLICT, 3)]

        assert await self.client.get_mutable(self.owner.public_key, b"profile") == rival
        assert (await self.get_with_cli())["value"] == "rival"

    async def test_python_reads_the_condition_that_the_cli_signs(self) -> None:
        key_file, owner = await self.new_key_file()
        expected = 0
        for value in ("first", "second"):
            options = ("--sign-with", key_file, "--expected", str(expected), "--wait-for-all")
            written = await self.daemons.ask("record", "put", "profile", value, *options)
            found = await self.client.get_mutable(owner, b"profile")
            assert (found.version, found.value, found.condition) == (written["version"], value.encode(), expected)
            expected = found.version

    async def test_the_cli_deletes_a_horizon_with_a_tombstone_that_has_this_horizon(self) -> None:
        key_file, owner = await self.new_key_file()
        options = ("--sign-with", key_file, "--wait-for-all")
        await self.daemons.ask("record", "put", "profile", "value", "--horizon", "365d", *options)
        written = await self.client.get_mutable(owner, b"profile")
        assert (written.has_horizon, written.valid_until - written.issued) == (True, YEAR)
        await self.assert_kept_for(written, NETWORK.max_ttl)

        await self.daemons.ask("record", "rm", "profile", *options)
        deleted = await self.client.get_mutable(owner, b"profile")
        assert (deleted.tombstone, deleted.has_horizon, deleted.valid_until) == (True, True, written.valid_until)

    async def test_a_rust_keeper_extends_a_record_that_python_has_signed(self) -> None:
        record = self.lasting(1)
        assert acknowledged(await self.client.put(record, HOUR)) == NODES

        data = str(self.daemons.directory / self.owner.id.hex())
        self.daemons.start(1, "--network-kind", "open", "--data", data)
        try:
            await self.daemons.command("status", "--data", data, "--wait")
            await self.daemons.command("record", "keep", f"profile@{self.owner.id.hex()}", "--data", data)
            # The command returns at a quorum, which need not include the first node.
            async with asyncio.timeout(DELAY):
                while await self.remaining(record) <= HOUR:
                    await asyncio.sleep(0.1)
            await self.assert_kept_for(record, NETWORK.max_ttl)
        finally:
            self.daemons.nodes.pop().end()

    async def test_python_reads_the_instances_that_the_cli_announces(self) -> None:
        key_file, provider = await self.new_key_file()
        key = self.owner.id
        provide = ("provide", key.hex(), "--sign-with", key_file, "--wait-for-all", "--instance")
        for instance in ("eu", "us"):
            await self.daemons.ask(*provide, instance)
        await self.daemons.ask(*provide, "eu", "--withdraw")

        found = await self.client.providers(key)
        assert {subkey: record.instance for subkey, record in found.items()} == {
            records.signed_key(provider, b"us"): b"us"
        }

    async def test_instances_are_announced_and_withdrawn_alone(self) -> None:
        key = self.owner.id
        announced = [self.announcement(instance, payload=instance + b"!") for instance in (b"", b"eu", b"us")]
        for record in announced:
            assert acknowledged(await self.client.put(record)) == NODES
        assert await self.client.providers(key) == {record.subkey: record for record in announced}

        withdrawal = self.announcement(b"eu", version=2, tombstone=True, payload=b"")
        assert acknowledged(await self.client.put(withdrawal)) == NODES
        listed = (await self.daemons.ask("providers", key.hex()))["providers"]
        assert sorted((one["id"], one["value"]) for one in listed) == [(key.hex(), "!"), (key.hex(), "us!")]
        assert await self.store(self.announcement(bytes(65))) == (Verdict.REFUSED, Refusal.MALFORMED)


class TestTrustedNetwork(InNetwork):
    NETWORK_KIND = "private"

    async def test_a_horizon_is_stored_until_it_ends(self) -> None:
        record = self.lasting(1)
        assert await self.store(record) == (Verdict.STORED, 0)
        assert await self.remaining(record) == 0

        successor = self.version(2)
        assert await self.store(successor) == (Verdict.STORED, 0)
        await self.assert_kept_for(successor, YEAR)

    async def test_the_successor_of_a_permanent_version_never_expires(self) -> None:
        assert await self.store(self.version(1, valid_until=records.NEVER)) == (Verdict.STORED, 0)
        successor = self.version(2)
        assert await self.store(successor) == (Verdict.STORED, 0)
        assert await self.remaining(successor) == records.NEVER

    async def announce_many(self, count: int) -> list[Provider]:
        """Stores as many instances at the first node, and returns them in the order of their subkeys."""
        announced = [self.announcement(str(number).encode()) for number in range(count)]
        for start in range(0, count, wire.MAX_RECORDS):
            entries = [Entry(record.on_wire()) for record in announced[start : start + wire.MAX_RECORDS]]
            assert acknowledged(await self.client.store_at(self.holder, *entries)) == len(entries)
        return sorted(announced, key=lambda record: record.subkey)

    async def test_a_cursor_reads_each_subkey_once(self) -> None:
        announced = await self.announce_many(150)
        read, cursor = await self.client.page(self.owner.id, RecordKind.PROVIDER)
        assert len(read) == wire.MAX_RECORDS
        while cursor is not None:
            page, cursor = await self.client.page(self.owner.id, RecordKind.PROVIDER, cursor)
            read += page
        assert read == announced

    async def test_the_records_of_one_key_are_compared_and_fetched_by_their_marks(self) -> None:
        announced = await self.announce_many(100)
        by_part = [[record for record in announced if records.mark(record)[0] >> 4 == part] for part in range(16)]
        connection = await Connection.open(self.holder.address[0], Identity(), NETWORK)
        try:
            whole_key = records.segment_of(announced[0], 64)
            compared = await connection.request(wire.Compare([(whole_key, wire.Fingerprint())]))
            assert compared.differences == [wire.InParts([records.fingerprint(part, DAY) for part in by_part])]

            part = max(by_part, key=len)
            segment = records.segment_of(part[0], 68)
            marks = sorted(records.listed_mark(record, DAY) for record in part)
            compared = await connection.request(wire.Compare([(segment, wire.Fingerprint())]))
            assert compared.differences == [wire.Listed(marks)]
            fetched = await connection.request(wire.Fetch(segment, marks))
            assert {records.verify(found, NETWORK, self.now) for found in fetched.records} == set(part)
        finally:
            await connection.end()
