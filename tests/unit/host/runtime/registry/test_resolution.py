"""Tests which platform a node selects from an index, and which configurations it accepts."""

from unittest.mock import Mock

import pytest

from edgekube.host.runtime.registry.resolution import _read_configuration, node_platforms
from edgekube.lib.formats.decoding import MalformedData
from edgekube.lib.oci.manifests import CONFIG_TYPE, Descriptor, Manifest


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


@pytest.mark.parametrize(
    "fields",
    [
        '"created": "2020-01-01T00:00:00+99:99"',
        '"CREATED": "2020-01-01T00:00:00+24:00"',
        '"created": "2020-01-01T00:00:00+99:99", "created": null',
        '"cre\\u0061ted": 5',
    ],
)
async def test_creation_time_that_could_damage_the_index_of_all_images_is_refused(fields):
    async def read(text):
        async def read_whole(_digest, **_limits):
            return f"{{{text}}}".encode()

        manifest = Manifest(config=Descriptor(CONFIG_TYPE, "", 0), layers=())
        return await _read_configuration(Mock(read_whole=read_whole), manifest)

    assert await read('"created": "2020-01-01T00:00:00.123456789-07:00", "Created": null')
    with pytest.raises(MalformedData, match="creation time"):
        await read(fields)
