"""Creates TLS contexts as a machine with or without AES instructions would."""

import pytest

from edgekube.lib.net import ciphers

EITHER_SIDE = pytest.mark.parametrize(
    ("is_client_slow", "is_server_slow", "expected"),
    [(False, False, "AES"), (True, False, "CHACHA20"), (False, True, "CHACHA20"), (True, True, "CHACHA20")],
)
"""The sides that lack AES instructions, and the cipher that the connection must use."""


def created_on(create, *, is_slow):
    """Return the result of `create()` on a machine that lacks AES instructions, or has them."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ciphers, "lacks_aes", lambda: is_slow)
        return create()
