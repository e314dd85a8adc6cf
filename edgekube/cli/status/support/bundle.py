"""Collect the sections of a support bundle, and format them as one text."""

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from edgekube.cli.status.support.text_filter import MASK, TOKEN, TextFilter, without_public_addresses
from edgekube.cli.terminal import escape_controls

INTRODUCTION = f"""\
edgekube support bundle

Secrets, ConfigMaps, annotations, environment variables, arguments and the logs of apps are not collected.
Public addresses and unknown words in messages are replaced with {MASK}.
This file contains the names and the private addresses of your machines and apps. Read it before you share it.
"""


class Section(NamedTuple):
    """A part of the bundle. The text is filtered unless its source cannot contain a secret."""

    title: str
    text: str
    is_verbatim: bool


class SupportBundle:
    """The sections that have been collected so far."""

    def __init__(self) -> None:
        self._sections: list[Section] = []
        self._names: set[str] = set()

    def add(self, title: str, read: Callable[[], str], *, is_verbatim: bool = False) -> Exception | None:
        """Add the text that `read` returns. If it fails, add the error instead and return it."""
        try:
            self._sections.append(Section(title, read(), is_verbatim))
        except Exception as error:  # noqa: BLE001 - the bundle is needed most when edgekube has a bug
            text = f"Not collected. {type(error).__name__}: {error}"
            self._sections.append(Section(title, text, is_verbatim=False))
            return error
        return None

    def allow(self, names: Iterable[str]) -> None:
        """Keep these names in the filtered sections."""
        self._names.update(re.findall(TOKEN, " ".join(names)))

    def as_text(self, vocabulary: Iterable[str]) -> str:
        """Format the bundle. The names in verbatim sections stay readable in the other sections too."""
        verbatim = {each: without_public_addresses(each.text) for each in self._sections if each.is_verbatim}
        text_filter = TextFilter((*vocabulary, *self._names, *re.findall(TOKEN, " ".join(verbatim.values()))))
        parts = [INTRODUCTION]
        for section in self._sections:
            text = verbatim[section] if section.is_verbatim else text_filter.apply(section.text)
            parts.append(f"===== {section.title} =====\n{text.strip() or '(none)'}\n")
        return escape_controls("\n".join(parts))
