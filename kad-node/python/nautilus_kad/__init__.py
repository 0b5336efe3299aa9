"""A Kademlia DHT with key-value pairs, signed records, files and services.

    async with Node.start() as node:
        await node.kv_put("city", "Paris")
        assert (await node.kv_get("city")).value == b"Paris"

`Node` starts the program `kad-node`, or attaches to a running node. `nautilus_kad.sync.Node` blocks instead.
"""

from ._errors import (
    Conflict,
    Deleted,
    Forbidden,
    InvalidRequest,
    KadError,
    NoSpace,
    NotFound,
    NotRunning,
    PartialTree,
    StartFailed,
    TooFewCopies,
    Unavailable,
)
from ._node import Node, Opening
from ._process import program
from ._types import (
    Ban,
    Entry,
    Member,
    NameVersion,
    Pin,
    Provider,
    Providers,
    Record,
    Service,
    Status,
    StoredFile,
    Written,
)

__all__ = [
    "Ban",
    "Conflict",
    "Deleted",
    "Entry",
    "Forbidden",
    "InvalidRequest",
    "KadError",
    "Member",
    "NameVersion",
    "NoSpace",
    "Node",
    "NotFound",
    "NotRunning",
    "Opening",
    "PartialTree",
    "Pin",
    "Provider",
    "Providers",
    "Record",
    "Service",
    "StartFailed",
    "Status",
    "StoredFile",
    "TooFewCopies",
    "Unavailable",
    "Written",
    "program",
]
