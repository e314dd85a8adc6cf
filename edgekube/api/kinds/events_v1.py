"""Defines the resources of the events.k8s.io API group, another version of the core Events.

Each Event is stored once and served in both groups.
"""

from edgekube.api.resource import Durability, Resource
from edgekube.api.types import events_v1 as t

EVENTS = Resource(
    "events.k8s.io", "v1", "Event", "events", t.Event, short_names=("ev",), durability=Durability.VOLATILE
)

RESOURCES = (EVENTS,)
