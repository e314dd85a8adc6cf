"""Serves exec, attach, logs and port-forward over streams (kubelet's server/remotecommand)."""

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from pathlib import Path

import msgspec

from edgekube.api.errors import BadRequest, NotFound, StatusError
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.aio import drop
from edgekube.lib.clock import Clock, parse_time
from edgekube.lib.formats.decoding import decode_json
from edgekube.network.netns import connect_in
from edgekube.node.common import container_labels
from edgekube.node.common.config import KubeletConfig
from edgekube.node.common.pod_folder import PodFolder
from edgekube.node.common.pod_spec import container_named, every_container
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.log.container_log import read_log
from edgekube.node.log.files import logged
from edgekube.node.log.reader import LogOptions
from edgekube.node.pod.status_checkpoint import StatusCheckpoint
from edgekube.node.status.network_state import NetworkState
from edgekube.runtime.base import (
    ContainerInfo,
    ContainerPhase,
    ContainerRuntimeError,
    ProcessSession,
    SessionManager,
)
from edgekube.transport.base import (
    ERROR,
    NODE_CHECKS,
    NODE_CONFIG,
    NODE_LOGS,
    RESIZE,
    STDERR,
    STDIN,
    STDOUT,
    Stream,
    StreamClosed,
    StreamRequest,
)

SUCCESS: dict[str, object] = {"metadata": {}, "status": "Success"}
BLOCK = 32 * 1024
PULL_FAILURES = {
    "ErrImagePull": "image can't be pulled",
    "ImagePullBackOff": "trying and failing to pull image",
}
"""What `kubectl logs` says of containers that wait for their image, by the reason in their status."""
LOG_READERS = 2
"""Logs that are read from disk at the same moment; others wait for their turn, a block each."""
LAST_WORDS = 1.0
"""Seconds a client stays attached after its stdin has ended."""


class _Size(msgspec.Struct, frozen=True):
    width: int = msgspec.field(name="Width")
    height: int = msgspec.field(name="Height")


