"""The folder into which tools/system-test installs the large clients."""

import sys
from pathlib import Path

INSTALLED = Path(sys.prefix) / "share/clients"
