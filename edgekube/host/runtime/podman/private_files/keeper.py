"""Decides when podman's images are saved, verified and repaired.

Each layer is verified once per boot, in the background and after the apps have started. The layers of one
image are also verified when a container of that image fails, and all layers when podman cannot add a layer.
Such failures have many other causes, so a repeated one does not cause an intact layer to be read for hours.
A container that fails much sooner than before, or with another exit code or output, has a new failure, which
is checked. The first cause may be gone, and damage may now keep the app down.
"""

import asyncio
import logging
import re
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial

from edgekube.host.runtime.base import ContainerNotFound, ContainerRuntimeError, RuntimeUnavailable
from edgekube.host.runtime.podman.private_files.catalog import SavedLayer
from edgekube.host.runtime.podman.private_files.image_store import CheckedFailure, ImageStore, removal_message
from edgekube.host.runtime.podman.private_files.index import Selection, UnknownFormat
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.host.runtime.podman.symptoms import REJECTED, FinishedRun, symptom_of
from edgekube.lib.aio import Loop
from edgekube.lib.backoff import Backoff
from edgekube.lib.filesystem.files import sync_file_system
from edgekube.lib.filesystem.reserve import PORTIONS, DiskReserve
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.process.programs import run_program
from edgekube.lib.supervisor import Component, Restart, supervise

log = logging.getLogger(__name__)

REPAIRED = "ImageStoreRepaired"
FAILING = "ImageStoreFailing"
POLL_SECONDS = 3.0
"""The interval at which changes to podman's index are saved and suspect images are verified."""
COMMIT_SECONDS = 3.0
"""The time that podman gets to store the manifest of an image that it has listed. Both are on a tmpfs."""
RECHECK_SECONDS = 6 * 3600.0
"""The interval between verifications of an intact layer while containers or pulls keep failing."""
STABLE_SECONDS = 600.0
"""The time for which a container must run to end a crash loop, as in Kubernetes."""
SOONER_FACTOR = 4
JITTER_SECONDS = 3.0
"""The run times within one crash loop may differ by this time, and additionally by SOONER_FACTOR."""
NEW_SYMPTOM_SECONDS = 300.0
"""The shortest time between a verification and the next one for a different exit code or output."""
NEW_SYMPTOM_FACTOR = 4
"""The growth of that time with each verification, because some apps never fail with the same output."""
MAX_RETRY_SECONDS = 6 * 3600.0
"""The longest delay before a verification or a repair is repeated after an error."""
MAX_DISCARD_ATTEMPTS = 5
LAYER_ERROR = re.compile(r"\b(blob|layer|integrity)\b")
"""Matches podman's errors about a layer, but not those about an image's name or the credentials."""


def _plan_check(
    earlier: CheckedFailure | None, *, now: float, run_seconds: float, symptom: int
) -> CheckedFailure | None:
    """Return the record to save after reading a layer, or None if this failure needs no check."""
    if earlier is None or now - earlier.checked_at >= RECHECK_SECONDS:
        return CheckedFailure(now, run_seconds, (symptom,))
    if (run_seconds + JITTER_SECONDS) * SOONER_FACTOR < min(earlier.run_seconds, STABLE_SECONDS):
        return CheckedFailure(now, run_seconds, (symptom,))
    delay = NEW_SYMPTOM_SECONDS * NEW_SYMPTOM_FACTOR ** (len(earlier.symptoms) - 1)
    if symptom in earlier.symptoms or now - earlier.checked_at < delay:
        return None
    # A longer run time would let two alternating failures count as a new crash loop each time.
    return CheckedFailure(now, min(run_seconds, earlier.run_seconds), (*earlier.symptoms, symptom))


