"""Tests that child processes do not inherit a file in memory, which can hold a private key."""

import os

from edgekube.lib import libc


def test_file_in_memory_is_not_inherited():
    with os.fdopen(libc.memfd_create("key")) as file:
        assert not os.get_inheritable(file.fileno())
