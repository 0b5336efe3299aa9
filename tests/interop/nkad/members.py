"""Member certificates, and their exchange on a new connection (docs/apps/protocol.md, Members)."""

from __future__ import annotations

from dataclasses import dataclass

from blake3 import blake3
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from . import wire
from .records import Content, Identity, Immutable, Network
from .transport import Connection

NOT_A_MEMBER, REVOKED = 8, 9


def _derive(purpose: str, data: bytes) -> bytes:
    return blake3(data, derive_key_context=f"nautilus-kad 2026-12 member {purpose}").digest()


@dataclass(frozen=True)
class Certificate:
    key: bytes
    signature: bytes
    attributes: bytes

    @classmethod
    def parse(cls, data: bytes) -> Certificate:
        """Ignores the bytes after the certificate."""
        extension = 130 + data[129]
        return cls(data[:32], data[32:96], data[96 : extension + 1 + data[extension]])

    def __bytes__(self) -> bytes:
        return self.key + self.signature + self.attributes

    @property
    def name(self) -> str:
        return self.attributes[34 : 34 + self.attributes[33]].decode()

    @property
    def concealed(self) -> bytes:
        return self.signature + _derive("attributes", self.attributes)

    def verify(self, authority: bytes, key: bytes) -> None:
        """Raises InvalidSignature unless the authority has certified this key."""
        message = _derive("certificate", key + _derive("attributes", self.attributes))
        Ed25519PublicKey.from_public_bytes(authority).verify(self.signature, message)


@dataclass(frozen=True)
class Member:
    identity: Identity
    certificate: Certificate
    authority: bytes
    network: Network

    @classmethod
    def of(cls, file: dict) -> Member:
        """The member of a join file."""
        key, certificate, authority = (bytes.fromhex(file[it]) for it in ("private_key", "certificate", "authority"))
        network = Network(
            authority.hex(), file["k"], file["max_ttl_seconds"], file["max_value"], file["replication_factor"]
        )
        return cls(Identity(key), Certificate.parse(certificate), authority, network)

    def entry(self, collection: int, payload: bytes) -> Immutable:
        """A signed entry of the shared set."""
        signed = bytes([collection]) + bytes(self.certificate) + payload
        digest = blake3(self.network.digest + signed, derive_key_context="nautilus-kad 2026-12 shared entry").digest()
        return Immutable(signed + self.identity.private_key.sign(digest), Content.SHARED)

    async def introduce(self, connection: Connection, version: bytes = b"python") -> Certificate:
        """Exchanges certificates as the caller, and returns the peer's. Raises NoAnswer or InvalidSignature."""
        proof = self.certificate.key + self.certificate.concealed
        introduction = await connection.request(wire.Introduce(proof, is_proof=True), client_mode=False)
        certificate = Certificate.parse(introduction.metadata)
        certificate.verify(self.authority, connection.peer_key)
        await connection.request(wire.Introduce(bytes(self.certificate) + version), client_mode=False)
        return certificate
