"""Tests the completion script of the Debian package in the real bash."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tools.deb import manual


@pytest.fixture(scope="module")
def files():
    return manual.generate(86400)


def test_bash_completes_the_options_of_a_subcommand_with_the_packaged_script(files):
    script = files["usr/share/bash-completion/completions/edgekube"].decode()
    script += """
    COMP_LINE='edgekube backup restore --res' COMP_POINT=29 COMP_TYPE=9
    $(complete -p edgekube | grep -o '_python_argcomplete[a-z_]*') edgekube
    echo "${COMPREPLY[@]}"
    """
    env = {**os.environ, "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
    output = subprocess.check_output(["bash", "-c", script], env=env, text=True)
    assert set(output.split()) == {"--restart", "--resume"}
