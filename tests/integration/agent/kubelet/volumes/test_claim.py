"""Tests the removal of released volumes during a power cut."""

import pytest

from edgekube.lab.power import cut_power
from tests.support.kubelet.claims import DELETING, cache_of, local_path, run_reclaimer, volume


@pytest.mark.root
async def test_volume_that_was_reported_as_deleted_does_not_return_after_a_power_cut(simulated_disk):
    folder = simulated_disk.folder / "pv1_default_web"
    folder.mkdir()
    neighbor = simulated_disk.folder / "pv2_default_web"
    neighbor.mkdir()
    simulated_disk.sync()
    cache = cache_of([volume(local_path(folder), **DELETING)])
    assert await run_reclaimer(cache) == [("pv1", "v1")]
    cut_power(simulated_disk, list)
    assert not folder.exists()
    assert neighbor.is_dir()
