"""CEL and validation use each other; either may be a program's first import."""

import subprocess
import sys


def test_cel_can_be_imported_before_validation():
    subprocess.run([sys.executable, "-c", "import edgekube.api.cel"], check=True)
