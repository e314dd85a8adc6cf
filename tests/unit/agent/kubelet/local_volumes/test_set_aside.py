"""Tests when a node may delete the data that it has set aside."""

from edgekube.agent.kubelet.local_volumes.disk import DiskState, Identity
from edgekube.agent.kubelet.local_volumes.set_aside import plan_discard
from tests.support.controllers.local_volumes import volume
from tests.support.tables import cases


@cases(
    "role, fields, expected",
    {
        "settled": ("Primary", {}, ["/old"]),
        "former primary": ("Retired", {}, ["/old"]),
        "restore": ("Primary", {"source": {"type": "Backup"}}, []),
        "move": ("Retired", {"transition": {"action": "Move", "fromNode": "a", "toNode": "b"}}, []),
        "review": ("Primary", {"review": {}}, []),
    },
)
def test_selected_data_is_kept_while_the_volume_may_return_to_it(role, fields, expected):
    spec = volume(roles={"a": role}, discard={"epoch": 5, "locations": ["a:/old"]}, **fields).spec
    disk = DiskState(
        identity=Identity(volume="pv", epoch=5), has_directory=role == "Primary", set_aside_paths=("/old",)
    )
    assert plan_discard(spec, spec.placements[0], disk=disk) == expected
