"""Signed records and providers."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from ._http import Client, segment
from ._types import Providers, Record, Ttl, Written, parse, read_record


def _condition(version: int | None) -> dict[str, str]:
    if version is None:
        return {}
    return {"If-Match": f'"{version}"'} if version else {"If-None-Match": "*"}


class Records:
    """The calls of `Node` for signed records and providers."""

    _client: Client

    async def put_record(
        self,
        name: str,
        value: bytes,
        *,
        if_version: int | None = None,
        ttl: Ttl | None = None,
        republish: bool = False,
        min_replicas: int | None = None,
    ) -> Written:
        """Signs and stores the next version of a record of this node, with up to 64 KiB.

        Args:
            if_version: The version that the record must have; 0 for a new record. A deleted record has the
                version of its deletion. The comparison is atomic among the clients of this node.
            ttl: Lets the record expire, in seconds or as a text such as "24h". By default the node republishes it.
            republish: Republishes it despite `ttl`, which then is the time for which it outlasts the node.
            min_replicas: The nodes that must acknowledge; by default a majority of the replica set.

        Raises:
            Conflict: If the record has another version than `if_version`.
            Unavailable: If too few nodes have answered, or 1 write/s per key is exceeded; see `may_spread`.
        """
        route, query = f"/v1/records/{segment(name)}", dict(ttl=ttl, republish=republish, min_replicas=min_replicas)
        return parse(Written, await self._client.json("PUT", route, query, value, _condition(if_version)))

    async def get_record(self, record: str) -> Record:
        """Reads a record by its key, by `NAME@OWNER`, or by `NAME` on its own node. Raises `NotFound` or `Deleted`."""
        async with self._client.call("GET", f"/v1/records/{segment(record)}") as exchange:
            return read_record(exchange.headers, exchange.version, await exchange.read())

    async def delete_record(self, name: str, *, if_version: int | None = None) -> Written:
        """Deletes a record of this node. Raises `Conflict` if it has another version than `if_version`."""
        route = f"/v1/records/{segment(name)}"
        return parse(Written, await self._client.json("DELETE", route, headers=_condition(if_version)))

    async def watch_record(self, record: str, *, after: int = 0) -> AsyncGenerator[Record, None]:
        """Yields the current version of a record or a name if it is above `after`, and then each change and expiry.

        The record need not exist yet. Versions that follow each other quickly may be skipped. A watch logs failures
        of the network and continues; it raises `NotRunning` when the node stops.
        """
        route = f"/v1/records/{segment(record)}/watch"
        async with aclosing(self._client.events("GET", route, headers={"Last-Event-ID": after})) as events:
            async for event in events:
                yield parse(Record, event)

    async def provide(
        self,
        topic: str,
        value: bytes = b"",
        *,
        ttl: Ttl | None = None,
        republish: bool = False,
        min_replicas: int | None = None,
    ) -> Written:
        """Announces this node under a key or any text, with up to 1 KiB. The options are those of `put_record`.

        By default the announcement of a text is republished until `withdraw`, and outlasts the node by up to
        10 minutes.
        """
        query = dict(ttl=ttl, republish=republish, min_replicas=min_replicas)
        return parse(Written, await self._client.json("PUT", f"/v1/providers/{segment(topic)}", query, value))

    async def withdraw(self, topic: str) -> Written:
        """Withdraws the announcement of this node."""
        return parse(Written, await self._client.json("DELETE", f"/v1/providers/{segment(topic)}"))

    async def providers(self, topic: str, *, limit: int = 100) -> Providers:
        """Lists the providers of a topic or a service; of more than `limit` (up to 1,000), a random choice."""
        return Providers(await self._client.json("GET", f"/v1/providers/{segment(topic)}", {"limit": limit}))

    async def watch_providers(self, topic: str, *, limit: int = 100) -> AsyncGenerator[Providers, None]:
        """Yields the list of `providers` now and after each change. Raises `NotRunning` when the node stops."""
        route = f"/v1/providers/{segment(topic)}/watch"
        async with aclosing(self._client.events("GET", route, {"limit": limit})) as events:
            async for event in events:
                yield Providers(event)
