"""Records of the type of the example `poll`."""

import time

from nkad.records import Identity, Typed, chosen_key, subkey_of

VOTES = 16


def vote(poll: bytes, choice: bytes) -> Typed:
    """The vote of a new voter."""
    voter = Identity()
    now = int(time.time())
    ballot = now.to_bytes(8, "big") + choice
    signature = voter.private_key.sign(b"example.org/poll/1" + chosen_key(poll) + ballot)
    return Typed(VOTES, subkey_of(voter.public_key), now, now + 3600, poll, voter.public_key + signature + ballot)
