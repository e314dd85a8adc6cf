"""Serves exec, attach, logs and port-forward streams, like the kubelet's server/remotecommand."""

import asyncio
import contextlib
import os
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.common.pod_spec import container_named, every_container
from edgekube.agent.kubelet.common.socket_relay import BLOCK_BYTES, connect_to_localhost, relay_socket
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.log.files import logged_attempts
from edgekube.agent.kubelet.pod.status_checkpoint import StatusCheckpoint
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.api.errors import BadRequest, NotFound, StatusError
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.base import (
    ContainerInfo,
    ContainerPhase,
    ContainerRuntimeError,
    ProcessSession,
    SessionManager,
)
from edgekube.lib.aio import cancel_and_wait, race
from edgekube.lib.clock import Clock, parse_time
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.json_types import JsonObject
from edgekube.protocol.base import (
    ERROR,
    NODE_CONFIG,
    NODE_LOGS,
    NODE_METRICS,
    NODE_SSH,
    RESIZE,
    RUNNING_PODS,
    STDERR,
    STDIN,
    STDOUT,
    VOLUME_ARCHIVE,
    Stream,
    StreamClosed,
    StreamHandler,
    StreamRequest,
)

SUCCESS: dict[str, object] = {"metadata": {}, "status": "Success"}
PULL_FAILURES = {
    "ErrImagePull": "image can't be pulled",
    "ImagePullBackOff": "trying and failing to pull image",
}
"""The message that `kubectl logs` shows for a container that waits for its image, by waiting reason."""
LOG_READERS = 2
"""The number of logs that are read from disk at the same time. Readers alternate, one block each."""
DETACH_DELAY_SECONDS = 1.0
"""The time for which a client stays attached after its stdin has closed."""


class _Size(msgspec.Struct, frozen=True):
    width: int = msgspec.field(name="Width")
    height: int = msgspec.field(name="Height")


def exit_status(code: int) -> dict[str, object]:
    """Return the Status object that reports a command's exit code to the client."""
    if code == 0:
        return SUCCESS
    return {
        "metadata": {},
        "status": "Failure",
        "message": f"command terminated with non-zero exit code: exit status {code}",
        "reason": "NonZeroExitCode",
        "details": {"causes": [{"reason": "ExitCode", "message": str(code)}]},
    }


