"""Parses the query parameters of pod stream requests.

They correspond to PodLogOptions, PodExecOptions, PodAttachOptions and PodPortForwardOptions in core/v1.
"""

from multidict import MultiMapping

from edgekube.api.errors import BadRequest
from edgekube.api.helpers.annotations import DEFAULT_CONTAINER_ANNOTATION
from edgekube.api.types import core_v1
from edgekube.apiserver.base.request import truthy
from edgekube.lib.clock import parse_datetime
from edgekube.lib.formats.integers import parse_unsigned
from edgekube.protocol.base import StreamRequest


def request_of(kind: str, pod: core_v1.Pod, query: MultiMapping[str]) -> StreamRequest:
    """Build the stream request for the pod's node from the query parameters.

    Args:
        kind: The subresource, which is `log`, `exec`, `attach` or `portforward`.
        pod: The target pod.
        query: The query parameters of the client's request.

    Raises:
        BadRequest: An option is missing or invalid.
    """
    meta = pod.metadata
    if kind == "portforward":
        return StreamRequest(kind=kind, namespace=meta.namespace, pod=meta.name, uid=meta.uid)
    container = _container(pod, query.get("container", ""))
    if kind == "log":
        return _log(pod, container, query)
    command = tuple(query.getall("command", ()))
    if kind == "exec" and not command:
        raise BadRequest("you must specify at least 1 command for the container")
    flags = {name: _flag(query, name) for name in ("stdin", "stdout", "stderr", "tty")}
    if not (flags["stdin"] or flags["stdout"] or flags["stderr"]):
        raise BadRequest("you must specify at least 1 of stdin, stdout, stderr")
    return StreamRequest(
        kind=kind,
        namespace=meta.namespace,
        pod=meta.name,
        uid=meta.uid,
        container=container,
        command=command,
        stdin=flags["stdin"],
        stdout=flags["stdout"],
        stderr=flags["stderr"],
        tty=flags["tty"],
    )


def _log(pod: core_v1.Pod, container: str, query: MultiMapping[str]) -> StreamRequest:
    tail = _number(query, "tailLines")
    since = _number(query, "sinceSeconds")
    limit = _number(query, "limitBytes")
    if since is not None and query.get("sinceTime"):
        raise BadRequest("at most one of `sinceTime` or `sinceSeconds` may be specified")
    return StreamRequest(
        kind="log",
        namespace=pod.metadata.namespace,
        pod=pod.metadata.name,
        uid=pod.metadata.uid,
        container=container,
        follow=_flag(query, "follow"),
        previous=_flag(query, "previous"),
        timestamps=_flag(query, "timestamps"),
        tail_lines=tail,
        since_seconds=since,
        since_time=_timestamp(query, "sinceTime"),
        limit_bytes=limit,
    )


def _timestamp(query: MultiMapping[str], name: str) -> str:
    """Return a query parameter that must be an RFC 3339 timestamp, or "" if it is missing."""
    text = query.get(name, "")
    if text:
        try:
            parse_datetime(text)
        except ValueError as error:
            raise BadRequest(
                f"{name} must be an RFC 3339 timestamp such as 2026-01-02T15:04:05Z, got {text!r}"
            ) from error
    return text


def _container(pod: core_v1.Pod, name: str) -> str:
    """Return the name of the container that a request targets, after checking that it exists.

    If `name` is empty, use the container in the pod's default-container annotation, or its only container.
    """
    spec = pod.spec
    meta = pod.metadata
    all_names = [
        c.name for group in (spec.containers, spec.init_containers, spec.ephemeral_containers) for c in group
    ]
    if name:
        if name not in all_names:
            raise BadRequest(f"container {name} is not valid for pod {meta.name}")
        return name
    if meta.annotations.get(DEFAULT_CONTAINER_ANNOTATION) in all_names:
        return meta.annotations[DEFAULT_CONTAINER_ANNOTATION]
    if len(spec.containers) == 1:
        return spec.containers[0].name
    choices = " ".join(c.name for c in spec.containers)
    init = (
        f" or one of the init containers: [{' '.join(c.name for c in spec.init_containers)}]"
        if spec.init_containers
        else ""
    )
    raise BadRequest(
        f"a container name must be specified for pod {meta.name}, choose one of: [{choices}]{init}"
    )


def _flag(query: MultiMapping[str], name: str) -> bool:
    return truthy(query.get(name))


def _number(query: MultiMapping[str], name: str) -> int | None:
    text = query.get(name, "")
    if not text:
        return None
    if (number := parse_unsigned(text)) is None:
        raise BadRequest(f'{name}: Invalid value: "{text}": must be greater than or equal to 0')
    return number
