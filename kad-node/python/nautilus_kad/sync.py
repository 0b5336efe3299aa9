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
from typing import Concatenate, ParamSpec, TypeVar

from ._node import Node as AsyncNode

__all__ = ["Node"]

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


def _blocking(method: Callable[Concatenate[AsyncNode, _P], Awaitable[_T]]) -> Callable[Concatenate["Node", _P], _T]:
    @functools.wraps(method)
    def call(self: "Node", /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        return _run(lambda: method(self._node, *args, **kwargs), self.timeout)

    return call


def _iterating(
    method: Callable[Concatenate[AsyncNode, _P], AsyncGenerator[_T, None]],
) -> Callable[Concatenate["Node", _P], Generator[_T, None, None]]:
    @functools.wraps(method)
    def call(self: "Node", /, *args: _P.args, **kwargs: _P.kwargs) -> Generator[_T, None, None]:
        # The loop closes an async generator that is dropped (PEP 525).
        items = method(self._node, *args, **kwargs)
        try:
            while True:
                yield _run(items.__anext__, self.timeout)
        except StopAsyncIteration:
            return

    return call


class Node:
    """A blocking `nautilus_kad.Node`, with `add_service` and `forward` in place of `serve` and `connect`.

    Ctrl-C cancels a call. So does `timeout`, if it is set: after that many seconds a call, or the wait for one item of
    an iterator, raises `TimeoutError`.
    """

    def __init__(self, node: AsyncNode) -> None:
        self._node = node
        self.id, self.name, self.addresses = node.id, node.name, node.addresses
        self.data, self.pid = node.data, node.pid
        self.timeout: float | None = None

    start = staticmethod(_opening(AsyncNode.start))
    attach = staticmethod(_opening(AsyncNode.attach))

    joined = _blocking(AsyncNode.joined)
    status = _blocking(AsyncNode.status)
    members = _blocking(AsyncNode.members)
    request = _blocking(AsyncNode.request)
    kv_put = _blocking(AsyncNode.kv_put)
    kv_get = _blocking(AsyncNode.kv_get)
    kv_delete = _blocking(AsyncNode.kv_delete)
    ban = _blocking(AsyncNode.ban)
    unban = _blocking(AsyncNode.unban)
    bans = _blocking(AsyncNode.bans)
    put = _blocking(AsyncNode.put)
    put_path = _blocking(AsyncNode.put_path)
    get = _blocking(AsyncNode.get)
    download = _blocking(AsyncNode.download)
    extract = _blocking(AsyncNode.extract)
    ls = _blocking(AsyncNode.ls)
    pin = _blocking(AsyncNode.pin)
    unpin = _blocking(AsyncNode.unpin)
    pins = _blocking(AsyncNode.pins)
    resolve = _blocking(AsyncNode.resolve)
    publish = _blocking(AsyncNode.publish)
    follow = _blocking(AsyncNode.follow)
    remove_name = _blocking(AsyncNode.remove_name)
    put_record = _blocking(AsyncNode.put_record)
    get_record = _blocking(AsyncNode.get_record)
    delete_record = _blocking(AsyncNode.delete_record)
    provide = _blocking(AsyncNode.provide)
    withdraw = _blocking(AsyncNode.withdraw)
    providers = _blocking(AsyncNode.providers)
    add_service = _blocking(AsyncNode.add_service)
    remove_service = _blocking(AsyncNode.remove_service)
    services = _blocking(AsyncNode.services)

    kv_watch = _iterating(AsyncNode.kv_watch)
    stream = _iterating(AsyncNode.stream)
    watch = _iterating(AsyncNode.watch)
    watch_providers = _iterating(AsyncNode.watch_providers)

    @contextmanager
    def forward(self, service: str, port: int = 0) -> Iterator[int]:
        """Leads a port at 127.0.0.1 of the node's machine to a service during a block, and yields the port."""
        forwarding, pid = self._node.forward(service, port), os.getpid()
        port = _run(forwarding.__aenter__, self.timeout)
        try:
            yield port
        finally:
            if os.getpid() == pid:
                _run(lambda: forwarding.__aexit__(None, None, None), None)

    def close(self) -> None:
        """Stops the node if this process has started it. The node has 8 s to save its state, and is then killed."""
        self._node._client.idle.close()
        if self._node._daemon:
            self._node._daemon.stop()

    def __enter__(self) -> "Node":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return repr(self._node)
