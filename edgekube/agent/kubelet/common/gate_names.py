"""Identifies the pod that `gate_pod` runs, which takes no app's place and is not reported to the server."""

GATE_NAME = "edgekube-gate"
GATE_IMAGE = f"localhost/{GATE_NAME}:1"
GATE_UID_PREFIX = "gate"


def is_gate_pod(uid: str) -> bool:
    """Return whether a UID belongs to the gate's pod. Users cannot choose the UID of a pod."""
    return uid.startswith(GATE_UID_PREFIX)