class StreamServer:
    """Serves client streams to the pods on this node.

    Args:
        find_pod: Takes a pod's key and UID, and returns the local pod that serves the request, or None.
        system_log: Returns the log file of a pod that represents an agent component, or None for other pods.
        metrics: Takes a page such as `metrics/cadvisor`, and returns the statistics that it needs.
        archives: Serves the exports and imports of volumes.
    """

    def __init__(  # noqa: PLR0913 - each kind of stream has its own source
        self,
        *,
        config: KubeletConfig,
        find_pod: Callable[[Key, str], core_v1.Pod | None],
        system_log: Callable[[core_v1.Pod], Path | None],
        containers: ContainerCache,
        sessions: SessionManager,
        network: NetworkState,
        status_checkpoint: StatusCheckpoint,
        metrics: Callable[[str], Awaitable[JsonObject]],
        archives: StreamHandler,
        clock: Clock,
    ) -> None:
        self._metrics = metrics
        self._archives = archives
        self._config = config
        self._find_pod = find_pod
        self._system_log = system_log
        self._containers = containers
        self._sessions = sessions
        self._network = network
        self._status_checkpoint = status_checkpoint
        self._clock = clock
        self._log_readers = asyncio.Semaphore(LOG_READERS)
        self._handlers: dict[str, Callable[[StreamRequest, Stream, core_v1.Pod], Awaitable[None]]] = {
            "exec": self._exec,
            "attach": self._attach,
            "logs": self._logs,
            "log": self._logs,
            "portforward": self._forward,
        }

    async def serve(self, request: StreamRequest, stream: Stream) -> None:
        """Serve one exec, attach, log or port-forward stream until it ends.

        Errors are sent to the client as a Status object on the stream's ERROR channel.
        """
        try:
            handler = self._handlers.get(request.kind)
            if request.kind == NODE_LOGS:
                await _while_open(stream, _node_logs(stream, request.url, config=self._config))
            elif request.kind == NODE_METRICS:
                report = msgspec.json.encode(await self._metrics(request.url))
                await stream.send(STDOUT, await asyncio.to_thread(zlib.compress, report))
            elif request.kind == NODE_CONFIG:
                await _send_config(stream, self._config)
            elif request.kind == RUNNING_PODS:
                await _send_json(stream, _running_pods(self._containers))
            elif request.kind == NODE_SSH:
                from edgekube.agent.kubelet.ssh import serve_ssh  # noqa: PLC0415 - rarely used

                await serve_ssh(request, stream, config=self._config)
            elif request.kind == VOLUME_ARCHIVE:
                await self._archives(request, stream)
            elif handler is None:
                raise BadRequest(f"unknown stream type {request.kind}")
            else:
                await handler(request, stream, self._pod(request))
        except StatusError as error:
            await stream.send(ERROR, msgspec.json.encode(error.tree()))
        except ContainerRuntimeError as error:
            await stream.send(ERROR, msgspec.json.encode(StatusError(str(error)).tree()))
        await stream.close()

    # Looking up pods and containers.

    def _pod(self, request: StreamRequest) -> core_v1.Pod:
        pod = self._find_pod(Key(request.namespace, request.pod), request.uid)
        if pod is None:
            raise NotFound(f'pods "{request.pod}" not found', kind="pods", name=request.pod)
        return pod

    def _name(self, request: StreamRequest, pod: core_v1.Pod) -> str:
        name = request.container or pod.spec.containers[0].name
        if container_named(pod, name) is None:
            names = ", ".join(container.name for container in every_container(pod))
            raise BadRequest(f"container {name} is not valid for pod {request.pod}; it has {names}")
        return name

    def _attempts(self, pod: core_v1.Pod, name: str) -> list[ContainerInfo]:
        infos = self._containers.of_pod(pod.metadata.uid)
        attempts = [info for info in infos if info.labels.get(container_labels.CONTAINER_NAME) == name]
        return sorted(attempts, key=lambda info: container_labels.attempt_of(info.labels), reverse=True)

    def _running(self, request: StreamRequest, pod: core_v1.Pod) -> tuple[str, core_v1.Container]:
        name = self._name(request, pod)
        if self._system_log(pod):
            raise BadRequest(
                f"pod {request.pod} represents a part of the node's agent and has no container to enter"
            )
        for info in self._attempts(pod, name):
            if info.phase is ContainerPhase.RUNNING:
                container = container_named(pod, name)
                assert container is not None
                return info.id, container
        raise BadRequest(f'container not found ("{name}"): it is not running')

    # Exec and attach.

    async def _exec(self, request: StreamRequest, stream: Stream, pod: core_v1.Pod) -> None:
        container_id, _ = self._running(request, pod)
        session = await self._sessions.exec(
            container_id, request.command, stdin=request.stdin, tty=request.tty
        )
        code = await _relay(session, stream, request)
        await stream.send(ERROR, msgspec.json.encode(exit_status(code)))

    async def _attach(self, request: StreamRequest, stream: Stream, pod: core_v1.Pod) -> None:
        container_id, container = self._running(request, pod)
        stdin = request.stdin and bool(container.stdin)
        session = await self._sessions.attach(container_id, stdin=stdin, tty=bool(container.tty))
        if stdin and (container.tty or not container.stdin_once):
            code = await _relay_until_stdin_closes(session, stream, request)
        else:
            code = await _relay(session, stream, request)
        await stream.send(ERROR, msgspec.json.encode(exit_status(code)))

    # Logs.

    async def _logs(self, request: StreamRequest, stream: Stream, pod: core_v1.Pod) -> None:
        from edgekube.agent.kubelet.log import container_log, reader  # noqa: PLC0415 - rarely needed

        name = self._name(request, pod)
        system_log = self._system_log(pod)
        attempt = 0 if system_log else self._attempt(request, pod, name)
        path = system_log or PodFolder.of(self._config.pods_dir, pod).log(name, attempt)
        since = parse_time(request.since_time)
        if request.since_seconds is not None:
            since = self._clock() - request.since_seconds
        options = reader.LogOptions(
            follow=request.follow and not request.previous,
            timestamps=request.timestamps,
            tail_lines=request.tail_lines,
            since=since,
            limit_bytes=request.limit_bytes,
            merged=True,
        )
        output = container_log.read_log(
            path,
            options,
            lambda: not system_log and self._has_exited(pod, name, attempt),
            turns=self._log_readers,
        )
        await _while_open(stream, _send_output(stream, output))

    def _attempt(self, request: StreamRequest, pod: core_v1.Pod, name: str) -> int:
        started = [info for info in self._attempts(pod, name) if info.phase is not ContainerPhase.CREATED]
        if request.previous:
            if len(started) < 2 and not (
                started
                and started[0].phase is ContainerPhase.EXITED
                and container_labels.attempt_of(started[0].labels)
            ):
                raise BadRequest(f'previous terminated container "{name}" in pod "{request.pod}" not found')
            return (
                container_labels.attempt_of(started[1].labels)
                if len(started) > 1
                else container_labels.attempt_of(started[0].labels) - 1
            )
        if not started and (on_disk := logged_attempts(PodFolder.of(self._config.pods_dir, pod).root / name)):
            return on_disk[-1]  # The container was removed to free disk space.
        if not started:
            raise BadRequest(
                f'container "{name}" in pod "{request.pod}" is waiting to start: '
                f"{self._waiting_reason(pod, name)}"
            )
        return container_labels.attempt_of(started[0].labels)

    def _waiting_reason(self, pod: core_v1.Pod, name: str) -> str:
        # The cached pod has no status, because the server does not send it back to the node.
        pod_status = self._status_checkpoint.load(pod.metadata.uid) or pod.status
        for status in (*pod_status.init_container_statuses, *pod_status.container_statuses):
            if status.name == name and status.state and status.state.waiting:
                reason = status.state.waiting.reason or "ContainerCreating"
                return PULL_FAILURES.get(reason, reason)
        return "ContainerCreating"

    def _has_exited(self, pod: core_v1.Pod, name: str, attempt: int) -> bool:
        for info in self._attempts(pod, name):
            if container_labels.attempt_of(info.labels) == attempt:
                return info.phase is not ContainerPhase.RUNNING
        return True

    # Port forwarding.

    async def _forward(self, request: StreamRequest, stream: Stream, pod: core_v1.Pod) -> None:
        netns = await self._netns(pod)
        try:
            reader, writer = await connect_to_localhost(netns, request.port)
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno else str(error)
            raise StatusError(
                f"failed to connect to localhost:{request.port} inside namespace: {reason}"
            ) from error
        with contextlib.closing(writer):
            await relay_socket(stream, reader=reader, writer=writer)

    async def _netns(self, pod: core_v1.Pod) -> str:
        if pod.spec.host_network:
            return ""
        network = self._network.pod_network
        found = () if network is None else await network.list()
        for attachment in found:
            if attachment.uid == pod.metadata.uid:
                return attachment.netns
        raise BadRequest(f"pod {pod.metadata.name} has no network namespace on this node")


