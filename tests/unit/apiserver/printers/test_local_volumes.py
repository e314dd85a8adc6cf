"""Tests the columns of `kubectl get localvolumes`."""

from datetime import UTC, datetime

from edgekube.apiserver.printers.local_volumes import local_volume_cells
from tests.support.volume_states import local_volume


def test_row_shows_the_role_of_each_node():
    cells = local_volume_cells(local_volume(copy={}), datetime.now(UTC))
    assert cells[:-1] == ["pvc-db", "default/db", "barn", "shed", "<none>", "<none>", 1]
