"""Imports podman-py without its optional dependencies or those of the `requests` library.

This saves 5 MiB of memory.
"""

import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

UNUSED_MODULES = ("rich", "chardet", "charset_normalizer")
"""Optional libraries for terminal progress bars and for guessing the encoding of responses.

Without them UTF-8 is assumed, which is what podman uses.
"""


def load_podman_client() -> Any:
    """Import and return the PodmanClient class. The first call is slow, so make it in a thread."""
    with warnings.catch_warnings(), _block_imports(UNUSED_MODULES):
        # requests warns when it has no library for guessing encodings.
        warnings.filterwarnings("ignore", message="Unable to find acceptable character detection")
        from podman import PodmanClient  # noqa: PLC0415 - only nodes need it

    return PodmanClient


@contextmanager
def _block_imports(names: tuple[str, ...]) -> Iterator[None]:
    """Temporarily make importing these modules raise ImportError, unless they are already loaded.

    Python does this for modules whose entry in `sys.modules` is None.
    """
    hidden = [name for name in names if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]
    try:
        yield
    finally:
        for name in hidden:
            del sys.modules[name]
