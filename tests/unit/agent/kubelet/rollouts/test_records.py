"""Tests that the state of a switch survives damage to its file."""

from edgekube.agent.kubelet.rollouts.plan import SwitchRecord
from edgekube.agent.kubelet.rollouts.records import SwitchRecords


async def test_rollback_is_remembered_although_one_copy_of_the_file_is_lost(tmp_path):
    records = SwitchRecords(tmp_path / "switches")
    records.current["pod"] = SwitchRecord(id="u", phase="RolledBack")
    assert records.saved == {}
    await records.save()
    (tmp_path / "switches").unlink()
    assert SwitchRecords(tmp_path / "switches").current["pod"].phase == "RolledBack"
