"""Create the TLS credentials for the node's own Kubernetes API, which serves kubectl while offline.

Run this module with `python -m`, and pass the output file as the only argument. The credentials work only on
this node. They are valid from 1970 to 2200, so a wrong clock does not affect them.
"""

import sys
from datetime import UTC, datetime
from pathlib import Path

from edgekube.lib import pki
from edgekube.lib.filesystem.checked import write_checked

NOT_BEFORE = datetime(1970, 1, 1, tzinfo=UTC)
NOT_AFTER = datetime(2200, 1, 1, tzinfo=UTC)


def create_credentials(file: Path) -> None:
    """Write a new key, its certificate and the CA certificate to one PEM file.

    The CA's key is discarded, so no other certificate can be signed with it.

    Raises:
        OSError: The file cannot be written.
    """
    authority = pki.new_authority("edgekube-local-ca", NOT_AFTER, begin=NOT_BEFORE)
    pair = pki.issue(authority, pki.Subject(name="root", hosts=("127.0.0.1",), is_peer=True), NOT_AFTER)
    write_checked(file, pair.certificate + authority.certificate + pair.key)


if __name__ == "__main__":
    create_credentials(Path(sys.argv[1]))
