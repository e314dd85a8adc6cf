"""Defines the resources of autoscaling/v1, which serves the same objects as autoscaling/v2.

Each autoscaler is stored once and served in both versions.
"""

from edgekube.api.resource import Resource
from edgekube.api.types import autoscaling_v1 as t

HORIZONTAL_POD_AUTOSCALERS = Resource(
    "autoscaling",
    "v1",
    "HorizontalPodAutoscaler",
    "horizontalpodautoscalers",
    t.HorizontalPodAutoscaler,
    short_names=("hpa",),
    categories=("all",),
    subresources=("status",),
)

RESOURCES = (HORIZONTAL_POD_AUTOSCALERS,)
