"""Defines the resources of the policy API group."""

from edgekube.api.resource import Resource
from edgekube.api.types import policy_v1 as t

POD_DISRUPTION_BUDGETS = Resource(
    "policy",
    "v1",
    "PodDisruptionBudget",
    "poddisruptionbudgets",
    t.PodDisruptionBudget,
    short_names=("pdb",),
    subresources=("status",),
)

RESOURCES = (POD_DISRUPTION_BUDGETS,)
