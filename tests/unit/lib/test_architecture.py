"""Tests the name of this machine's architecture."""

import pytest

from edgekube.lib.architecture import goarch


@pytest.mark.parametrize(
    ("machine", "bits", "expected"),
    [("aarch64", 32, "arm"), ("aarch64", 64, "arm64"), ("x86_64", 64, "amd64"), ("armv7l", 32, "arm")],
)
def test_architecture_is_that_of_the_programs_and_not_of_the_kernel(monkeypatch, machine, bits, expected):
    monkeypatch.setattr("platform.machine", lambda: machine)
    monkeypatch.setattr("edgekube.lib.architecture.POINTER_BITS", bits)
    assert goarch() == expected
