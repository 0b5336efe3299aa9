"""The calls of `nautilus_kad.Node` without `await`.

All calls run on one event loop in a background thread. So they work from any thread, in a notebook, and after `fork`.
"""

import asyncio
import functools
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator
from concurrent import futures
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Concatenate, Generic, ParamSpec, TypeVar

from ._files import Files as AsyncFiles
from ._node import Node as AsyncNode
from ._services import Services as AsyncServices

__all__ = ["Files", "Node", "Services"]

_Async = TypeVar("_Async")
_Async_co = TypeVar("_Async_co", covariant=True)
_P = ParamSpec("_P")
_T = TypeVar("_T")

# By process id. A fork must not close the loop of its parent, with which it shares the epoll instance.
_loops: dict[int, asyncio.AbstractEventLoop] = {}


def _loop() -> asyncio.AbstractEventLoop:
    pid = os.getpid()
    if pid not in _loops:
        loop = asyncio.new_event_loop()
        # A lock could be held during a fork; `setdefault` is atomic.
        if _loops.setdefault(pid, loop) is loop:
            threading.Thread(target=loop.run_forever, name="nautilus_kad", daemon=True).start()
        else:
            loop.close()
    return _loops[pid]


def _run(call: Callable[[], Awaitable[_T]], timeout: float | None) -> _T:
    async def run() -> _T:
        return await call()

    future = asyncio.run_coroutine_threadsafe(run(), _loop())
    try:
        if not futures.wait([future], timeout).done:
            raise TimeoutError(f"the call has not ended within {timeout} s")
        return future.result()
    finally:
        future.cancel()


def _opening(function: Callable[_P, Awaitable[AsyncNode]]) -> Callable[_P, "Node"]:
    @functools.wraps(function)
    def call(*args: _P.args, **kwargs: _P.kwargs) -> "Node":
        return Node(_run(lambda: function(*args, **kwargs), None))

    return call


@dataclass
class _TimeLimit:
    """The `timeout` of a node, which its `files` and `services` share."""

    seconds: float | None = None


class _Wrapper(Generic[_Async_co]):
    """The blocking form of an object with async calls."""

    def __init__(self, wrapped: _Async_co, limit: _TimeLimit) -> None:
        self._wrapped = wrapped
        self._limit = limit


def _blocking(
    method: Callable[Concatenate[_Async, _P], Awaitable[_T]],
) -> Callable[Concatenate[_Wrapper[_Async], _P], _T]:
    @functools.wraps(method)
    def call(self: _Wrapper[_Async], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        return _run(lambda: method(self._wrapped, *args, **kwargs), self._limit.seconds)

    return call


def _iterating(
    method: Callable[Concatenate[_Async, _P], AsyncGenerator[_T, None]],
) -> Callable[Concatenate[_Wrapper[_Async], _P], Generator[_T, None, None]]:
    @functools.wraps(method)
    def call(self: _Wrapper[_Async], /, *args: _P.args, **kwargs: _P.kwargs) -> Generator[_T, None, None]:
        # The loop closes an async generator that is dropped (PEP 525).
        items = method(self._wrapped, *args, **kwargs)
        try:
            while True:
                yield _run(items.__anext__, self._limit.seconds)
        except StopAsyncIteration:
            return

    return call


class Files(_Wrapper[AsyncFiles]):
    """A blocking `nautilus_kad.Files`."""

    put = _blocking(AsyncFiles.put)
    put_path = _blocking(AsyncFiles.put_path)
    get = _blocking(AsyncFiles.get)
    download = _blocking(AsyncFiles.download)
    extract = _blocking(AsyncFiles.extract)
    ls = _blocking(AsyncFiles.ls)
    pin = _blocking(AsyncFiles.pin)
    unpin = _blocking(AsyncFiles.unpin)
    pins = _blocking(AsyncFiles.pins)
    resolve = _blocking(AsyncFiles.resolve)
    publish = _blocking(AsyncFiles.publish)
    follow = _blocking(AsyncFiles.follow)
    remove_name = _blocking(AsyncFiles.remove_name)

    stream = _iterating(AsyncFiles.stream)


class Services(_Wrapper[AsyncServices]):
    """A blocking `nautilus_kad.Services`, with `add` and `forward` in place of `serve` and `connect`."""

    add = _blocking(AsyncServices.add)
    remove = _blocking(AsyncServices.remove)
    ls = _blocking(AsyncServices.ls)

    @contextmanager
    def forward(self, service: str, port: int = 0) -> Iterator[int]:
        """Leads a port at 127.0.0.1 of the node's machine to a service during a block, and yields the port."""
        forwarding = self._wrapped.forward(service, port)
        pid = os.getpid()
        port = _run(forwarding.__aenter__, self._limit.seconds)
        try:
            yield port
        finally:
            if os.getpid() == pid:
                _run(lambda: forwarding.__aexit__(None, None, None), None)


class Node(_Wrapper[AsyncNode]):
    """A blocking `nautilus_kad.Node`. Ctrl-C cancels a call, and so does `timeout`."""

    def __init__(self, node: AsyncNode) -> None:
        super().__init__(node, _TimeLimit())
        self.id, self.name, self.addresses = node.id, node.name, node.addresses
        self.data, self.pid = node.data, node.pid
        self.files = Files(node.files, self._limit)
        self.services = Services(node.services, self._limit)

    @property
    def timeout(self) -> float | None:
        """Seconds after which a call, or the wait for one item of an iterator, raises `TimeoutError`. Default None."""
        return self._limit.seconds

    @timeout.setter
    def timeout(self, seconds: float | None) -> None:
        self._limit.seconds = seconds

    start = staticmethod(_opening(AsyncNode.start))
    attach = staticmethod(_opening(AsyncNode.attach))

    put = _blocking(AsyncNode.put)
    get = _blocking(AsyncNode.get)
    delete = _blocking(AsyncNode.delete)
    put_many = _blocking(AsyncNode.put_many)
    get_many = _blocking(AsyncNode.get_many)
    put_record = _blocking(AsyncNode.put_record)
    get_record = _blocking(AsyncNode.get_record)
    delete_record = _blocking(AsyncNode.delete_record)
    keep_record = _blocking(AsyncNode.keep_record)
    unkeep_record = _blocking(AsyncNode.unkeep_record)
    provide = _blocking(AsyncNode.provide)
    withdraw = _blocking(AsyncNode.withdraw)
    providers = _blocking(AsyncNode.providers)
    ban = _blocking(AsyncNode.ban)
    unban = _blocking(AsyncNode.unban)
    bans = _blocking(AsyncNode.bans)
    joined = _blocking(AsyncNode.joined)
    status = _blocking(AsyncNode.status)
    members = _blocking(AsyncNode.members)
    request = _blocking(AsyncNode.request)

    kept_records = _iterating(AsyncNode.kept_records)
    watch = _iterating(AsyncNode.watch)
    watch_record = _iterating(AsyncNode.watch_record)
    watch_providers = _iterating(AsyncNode.watch_providers)

    def close(self) -> None:
        """Stops the node if this process has started it. The node has 8 s to save its state, and is then killed."""
        self._wrapped._client.idle.close()
        if self._wrapped._daemon:
            self._wrapped._daemon.stop()

    def __enter__(self) -> "Node":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return repr(self._wrapped)
