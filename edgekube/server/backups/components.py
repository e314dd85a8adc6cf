"""Assembles the parts that a server needs only if backups are configured."""

import time
from collections.abc import Awaitable, Callable
from functools import partial

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.edge.pushed_images import PushedImage
from edgekube.api.resource import Key, key_of
from edgekube.api.scheme import Scheme
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informer
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.lib.aio import race
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Component, LoopGroup, Restart, supervise
from edgekube.server.backups.administration import Administration
from edgekube.server.backups.destination import DestinationConnection
from edgekube.server.backups.gateway import BackupGateway
from edgekube.server.backups.images import LocalImages
from edgekube.server.backups.last_backup import watch_missing
from edgekube.server.backups.recovery.deadlines import TimeLimitedTransport
from edgekube.server.backups.recovery.service import Recoverer
from edgekube.server.backups.recovery.sources import Sources
from edgekube.server.backups.server_schedule import ServerSchedule
from edgekube.server.backups.settings import Settings
from edgekube.server.backups.volume_schedule import MAX_MAINTAINED_NAMESPACES, VolumeSchedule
from edgekube.server.snapshots.archive import Snapshots
from edgekube.server.snapshots.placements import PlacementSnapshots


class Components:
    """The backup components of one server. The caller must run `destination`."""

    def __init__(
        self,
        client: Client,
        settings: Settings,
        *,
        volumes: Informer[LocalVolume],
        snapshots: Snapshots,
        images: LocalImages,
        scheme: Scheme,
        problems: Problems,
    ) -> None:
        self._client = client
        self._settings = settings
        self._events = EventBroadcaster(client, time.time)
        writer = ObjectWriter(client, volumes)
        self.destination = DestinationConnection(settings)
        self.server = ServerSchedule(
            settings,
            self.destination,
            client=client,
            volumes=writer,
            snapshots=snapshots,
            images=images,
            problems=problems,
        )
        limited = Client(TimeLimitedTransport(client.transport))
        self.recoverer = Recoverer(
            limited, Sources(limited, self.destination, snapshots=snapshots), scheme=scheme
        )
        self.gateway = BackupGateway(self.destination, volumes=volumes, reader=writer)
        self.administration = Administration(
            settings,
            self.destination,
            volumes=writer,
            snapshots=snapshots,
            images=images,
            schedule=self.server,
        )

    def schedules(
        self, volumes: Informer[LocalVolume], images: Informer[PushedImage]
    ) -> Callable[[], Awaitable[None]]:
        """Subscribe to the leader's informers, and return the loop that runs the schedules."""
        schedule = VolumeSchedule(
            volumes,
            ObjectWriter(self._client, volumes),
            settings=self._settings,
            destination=self.destination,
            events=self._events.recorder("volume-backups"),
            on_first_backup=self.server.request_backup,
        )
        controller = Controller[Key]("volume-backups", schedule, workers=MAX_MAINTAINED_NAMESPACES + 2)
        controller.watch(volumes, lambda volume: [key_of(volume)])
        changes = PlacementSnapshots(volumes, self._back_up_server)
        changes.watch_images(images)
        return partial(self._lead, controller, volumes, changes=changes)

    async def _back_up_server(self) -> None:
        self.server.request_backup()

    async def _lead(
        self, controller: Controller[Key], volumes: Informer[LocalVolume], *, changes: PlacementSnapshots
    ) -> None:
        settings = self._settings
        async with LoopGroup() as group:
            group.start(controller)
            group.start(self._events)
            group.start(Component("placement-snapshots", changes.run))
            writer = ObjectWriter(self._client, volumes)
            group.start(
                Component("missing-backups", partial(watch_missing, volumes, self.destination, writer=writer))
            )
            while True:
                for volume in volumes:
                    controller.queue.add(key_of(volume))
                change = settings.changed.until_changed(settings.encoded, settings.encoded())
                if settings.encoded():
                    watch = Component(
                        "destination", self.server.watch_destination, restart=Restart.ON_FAILURE
                    )
                    await race(supervise(Component("server-backups", self.server.run), watch), change)
                else:
                    await change
                self.server.request_backup()
