"""Bans of peers."""

from ._http import Client, segment
from ._types import Ban, Ttl, parse


class Bans:
    """The calls of `Node` for bans. A target is a node id, an IP address, or a subnet such as "203.0.113.0/24"."""

    _client: Client

    async def ban(self, target: str, ttl: Ttl) -> Ban:
        """Bans peers for `ttl`, in seconds or as a text such as "24h". The ban outlasts a restart.

        The node closes their connections and answers none of their requests. Repair replaces their replicas.

        Raises:
            Conflict: If the node has 16,384 bans.
        """
        return parse(Ban, await self._client.json("PUT", f"/v1/bans/{segment(target)}", dict(ttl=ttl)))

    async def unban(self, target: str) -> Ban:
        """Lifts the ban of exactly this target, and returns it. Raises `NotFound` if there is no such timed ban."""
        return parse(Ban, await self._client.json("DELETE", f"/v1/bans/{segment(target)}"))

    async def bans(self) -> list[Ban]:
        """The timed bans in force, without the deny list."""
        return [parse(Ban, ban) for ban in (await self._client.json("GET", "/v1/bans"))["bans"]]
