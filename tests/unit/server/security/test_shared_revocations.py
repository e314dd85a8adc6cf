"""Tests how a server merges another server's record of replaced keys."""

from edgekube.server.security.shared_revocations import _merge_histories


def test_other_server_cannot_bring_back_a_key_that_this_one_has_replaced():
    assert _merge_histories(b'{"uid": ["old", "new"]}', b'{"uid": ["new", "old"]}') == b""
