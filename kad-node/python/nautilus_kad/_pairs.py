"""Key-value pairs."""

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import Protocol, runtime_checkable

from ._batches import Batches, encode, to_bytes
from ._errors import invalid
from ._http import Client, OnStatus, segment
from ._types import Record, Ttl, Written, parse, read_record


@runtime_checkable
class PairMapping(Protocol):
    """A mapping of keys to values. Unlike `Mapping[str | bytes, ...]`, this type accepts a `dict[str, str]`."""

    def items(self) -> Iterable[tuple[str | bytes, str | bytes]]: ...


class Pairs:
    """The calls of `Node` for key-value pairs. A key has 1 to 1,024 bytes; a text counts as its UTF-8."""

    _client: Client

    async def put(
        self,
        key: str | bytes,
        value: str | bytes,
        *,
        ttl: Ttl | None = None,
        republish: bool = False,
        quorum: int | None = None,
        wait_for_all: bool = False,
    ) -> Written:
        """Stores up to 64 KiB under a key. Any node may write any key, and the last write wins.

        Args:
            ttl: Lets the value expire, in seconds or as a text such as "24h". By default it stays until a node
                overwrites or deletes it: a cluster keeps it for good, and elsewhere the node republishes it.
            republish: Republishes it despite `ttl`, which then is the time for which it outlasts the node.
            quorum: The nodes that must acknowledge; by default a majority of the replica set.
            wait_for_all: Waits for the whole replica set. By default the write finishes in the background.

        Raises:
            Unavailable: If too few nodes have answered, or 1 write/s per key is exceeded; see `may_spread`.
        """
        body = value.encode() if isinstance(value, str) else value
        query = dict(ttl=ttl, republish=republish, quorum=quorum, wait_for_all=wait_for_all)
        return parse(Written, await self._client.json("PUT", f"/v1/kv/{segment(key)}", query, body))

    async def get(self, key: str | bytes, *, quorum: int | None = None) -> Record:
        """Reads the value of a key, with its `writer`. Raises `NotFound`, also after a deletion or an expiry.

        `confirmed` says whether `quorum` nodes have answered; by default enough to overlap with a write.
        """
        async with self._client.call("GET", f"/v1/kv/{segment(key)}", {"quorum": quorum}) as exchange:
            return read_record(exchange.headers, exchange.version, await exchange.read())

    async def delete(self, key: str | bytes, *, quorum: int | None = None, wait_for_all: bool = False) -> Written:
        """Deletes the value of a key, whichever node has written it. `previous` is None if there was no value."""
        query = dict(quorum=quorum, wait_for_all=wait_for_all)
        return parse(Written, await self._client.json("DELETE", f"/v1/kv/{segment(key)}", query))

    async def put_many(
        self,
        pairs: PairMapping | Iterable[tuple[str | bytes, str | bytes]],
        *,
        ttl: Ttl | None = None,
        republish: bool = False,
        quorum: int | None = None,
        wait_for_all: bool = False,
    ) -> dict[str | bytes, Written]:
        """Stores any number of pairs with the options of `put`, and returns the result of each key.

        The write is not atomic. If a key occurs several times, only its last value is written.

        Raises:
            PartialBatch: If a key has failed, once all keys were tried.
            KadError: If all requests have failed as a whole, for example with a wrong token.
        """
        given = list(pairs.items() if isinstance(pairs, PairMapping) else pairs)
        if any(isinstance(item, (str, bytes, PairMapping)) for item in given):
            detail = "put_many got a string or a mapping in place of a pair"
            raise invalid(detail, "give one mapping, or (key, value) tuples")
        latest = {to_bytes(key): value for key, value in given}

        query = dict(ttl=ttl, republish=republish, quorum=quorum, wait_for_all=wait_for_all)
        batches = Batches(self._client, "/v1/batch/kv/put", query, is_write=True)
        await batches.send((key, [encode(key), encode(value)]) for key, value in latest.items())
        return batches.results((key for key, _ in given), lambda outcome: parse(Written, outcome["written"]))

    async def get_many(
        self, keys: Iterable[str | bytes], *, quorum: int | None = None
    ) -> dict[str | bytes, Record | None]:
        """Reads any number of keys as `get` does, and returns the record of each key; None if it has no value.

        Raises:
            PartialBatch: If a key has failed, once all keys were tried.
            KadError: If all requests have failed as a whole, for example with a wrong token.
        """
        if isinstance(keys, str | bytes):
            raise invalid("get_many takes a collection of keys", "use get for one key")
        given = list(keys)
        distinct = dict.fromkeys(map(to_bytes, given))

        batches = Batches(self._client, "/v1/batch/kv/get", {"quorum": quorum}, is_write=False)
        await batches.send((key, encode(key)) for key in distinct)
        return batches.results(given, lambda outcome: parse(Record, outcome["record"]) if "record" in outcome else None)

    async def watch(
        self, key: str | bytes, *, after: int = 0, on_status: OnStatus | None = None
    ) -> AsyncGenerator[Record, None]:
        """Yields the current value of a key and each change, deletion and expiry, as `watch_record` does."""
        route = f"/v1/watch/kv/{segment(key)}"
        events = self._client.events("GET", route, headers={"Last-Event-ID": after}, on_status=on_status)
        async with aclosing(events):
            async for event in events:
                yield parse(Record, event)
