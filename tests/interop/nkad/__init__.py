"""A client of Nautilus KAD, written from the protocol pages in docs/ alone, which shows that they are complete.

Section numbers refer to docs/reference/protocol.md.

It runs in client mode only: it answers no requests, and has no routing table and no store.

wire.py       sections 3 to 7: frames and messages, bytes to values and back
records.py    sections 1 and 8: hashes, keys, networks, records and their verification
roster.py     section 7: the roster of a cluster
files.py      docs/apps/protocol.md: files as trees of records
transport.py  section 2: QUIC connections with a certificate on both sides
lookup.py     section 9: looking up, getting and putting
"""
