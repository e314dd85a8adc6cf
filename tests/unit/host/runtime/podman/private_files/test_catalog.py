"""Tests that one damaged file does not cost a node its images."""

from edgekube.host.runtime.podman.private_files.catalog import (
    Catalog,
    SavedImage,
    read_catalog,
    write_catalog,
)
from edgekube.lib.filesystem.checked import copy_of
from tests.support.file_damage import each_damage


def test_catalog_survives_damage_at_any_offset_of_either_file(tmp_path):
    path = tmp_path / "catalog"
    catalog = Catalog(images={"web": SavedImage({"id": "web"}, {})})
    write_catalog(path, catalog)
    for file in (path, copy_of(path)):
        for damage in each_damage(file):
            assert read_catalog(path) == catalog, damage
