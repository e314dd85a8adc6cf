"""Sets the defaults of StorageClasses and CSIDrivers."""

from edgekube.api.defaults.fill import fill
from edgekube.lib.json_types import JsonObject


def storage_class(tree: JsonObject) -> None:
    """Set the defaults of a StorageClass."""
    fill(tree, {"reclaimPolicy": "Delete", "volumeBindingMode": "Immediate"})


def csi_driver(tree: JsonObject) -> None:
    """Set the defaults of a CSIDriver."""
    spec = tree.setdefault("spec", {})
    fill(
        spec,
        {
            "attachRequired": True,
            "fsGroupPolicy": "ReadWriteOnceWithFSType",
            "podInfoOnMount": False,
            "requiresRepublish": False,
            "seLinuxMount": False,
            "storageCapacity": False,
        },
    )
    if not spec.get("volumeLifecycleModes"):
        spec["volumeLifecycleModes"] = ["Persistent"]
