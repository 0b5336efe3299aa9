"""A Kademlia DHT with key-value pairs, signed records and providers.

    async with Node.start() as node:
        await node.put("city", "Paris")
        assert (await node.get("city")).value == b"Paris"

`Node` starts the binary `kad-node`, or attaches to a running node. `nautilus_kad.sync.Node` blocks instead.
The applications on the DHT are `node.files` and `node.services`.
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
    PartialBatch,
    PartialTree,
    QuorumNotMet,
    StartFailed,
    Unavailable,
)
from ._files import Files
from ._node import Node, Opening
from ._process import program
from ._services import Services
from ._types import (
    Ban,
    Entry,
    KeptRecord,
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
    "Files",
    "Forbidden",
    "InvalidRequest",
    "KadError",
    "KeptRecord",
    "Member",
    "NameVersion",
    "NoSpace",
    "Node",
    "NotFound",
    "NotRunning",
    "Opening",
    "PartialBatch",
    "PartialTree",
    "Pin",
    "Provider",
    "Providers",
    "Record",
    "Service",
    "Services",
    "StartFailed",
    "Status",
    "StoredFile",
    "QuorumNotMet",
    "Unavailable",
    "Written",
    "program",
]
