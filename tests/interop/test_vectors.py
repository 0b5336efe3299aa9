"""The test vectors of both protocol pages in docs/, in both directions: value to bytes, and bytes to value."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from nkad import files, holders, records, wire
from nkad.peer_record import CandidateKind, NatClass, PeerRecord
from nkad.records import Content, Identity, Immutable, Network, Pair, Provider, Refusal, Refused, SignedRecord, Typed
from nkad.wire import (
    Compare,
    Compared,
    Contact,
    Digest,
    Entry,
    Fetch,
    Fetched,
    FindNode,
    FindValue,
    Fingerprint,
    Forget,
    FreeSpace,
    InParts,
    Listed,
    Nodes,
    Offer,
    Offered,
    Ping,
    Pong,
    RecordKind,
    Rejected,
    Same,
    Segment,
    Socket,
    Space,
    Store,
    Stored,
    UnknownKind,
    Values,
    Want,
)

DOCUMENT = Path(__file__).resolve().parents[2] / "docs/reference/protocol.md"
APPLICATIONS_DOCUMENT = DOCUMENT.parents[1] / "apps/protocol.md"
NOW = 1800000000
MICROS = NOW * 10**6
TAGS = 16
NOTES = 17


def check_tag(key: bytes, value: bytes, now: int) -> records.Checked:
    return records.Checked(records.subkey_of(value), 0, now + 86400)


def check_note(key: bytes, value: bytes, now: int) -> records.Checked | None:
    version = int.from_bytes(value[:8], "big")
    horizon = int.from_bytes(value[8:16], "big")
    if len(value) < 16 or horizon <= now:
        return None
    return records.Checked(bytes(32), version, horizon, is_deletion=len(value) == 16)


def note(version: int, horizon: int, text: bytes) -> Typed:
    value = version.to_bytes(8, "big") + horizon.to_bytes(8, "big") + text
    return Typed(NOTES, bytes(32), version, horizon, b"report", value, tombstone=not text, has_horizon=True)


NETWORK = Network(types={TAGS: records.RecordType(check_tag), NOTES: records.RecordType(check_note, has_horizons=True)})
END = NOW + NETWORK.max_ttl
HORIZON = NOW + 315_576_000


def read_vectors(name: str = "vectors", document: Path = DOCUMENT) -> dict[str, bytes]:
    block = re.search(rf"```{name}\n(.*?)```", document.read_text(), re.DOTALL).group(1)
    lines = re.sub(r"\n +", "", block).strip().splitlines()
    return {name: bytes.fromhex(digits) for name, digits in (line.split(" = ") for line in lines)}


VECTORS = read_vectors()
ONE = Identity(bytes([1]) * 32)
TWO = Identity(bytes([2]) * 32)
HELLO = Immutable(b"hello")
BLOG = SignedRecord(ONE.public_key, 7, NOW, END, b"blog", b"post")
CITY = Pair(ONE.public_key, MICROS, NOW, END, NOW + 3600, b"city", b"Paris")
DRAFT = Typed(TAGS, records.subkey_of(b"draft"), 0, NOW + 86400, b"report", b"draft")
LASTING = replace(BLOG, valid_until=HORIZON, has_horizon=True)
DELETION = replace(LASTING, version=8, value=b"", tombstone=True)
SWAP = replace(BLOG, version=8, value=b"edit", condition=7)
MARKER = SignedRecord(ONE.public_key, 8, NOW - 7200, NOW - 3600, b"blog", b"edit").signed(ONE, NETWORK)
HERE = Provider(TWO.public_key, MICROS, NOW, END, HELLO.key, b"here")
ZEROS = files.split(bytes(files.MAX_CHUNK + 1), NETWORK)
RECORDS = {
    "immutable hello": HELLO,
    "file index": ZEROS[-1],
    "signed blog": BLOG.signed(ONE, NETWORK),
    "signed tombstone": SignedRecord(ONE.public_key, 8, NOW, END, b"blog", b"", tombstone=True).signed(ONE, NETWORK),
    "peer record": SignedRecord(ONE.public_key, 3, NOW, END, b"", b"card").signed(ONE, NETWORK),
    "provider": HERE.signed(TWO, NETWORK),
    "provider withdrawal": Provider(TWO.public_key, MICROS, NOW, END, HELLO.key, b"", tombstone=True).signed(
        TWO, NETWORK
    ),
    "key-value pair": CITY.signed(ONE, NETWORK),
    "key-value tombstone": replace(CITY, version=MICROS + 1, value=b"", tombstone=True).signed(ONE, NETWORK),
    "typed": DRAFT,
    "signed horizon": LASTING.signed(ONE, NETWORK),
    "signed tombstone with horizon": DELETION.signed(ONE, NETWORK),
    "signed condition": SWAP.signed(ONE, NETWORK),
    "signed with all flags": replace(DELETION, valid_until=END, condition=7).signed(ONE, NETWORK),
    "provider instance": replace(HERE, instance=b"eu").signed(TWO, NETWORK),
    "typed horizon": note(1, HORIZON, b"draft"),
    "typed tombstone": note(2, HORIZON, b""),
}


def provider_with_horizon() -> bytes:
    unsigned = bytearray(HERE.signed_bytes())
    unsigned[2] = records.HORIZON
    return bytes(unsigned) + TWO.private_key.sign(
        records.derive("record signature", NETWORK.digest + HERE.key + unsigned)
    )


def signed(record: SignedRecord, **changes: object) -> bytes:
    return replace(record, **changes).signed(ONE, NETWORK).encode()


REFUSED = {
    "bad TTL, horizon too far": signed(LASTING, valid_until=HORIZON + 1),
    "bad TTL, horizon never": signed(LASTING, issued=records.NEVER, valid_until=records.NEVER),
    "bad TTL, horizon without its flag": signed(LASTING, has_horizon=False),
    "bad TTL, tombstone with an early horizon": signed(DELETION, valid_until=END - 1),
    "malformed, condition not below the version": signed(SWAP, condition=8),
    "bad signature, condition removed": replace(RECORDS["signed condition"], condition=None).encode(),
    "expired, marker without remaining": MARKER.encode(),
    "malformed, provider with horizon": provider_with_horizon(),
    "malformed, instance of 65 bytes": replace(HERE, instance=bytes(65)).signed(TWO, NETWORK).encode(),
    "malformed, typed value as tombstone": replace(RECORDS["typed horizon"], tombstone=True).encode(),
    "malformed, typed tombstone as value": replace(RECORDS["typed tombstone"], tombstone=False).encode(),
    "bad TTL, typed horizon prolonged": replace(RECORDS["typed horizon"], valid_until=HORIZON + 1).encode(),
    "bad TTL, type without horizons": replace(DRAFT, has_horizon=True).encode(),
}
HELLO_ON_WIRE = HELLO.on_wire(86400)
BLOG_ON_WIRE = RECORDS["signed blog"].on_wire()
ALL_KEYS = Segment(0, 0)
CONTACTS = [
    Contact(ONE.id, (Socket.of("192.0.2.1", 4000),)),
    Contact(TWO.id, (Socket.of("192.0.2.2", 250), Socket.of("2001:db8::2", 251))),
]
REQUESTS = {
    "ping": Ping(),
    "find_node": FindNode(HELLO.key),
    "find_node with peer record": FindNode(ONE.id, wants_peer_record=True),
    "find_value, immutable": FindValue(HELLO.key, RecordKind.IMMUTABLE),
    "find_value, signed digest": FindValue(BLOG.key, RecordKind.SIGNED, Want.DIGEST, min_version=300),
    "find_value, providers": FindValue(HELLO.key, RecordKind.PROVIDER, after=ONE.id),
    "store": Store([Entry(HELLO_ON_WIRE), Entry(BLOG_ON_WIRE, expected=6)]),
    "offer": Offer([Offered(HELLO.key, 86400, [b"\x01" * 32, b"\x02" * 32]), Offered(Immutable(b"world").key, 86400)]),
    "compare": Compare(
        [(Segment(0, 1), Fingerprint()), (Segment(0x9 << 124, 4), records.fingerprint([HELLO, RECORDS["signed blog"]]))]
    ),
    "fetch": Fetch(ALL_KEYS, [records.mark(HELLO)]),
    "fetch, long segment": Fetch(records.segment_of(HELLO, 72), [records.mark(HELLO)]),
    "store, horizon": Store([Entry(RECORDS["signed horizon"].on_wire(NETWORK.max_ttl))]),
    "store, never expires": Store([Entry(RECORDS["signed tombstone"].on_wire(records.NEVER))]),
    "space": Space(),
    "store, passed on": Store([Entry(HELLO_ON_WIRE)], is_passed_on=True),
    "call": wire.Call(None, "echo/1", b"hello"),
    "call with key": wire.Call(HELLO.key, "echo/1", b"hello"),
    "introduce, metadata": wire.Introduce(b"v2"),
    "introduce, proof": wire.Introduce(b"proof", is_proof=True),
    "forget": Forget(TWO.id),
}
ANSWERS = {
    "pong, IPv4": Pong(NOW, CONTACTS[0].address),
    "pong, IPv6": Pong(250, (Socket.of("2001:db8::1", 65535),), "0.5.0"),
    "nodes": Nodes(CONTACTS),
    "nodes with peer record": Nodes(CONTACTS, RECORDS["peer record"].encode()),
    "values, immutable": Values([HELLO_ON_WIRE]),
    "values, digest": Values([Digest(7, records.record_digest(RECORDS["signed blog"]))], contacts=CONTACTS),
    "values, providers": Values([RECORDS["provider"].on_wire()], next=TWO.id),
    "values, partial": Values([DRAFT.on_wire()], coverage=wire.Coverage.PARTIAL),
    "values, marker": Values([MARKER.on_wire(NETWORK.max_ttl)]),
    "values, none": Values([], contacts=CONTACTS),
    "stored": Stored(
        [
            (0, 0),
            (1, 0),
            (2, 9),
            (3, 70000),
            (4, 0),
            (5, 5),
            (6, 0),
            (7, 0),
            (8, 0),
            (9, 0),
            (5, Refusal.DENIED),
            (10, 0),
            (11, 0),
            (5, Refusal.POSTPONED),
            (12, 70000),
            (13, 0),
        ],
        CONTACTS,
    ),
    "compared, same and listed": Compared([Same(), Listed([records.mark(HELLO)])]),
    "compared, parts": Compared(
        [InParts([records.fingerprint([HELLO]) if part == 9 else Fingerprint() for part in range(16)])]
    ),
    "compared, unknown kind": Compared([UnknownKind()]),
    "fetched": Fetched([HELLO_ON_WIRE]),
    "free_space": FreeSpace(5_000_000_000, 3),
    "called, payload": wire.Called(wire.CallStatus.PAYLOAD, b"hello"),
    "called, no handler": wire.Called(wire.CallStatus.NO_HANDLER, contacts=CONTACTS),
    "introduction": wire.Introduction(b"v3"),
    "not_admitted": wire.NotAdmitted(),
    "rejected, unsupported": Rejected(0),
    "rejected, busy": Rejected(1),
    "rejected, malformed": Rejected(2),
    "rejected, client mode": Rejected(3),
    "rejected, stores nothing": Rejected(4),
}
PEER_RECORD = PeerRecord(
    [(CandidateKind.OBSERVED, Socket.of("192.0.2.1", 4000)), (CandidateKind.LAN, Socket.of("10.0.0.7", 4001))],
    NatClass.ENDPOINT_INDEPENDENT,
    [CONTACTS[1]],
)
HASHES = {
    "network digest": NETWORK.digest,
    "secret 1": bytes([1]) * 32,
    "public key 1": ONE.public_key,
    "node id 1": ONE.id,
    "secret 2": bytes([2]) * 32,
    "public key 2": TWO.public_key,
    "node id 2": TWO.id,
    "key of the immutable value hello": HELLO.key,
    "key of the file of zeros": ZEROS[-1].key,
    "key of node id 1 and salt blog": BLOG.key,
    "key of the chosen key city": CITY.key,
    "subkey of draft": DRAFT.subkey,
    "subkey of node id 2 and instance eu": RECORDS["provider instance"].subkey,
    "digest of record, signed blog": records.record_digest(RECORDS["signed blog"]),
    "value of a peer record": PEER_RECORD.encode(),
    "fingerprint of 100 values": records.fingerprint([Immutable(bytes([n])) for n in range(100)]).hash,
}


class TestVectors:
    def test_every_vector_is_checked_here(self):
        checked = set(HASHES) | set(REQUESTS) | set(ANSWERS) | {"ping, client mode"} | {f"record, {n}" for n in RECORDS}
        assert set(VECTORS) == checked

    @pytest.mark.parametrize("name", HASHES)
    def test_hashes_and_keys_match_the_vectors(self, name):
        value = HASHES[name]
        assert value.hex() == VECTORS[name].hex()

    @pytest.mark.parametrize("name", RECORDS)
    def test_records_are_written_signed_read_and_verified(self, name):
        record = RECORDS[name]
        vector = VECTORS[f"record, {name}"]
        assert record.encode().hex() == vector.hex()
        assert records.parse(vector) == record
        assert records.verify(wire.WireRecord(86400, vector), NETWORK, NOW) == record

    def test_the_invalid_records_match_the_vectors(self) -> None:
        assert read_vectors("refused-vectors") == REFUSED

    @pytest.mark.parametrize("name", REFUSED)
    def test_an_invalid_record_is_refused_for_the_reason_in_its_name(self, name: str) -> None:
        with pytest.raises(Refused) as refused:
            records.verify(wire.WireRecord(0, REFUSED[name]), NETWORK, NOW)
        assert refused.value.reason == Refusal[name.split(",")[0].upper().replace(" ", "_")]

    @pytest.mark.parametrize("name", REQUESTS)
    def test_requests_encode_and_decode_as_in_the_vectors(self, name):
        request = REQUESTS[name]
        assert wire.encode(request).hex() == VECTORS[name].hex()
        assert wire.decode_request(VECTORS[name]) == (request, False)

    def test_the_client_mode_flag_encodes_and_decodes_as_in_the_vectors(self):
        assert wire.encode(Ping(), client_mode=True) == VECTORS["ping, client mode"]
        assert wire.decode_request(VECTORS["ping, client mode"]) == (Ping(), True)

    @pytest.mark.parametrize("name", ANSWERS)
    def test_responses_encode_and_decode_as_in_the_vectors(self, name):
        answer = ANSWERS[name]
        assert wire.encode(answer).hex() == VECTORS[name].hex()
        assert wire.decode_answer(VECTORS[name]) == answer

    def test_every_shorter_and_every_longer_frame_is_malformed(self):
        for names, decode in ((REQUESTS, wire.decode_request), (ANSWERS, wire.decode_answer)):
            for name in names:
                frame = VECTORS[name]
                for end in range(len(frame)):
                    with pytest.raises(wire.Malformed):
                        decode(frame[:end])
                with pytest.raises(wire.Malformed):
                    decode(frame + b"\0")

    def test_a_peer_record_is_decoded_and_a_malformed_one_is_refused(self):
        value = VECTORS["value of a peer record"]
        assert PeerRecord.decode(value) == PEER_RECORD
        for end in range(len(value)):
            with pytest.raises(wire.Malformed):
                PeerRecord.decode(value[:end])
        with pytest.raises(wire.Malformed):
            PeerRecord.decode(value + b"\0")

    def test_a_duplicate_or_oversized_peer_record_is_malformed(self):
        nodes = wire.encode(Nodes([]))[:-1]
        peer_record = b"\x01\x02hi"
        assert wire.decode_answer(nodes + b"\x01" + peer_record) == Nodes([], b"hi")
        with pytest.raises(wire.Malformed):
            wire.decode_answer(nodes + b"\x02" + peer_record + peer_record)
        too_long = (
            b"\x01\xfb" + (wire.MAX_PEER_RECORD_BYTES + 1).to_bytes(2, "little") + bytes(wire.MAX_PEER_RECORD_BYTES + 1)
        )
        with pytest.raises(wire.Malformed):
            wire.decode_answer(nodes + b"\x01" + too_long)

    def test_unknown_extensions_are_skipped_and_bounded(self):
        ping = wire.encode(Ping())[:-1]
        assert wire.decode_request(ping + b"\x01\x07\x02hi") == (Ping(), False)
        with pytest.raises(wire.Malformed):
            wire.decode_request(ping + bytes([17]) + b"\x07\x00" * 17)
        too_long = b"\xfb" + (wire.MAX_EXTENSION_BYTES + 1).to_bytes(2, "little") + bytes(wire.MAX_EXTENSION_BYTES + 1)
        with pytest.raises(wire.Malformed):
            wire.decode_request(ping + b"\x01\x07" + too_long)


class TestOrderOfHolders:
    def order(self, hosts: list[str], is_open: bool = True) -> list[int]:
        """Orders nodes with these hosts, which lie at the distances 1, 2, 3 and so on."""
        contacts = [
            Contact(distance.to_bytes(32, "big"), tuple(Socket.of(ip, 4000) for ip in ips.split()))
            for distance, ips in enumerate(hosts, 1)
        ]
        return [contact.id[-1] for contact in holders.in_order(reversed(contacts), bytes(32), is_open)]

    def test_holders_are_ordered_as_in_the_documented_example(self):
        by_distance, in_order = re.search(r"`(a1 [^`]*)` by distance .*`(a1 [^`]*)`", DOCUMENT.read_text()).groups()
        names = by_distance.split()
        for pattern in ("11.0.{}.{}", "2a06:0:{}:{}::1"):
            hosts = [pattern.format(ord(group), number) for group, number in names]
            assert [names[distance - 1] for distance in self.order(hosts)] == in_order.split()
            assert self.order(hosts, is_open=False) == [1, 2, 3, 4, 5, 6, 7]

    def test_other_wide_subnets_come_first_but_no_subnet_gets_a_second_turn_before_the_others(self):
        assert self.order(["11.0.1.1", "11.0.2.1", "11.0.3.1", "12.0.0.1", "12.0.0.2"]) == [1, 4, 2, 3, 5]

    def test_local_addresses_have_no_group_and_each_host_of_an_address_counts(self):
        assert self.order(["10.0.0.1", "10.0.0.2", "11.0.0.1"]) == [1, 2, 3]
        assert self.order(["11.0.0.1", "12.0.0.1 11.0.0.2", "12.0.0.2"]) == [1, 3, 2]


class TestVerification:
    """The reasons for which `verify` refuses a record, one at a time."""

    def assert_refused(self, reason: Refusal, record: wire.WireRecord, network: Network = NETWORK, now: int = NOW):
        with pytest.raises(Refused) as refused:
            records.verify(record, network, now)
        assert refused.value.reason == reason

    def signed_record(self, **changes) -> wire.WireRecord:
        fields = dict(owner=ONE.public_key, version=1, issued=NOW, valid_until=END, salt=b"s", value=b"v") | changes
        return SignedRecord(**fields).signed(ONE, NETWORK).on_wire()

    def test_any_changed_byte_of_a_signed_record_is_refused(self):
        for name in (
            "signed blog",
            "signed tombstone",
            "peer record",
            "provider",
            "provider withdrawal",
            "key-value pair",
            "signed horizon",
            "signed condition",
            "signed with all flags",
            "provider instance",
        ):
            good = RECORDS[name].encode()
            for at in range(len(good)):
                changed = bytearray(good)
                changed[at] ^= 0x01
                with pytest.raises(Refused):
                    records.verify(wire.WireRecord(0, bytes(changed)), NETWORK, NOW)

    def test_a_signature_counts_in_its_own_network_only(self):
        self.assert_refused(Refusal.BAD_SIGNATURE, BLOG_ON_WIRE, Network(name="other"))

    def test_a_signature_by_a_small_order_key_is_refused(self):
        # With the neutral element as key and as R, and S = 0, the equation of Ed25519 holds for every message.
        neutral = (1).to_bytes(32, "little")
        forged = SignedRecord(neutral, 1, NOW, END, b"s", b"v", signature=neutral + bytes(32))
        self.assert_refused(Refusal.BAD_SIGNATURE, forged.on_wire())

    def test_oversized_records_are_refused(self):
        self.assert_refused(Refusal.TOO_LARGE, self.signed_record(value=bytes(records.MAX_SIGNED_VALUE + 1)))
        self.assert_refused(Refusal.TOO_LARGE, Immutable(bytes(records.MAX_VALUE + 1)).on_wire(1))
        payload = Provider(ONE.public_key, 1, NOW, END, HELLO.key, bytes(records.MAX_PAYLOAD + 1))
        self.assert_refused(Refusal.TOO_LARGE, payload.signed(ONE, NETWORK).on_wire())

    def test_invalid_times_and_ttls_are_refused(self):
        self.assert_refused(Refusal.EXPIRED, BLOG_ON_WIRE, now=END)
        ahead = NOW + records.MAX_CLOCK_AHEAD
        records.verify(self.signed_record(issued=ahead, valid_until=ahead + 1), NETWORK, NOW)
        self.assert_refused(Refusal.FROM_THE_FUTURE, self.signed_record(issued=ahead + 1, valid_until=ahead + 2))
        self.assert_refused(Refusal.BAD_TTL, self.signed_record(valid_until=END + 1))
        self.assert_refused(Refusal.BAD_TTL, self.signed_record(valid_until=END - 1, tombstone=True, value=b""))
        self.assert_refused(Refusal.EXPIRED, HELLO.on_wire(0))
        self.assert_refused(Refusal.BAD_TTL, HELLO.on_wire(NETWORK.max_ttl + 1))

    def test_the_version_ttl_and_name_of_a_pair_are_validated(self):
        def pair(**changes) -> wire.WireRecord:
            return replace(CITY, **changes).signed(ONE, NETWORK).on_wire()

        too_great = MICROS + (records.MAX_CLOCK_AHEAD + 1) * 10**6
        records.verify(pair(version=too_great - 1), NETWORK, NOW)
        self.assert_refused(Refusal.FROM_THE_FUTURE, pair(version=too_great))
        records.verify(pair(valid_until=CITY.end), NETWORK, NOW)
        self.assert_refused(Refusal.BAD_TTL, pair(valid_until=CITY.end - 1))
        records.verify(pair(end=records.NEVER, valid_until=records.NEVER), NETWORK, NOW)
        self.assert_refused(Refusal.BAD_TTL, pair(end=records.NEVER))
        records.verify(pair(valid_until=END + records.MAX_CLOCK_AHEAD), NETWORK, NOW)
        self.assert_refused(Refusal.BAD_TTL, pair(valid_until=END + records.MAX_CLOCK_AHEAD + 1))
        self.assert_refused(Refusal.BAD_TTL, pair(end=END + 1))
        self.assert_refused(Refusal.MALFORMED, pair(name=b""))

    def test_the_header_of_a_typed_record_must_match_its_type(self):
        self.assert_refused(Refusal.UNKNOWN_KIND, DRAFT.on_wire(), Network())
        self.assert_refused(Refusal.MALFORMED, replace(DRAFT, version=1).on_wire())
        self.assert_refused(Refusal.MALFORMED, replace(DRAFT, subkey=bytes(32)).on_wire())
        self.assert_refused(Refusal.BAD_TTL, replace(DRAFT, valid_until=END).on_wire())

    def test_a_marker_verifies_and_has_no_value_for_readers(self) -> None:
        for marker in (MARKER, note(1, NOW - 3600, b"draft")):
            assert records.verify(marker.on_wire(1), NETWORK, NOW) == marker
            assert not marker.is_live(NOW)
            self.assert_refused(Refusal.EXPIRED, marker.on_wire())

    def test_only_a_horizon_lets_a_replica_expire_before_its_record(self) -> None:
        assert records.replica_expiry(LASTING, 60, NETWORK, NOW) == NOW + 60
        assert records.replica_expiry(LASTING, 0, NETWORK, NOW) == HORIZON
        assert records.replica_expiry(BLOG, 60, NETWORK, NOW) == END

    def test_a_marker_is_limited_unless_it_can_hide_a_horizon(self) -> None:
        assert records.replica_expiry(DRAFT, records.NEVER, NETWORK, NOW) == DRAFT.valid_until
        for record in (HERE, CITY, replace(DRAFT, version=1)):
            limit = record.valid_until + NETWORK.max_ttl + 1200
            assert records.replica_expiry(record, records.NEVER, NETWORK, NOW) == limit
        for record in (BLOG, RECORDS["typed horizon"]):
            assert records.replica_expiry(record, records.NEVER, NETWORK, NOW) == records.NEVER

    def test_a_condition_is_broken_by_the_versions_between_it_and_its_swap(self) -> None:
        swap = replace(SWAP, version=10)
        broken = [version for version in range(12) if records.breaks_condition(replace(BLOG, version=version), swap)]
        assert broken == [8, 9]

        creation = replace(swap, condition=0)
        assert records.breaks_condition(BLOG, creation)
        assert not records.breaks_condition(MARKER, creation)

    def test_invalid_layouts_are_refused(self):
        self.assert_refused(Refusal.MALFORMED, wire.WireRecord(1, b"\x01\x00"))
        self.assert_refused(Refusal.UNKNOWN_VERSION, wire.WireRecord(1, b"\x02\x00\x00hello"))
        self.assert_refused(Refusal.UNKNOWN_KIND, wire.WireRecord(1, b"\x01\x04hello"))
        self.assert_refused(Refusal.UNKNOWN_KIND, wire.WireRecord(1, b"\x01\x00\x04hello"))
        self.assert_refused(Refusal.MALFORMED, self.signed_record(tombstone=True))
        self.assert_refused(Refusal.MALFORMED, self.signed_record(salt=bytes(records.MAX_SALT + 1)))

    def test_the_version_with_the_greater_rank_wins(self):
        post, deleted = RECORDS["signed blog"], RECORDS["signed tombstone"]
        assert deleted.rank > post.rank
        same_version = SignedRecord(ONE.public_key, 7, NOW, END, b"blog", b"", tombstone=True)
        assert same_version.rank > post.rank


class TestFiles:
    """Trees of a network whose values are small, so that they have several levels."""

    network = Network(max_value=80)

    async def test_files_of_every_size_round_trip(self):
        for size in (0, 1, 80, 81, 160, 161, 320, 321, 1000):
            data = bytes(at % 251 for at in range(size))
            held = {record.key: record for record in files.split(data, self.network)}
            assert await self.read(files.split(data, self.network)[-1].key, held) == data, f"{size} bytes"

    async def test_an_inconsistent_or_incomplete_tree_is_refused(self):
        parts = files.split(bytes(range(200)), self.network)
        held = {record.key: record for record in parts}
        root = parts[-1].value
        for wrong in (
            root[:9],
            b"\x01" + root[1:],
            root[:1] + b"\x01" + root[2:],
            root[:9] + b"\xc9" + root[10:],
            root[:-32],
        ):
            liar = Immutable(wrong, Content.INDEX)
            with pytest.raises(files.BadFile):
                await self.read(liar.key, held | {liar.key: liar})
        del held[parts[0].key]
        with pytest.raises(files.BadFile):
            await self.read(parts[-1].key, held)

    async def test_an_erasure_coded_file_is_read_without_its_parity(self):
        vectors = read_vectors("file-vectors", APPLICATIONS_DOCUMENT)
        data = bytes(at % 251 for at in range(files.MAX_CHUNK + 1))
        root = Immutable(vectors["root of the coded file"], Content.INDEX)
        assert root.key == vectors["key of the coded file"]
        chunks = [Immutable(part, records.Content.CHUNK) for part in (data[: files.MAX_CHUNK], data[files.MAX_CHUNK :])]
        held = {record.key: record for record in [root, *chunks]}
        assert await self.read(root.key, held, NETWORK) == data

    async def read(self, key, held, network=None):
        async def fetch(key):
            return held.get(key)

        return await files.read(key, fetch, network or self.network)


class TestAnnouncements:
    def test_an_address_prefix_is_parsed_and_other_bytes_are_payload(self):
        at = bytes.fromhex("6b61642d61646472 01 00 c0000207 fba00f 68657265")
        assert wire.announced(at) == ((Socket.of("192.0.2.7", 4000),), b"here")
        assert wire.announced(b"kad-addr\x02\x02\x05onion" + at[9:]) == wire.announced(at)
        assert wire.announced(b"kad-addr\x00kad-addr") == ((), b"kad-addr")
        for payload in (b"", b"here", b"kad-addr", b"kad-addr\x05", b"kad-addr\x01\x02\x01"):
            assert wire.announced(payload) == ((), payload)
