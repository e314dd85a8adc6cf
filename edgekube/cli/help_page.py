"""Build the help page of a command from its argument parser, and format it for a terminal.

A `Page` does not depend on an output format. The same pages become `--help`, the man pages and the command
reference of the documentation. Their layout follows kubectl's help.
"""

import argparse
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from edgekube.cli.parsing import BriefTitle, Parser, arguments_of, groups_of, is_repeatable
from edgekube.lib.formats.duration import format_short_duration

WIDTH = 80
VALUE_SYNTAX = {
    "DURATION": (
        "A DURATION is a number with a unit, such as `500ms`, `90s`, `1h30m`, `7d` or `2w`. A plain number "
        "means seconds, unless the option names another unit."
    ),
    "SIZE": (
        "A SIZE is a Kubernetes quantity, such as `512Ki`, `100Mi` or `2G`. A plain number means bytes, "
        "unless the option names another unit."
    ),
}
_STATED_DEFAULT = re.compile(r" \(default: (.+)\)$")
_OWN_TITLES = {"positional arguments": "Arguments", "options": "Options"}


class Entry(NamedTuple):
    """One flag, positional argument or subcommand on a help page."""

    names: tuple[str, ...]
    text: str
    """Full sentences, with code in backticks."""
    value: str = ""
    """The placeholder for a flag's value, such as FILE. It is empty for a switch."""
    default: str = ""
    """The default in words. It is empty if the argument is required, or if its default is undocumented."""
    is_repeatable: bool = False
    is_required: bool = False

    @property
    def heading(self) -> str:
        """The names and the placeholder, such as `-o, --output=FORMAT`."""
        return ", ".join(self.names) + (f"={self.value}" if self.value else "")

    @property
    def notes(self) -> str:
        """The text, followed by the default and by whether the flag is required or repeatable."""
        notes = (
            self.text,
            "This option can be repeated." if self.is_repeatable else "",
            "This option is required." if self.is_required else "",
            f"Default: {self.default}." if self.default else "",
        )
        return " ".join(filter(None, notes))


class Section(NamedTuple):
    """A titled list of entries. `--help` prints only the names in a brief section."""

    title: str
    entries: Sequence[Entry]
    is_brief: bool = False
    lists_commands: bool = False


class Example(NamedTuple):
    """A shell command line and the sentence that explains it."""

    comment: str
    command: str


class Page(NamedTuple):
    """The help of one command. `name` is the whole command, such as "edgekube token add"."""

    name: str
    summary: str
    paragraphs: Sequence[str]
    examples: Sequence[Example]
    sections: Sequence[Section]
    usage: str

    @property
    def example_text(self) -> str:
        """All examples as a shell script."""
        return "\n\n".join(f"# {each.comment}\n{each.command}" for each in self.examples)

    @property
    def value_syntax(self) -> list[str]:
        """The explanations of the placeholders DURATION and SIZE, if the page's own arguments use them."""
        headings = " ".join(
            entry.heading for section in self.sections if not section.is_brief for entry in section.entries
        )
        return [text for placeholder, text in VALUE_SYNTAX.items() if placeholder in headings]


def page_of(parser: Parser) -> Page:
    """Return the help page of a parser whose texts were set with `parsing.describe`."""
    sections = [
        Section(title, [Entry((name,), sentence(text)) for name, text in rows], lists_commands=True)
        for title, rows in parser.listed_commands
    ]
    for title, actions in groups_of(parser):
        entries = [
            _entry_of(action)
            for action in actions
            if action.help != argparse.SUPPRESS and action.dest != "help"
        ]
        if entries:
            sections.append(Section(_OWN_TITLES.get(title, title), entries, isinstance(title, BriefTitle)))
    return Page(
        name=parser.prog,
        summary=sentence(parser.summary),
        paragraphs=[" ".join(block.split()) for block in _blocks(parser.description)],
        examples=[
            Example(comment.removeprefix("# "), command)
            for comment, _, command in (block.partition("\n") for block in _blocks(parser.epilog))
        ],
        sections=sorted(sections, key=lambda section: section.is_brief),
        usage=parser.usage or _usage(parser),
    )


