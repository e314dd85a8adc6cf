"""Tests the man pages and the completion scripts of the Debian package."""

import gzip

import pytest

from tools.deb import manual


@pytest.fixture(scope="module")
def files():
    return manual.generate(86400)


def test_commands_and_subcommands_have_man_pages(files):
    assert {"usr/share/man/man1/edgekube.1.gz", "usr/share/man/man1/edgekube-install.1.gz"} <= files.keys()
    text = gzip.decompress(files["usr/share/man/man1/edgekube-token-add.1.gz"]).decode()
    assert text.startswith(".TH EDGEKUBE-TOKEN-ADD 1 1970-01-02 ")
    assert "\n.TP\n\\&\\fB\\-\\-ttl=DURATION\\fR\n" in text
