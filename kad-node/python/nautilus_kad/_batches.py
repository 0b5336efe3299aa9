"""Splits many keys into batch requests, and collects one outcome for each key."""

import asyncio
import base64
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

from ._errors import InvalidRequest, KadError, PartialBatch, Unavailable, from_problem
from ._http import Client, Fields

T = TypeVar("T")

# The node's limits for one request: pairs to write, keys to read, and bytes of the body.
MAX_PAIRS = 4096
MAX_KEYS = 256
MAX_BODY = 2 << 20

# Requests of one call in flight, so that the node has work while the slowest key of a request finishes.
MAX_REQUESTS = 4


def to_bytes(data: str | bytes) -> bytes:
    return data.encode() if isinstance(data, str) else data


def encode(data: str | bytes) -> dict[str, str]:
    """A key or a value in the body of a request."""
    return {"base64": base64.b64encode(to_bytes(data)).decode()}


class Batches:
    """The requests of one call, and their outcomes by key."""

    def __init__(self, client: Client, route: str, query: Fields, *, is_write: bool) -> None:
        self._client = client
        self._route = route
        self._query = query
        self._is_write = is_write
        self._outcomes: dict[bytes, dict[str, Any] | KadError] = {}
        self._has_response = False
        self._failure: KadError | None = None

    async def send(self, items: Iterable[tuple[bytes, object]]) -> None:
        """Sends the JSON item of each key. The keys must be distinct, as requests overtake each other."""
        batches = self._split(items)

        async def work() -> None:
            for batch in batches:
                await self._send_batch(batch)

        workers = [asyncio.create_task(work()) for _ in range(MAX_REQUESTS)]
        try:
            await asyncio.gather(*workers)
        finally:
            for worker in workers:
                worker.cancel()
            await asyncio.gather(*workers, return_exceptions=True)

        if self._failure and not self._has_response:
            raise self._failure

    def _split(self, items: Iterable[tuple[bytes, object]]) -> Iterator[dict[bytes, str]]:
        limit = MAX_PAIRS if self._is_write else MAX_KEYS
        batch: dict[bytes, str] = {}
        size = 0
        for key, item in items:
            text = json.dumps(item)
            # Two bytes for each item cover the commas and the brackets of the array.
            item_size = len(text) + 2
            if item_size > MAX_BODY:
                self._outcomes[key] = InvalidRequest("too_large", "the key or the value is too large")
                continue

            if len(batch) == limit or size + item_size > MAX_BODY:
                yield batch
                batch = {}
                size = 0
            batch[key] = text
            size += item_size

        if batch:
            yield batch

    async def _send_batch(self, batch: Mapping[bytes, str]) -> None:
        body = f"[{','.join(batch.values())}]".encode()
        try:
            response = await self._post(body)
        except KadError as error:
            # The node may have stored pairs before the connection broke.
            error.may_spread |= self._is_write and isinstance(error, Unavailable)
            # The traceback would keep the body of each failed request in memory.
            self._failure = error.with_traceback(None)
            self._outcomes.update(dict.fromkeys(batch, error))
            return

        self._has_response = True
        for key, outcome in zip(batch, response["outcomes"], strict=True):
            problem = outcome.get("problem")
            has_failed = problem and problem["code"] != "not_found"
            self._outcomes[key] = from_problem(problem) if has_failed else outcome

    async def _post(self, body: bytes) -> Any:
        """The document with the outcomes, which is a problem if a key has failed."""
        headers = {"Content-Type": "application/json"}
        try:
            return await self._client.json("POST", self._route, self._query, body, headers)
        except KadError as error:
            if error._problem is None or "outcomes" not in error._problem:
                raise
            return error._problem

    def results(self, keys: Iterable[str | bytes], convert: Callable[[dict[str, Any]], T]) -> dict[str | bytes, T]:
        """The converted outcome of each key. Raises `PartialBatch` if a key has failed."""
        results: dict[str | bytes, T] = {}
        errors: dict[str | bytes, KadError] = {}
        for key in keys:
            outcome = self._outcomes[to_bytes(key)]
            if isinstance(outcome, KadError):
                errors[key] = outcome
            else:
                results[key] = convert(outcome)
        if not errors:
            return results

        key, first = next(iter(errors.items()))
        detail = f"{len(errors)} of {len(errors) + len(results)} keys failed; {key[:64]!r}: {first.detail}"
        partial = PartialBatch("partial_batch", detail, first.hint)
        partial.errors = errors
        partial.results = results
        partial.may_spread = self._is_write and (bool(results) or any(error.may_spread for error in errors.values()))
        raise partial
