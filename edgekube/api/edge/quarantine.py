"""Builds the error for a quarantined object, which is a stored object that cannot be read."""

from edgekube.api.errors import Quarantined
from edgekube.api.resource import AnyResource, Key


def quarantined_error(resource: AnyResource, key: Key, *, consequence: str = "") -> Quarantined:
    """Return the error for an operation that needs a quarantined object.

    Args:
        consequence: A sentence that explains why the object affects the operation, if that is not obvious.
    """
    sentences = (
        f'{resource.group_resource} "{key}" is quarantined, because its stored data is damaged',
        consequence,
        "Run `edgekube status` on the server to see how to recover it",
    )
    return Quarantined(
        ". ".join(filter(None, sentences)), group=resource.group, kind=resource.plural, name=key.name
    )
