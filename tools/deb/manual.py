"""Generate the man pages and the shell completion scripts of the Debian package.

The man pages have the content of `edgekube help`, in the roff format that man(7) describes.
"""

import gzip
import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

import argcomplete

from edgekube.cli.commands import build_parser, walk
from edgekube.cli.help_page import Page, page_of

COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/edgekube",
    "zsh": "usr/share/zsh/vendor-completions/_edgekube",
    "fish": "usr/share/fish/vendor_completions.d/edgekube.fish",
}


def generate(date: int) -> dict[str, bytes]:
    """Return the files, keyed by their paths in the package. `date` is in seconds since 1970."""
    files = {
        path: argcomplete.shellcode(["edgekube"], shell=shell).encode() for shell, path in COMPLETIONS.items()
    }
    day = datetime.fromtimestamp(date, UTC).date().isoformat()
    for parser in map(build_parser, walk()):
        page = page_of(parser)
        text = "\n".join(_lines(page, day)) + "\n"
        files[f"usr/share/man/man1/{page.name.replace(' ', '-')}.1.gz"] = gzip.compress(
            text.encode(), mtime=0
        )
    return files


def _lines(page: Page, day: str) -> Iterator[str]:
    name = page.name.replace(" ", "-")
    yield f'.TH {name.upper()} 1 {day} edgekube "edgekube manual"'
    # Hyphenation and justification would break the names of options.
    yield ".nh\n.ad l"
    yield f".SH NAME\n{name} \\- {_escape(page.summary[0].lower() + page.summary[1:-1])}"
    yield f".SH SYNOPSIS\n{_escape(page.usage)}"
    yield ".SH DESCRIPTION"
    yield _paragraphs((page.summary, *page.paragraphs, *page.value_syntax))
    for section in page.sections:
        yield f'.SH "{section.title.upper()}"'
        for entry in section.entries:
            heading = f"`{name}-{entry.heading}`(1)" if section.lists_commands else f"`{entry.heading}`"
            yield f".TP\n{_escape(heading)}\n{_escape(entry.notes)}"
    yield ".SH EXAMPLES"
    for example in page.examples:
        yield f".PP\n{_escape(example.comment)}:\n.IP\n.EX"
        yield from map(_escape, example.command.splitlines())
        yield ".EE"
    if parent := page.name.rpartition(" ")[0]:
        yield f'.SH "SEE ALSO"\n.BR {parent.replace(" ", "-")} (1)'


def _paragraphs(texts: Sequence[str]) -> str:
    return "\n.PP\n".join(map(_escape, texts))


def _escape(text: str) -> str:
    """Convert one line to roff. Code becomes bold, and punctuation stays ASCII so that it can be pasted."""
    for character, escape in (("\\", r"\e"), ("-", r"\-"), ("'", r"\(aq"), ("~", r"\(ti"), ("^", r"\(ha")):
        text = text.replace(character, escape)
    # A long list may be broken after a comma.
    text = re.sub(r",(?=\S)", r",\\:", text) if max(map(len, text.split()), default=0) > 60 else text
    return "\\&" + re.sub(r"`([^`]*)`", r"\\fB\1\\fR", text)
