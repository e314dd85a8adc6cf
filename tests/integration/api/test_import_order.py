"""Tests the circular import between the CEL and validation packages. A program may import either first."""

import subprocess
import sys


def test_cel_package_can_be_imported_before_the_validation_package():
    subprocess.run([sys.executable, "-c", "import edgekube.api.cel"], check=True)
