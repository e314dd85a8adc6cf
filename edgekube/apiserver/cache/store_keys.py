"""Builds the store keys of objects, which have the form `/registry/<group>/<plural>/[<namespace>/]<name>`."""

from edgekube.api.resource import AnyResource, Key

ROOT = "/registry/"


def prefix_of(resource: AnyResource) -> str:
    """Return the prefix that the store keys of all objects of a resource share."""
    return f"{ROOT}{resource.group or 'core'}/{resource.plural}/"


def path_of(resource: AnyResource, key: Key) -> str:
    """Return the store key of an object."""
    return prefix_of(resource) + (f"{key.namespace}/{key.name}" if resource.namespaced else key.name)
