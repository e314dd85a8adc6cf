"""Converts the events that a node reports into Event objects, for the hub and for the node's offline API."""

from hashlib import blake2b

from edgekube.api.names import with_suffix
from edgekube.api.resource import Key
from edgekube.api.scheme import Scheme
from edgekube.api.types import core_v1, meta_v1
from edgekube.protocol.wire import EventReport

COMPONENT = "kubelet"


def event_of(node: str, report: EventReport, *, scheme: Scheme) -> core_v1.Event:
    """Build the Event object for a node's event report.

    Args:
        node: The name of the node that sent the report.
        report: The reported event.
        scheme: Used to find the kind of the involved object from its resource path.
    """
    key = event_key(node, report)
    prefix, _, plural = report.path.rpartition("/")
    group, _, version = prefix.rpartition("/")
    resource = scheme.by_path(group, version, plural)
    return core_v1.Event(
        metadata=meta_v1.ObjectMeta(name=key.name, namespace=key.namespace),
        involved_object=core_v1.ObjectReference(
            api_version=prefix,
            kind=resource.kind if resource else plural,
            namespace=report.namespace,
            name=report.name,
            uid=report.uid,
            field_path=report.field_path,
        ),
        type=report.type,
        reason=report.reason,
        message=report.message[:1024],
        count=report.count,
        first_timestamp=report.first,
        last_timestamp=report.last,
        source=core_v1.EventSource(component=COMPONENT, host=node),
        reporting_component=COMPONENT,
        reporting_instance=node,
    )


def event_key(node: str, report: EventReport) -> Key:
    """Return the namespace and name of the Event object for an event that a node reported.

    Repeats of the same event have the same key.
    """
    parts = (
        node,
        report.path,
        report.uid,
        report.field_path,
        report.type,
        report.reason,
        report.message,
        report.first,
    )
    digest = int.from_bytes(blake2b("\0".join(parts).encode(), digest_size=8).digest())
    # Names sort by time, as in `control.events`, because kubectl shows events of the same second in name
    # order.
    number = report.first_microseconds << 12 | digest & 0xFFF if report.first_microseconds else digest
    return Key(report.namespace or "default", with_suffix(report.name, f".{number:x}"))
