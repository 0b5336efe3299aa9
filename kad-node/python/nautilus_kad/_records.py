"""Signed records and providers."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from ._http import Client, OnStatus, segment
from ._types import KeptRecord, Providers, Record, Ttl, Written, parse, read_record

# The largest page of the API.
PAGE = 1000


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
        value: bytes | str,
        *,
        if_version: int | None = None,
        ttl: Ttl | None = None,
        horizon: Ttl | None = None,
        republish: bool = False,
        quorum: int | None = None,
        wait_for_all: bool = False,
    ) -> Written:
        """Signs and stores the next version of a record of this node, with up to 64 KiB; a text as UTF-8.

        Args:
            if_version: The version that the record must have; 0 for a new record. A deleted record has the
                version of its deletion. The comparison is atomic among the clients of this node.
            ttl: Lets the record expire, in seconds or as a text such as "24h". By default trusted nodes keep it for
                good, and in an open network the node republishes it.
            horizon: In place of `ttl`, the time for which this version is valid, such as "90d"; at most "10y". Trusted
                nodes store it that long. In an open network this node keeps it, and any node can: see `keep_record`.
            republish: Republishes it despite `ttl`, which then is the time for which it outlasts the node.
            quorum: The nodes that must acknowledge; by default a majority of the replica set.
            wait_for_all: Waits for the whole replica set. By default the write finishes in the background.

        Raises:
            Conflict: If the record has another version than `if_version`.
            Unavailable: If too few nodes have answered; see `may_spread`.
        """
        route = f"/v1/records/{segment(name)}"
        query = dict(ttl=ttl, horizon=horizon, republish=republish, quorum=quorum, wait_for_all=wait_for_all)
        body = value.encode() if isinstance(value, str) else value
        return parse(Written, await self._client.json("PUT", route, query, body, _condition(if_version)))

    async def get_record(self, record: str, *, quorum: int | None = None, allow_stale: bool = False) -> Record:
        """Reads a record by its key, by `NAME@OWNER`, or by `NAME` on its own node. Raises `NotFound` or `Deleted`.

        The options are those of `get`.
        """
        query = dict(quorum=quorum, allow_stale=allow_stale)
        async with self._client.call("GET", f"/v1/records/{segment(record)}", query) as exchange:
            return read_record(exchange.headers, exchange.version, await exchange.read())

    async def delete_record(
        self, name: str, *, if_version: int | None = None, quorum: int | None = None, wait_for_all: bool = False
    ) -> Written:
        """Deletes a record of this node. Raises `Conflict` if it has another version than `if_version`."""
        route = f"/v1/records/{segment(name)}"
        query = dict(quorum=quorum, wait_for_all=wait_for_all)
        return parse(Written, await self._client.json("DELETE", route, query, headers=_condition(if_version)))

    async def watch_record(
        self, record: str, *, after: int = 0, allow_stale: bool = False, on_status: OnStatus | None = None
    ) -> AsyncGenerator[Record, None]:
        """Yields the current version of a record or a name if it is above `after`, and then each change and expiry.

        The record need not exist yet. Versions that follow each other quickly may be skipped. A watch logs failures
        of the network and continues; it raises `NotRunning` when the node stops. `on_status` is called with the
        error of each failed read, and with None once the watch has recovered and has yielded any missed change.
        In between, it yields versions only with `allow_stale`.
        """
        route = f"/v1/records/{segment(record)}/watch"
        query = dict(allow_stale=allow_stale)
        events = self._client.events("GET", route, query, headers={"Last-Event-ID": after}, on_status=on_status)
        async with aclosing(events):
            async for event in events:
                yield parse(Record, event)

    async def keep_record(self, record: str) -> KeptRecord:
        """Keeps a record of any owner alive until its horizon, without its key; by its key or by `NAME@OWNER`.

        The node follows later versions and deletions, and continues after a restart with the same data directory.
        A version without a horizon still ends with its TTL, and the result then has a `warning`.

        Raises:
            NotFound: If the network has no such record.
        """
        return parse(KeptRecord, await self._client.json("PUT", f"/v1/kept/{segment(record)}"))

    async def unkeep_record(self, record: str) -> KeptRecord:
        """Stops keeping a record, which stays until its holders drop it. Raises `NotFound` if it is not kept."""
        return parse(KeptRecord, await self._client.json("DELETE", f"/v1/kept/{segment(record)}"))

    async def kept_records(self) -> AsyncGenerator[KeptRecord, None]:
        """Yields the records that this node keeps alive, in the order of their keys."""
        after = None
        while True:
            page = await self._client.json("GET", "/v1/kept", dict(after=after, limit=PAGE))
            for record in page["records"]:
                yield parse(KeptRecord, record)
            after = page["next"]
            if after is None:
                return

    async def provide(
        self,
        topic: str,
        value: bytes = b"",
        *,
        instance: str | None = None,
        ttl: Ttl | None = None,
        republish: bool = False,
        quorum: int | None = None,
        wait_for_all: bool = False,
    ) -> Written:
        """Announces this node under a key or any text, with up to 1 KiB. Other options are as in `put_record`.

        By default the announcement of a text is republished until `withdraw`, and outlasts the node by up to
        10 minutes. A node has one announcement for each topic and `instance`, a name of up to 64 bytes.
        """
        query = dict(instance=instance, ttl=ttl, republish=republish, quorum=quorum, wait_for_all=wait_for_all)
        return parse(Written, await self._client.json("PUT", f"/v1/providers/{segment(topic)}", query, value))

    async def withdraw(
        self, topic: str, *, instance: str | None = None, quorum: int | None = None, wait_for_all: bool = False
    ) -> Written:
        """Withdraws the announcement of this node with this `instance`. Other instances stay."""
        query = dict(instance=instance, quorum=quorum, wait_for_all=wait_for_all)
        return parse(Written, await self._client.json("DELETE", f"/v1/providers/{segment(topic)}", query))

    async def providers(
        self, topic: str, *, limit: int = 100, quorum: int | None = None, allow_stale: bool = False
    ) -> Providers:
        """Lists the providers of a topic or a service; of more than `limit` (up to 1,000), a random choice."""
        query = dict(limit=limit, quorum=quorum, allow_stale=allow_stale)
        return Providers(await self._client.json("GET", f"/v1/providers/{segment(topic)}", query))

    async def watch_providers(
        self, topic: str, *, limit: int = 100, allow_stale: bool = False, on_status: OnStatus | None = None
    ) -> AsyncGenerator[Providers, None]:
        """Yields the list of `providers` now and after each change. Raises `NotRunning` when the node stops."""
        route = f"/v1/providers/{segment(topic)}/watch"
        query = dict(limit=limit, allow_stale=allow_stale)
        async with aclosing(self._client.events("GET", route, query, on_status=on_status)) as events:
            async for event in events:
                yield Providers(event)