async def _node_logs(stream: Stream, url: str, *, config: KubeletConfig) -> None:
    """Send node logs as an HTTP response, with status and headers on STDERR and the body on STDOUT."""
    from edgekube.agent.kubelet.log import node_logs  # noqa: PLC0415 - rarely used

    response = await node_logs.answer(url, moved=config.moved_logs_dir)
    await stream.send(STDERR, msgspec.json.encode({"code": response.code, "headers": response.headers}))
    async for chunk in response.body:
        await stream.send(STDOUT, chunk)


async def _send_config(stream: Stream, config: KubeletConfig) -> None:
    """Send `/configz` as an HTTP response."""
    from edgekube.agent.kubelet.status.configz import configz  # noqa: PLC0415 - rarely used

    await _send_json(stream, configz(config))


def _running_pods(containers: ContainerCache) -> bytes:
    """Return the body of `/runningpods/`, a PodList of what the runtime runs, whatever the API wants."""
    pods: dict[str, JsonObject] = {}
    for info in containers.all():
        labels = info.labels
        if info.phase is not ContainerPhase.RUNNING or not (uid := labels.get(container_labels.POD_UID)):
            continue
        metadata = {
            "name": labels.get(container_labels.POD_NAME),
            "namespace": labels.get(container_labels.POD_NAMESPACE),
            "uid": uid,
        }
        container = {
            "name": labels.get(container_labels.CONTAINER_NAME),
            "image": labels.get(container_labels.IMAGE, info.image),
        }
        pod = pods.setdefault(uid, {"metadata": metadata, "spec": {"containers": []}, "status": {}})
        pod["spec"]["containers"].append(container)
    return msgspec.json.encode(
        {"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": [*pods.values()]}
    )


