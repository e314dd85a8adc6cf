"""Defines what the agent, the API server and the CLI share for SSH through the agent's connection."""

import re

SUBRESOURCE = "ssh"
"""The subresource of `nodes` that opens a stream to the node's SSH server."""
PORT_LABEL = "edgekube.io/ssh-port"
"""The label with the first port that the agent allows. A node that allows no port does not have it."""
DEFAULT_PORT = 22
MAX_HOST_KEYS = 8
_HOST_KEY = re.compile(
    rb"^((?:ssh-ed25519|ssh-rsa|ecdsa-sha2-nistp(?:256|384|521)) [A-Za-z0-9+/]{1,3000}={0,2})(?=[ \n]|\Z)",
    re.MULTILINE,
)


def host_keys(text: bytes) -> list[str]:
    """Return the public keys in a text that has the format of OpenSSH's `.pub` files, as `TYPE BASE64`.

    The text may come from a compromised node, and the result becomes part of a known_hosts file. The function
    therefore drops comments, markers such as `@cert-authority`, and every line that is not a plain key.
    """
    return [key.decode() for key in _HOST_KEY.findall(text)[:MAX_HOST_KEYS]]
