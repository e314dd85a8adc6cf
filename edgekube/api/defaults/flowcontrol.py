"""Sets the defaults of FlowSchemas and PriorityLevelConfigurations."""

from edgekube.api.defaults.fill import fill, fill_empty
from edgekube.lib.json_types import JsonObject

PRECEDENCE = 1000
SHARES = 30
QUEUING = {"queues": 64, "handSize": 8, "queueLengthLimit": 50}


def flow_schema(tree: JsonObject) -> None:
    """Set the defaults of a FlowSchema."""
    fill_empty(tree.setdefault("spec", {}), {"matchingPrecedence": PRECEDENCE})


def priority_level(tree: JsonObject) -> None:
    """Set the defaults of a PriorityLevelConfiguration."""
    spec = tree.setdefault("spec", {})
    exempt = spec.get("exempt")
    limited = spec.get("limited")
    if exempt is not None:
        fill(exempt, {"nominalConcurrencyShares": 0, "lendablePercent": 0})
    if limited is not None:
        fill(limited, {"nominalConcurrencyShares": SHARES, "lendablePercent": 0})
        response = limited.get("limitResponse", {})
        if response.get("queuing") is not None:
            fill_empty(response["queuing"], QUEUING)
