"""Explain a failed image pull with the images that were pushed to the cluster.

The problem of a workload depends only on its own namespace, because the users of that namespace can read it.
The functions in this module do no I/O.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from edgekube.api.edge.pushed_images import PushedImage, missing_push_message, short_image_name
from edgekube.lib.problems import Problem, Subject
from edgekube.server.health.pod_failures import restated

_NO_SOURCE = frozenset(
    {"ImageNotFound", "ImageAccessDenied", "ImageNotImported", "RegistryUnreachable", "ImageNotPushed"}
)
"""The ways in which a pull fails if the image was meant to be pushed."""


def with_pushes(failure: Problem, pushed: Iterable[PushedImage]) -> Problem:
    """Return a more specific failure if its image is a pushed image, or is meant to be one.

    Args:
        pushed: The images in the pod's namespace.
    """
    image = failure.values.get("image", "")
    if not (name := short_image_name(image)):
        return failure
    pushed = tuple(pushed)
    if any(short_image_name(each.spec.image) == name for each in pushed):
        return replace(failure, reason="PushedImageUnavailable") if failure.reason in _NO_SOURCE else failure
    wrong_tag = missing_push_message(image, pushed)
    # Docker Hub denies access to names that do not exist, and none of its official images is private.
    is_unknown = "/" not in name and failure.reason == "ImageAccessDenied"
    is_local = image.startswith("localhost/")
    if not (is_local or is_unknown or (wrong_tag and failure.reason in _NO_SOURCE)):
        return failure
    message = wrong_tag or f'The image "{image}" was not pushed to this namespace.'
    return restated(failure, "ImageNotPushed", message if is_local else f"{message} {failure.message}")


def image_subject(namespace: str, image: str) -> Subject:
    """Return the subject for an image that a namespace lacks. Only users of the whole cluster can read it."""
    return Subject(kind="Image", name=f"{namespace}/{short_image_name(image)}")


def misplaced_images(problems: Iterable[Problem], pushed: Iterable[PushedImage]) -> Iterator[Problem]:
    """Yield a problem for each image that a workload cannot pull and that only another namespace has."""
    holders = {short_image_name(each.spec.image): each.metadata.namespace for each in pushed}
    for problem in problems:
        namespace = problem.subject.namespace
        image = problem.values.get("image", "")
        if problem.reason in _NO_SOURCE and holders.get(short_image_name(image), namespace) != namespace:
            holder = holders[short_image_name(image)]
            yield Problem(
                reason="ImageInOtherNamespace",
                subject=image_subject(namespace, image),
                message=f'"{image}" was pushed to the namespace {holder}, but a pod in {namespace} needs it.',
                values={"image": image, "destination": namespace},
                since=problem.since,
            )