def _entry_of(action: argparse.Action) -> Entry:
    """Describe one argument. A default that its help text states replaces the one that argparse knows."""
    text = (action.help or "").replace("%(default)s", str(action.default)).replace("%%", "%")
    stated = _STATED_DEFAULT.search(text)
    text = sentence(_STATED_DEFAULT.sub("", text), action.choices)
    placeholder = _placeholder(action)
    default = stated[1] if stated else _default(action)
    if not action.option_strings:
        return Entry((placeholder,), text, default=default)
    return Entry(
        tuple(action.option_strings),
        text,
        value="" if action.nargs == 0 else placeholder,
        default=default,
        is_repeatable=is_repeatable(action),
        is_required=action.required,
    )


def sentence(text: str, choices: Iterable[object] | None = None) -> str:
    """Capitalize a help text, end it with a period, and list the allowed values if there are any."""
    text = f"{text[0].upper()}{text[1:].removesuffix('.')}." if text else ""
    return f"{text} Values: {', '.join(f'`{each}`' for each in choices)}." if choices else text


def _placeholder(action: argparse.Action) -> str:
    if action.metavar:
        return str(action.metavar)
    name = action.option_strings[-1] if action.option_strings else action.dest
    word = name.rpartition("-")[2].upper()
    return "FORMAT" if word == "OUTPUT" else word


def _default(action: argparse.Action) -> str:
    if isinstance(action, argparse.BooleanOptionalAction):
        return "" if action.default is None else str(action.default).lower()
    if action.nargs == 0:
        return "false"
    if action.default in (None, "", [], ()):
        return ""
    if action.metavar == "DURATION" and not isinstance(action.default, str):
        return f"`{format_short_duration(action.default)}`"
    return f"`{action.default}`"


def _usage(parser: Parser) -> str:
    words = [parser.prog, *(["SUBCOMMAND"] if parser.listed_commands else [])]
    for action in arguments_of(parser):
        name = _placeholder(action)
        if not action.option_strings:
            shapes: dict[object, str] = {"?": f"[{name}]", "*": f"[{name}...]", "+": f"{name}..."}
            words.append(shapes.get(action.nargs, name))
        elif action.required:
            words.append(f"{action.option_strings[-1]}={name}")
    return " ".join([*words, "[options]"])


def _blocks(text: str | None) -> list[str]:
    return [block for block in textwrap.dedent(text or "").strip().split("\n\n") if block]


def as_text(page: Page, *, is_full: bool) -> str:
    """Format a page for a terminal. Unless `is_full` is true, brief sections list only names."""
    blocks = [_wrap(text) for text in (page.summary, *page.paragraphs)]
    blocks.append(f"Examples:\n{textwrap.indent(page.example_text, '  ')}")
    blocks += ["\n".join(_section_lines(section, is_full=is_full)) for section in page.sections]
    blocks += map(_wrap, page.value_syntax)
    blocks.append(f"Usage:\n  {page.usage}")
    if any(section.lists_commands for section in page.sections):
        word = "SUBCOMMAND" if " " in page.name else "COMMAND"
        blocks.append(f'Use "{page.name} {word} --help" for more information.')
    if not is_full and any(section.is_brief for section in page.sections):
        blocks.append(f'Use "{page.name.replace(" ", " help ", 1)}" for a description of every option.')
    return "\n\n".join(blocks) + "\n"


def _section_lines(section: Section, *, is_full: bool) -> Iterator[str]:
    yield f"{section.title}:"
    if section.is_brief and not is_full:
        names = (next(name for name in each.names if name.startswith("--")) for each in section.entries)
        yield _wrap(", ".join(names), "  ")
        return
    width = max(len(entry.heading) for entry in section.entries) + 4
    for entry in section.entries:
        if section.lists_commands:
            yield f"  {entry.heading}".ljust(width) + _wrap(entry.text, " " * width).lstrip()
        else:
            yield f"  {entry.heading}\n{_wrap(entry.notes, ' ' * 6)}"


def _wrap(text: str, indent: str = "") -> str:
    # Code needs quotes only if it contains a space or a comma.
    plain = re.sub(r"`([^`]*)`", lambda code: f'"{code[1]}"' if {" ", ","} & set(code[1]) else code[1], text)
    return textwrap.fill(
        plain,
        WIDTH,
        initial_indent=indent,
        subsequent_indent=indent,
        break_on_hyphens=False,
        break_long_words=False,
    )
