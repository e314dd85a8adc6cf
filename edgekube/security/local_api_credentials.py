"""Makes the local API's credentials: `python -m … FILE`. They count on this board only, whatever its clock says."""

import sys
from datetime import UTC, datetime
from pathlib import Path

from edgekube.lib import pki
from edgekube.lib.filesystem.files import write_atomic

BEGIN = datetime(1970, 1, 1, tzinfo=UTC)
END = datetime(2200, 1, 1, tzinfo=UTC)


def create_credentials(file: Path) -> None:
    """Write a key, its certificate and that of a CA whose key is thrown away; raises OSError."""
    authority = pki.new_authority("edgekube-local-ca", END, begin=BEGIN)
    pair = pki.issue(authority, pki.Subject(name="root", hosts=("127.0.0.1",), is_peer=True), END)
    write_atomic(file, pair.certificate + authority.certificate + pair.key)


if __name__ == "__main__":
    create_credentials(Path(sys.argv[1]))
