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
                overwrites or deletes it: trusted nodes keep it for good; in an open network the node republishes it.
            republish: Republishes it despite `ttl`, which then is the time for which it outlasts the node.
            quorum: The nodes that must acknowledge; by default a majority of the replica set.
            wait_for_all: Waits for the whole replica set. By default the write finishes in the background.

        Raises:
            Unavailable: If too few nodes have answered; see `may_spread`.
        """
        body = value.encode() if isinstance(value, str) else value
        query = dict(ttl=ttl, republish=republish, quorum=quorum, wait_for_all=wait_for_all)
        return parse(Written, await self._client.json("PUT", f"/v1/kv/{segment(key)}", query, body))

    async def get(self, key: str | bytes, *, quorum: int | None = None, allow_stale: bool = False) -> Record:
        """Reads the value of a key, with its `writer`.

        Args:
            quorum: The nodes that must answer; by default enough to overlap with a write.
            allow_stale: If fewer nodes answer, returns what they have, with `confirmed` False. It may be outdated.

        Raises:
            NotFound: Also after a deletion or an expiry.
            QuorumNotMet: If too few nodes have answered; `stale` has what they have.
        """
        query = dict(quorum=quorum, allow_stale=allow_stale)
        async with self._client.call("GET", f"/v1/kv/{segment(key)}", query) as exchange:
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
        self, keys: Iterable[str | bytes], *, quorum: int | None = None, allow_stale: bool = False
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

        query = dict(quorum=quorum, allow_stale=allow_stale)
        batches = Batches(self._client, "/v1/batch/kv/get", query, is_write=False)
        await batches.send((key, encode(key)) for key in distinct)
        return batches.results(given, lambda outcome: parse(Record, outcome["record"]) if "record" in outcome else None)

    async def watch(
        self, key: str | bytes, *, after: int = 0, allow_stale: bool = False, on_status: OnStatus | None = None
    ) -> AsyncGenerator[Record, None]:
        """Yields the current value of a key and each change, deletion and expiry, as `watch_record` does."""
        route = f"/v1/watch/kv/{segment(key)}"
        query = dict(allow_stale=allow_stale)
        events = self._client.events("GET", route, query, headers={"Last-Event-ID": after}, on_status=on_status)
        async with aclosing(events):
            async for event in events:
                yield parse(Record, event)
