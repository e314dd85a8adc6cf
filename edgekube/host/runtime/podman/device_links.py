"""Creates symbolic links in a container's /dev, which the OCI runtime specification cannot describe."""

import contextlib
import logging
import os
from collections.abc import Mapping, Sequence

from edgekube.lib.filesystem.beneath import OPEN_DIRECTORY_FLAGS
from edgekube.lib.filesystem.files import closing_descriptor

log = logging.getLogger(__name__)


def create_links(processes: Sequence[int], targets: Mapping[str, str]) -> None:
    """Create links in a container that is initialized but not started. A failure is only logged.

    Args:
        processes: The PIDs in the container's cgroup.
        targets: The target of each link, by the link's name.
    """
    try:
        for pid in processes:
            # If the image made /dev a link, it would be resolved on the node, so it is not followed.
            with closing_descriptor(os.open(f"/proc/{pid}/root/dev", OPEN_DIRECTORY_FLAGS)) as folder:
                for name, target in targets.items():
                    with contextlib.suppress(FileExistsError):
                        os.symlink(target, name, dir_fd=folder)
    except OSError as error:
        log.warning("cannot create the links %s in a container's /dev: %s", ", ".join(targets), error)