class ImageKeeper:
    """Saves, verifies and repairs podman's images.

    Args:
        paths: The locations of podman's files.
        problems: Receives the repairs, and the errors that prevent them.
        remove_container: Kills and removes the container with the given ID.
        on_discarded: Called after damaged images have been removed.
    """

    def __init__(
        self,
        paths: StoragePaths,
        *,
        problems: Problems,
        remove_container: Callable[[str], Awaitable[None]],
        on_discarded: Callable[[], Awaitable[None]],
    ) -> None:
        self.paths = paths
        self._store = ImageStore(paths)
        self._reserve = DiskReserve(paths.reserve)
        self._problems = problems
        self._remove_container = remove_container
        self._on_discarded = on_discarded
        self._additions = 0
        self._changes = 0
        self._interruptions = 1
        """The number of failed or canceled additions whose unfinished data may still exist.

        The previous agent may have been killed during one.
        """
        self._repairing = asyncio.Lock()
        self._stop = threading.Event()
        self._saved_version: object = None
        self._has_failure = False
        self._suspects: dict[str, FinishedRun] = {}
        """The shortest run of a failed container, by the ID of its image."""
        self._stable_images: set[str] = set()
        self._not_before: dict[str, float] = {}
        self._backoff = Backoff[str](first=10.0, limit=MAX_RETRY_SECONDS)
        self.damaged: frozenset[str] = frozenset()
        """The IDs of the images that are known to be damaged, but have not been removed yet."""

    def version(self) -> tuple[int, ...]:
        """Return a value that changes whenever an image changes, or () if that is unknown."""
        try:
            index = self.paths.image_index.stat()
        except OSError:
            return ()
        # The agent's own changes also count, in case podman no longer updates this file.
        return self._changes, index.st_ino, index.st_ctime_ns, index.st_size

    @asynccontextmanager
    async def adding(self, error_type: type[ContainerRuntimeError]) -> AsyncIterator[None]:
        """Make the images and names that podman changes inside the `with` block durable when it ends.

        An exception of `error_type` is raised if they cannot be saved.
        """
        self._additions += 1
        try:
            with self.watching():
                yield
            try:
                await asyncio.to_thread(self._store.save)
            except OSError as error:
                raise error_type(f"cannot save the image to the disk: {error}") from error
        except BaseException:
            self._interruptions += 1
            raise
        finally:
            self._additions -= 1
            self._changes += 1

    @asynccontextmanager
    async def removing(self, image: str) -> AsyncIterator[None]:
        """Protect the removal of the image with this ID, inside the `with` block, against a power cut."""
        # Errors are ignored, because removing an image is the way to recover from a full disk.
        with suppress(OSError):
            await asyncio.to_thread(self._store.begin_removal, image)
        yield
        self._changes += 1
        self._forget(image)
        with suppress(OSError):
            await asyncio.to_thread(self._store.end_removal, image)

    async def discard(self, image: str) -> None:
        """Remove the image with this ID without podman's help. Raise OSError if that fails."""
        async with self.removing(image):
            await asyncio.to_thread(self._store.discard_image, image)

    async def make_room(self) -> None:
        """Release reserved space if the disk is full. Call this before a request that helps to free space."""
        await asyncio.to_thread(self._reserve.make_room)

    async def remove_unused_layers(self) -> None:
        """Remove the layers of interrupted pulls, unless a pull is running."""
        if not self._additions:
            with suppress(OSError):
                await asyncio.to_thread(self._store.discard_unused_layers)
                await asyncio.to_thread(self._store.save)

    async def remove_unfinished(self) -> None:
        """Remove what a killed podman has left, even while other pulls run. Raise OSError if that fails.

        An image without a manifest keeps podman from inspecting the images that share its layers.
        """
        if begun := await asyncio.to_thread(self._store.discard_unfinished):
            await asyncio.sleep(COMMIT_SECONDS)
            await asyncio.to_thread(self._store.discard_unfinished, begun)

    @contextmanager
    def watching(self, image: str = "") -> Iterator[None]:
        """Call `suspect` if podman rejects a request inside the `with` block."""
        try:
            yield
        except (RuntimeUnavailable, ContainerNotFound):
            raise
        except ContainerRuntimeError:
            self.suspect(image)
            raise

    def suspect(self, image: str = "", *, run: FinishedRun = REJECTED) -> None:
        """Schedule a check of all images' metadata, and of the layers of the image with this ID, if any."""
        self._has_failure = True
        if image:
            self._suspects[image] = min(run, self._suspects.get(image, run))

    def record_exit(self, image: str, run: FinishedRun, *, has_failed: bool) -> None:
        """Record that a container of the image with this ID has exited."""
        if run.run_seconds >= STABLE_SECONDS:
            self._stable_images.add(image)
        if has_failed:
            self.suspect(image, run=run)

    async def run(self, wait_for_apps: Loop) -> None:
        """Save changes and verify images until canceled.

        Args:
            wait_for_apps: Returns when the verification after a boot would no longer delay the start of pods.
                Suspect images are verified without this wait.
        """
        while not self._store.is_restored:  # noqa: ASYNC110 - the podman service restores it at boot
            await asyncio.sleep(POLL_SECONDS / 10)
        self._stop = threading.Event()
        try:
            await supervise(
                Component(
                    "verify", partial(self._verify_all_once, wait_for_apps), restart=Restart.ON_FAILURE
                ),
                Component("save-and-repair", self._save_and_repair),
            )
        finally:
            self._stop.set()

    async def _save_and_repair(self) -> None:
        while True:
            if self._reserve.portions < PORTIONS:
                await asyncio.to_thread(self._reserve.fill)
            await asyncio.sleep(POLL_SECONDS)
            await self._attempt(self.save_changes, "save")
            await self._attempt(self.verify_suspects, "repair")

    async def _verify_all_once(self, wait_for_apps: Loop) -> None:
        # The metadata is small, and one damaged entry can keep podman from starting any container.
        await self._attempt(self._check_metadata, "verify")
        await wait_for_apps()
        backoff = Backoff[str](first=POLL_SECONDS, limit=MAX_RETRY_SECONDS)
        while not await self._attempt(self.verify_all, "verify"):  # noqa: ASYNC110 - retries after errors
            await asyncio.sleep(backoff.next(""))

    async def _attempt(self, work: Callable[[], Awaitable[None]], verb: str) -> bool:
        """Run `work`, report its error as a problem, and return whether it succeeded."""
        try:
            await work()
        except RuntimeUnavailable:
            return False
        except (OSError, ContainerRuntimeError) as error:
            problem = Problem(
                reason=FAILING,
                message=f"The agent cannot {verb} the container images in {self.paths.data}: "
                f"{getattr(error, 'strerror', None) or error}",
                variant="UnknownFormat" if isinstance(error, UnknownFormat) else "",
            )
            self._problems.report(problem, key=verb)
            self.suspect()
            return False
        self._problems.clear(FAILING, key=verb)
        return True

    async def save_changes(self) -> None:
        """Save what podman has changed by itself, such as the finished layers of a pull in progress."""
        count = self._interruptions
        if count:
            await self.remove_unfinished()
            self._interruptions -= count
        layers = self.paths.layer_index.stat()
        version = (self.version(), layers.st_ino, layers.st_ctime_ns)
        if version != self._saved_version:
            await asyncio.to_thread(self._store.save)
            self._saved_version = version

    async def verify_all(self) -> None:
        """Read the unverified layers with the lowest I/O priority, and remove the damaged images."""
        await self._check_metadata()
        saved = (await asyncio.to_thread(self._store.catalog)).layers
        layers = {key: layer for key, layer in saved.items() if not self._store.is_verified(key)}
        if not layers:
            return
        # The thread keeps its CPU priority. Otherwise it could hold the GIL while it waits for the CPU.
        thread = ThreadPoolExecutor(1, "verify-images")
        in_thread = partial(asyncio.get_running_loop().run_in_executor, thread)
        try:
            thread_id = await in_thread(threading.get_native_id)
            await run_program("ionice", "--class", "idle", "--pid", str(thread_id))
            for key, layer in layers.items():
                # A failing container may have caused a verification in the meantime.
                is_due = not self._store.is_verified(key)
                if is_due and await in_thread(self._store.is_damaged, layer, self._stop):
                    await self._repair_if_damaged(layer)
                self._store.mark_verified(key)
        finally:
            thread.shutdown(wait=False)
        log.info("verified %d image layers", len(layers))

    async def verify_suspects(self) -> None:
        """Run the checks that `suspect` has scheduled, and remove the damaged images."""
        if self._has_failure:
            await self._check_metadata()
            self._has_failure = False
        while self._stable_images:
            for key in await asyncio.to_thread(self._store.layers_of, self._stable_images.pop()):
                if earlier := self._store.checked_failure(key):
                    self._store.mark_verified(key, failure=earlier._replace(run_seconds=STABLE_SECONDS))
        now = asyncio.get_running_loop().time()
        for image in [image for image in self._suspects if self._not_before.get(image, now) <= now]:
            self._not_before[image] = now + self._backoff.next(image)
            layers = await asyncio.to_thread(self._store.layers_of, image)
            await self._verify_layers(layers, run=self._suspects.get(image, REJECTED))
            self._forget(image)

    async def repair_after(self, failure: ContainerRuntimeError) -> bool:
        """Remove the damaged layers that may have failed a pull, and return whether there were any.

        Podman copies a layer that it already has instead of downloading it, and fails if the layer is
        damaged. Its error does not always identify the layer, so all layers are suspect.
        """
        if not LAYER_ERROR.search(str(failure)):
            return False
        try:
            return await self._verify_layers((await asyncio.to_thread(self._store.catalog)).layers)
        except OSError as error:
            raise type(failure)(f"{failure}. The node's layers cannot be verified: {error}") from error
        finally:
            # If the pull is canceled during a repair, `run` completes the repair.
            self._suspects.update(dict.fromkeys(self.damaged, REJECTED))

    async def _verify_layers(self, keys: Iterable[str], *, run: FinishedRun = REJECTED) -> bool:
        """Remove the damaged layers among those with these IDs, and return whether there were any.

        A layer is skipped if a similar failure has caused it to be read within RECHECK_SECONDS.
        """
        now = asyncio.get_running_loop().time
        saved = (await asyncio.to_thread(self._store.catalog)).layers
        symptom = await asyncio.to_thread(symptom_of, run)
        has_damage = False
        for key in keys:
            earlier = self._store.checked_failure(key)
            failure = _plan_check(earlier, now=now(), run_seconds=run.run_seconds, symptom=symptom)
            if key not in saved or failure is None:
                continue
            if await asyncio.to_thread(self._store.is_damaged, saved[key], self._stop):
                await self._repair_if_damaged(saved[key])
                has_damage = True
            else:
                self._store.mark_verified(key, failure=failure)
        return has_damage

    async def _check_metadata(self) -> None:
        async with self._repairing:
            catalog = await asyncio.to_thread(self._store.catalog)
            if damage := await asyncio.to_thread(self._store.check_metadata, catalog):
                await self._repair(damage)

    async def _repair_if_damaged(self, layer: SavedLayer) -> None:
        """Read a layer a second time, because the first read may have failed only temporarily."""
        async with self._repairing:
            if await asyncio.to_thread(self._store.is_damaged, layer, self._stop):
                await self._repair(Selection(layers=frozenset({layer.entry["id"]})))

    async def _repair(self, damage: Selection) -> None:
        """Remove damaged images and their containers. The kubelet then gets the images again."""
        # This raises an error if the whole disk has failed, in which case the images may well be intact.
        await asyncio.to_thread(sync_file_system, self.paths.data)
        for _ in range(MAX_DISCARD_ATTEMPTS):
            self.damaged, containers = await asyncio.to_thread(self._store.users, damage)
            for container in containers:
                await self._remove_container(container)
            names = await asyncio.to_thread(self._store.discard, damage)
            if names is not None:
                break
        else:
            raise ContainerRuntimeError("podman does not remove the containers of a damaged image")
        for image in self.damaged:
            self._forget(image)
        self.damaged = frozenset()
        self._problems.repaired(REPAIRED, removal_message(names))
        await self._on_discarded()
        await asyncio.to_thread(self._store.save)

    def _forget(self, image: str) -> None:
        self._suspects.pop(image, None)
        self._not_before.pop(image, None)
        self._backoff.forget(image)
