"""Rows of autoscaling/v1: the autoscalers of autoscaling/v2 in another version, stored once."""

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
