"""Tests the detection of AES instructions."""

import os
import subprocess
import sys
from pathlib import Path

from edgekube.lib.net.ciphers import lacks_aes
from tests.support.paths import REPO_ROOT


def test_aes_instructions_are_detected_as_the_kernel_lists_them():
    assert lacks_aes() is ("aes" not in Path("/proc/cpuinfo").read_text().split())


def test_machine_whose_aes_instructions_are_hidden_from_openssl_lacks_aes():
    hidden = {"OPENSSL_ia32cap": "~0x200000000000000", "OPENSSL_armcap": "1"}
    program = "from edgekube.lib.net.ciphers import lacks_aes; print(lacks_aes())"
    output = subprocess.check_output([sys.executable, "-c", program], env=os.environ | hidden, cwd=REPO_ROOT)
    assert output == b"True\n"
