"""Select the container for the built-in `logs` and `exec` commands, as kubectl does."""

import argparse
import sys

from edgekube.api.helpers.annotations import DEFAULT_CONTAINER_ANNOTATION
from edgekube.cli.session import Session

CONTAINER_LISTS = {"containers": "", "ephemeralContainers": " (ephem)", "initContainers": " (init)"}


def add_container_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the POD argument and the `--container` option to `parser`."""
    parser.add_argument("pod", type=_pod_name, metavar="POD", help="the pod's name")
    parser.add_argument(
        "-c",
        "--container",
        default="",
        metavar="NAME",
        help="the container (default: the pod's default container)",
    )


def choose_container(session: Session, options: argparse.Namespace) -> str:
    """Return the name of the container to use.

    This is the value of `--container`, the pod's default-container annotation, or the pod's first container,
    in that order.
    """
    if options.container:
        return str(options.container)
    pod = session.get(session.pods.path(session.namespace, options.pod))
    labels: dict[str, str] = {
        container["name"]: container["name"] + suffix
        for field, suffix in CONTAINER_LISTS.items()
        for container in pod["spec"].get(field) or ()
    }
    annotated = (pod["metadata"].get("annotations") or {}).get(DEFAULT_CONTAINER_ANNOTATION)
    if annotated in labels:
        return str(annotated)
    first = next(iter(labels))
    if len(labels) > 1:
        print(f'Defaulted container "{first}" out of: {", ".join(labels.values())}', file=sys.stderr)
    return first


def _pod_name(word: str) -> str:
    kind, _, name = word.rpartition("/")
    if kind not in {"", "po", "pod", "pods"} or not name:
        raise argparse.ArgumentTypeError(f"expected the name of a pod, got {word!r}")
    return name
