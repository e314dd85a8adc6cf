"""Create the self-signed serving certificate of the kubelet port.

This is a separate program, so that the process that serves the port does not keep `cryptography` in memory.
"""

import sys
from datetime import UTC, datetime
from pathlib import Path

from edgekube.lib import pki


def main() -> None:
    """Write a new certificate. The command-line arguments are NODE CERTIFICATE-FILE KEY-FILE."""
    node, certificate, key = sys.argv[1:]
    now = datetime.now(UTC)
    authority = pki.new_authority(f"{node}-ca"[-64:], now)
    pki.issue(authority, pki.Subject(name=node[:64], hosts=(node,)), now).save(Path(certificate), Path(key))


if __name__ == "__main__":
    main()
