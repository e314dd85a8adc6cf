"""Find `edgekube` command lines in messages, pages, playbooks and scripts that the CLI would reject.

Run `python -m tools.stale_commands` in the top directory. `make lint` does that too.

The commands and options are looked up in the real parsers. The values are not checked, because many are
placeholders. A sentence such as "edgekube runs kubectl" is not a command, so an unknown word counts only
after a marker such as a backtick or `sudo`.
"""

import functools
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from edgekube.cli import habits
from edgekube.cli.commands import ROOT, build_parser, resolve
from edgekube.cli.parsing import split_command

FOLDERS = ("ansible", "docs", "edgekube", "examples", "firmware_config", "hw_tests", "tests", "tools")
SKIPPED = re.compile(r"__pycache__|^tests/unit/(cli|tooling)/")
"""The unit tests of the CLI and of this check contain wrong commands on purpose."""
COMMAND = re.compile(r"edgekube(?<![\w.-]edgekube) ([a-z](?:(?![.,:] |edgekube )[^\n`\"'|&;<>()#\\])*)")
MARKER = re.compile(r"(`|sudo |\$ |[$C]\(|(run|with): |command=f?\"|bin/|<code>)$", re.IGNORECASE)
CONTINUED_LINE = re.compile(r"\"\n *f?\"|\\\n")
OTHER_NAMES = re.compile(r"(-m edgekube\.cli\.main|\$\(EDGEKUBE\)) ")
ARGUMENT_LIST = re.compile(
    r"""(?:\[['"]?edgekube['"]?,|(?:/ |run\()"edgekube",|cli\.main",|\.edgekube\(|command_line\()"""
    r"""(?:\s*"server\d",)?((?:\s*(?:"[\w=.-]+"|'[\w=.-]+'),?)+)"""
)
PLAYBOOK_LIST = re.compile(r"argv: \[edgekube,([^\]]*)")
NOT_COMMANDS = re.compile(r"was .*|join pin|snapshot 1|.* --res")
"""A quoted message, two labels in binary formats, and the input of a test of shell completion."""
parser_of = functools.cache(build_parser)


def command_lines(text: str) -> Iterator[tuple[str, bool]]:
    """Yield the words after each `edgekube` in a text, and whether they are certainly a command line."""
    text = CONTINUED_LINE.sub("", text)
    text = OTHER_NAMES.sub("bin/edgekube ", text)
    for match in COMMAND.finditer(text):
        yield match[1].rstrip(".,: "), bool(MARKER.search(text[max(match.start() - 12, 0) : match.start()]))
    for arguments in (*ARGUMENT_LIST.findall(text), *PLAYBOOK_LIST.findall(text)):
        yield " ".join(re.sub(r"""["',]""", " ", arguments).split()), True


@functools.cache
def mistake_in(line: str, *, is_certain: bool) -> str:
    """Return what the CLI would reject in a command line, or ""."""
    words = split_command(line.split())[0]
    if words[0] in {"kubectl", *habits.KUBECTL_COMMANDS} or NOT_COMMANDS.fullmatch(line):
        return ""
    command, rest = resolve(ROOT, words)
    parser = parser_of(command)
    flags = [word.partition("=")[0] for word in rest if re.fullmatch(r"--?[a-z][a-z0-9-]*(=.*)?", word)]
    if parser.listed_commands:
        is_word = bool(rest) and re.fullmatch(r"[a-z][a-z-]*", rest[0])
        return f"unknown command {rest[0]}" if is_word and (is_certain or habits.advice(words)) else ""
    return "".join([f"unknown option {flag}" for flag in flags if flag not in parser.flags][:1])


def find_mistakes(text: str) -> Iterator[str]:
    """Describe each wrong command line in a text."""
    for line, is_certain in dict.fromkeys(command_lines(text)):
        if mistake := mistake_in(line, is_certain=is_certain):
            yield f"{mistake}: edgekube {line}"


def main() -> int:
    """Print the wrong command lines of all files, and return the exit code."""
    paths = [
        *Path().glob("*.md"),
        Path("Makefile"),
        *(each for name in FOLDERS for each in Path(name).rglob("*")),
    ]
    found = [
        f"{path}: {mistake}"
        for path in sorted(paths)
        if not SKIPPED.search(str(path)) and path.is_file()
        for mistake in find_mistakes(path.read_text(errors="replace"))
    ]
    for line in found:
        print(line)
    return bool(found)


if __name__ == "__main__":
    sys.exit(main())