async def _send_json(stream: Stream, body: bytes) -> None:
    head = {"code": 200, "headers": {"Content-Type": "application/json"}}
    await stream.send(STDERR, msgspec.json.encode(head))
    await stream.send(STDOUT, body)


async def _send_output(stream: Stream, output: AsyncGenerator[tuple[int, bytes], None]) -> None:
    """Send log output in blocks, as fast as the client reads it."""
    async with contextlib.aclosing(output):
        async for _, data in output:
            for start in range(0, len(data), BLOCK_BYTES):
                await stream.send(STDOUT, data[start : start + BLOCK_BYTES])


async def _relay(
    session: ProcessSession,
    stream: Stream,
    request: StreamRequest,
    *,
    stdin_closed: asyncio.Event | None = None,
) -> int:
    """Relay data between a client and a container process until the process's output ends.

    Return the process's exit code. The event `stdin_closed` is set when the client closes its stdin.
    """
    incoming = asyncio.ensure_future(_to_session(session, stream, stdin_closed))
    outgoing = asyncio.ensure_future(_from_session(session, stream, request))
    try:
        await asyncio.wait((incoming, outgoing), return_when=asyncio.FIRST_COMPLETED)
        if incoming.done() and not outgoing.done() and incoming.exception() is not None:
            # The client disconnected.
            outgoing.cancel()
            incoming.result()
        await outgoing
        return await session.wait()
    finally:
        await cancel_and_wait(incoming, outgoing)
        del incoming, outgoing  # A failed task would form a reference cycle with its exception.
        await session.close()


async def _relay_until_stdin_closes(session: ProcessSession, stream: Stream, request: StreamRequest) -> int:
    """Relay data between a client and a container until the client closes stdin.

    The container keeps running.
    """
    stdin_closed = asyncio.Event()
    relay = asyncio.ensure_future(_relay(session, stream, request, stdin_closed=stdin_closed))
    end = asyncio.ensure_future(stdin_closed.wait())
    try:
        await asyncio.wait((relay, end), return_when=asyncio.FIRST_COMPLETED)
        # The last input may still be in transit, and it may produce output.
        await asyncio.wait((relay,), timeout=DETACH_DELAY_SECONDS)
        return relay.result() if relay.done() else 0
    finally:
        await cancel_and_wait(relay, end)
        del relay  # A failed task would form a reference cycle with its exception.


async def _to_session(session: ProcessSession, stream: Stream, stdin_closed: asyncio.Event | None) -> None:
    while (frame := await stream.receive()) is not None:
        channel, data = frame
        if channel == STDIN:
            await session.write(data)
            if stdin_closed is not None and not data:
                stdin_closed.set()
        elif channel == RESIZE and data:
            size = decode_json(data, _Size)
            await session.resize(size.width, size.height)


async def _from_session(session: ProcessSession, stream: Stream, request: StreamRequest) -> None:
    requested = {1: request.stdout, 2: request.stderr}
    while (chunk := await session.read()) is not None:
        channel, data = chunk
        if data and requested.get(channel, True):
            await stream.send(channel, data)


async def _while_open(stream: Stream, work: Coroutine[object, object, None]) -> None:
    """Run `work`, and cancel it if the client disconnects."""
    await race(work, _wait_closed(stream))


async def _wait_closed(stream: Stream) -> None:
    with contextlib.suppress(StreamClosed):
        while await stream.receive() is not None:
            pass
