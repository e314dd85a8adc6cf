"""Tests which manifest an update of a pushed image selects."""

from edgekube.host.runtime.podman.images.deltas import select_manifest
from edgekube.lib.oci.manifests import Descriptor, Index, Platform


def test_manifest_is_selected_for_the_best_platform_that_the_node_already_runs():
    v6 = Platform("linux", "arm", "v6")
    v7 = Platform("linux", "arm", "v7")
    arm64 = Platform("linux", "arm64")
    index = Index(manifests=tuple(Descriptor("", each.name, 0, each) for each in (v7, v6, arm64)))
    assert select_manifest(index, {v6, v7}).digest == "linux/arm/v7"
    assert select_manifest(index, {v6}).digest == "linux/arm/v6"
    assert select_manifest(index, {Platform("linux", "amd64")}) is None
