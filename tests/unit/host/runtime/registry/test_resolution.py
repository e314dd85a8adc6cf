"""Tests which platform a node selects from an index."""

import pytest

from edgekube.host.runtime.registry.resolution import node_platforms


@pytest.mark.parametrize(
    ("machine", "is_64_bit", "expected"),
    [
        ("aarch64", True, ["arm64/v8", "arm64"]),
        ("aarch64", False, ["arm/v8", "arm/v7"]),
        ("armv7l", False, ["arm/v7", "arm/v6"]),
        ("armv6l", False, ["arm/v6", "arm/v5"]),
        ("x86_64", True, ["amd64", "amd64/v1"]),
    ],
)
def test_node_prefers_the_newest_variant_that_it_can_run(machine, is_64_bit, expected):
    found = node_platforms(machine, is_64_bit=is_64_bit)
    assert [each.name.removeprefix("linux/") for each in found[:2]] == expected