def exit_status(code: int) -> dict[str, object]:
    """Return the Status that tells a client a command's exit code."""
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
    """Serves streams for users of this node's pods.

    `find_pod(key, uid)` returns the pod whose containers serve a request, or None if there is no such pod.
    `system_log(pod)` returns the log file of a pod that represents a part of the agent, or None for other pods.
    """

    def __init__(
        self,
        *,
        config: KubeletConfig,
        find_pod: Callable[[Key, str], core_v1.Pod | None],
        system_log: Callable[[core_v1.Pod], Path | None],
        containers: ContainerCache,
        sessions: SessionManager,
        network: NetworkState,
        status_checkpoint: StatusCheckpoint,
        clock: Clock,
    ) -> None:
        self._config = config
        self._find_pod = find_pod
        self._system_log = system_log
        self._containers = containers
        self._sessions = sessions
        self._network = network
        self._status_checkpoint = status_checkpoint
        self._clock = clock
        self._log_readers = asyncio.Semaphore(LOG_READERS)
        self._checking = asyncio.Lock()
        self._kinds: dict[str, Callable[[StreamRequest, Stream, core_v1.Pod], Awaitable[None]]] = {
            "exec": self._exec,
            "attach": self._attach,
            "logs": self._logs,
            "log": self._logs,
            "portforward": self._forward,
        }

    async def serve(self, request: StreamRequest, stream: Stream) -> None:
        """Serve one stream to its end; a StatusError goes to the other side as a Status on ERROR."""
        try:
            kind = self._kinds.get(request.kind)
            if request.kind == NODE_LOGS:
                await _while_open(stream, _node_logs(stream, request.url))
            elif request.kind == NODE_CHECKS:
                from edgekube.node.doctor import send_checks  # noqa: PLC0415 - seldom asked for

                await _while_open(stream, send_checks(stream, self._checking))
            elif request.kind == NODE_CONFIG:
                await _send_config(stream, self._config)
            elif kind is None:
                raise BadRequest(f"unknown stream {request.kind}")
            else:
                await kind(request, stream, self._pod(request))
        except StatusError as error:
            await stream.send(ERROR, msgspec.json.encode(error.tree()))
        except ContainerRuntimeError as error:
            await stream.send(ERROR, msgspec.json.encode(StatusError(str(error)).tree()))
        await stream.close()

    # --- finding ---

    def _pod(self, request: StreamRequest) -> core_v1.Pod:
        pod = self._find_pod(Key(request.namespace, request.pod), request.uid)
        if pod is None:
            raise NotFound(f'pods "{request.pod}" not found', kind="pods", name=request.pod)
        return pod

    def _name(self, request: StreamRequest, pod: core_v1.Pod) -> str:
        name = request.container or pod.spec.containers[0].name
        if container_named(pod, name) is None:
            known = ", ".join(container.name for container in every_container(pod))
            raise BadRequest(f"container {name} is not valid for pod {request.pod}; it has {known}")
        return name

    def _attempts(self, pod: core_v1.Pod, name: str) -> list[ContainerInfo]:
        infos = self._containers.of_pod(pod.metadata.uid)
        own = [info for info in infos if info.labels.get(container_labels.CONTAINER_NAME) == name]
        return sorted(own, key=lambda info: container_labels.attempt_of(info.labels), reverse=True)

    def _running(self, request: StreamRequest, pod: core_v1.Pod) -> tuple[str, core_v1.Container]:
        name = self._name(request, pod)
        if self._system_log(pod):
            raise BadRequest(
                f"pod {request.pod} shows a part of the node's agent: it has no container to enter"
            )
        for info in self._attempts(pod, name):
            if info.phase is ContainerPhase.RUNNING:
                container = container_named(pod, name)
                assert container is not None
                return info.id, container
        raise BadRequest(f'container not found ("{name}"): it is not running')

    # --- exec and attach ---

    async def _exec(self, request: StreamRequest, stream: Stream, pod: core_v1.Pod) -> None:
        identity, _ = self._running(request, pod)
        session = await self._sessions.exec(identity, request.command, stdin=request.stdin, tty=request.tty)
        code = await _carry(session, stream, request)
        await stream.send(ERROR, msgspec.json.encode(exit_status(code)))

    async def _attach(self, request: StreamRequest, stream: Stream, pod: core_v1.Pod) -> None:
        identity, container = self._running(request, pod)
        stdin = request.stdin and bool(container.stdin)
        session = await self._sessions.attach(identity, stdin=stdin, tty=bool(container.tty))
        if stdin and (container.tty or not container.stdin_once):
            code = await _visit(session, stream, request)
        else:
            code = await _carry(session, stream, request)
        await stream.send(ERROR, msgspec.json.encode(exit_status(code)))

    # --- logs ---

    async def _logs(self, request: StreamRequest, stream: Stream, pod: core_v1.Pod) -> None:
        name = self._name(request, pod)
        own = self._system_log(pod)
        attempt = 0 if own else self._attempt(request, pod, name)
        path = own or PodFolder.of(self._config.pods_dir, pod).log(name, attempt)
        since = parse_time(request.since_time)
        if request.since_seconds is not None:
            since = self._clock() - request.since_seconds
        options = LogOptions(
            follow=request.follow and not request.previous,
            timestamps=request.timestamps,
            tail_lines=request.tail_lines,
            since=since,
            limit_bytes=request.limit_bytes,
            merged=True,
        )
        output = read_log(
            path, options, lambda: not own and self._ended(pod, name, attempt), turns=self._log_readers
        )
        await _while_open(stream, _send_output(stream, output))

    def _attempt(self, request: StreamRequest, pod: core_v1.Pod, name: str) -> int:
        begun = [info for info in self._attempts(pod, name) if info.phase is not ContainerPhase.CREATED]
        if request.previous:
            if len(begun) < 2 and not (
                begun
                and begun[0].phase is ContainerPhase.EXITED
                and container_labels.attempt_of(begun[0].labels)
            ):
                raise BadRequest(f'previous terminated container "{name}" in pod "{request.pod}" not found')
            return (
                container_labels.attempt_of(begun[1].labels)
                if len(begun) > 1
                else container_labels.attempt_of(begun[0].labels) - 1
            )
        if not begun and (known := logged(PodFolder.of(self._config.pods_dir, pod).root / name)):
            return known[-1]  # Its container was removed to make room.
        if not begun:
            raise BadRequest(
                f'container "{name}" in pod "{request.pod}" is waiting to start: {self._why(pod, name)}'
            )
        return container_labels.attempt_of(begun[0].labels)

    def _why(self, pod: core_v1.Pod, name: str) -> str:
        # The cache has no status: the server sends none back.
        known = self._status_checkpoint.load(pod.metadata.uid) or pod.status
        for status in (*known.init_container_statuses, *known.container_statuses):
            if status.name == name and status.state and status.state.waiting:
                reason = status.state.waiting.reason or "ContainerCreating"
                return PULL_FAILURES.get(reason, reason)
        return "ContainerCreating"

    def _ended(self, pod: core_v1.Pod, name: str, attempt: int) -> bool:
        for info in self._attempts(pod, name):
            if container_labels.attempt_of(info.labels) == attempt:
                return info.phase is not ContainerPhase.RUNNING
        return True

    # --- port-forward ---

    async def _forward(self, request: StreamRequest, stream: Stream, pod: core_v1.Pod) -> None:
        netns = await self._netns(pod)
        try:
            reader, writer = await _localhost(netns, request.port)
        except OSError as error:
            why = os.strerror(error.errno) if error.errno else str(error)
            raise StatusError(
                f"failed to connect to localhost:{request.port} inside namespace: {why}"
            ) from error
        try:
            async with asyncio.TaskGroup() as group:
                incoming = group.create_task(_to_socket(stream, writer))
                while data := await reader.read(BLOCK):
                    await stream.send(STDOUT, data)
                await stream.send(STDOUT, b"")
                if not writer.is_closing():
                    incoming.cancel()
        finally:
            writer.close()

    async def _netns(self, pod: core_v1.Pod) -> str:
        if pod.spec.host_network:
            return ""
        network = self._network.pod_network
        found = () if network is None else await network.list()
        for attachment in found:
            if attachment.uid == pod.metadata.uid:
                return attachment.netns
        raise BadRequest(f"pod {pod.metadata.name} has no network")


