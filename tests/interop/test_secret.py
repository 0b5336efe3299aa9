"""A daemon with a secret admits the Python client with a tag that is made for the two of them."""

import pytest

from daemons import Daemons
from nkad import wire
from nkad.records import Identity, Network
from nkad.secret import tag
from nkad.transport import Connection, NoAnswer

SECRET = "the secret of the shop"
OTHER_SECRET = 13


async def test_only_the_right_tag_is_admitted_and_answered(kad_node, tmp_path):
    (tmp_path / "secret").write_text(SECRET)
    daemons = Daemons(kad_node)
    try:
        daemons.start(1, "--network-secret-file", str(tmp_path / "secret"))
        node, own = daemons.nodes[0], Identity()
        right = tag(SECRET, own.id, node.contact.id)
        reflected, replayed = tag(SECRET, node.contact.id, own.id), tag(SECRET, Identity().id, node.contact.id)

        for tags in (b"", reflected, replayed, tag("another secret of a shop", own.id, node.contact.id)):
            connection = await Connection.open(node.socket, own, Network())
            with pytest.raises(NoAnswer):
                await connection.request(wire.Introduce(b"", tags=tags), client_mode=False)
            await connection.end()
            assert connection.close_code == OTHER_SECRET

        connection = await Connection.open(node.socket, own, Network())
        answer = await connection.request(wire.Introduce(b"", tags=replayed + right), client_mode=False)
        assert answer.tags == reflected
        assert isinstance(await connection.request(wire.Ping()), wire.Pong)
        await connection.end()
    finally:
        daemons.stop()
