"""The tags that prove the secret of a network (docs/reference/protocol.md, Admission)."""

from blake3 import blake3


def tag(line: str, sender: bytes, receiver: bytes) -> bytes:
    """The tag that the node with the id `sender` presents to `receiver` for one line of the secret."""
    key = blake3(line.encode(), derive_key_context="nautilus-kad 2027-01 network secret").digest()
    return blake3(sender + receiver, key=key).digest()