async def _node_logs(stream: Stream, url: str) -> None:
    """Send an HTTP answer: first its head, on STDERR, then the body."""
    from edgekube.node.log import node_logs  # noqa: PLC0415 - seldom asked for

    answer = await node_logs.answer(url)
    await stream.send(STDERR, msgspec.json.encode({"code": answer.code, "headers": answer.headers}))
    async for piece in answer.body:
        await stream.send(STDOUT, piece)


async def _send_config(stream: Stream, config: KubeletConfig) -> None:
    """Send `/configz` as an HTTP answer."""
    from edgekube.node.status.configz import configz  # noqa: PLC0415 - seldom asked for

    head = {"code": 200, "headers": {"Content-Type": "application/json"}}
    await stream.send(STDERR, msgspec.json.encode(head))
    await stream.send(STDOUT, configz(config))


async def _send_output(stream: Stream, output: AsyncGenerator[tuple[int, bytes], None]) -> None:
    """Send a log's output as fast as the other side takes it."""
    async with contextlib.aclosing(output):
        async for _, data in output:
            for start in range(0, len(data), BLOCK):
                await stream.send(STDOUT, data[start : start + BLOCK])


async def _localhost(netns: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to a program that listens on 127.0.0.1, or on ::1 alone; raises OSError."""
    try:
        return await connect_in(netns, "127.0.0.1", port)
    except ConnectionRefusedError:
        with contextlib.suppress(OSError):
            return await connect_in(netns, "::1", port)
        raise


async def _to_socket(stream: Stream, writer: asyncio.StreamWriter) -> None:
    while (frame := await stream.receive()) is not None:
        channel, data = frame
        if channel != STDIN:
            continue
        if not data:
            if writer.can_write_eof():
                writer.write_eof()
            continue
        writer.write(data)
        await writer.drain()
    writer.close()


async def _carry(
    session: ProcessSession, stream: Stream, request: StreamRequest, *, said: asyncio.Event | None = None
) -> int:
    """Carry frames both ways until the process's output ends; return its exit code. `said`: stdin ended."""
    incoming = asyncio.ensure_future(_to_session(session, stream, said))
    outgoing = asyncio.ensure_future(_from_session(session, stream, request))
    try:
        await asyncio.wait((incoming, outgoing), return_when=asyncio.FIRST_COMPLETED)
        if incoming.done() and not outgoing.done() and incoming.exception() is not None:
            # The client went away.
            outgoing.cancel()
            incoming.result()
        await outgoing
        return await session.wait()
    finally:
        await drop(incoming, outgoing)
        await session.close()


async def _visit(session: ProcessSession, stream: Stream, request: StreamRequest) -> int:
    """Carry frames both ways until the client has no more to say: the container goes on without it."""
    said = asyncio.Event()
    talk = asyncio.ensure_future(_carry(session, stream, request, said=said))
    end = asyncio.ensure_future(said.wait())
    try:
        await asyncio.wait((talk, end), return_when=asyncio.FIRST_COMPLETED)
        # What was said last is still on its way, and may have an answer.
        await asyncio.wait((talk,), timeout=LAST_WORDS)
        return talk.result() if talk.done() else 0
    finally:
        await drop(talk, end)


async def _to_session(session: ProcessSession, stream: Stream, said: asyncio.Event | None) -> None:
    while (frame := await stream.receive()) is not None:
        channel, data = frame
        if channel == STDIN:
            await session.write(data)
            if said is not None and not data:
                said.set()
        elif channel == RESIZE and data:
            size = decode_json(data, _Size)
            await session.resize(size.width, size.height)


async def _from_session(session: ProcessSession, stream: Stream, request: StreamRequest) -> None:
    wanted = {1: request.stdout, 2: request.stderr}
    while (piece := await session.read()) is not None:
        channel, data = piece
        if data and wanted.get(channel, True):
            await stream.send(channel, data)


async def _while_open(stream: Stream, work: Coroutine[object, object, None]) -> None:
    """Do `work`, but not beyond the moment at which the other side goes away."""
    task = asyncio.ensure_future(work)
    gone = asyncio.ensure_future(_gone(stream))
    try:
        await asyncio.wait((task, gone), return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()
    finally:
        await drop(task, gone)


async def _gone(stream: Stream) -> None:
    with contextlib.suppress(StreamClosed):
        while await stream.receive() is not None:
            pass
