"""A node in client mode: lookup, get and put (docs/reference/protocol.md, section 9).

Every response is validated against section 7 before use. After an invalid response, its sender counts as failed for
the rest of the lookup.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from . import files, holders, records, roster, wire
from .records import Identity, Immutable, Network, Pair, Provider, Record, SignedRecord, Typed, distance
from .transport import Busy, Connection, NoAnswer, StreamWasReset, Unreachable
from .wire import Contact, Digest, Entry, FindNode, FindValue, Ping, RecordKind, Stored, Verdict, Want

T = TypeVar("T")

ALPHA = 3
# A shortlist holds the k closest contacts, and this multiple of k as replacements for failed ones.
SPARE = 4
# No node may store a provider list as long as this number of pages.
MAX_PAGES = 64
FULL_PAGE_BYTES = 64 * 1024
IMMUTABLE_TTL = 86400
# A record is at one of the first 2 k nodes of its order.
REACH = 2
ACKNOWLEDGEMENTS = (Verdict.STORED, Verdict.UNCHANGED, Verdict.UNCHECKED)
# After these verdicts the node holds the record or a recent version of it, and no other node replaces it.
HELD = (*ACKNOWLEDGEMENTS, Verdict.STALE, Verdict.CONFLICT, Verdict.OUTLIVED, Verdict.TOO_OFTEN)


class BadAnswer(Exception):
    """An invalid response: it does not match the request, or has a record that fails verification."""


class WasRejected(Exception):
    """The node answered REJECTED."""

    def __init__(self, reason: int) -> None:
        super().__init__(f"reason {reason}")
        self.reason = reason


FAILURES = (Unreachable, NoAnswer, Busy, StreamWasReset, wire.Malformed, wire.Unsupported, BadAnswer, WasRejected)


class Client:
    """Sends requests to the network; use it in `async with`. In a cluster, `is_open` is false."""

    def __init__(self, identity: Identity, network: Network, is_open: bool = True) -> None:
        self.identity = identity
        self.network = network
        self.is_open = is_open
        self._known: dict[bytes, Contact] = {}
        self._pool: dict[bytes, Connection] = {}
        self._dialling: dict[bytes, asyncio.Lock] = {}

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_) -> None:
        await asyncio.gather(*(connection.end() for connection in self._pool.values()))
        self._pool.clear()

    # One node.

    async def join(self, socket: wire.Socket, expected_id: bytes | None = None) -> Contact:
        """Connects to a node by its address alone and PINGs it."""
        connection = await Connection.open(socket, self.identity, self.network, expected_id)
        await self._keep(connection)
        contact = Contact(connection.peer_id, (socket,))
        await self.ping(contact)
        self._known[contact.id] = contact
        return contact

    async def ping(self, contact: Contact) -> wire.Pong:
        return await self._ask(contact, Ping(), wire.Pong)

    async def find_node(self, contact: Contact, target: bytes) -> list[Contact]:
        return (await self._ask(contact, FindNode(target), wire.Nodes)).contacts

    async def peer_record_at(self, contact: Contact, node: bytes) -> SignedRecord | None:
        """The peer record of a node, if `contact` stores it."""
        nodes: wire.Nodes = await self._ask(contact, FindNode(node, wants_peer_record=True), wire.Nodes)
        if nodes.peer_record is None:
            return None
        question = FindValue(node, RecordKind.SIGNED)
        return self._check_found(wire.WireRecord(0, nodes.peer_record), question)

    async def space_at(self, contact: Contact) -> wire.FreeSpace:
        return await self._ask(contact, wire.Space(), wire.FreeSpace)

    async def forget_at(self, contact: Contact, node: bytes) -> wire.FreeSpace:
        """Notifies `contact` that a storing node is gone for good."""
        return await self._ask(contact, wire.Forget(node), wire.FreeSpace)

    async def roster_at(self, contact: Contact) -> roster.Roster | None:
        """The roster of the cluster of `contact`; None before the cluster is founded."""
        request = wire.RosterRequest(roster.status_request(self.identity.id, int(time.time())))
        return roster.roster_in((await self._ask(contact, request, wire.RosterAnswer)).message)

    async def watch_at(self, contact: Contact, cursor: int | None, kind: int, key: bytes) -> wire.Changes:
        """The records are not verified."""
        return await self._ask(contact, wire.Watch(cursor, [(kind, key[:8])]), wire.Changes)

    async def store_at(self, contact: Contact, *entries: Entry) -> list[tuple[int, int]]:
        stored: Stored = await self._ask(contact, wire.Store(list(entries)), Stored)
        if len(stored.verdicts) != len(entries):
            raise BadAnswer("not one verdict for each record")
        return stored.verdicts

    async def find_at(self, contact: Contact, question: FindValue) -> tuple[list[Record | Digest], wire.Values]:
        """Sends one FIND_VALUE, and validates the response."""
        values: wire.Values = await self._ask(contact, question, wire.Values)
        checked = [self._check_found(item, question) for item in values.found]
        found = [item for item in checked if item is not None]
        is_page = question.has_subkeys
        if len(checked) > 1 and not is_page:
            raise BadAnswer("more than one record in a slot")
        turns = [question.page_position(record.subkey) for record in found if isinstance(record, Provider | Typed)]
        if any(turn <= before for before, turn in zip(turns, turns[1:])):
            raise BadAnswer("subkeys out of their order")
        if values.next is not None:
            if not is_page or values.next == question.after:
                raise BadAnswer("a page that does not advance")
            if turns and question.page_position(values.next) < turns[-1]:
                raise BadAnswer("a page that leads back")
        return found, values

    def _check_found(self, item: wire.WireRecord | Digest, question: FindValue) -> Record | Digest | None:
        """Returns None for a record that counts as absent."""
        if isinstance(item, Digest) != (question.want == Want.DIGEST):
            raise BadAnswer("not the form that was wanted")
        if isinstance(item, Digest):
            return item
        try:
            record = records.verify(item, self.network, int(time.time()))
        except records.Refused as refused:
            depends_on_clock = refused.reason in (records.Refusal.EXPIRED, records.Refusal.FROM_THE_FUTURE)
            is_unknown = refused.reason in (records.Refusal.UNKNOWN_VERSION, records.Refusal.UNKNOWN_KIND)
            if depends_on_clock or is_unknown or question.has_subkeys:
                return None
            raise BadAnswer(f"a record that does not verify: {refused}") from refused
        if record.KIND != question.record_kind or record.key != question.key:
            raise BadAnswer("a record of another slot")
        if isinstance(record, SignedRecord | Pair) and record.version < question.min_version:
            raise BadAnswer("an older version than the one asked for")
        return record

    async def _ask(self, contact: Contact, request: wire.Request, expected: type[T]) -> T:
        answer = await self._exchange(contact, request)
        if isinstance(answer, wire.Rejected):
            if answer.reason == wire.Reason.BUSY:
                raise Busy
            raise WasRejected(answer.reason)
        if not isinstance(answer, expected):
            raise BadAnswer(f"{type(answer).__name__} is not a response to {type(request).__name__}")
        return answer

    async def _exchange(self, contact: Contact, request: wire.Request) -> wire.Answer:
        """Sends a request over a pooled connection, and dials again if that connection is dead."""
        pooled = self._pool.get(contact.id)
        if pooled is not None and pooled.is_open:
            try:
                return await pooled.request(request)
            except NoAnswer:
                if pooled.is_open:
                    raise
        return await (await self._connect(contact)).request(request)

    async def _connect(self, contact: Contact) -> Connection:
        async with self._dialling.setdefault(contact.id, asyncio.Lock()):
            pooled = self._pool.get(contact.id)
            if pooled is not None and pooled.is_open:
                return pooled
            failure = Unreachable("a contact without an address")
            for socket in contact.address:
                try:
                    connection = await Connection.open(socket, self.identity, self.network, contact.id)
                except Unreachable as error:
                    failure = error
                    continue
                await self._keep(connection)
                return connection
            raise failure

    async def _keep(self, connection: Connection) -> None:
        """Adds a connection to the pool, and closes an older one to the same peer."""
        older = self._pool.get(connection.peer_id)
        self._pool[connection.peer_id] = connection
        if older is not None:
            await older.end()

    # Many nodes.

    async def lookup(
        self, target: bytes, ask: Callable[[Contact], Awaitable[list[Contact]]], count: int, is_for_record: bool = True
    ) -> list[Contact]:
        """The first `count` nodes that responded, in the order of holders or else by distance. `ask` queries one node,
        and returns the contacts in its response."""
        shortlist = {contact.id: contact for contact in self._known.values()}
        asked: set[bytes] = set()
        failed: set[bytes] = set()

        def ranked() -> list[Contact]:
            alive = [contact for contact in shortlist.values() if contact.id not in failed]
            return holders.in_order(alive, target, self.is_open and is_for_record)

        def closest() -> list[Contact]:
            return ranked()[:count]

        async def ask_one(contact: Contact) -> list[Contact]:
            asked.add(contact.id)
            try:
                contacts = await ask(contact)
            except FAILURES:
                failed.add(contact.id)
                return []
            if contact.id in self._pool:
                shortlist[contact.id] = Contact(contact.id, (self._pool[contact.id].remote,))
            return contacts

        width = ALPHA
        while batch := [contact for contact in closest() if contact.id not in asked][:width]:
            closest_before = closest()[0].id
            for contacts in await asyncio.gather(*map(ask_one, batch)):
                for contact in contacts:
                    if contact.id != self.identity.id and contact.address:
                        shortlist.setdefault(contact.id, contact)
            for contact in [contact for contact in ranked() if contact.id not in asked][SPARE * self.network.k :]:
                del shortlist[contact.id]
            still_closest = closest()[:1]
            progress = bool(still_closest) and distance(still_closest[0].id, target) < distance(closest_before, target)
            width = ALPHA if progress else count
        found = closest()
        self._known.update((contact.id, contact) for contact in found)
        return found

    async def closest(self, target: bytes) -> list[Contact]:
        return await self.lookup(target, lambda contact: self.find_node(contact, target), self.network.k, False)

    async def _read(
        self, key: bytes, ask: Callable[[Contact], Awaitable[list[Contact]]], has_result: Callable[[], object]
    ) -> None:
        """Asks the first k holders of a key. If they have no record, they may have refused it: asks later ones."""
        await self.lookup(key, ask, self.network.k)
        if not has_result():
            await self.lookup(key, ask, REACH * self.network.k)

    async def get_immutable(self, key: bytes) -> Immutable | None:
        """The immutable record of a key. It is self-certifying, so the first one found suffices."""
        question = FindValue(key, RecordKind.IMMUTABLE)
        found = await self._gather_records(question, enough=1)
        return found[0] if found else None

    async def get_file(self, key: bytes) -> bytes:
        """The bytes of a file of any size. Raises files.BadFile where a part is missing or wrong."""
        return await files.read(key, self.get_immutable, self.network)

    async def get_mutable(self, owner: bytes, salt: bytes, min_version: int = 0) -> SignedRecord | None:
        """The version that prevails at the first holders; it may be a tombstone or a marker."""
        question = FindValue(records.signed_key(owner, salt), RecordKind.SIGNED, min_version=min_version)
        answers = await self._gather_answers(question)
        found = [record for answer in answers.values() for record in answer]
        newest = records.newest_signed(found)
        if newest is None or not self.is_open:
            return newest

        # A swap loses against a version that breaks its condition, if a majority of the holders has that version.
        rivals = [record for record in found if records.breaks_condition(record, newest)]
        for rival in sorted(rivals, key=lambda record: record.rank, reverse=True):
            votes = sum(other.version_rank == rival.version_rank for other in rivals)
            if 2 * votes > min(len(answers), self.network.k):
                return rival
        return newest

    async def get_pair(self, name: bytes) -> Pair | None:
        """The greatest version of a key-value pair; it may be a tombstone, or have ended."""
        found = await self._gather_records(FindValue(records.chosen_key(name), RecordKind.KEY_VALUE))
        return max(found, key=lambda record: record.rank, default=None)

    async def providers(self, key: bytes) -> dict[bytes, Provider]:
        """The providers of a key that are live, by their subkeys. Without an instance, that is the node id."""
        newest: dict[bytes, Provider] = {}
        # A random start avoids a bias towards the providers with the smallest ids.
        start = secrets.token_bytes(32)
        turn = FindValue(key, RecordKind.PROVIDER, after=start).page_position

        async def ask(contact: Contact) -> list[Contact]:
            contacts: list[Contact] = []
            after = start
            for _ in range(MAX_PAGES):
                found, values = await self.find_at(contact, FindValue(key, RecordKind.PROVIDER, after=after))
                contacts += values.contacts
                for record in found:
                    held = newest.get(record.subkey)
                    if held is None or record.rank > held.rank:
                        newest[record.subkey] = record
                # Stops once the pages have wrapped around.
                if values.next is None or values.next == start or (after != start and turn(values.next) <= turn(after)):
                    break
                after = values.next
            # Contacts may be left out when something was found.
            return contacts or await self.find_node(contact, key)

        await self._read(key, ask, lambda: newest)
        return {subkey: record for subkey, record in newest.items() if record.is_live(int(time.time()))}

    async def page(
        self, key: bytes, kind: int, cursor: bytes | None = None
    ) -> tuple[list[Provider | Typed], bytes | None]:
        """The live records after a cursor in the order of their subkeys, and the new cursor unless the list ends."""
        newest: dict[bytes, Provider | Typed] = {}
        # For each holder, the subkey after which it has more.
        ends: dict[bytes, bytes | None] = {}

        async def ask(contact: Contact) -> list[Contact]:
            after = cursor
            received: list[Provider | Typed] = []
            for _ in range(MAX_PAGES):
                found, values = await self.find_at(contact, FindValue(key, kind, after=after))
                received += [record for record in found if record.subkey > (after or b"")]
                has_more = values.next is not None and values.next > (after or b"")
                size = sum(len(record.encode()) for record in received)
                if not has_more or len(received) >= wire.MAX_RECORDS or size >= FULL_PAGE_BYTES:
                    break
                after = values.next
            else:
                raise BadAnswer("a holder that does not fill its page")

            if received or has_more:
                ends[contact.id] = values.next if has_more else None
            for record in received:
                newest[record.subkey] = max(record, newest.get(record.subkey, record), key=lambda one: one.rank)
            return values.contacts or await self.find_node(contact, key)

        await self._read(key, ask, lambda: newest)
        # The greatest subkey up to which a majority of the holders has sent everything.
        ascending = sorted(ends.values(), key=lambda end: (end is None, end or b""))
        end = ascending[(len(ascending) - 1) // 2] if ascending else None
        covered = [newest[subkey] for subkey in sorted(newest) if end is None or subkey <= end]
        return [record for record in covered if record.is_live(int(time.time()))], end

    async def _gather_records(self, question: FindValue, enough: int | None = None) -> list[Record]:
        answers = await self._gather_answers(question, enough)
        return [record for answer in answers.values() for record in answer]

    async def _gather_answers(self, question: FindValue, enough: int | None = None) -> dict[bytes, list[Record]]:
        """The records of each node that has answered, by its id."""
        answers: dict[bytes, list[Record]] = {}

        def count() -> int:
            return sum(map(len, answers.values()))

        async def ask(contact: Contact) -> list[Contact]:
            if enough is not None and count() >= enough:
                return []
            answers[contact.id], values = await self.find_at(contact, question)
            return values.contacts or await self.find_node(contact, question.key)

        await self._read(question.key, ask, count)
        return answers

    async def put(self, record: Record, ttl: int | None = None, expected: int | None = None) -> list[tuple[int, int]]:
        """Stores a record at the first nodes of its order that accept it. Returns the verdicts of all that answered.

        `ttl` is the TTL of the replicas: by default a day for an immutable value, and otherwise as the record says.
        """
        if ttl is None:
            ttl = IMMUTABLE_TTL if isinstance(record, Immutable) else 0
        on_wire = record.on_wire(ttl)
        nodes = await self.lookup(
            record.key, lambda contact: self.find_node(contact, record.key), REACH * self.network.k
        )

        async def store(contact: Contact) -> list[tuple[int, int]]:
            try:
                return await self.store_at(contact, Entry(on_wire, expected))
            except FAILURES:
                return []

        verdicts: list[tuple[int, int]] = []
        while nodes and (missing := holders.replicas(record, self.network) - sum(code in HELD for code, _ in verdicts)):
            batch, nodes = nodes[:missing], nodes[missing:]
            verdicts += [verdict for answer in await asyncio.gather(*map(store, batch)) for verdict in answer]
        return verdicts


def acknowledged(verdicts: list[tuple[int, int]]) -> int:
    """The number of verdicts that confirm that the record is stored."""
    return sum(code in ACKNOWLEDGEMENTS for code, _ in verdicts)
