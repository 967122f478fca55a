"""The pages of all commands and of all configuration keys, which exist only in the site."""

import json
import re
import resource
import subprocess
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from . import SiteError, markdown

REFERENCE = "config/mainstem.toml"
# A key of the reference file, once the lines of its comment are joined.
KEY = re.compile(r'(?P<doc>.*) Allowed: (?P<allowed>.*)\. Environment: (?P<variable>\w+) "?(?P<name>[^\s"]+)"? = .*')
# The options of every command that calls a node, up to the next heading of the help.
CONNECTION_OPTIONS = re.compile(r"^Connection and output:\n.*?\n\n(?=\S)", re.S | re.M)
# A line of the help up to its description: the indentation, and an option's name if the line has one.
BEFORE_DESCRIPTION = re.compile(r" *(\S.*?  +)?")
HELP_COLUMNS = 100


@dataclass
class Generated:
    page: str
    text: str
    # The page that comes before this one in the contents, and gets a link to it.
    follows: str


def limit_open_files() -> None:
    """Keeps the builder's limits out of the default of `mqtt.max.connections`."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))


def output(binary: Path, *arguments: str) -> str:
    # An empty environment keeps the builder's own settings out of the pages.
    done = subprocess.run(
        ["mainstem", *arguments], executable=binary, env={}, preexec_fn=limit_open_files, capture_output=True, text=True
    )
    if done.returncode != 0:
        raise SiteError(f"`mainstem {' '.join(arguments)}` failed: {done.stderr}")

    return done.stdout


def help_block(text: str) -> str:
    """Wraps the descriptions, which the binary prints on one line each."""
    lines = []
    for line in text.splitlines():
        before = BEFORE_DESCRIPTION.match(line)
        indent = " " * (before.end() if before else 0)
        if line.lstrip().startswith("$ "):
            lines.append(line)
        else:
            lines.append(textwrap.fill(line, HELP_COLUMNS, subsequent_indent=indent, break_on_hyphens=False))

    return markdown.code_block("\n".join(lines), "text")


def command_names(listing: str) -> list[str]:
    return [name for name in re.findall(r"^  ([a-z][a-z-]*)", listing, re.M) if name != "help"]


def command_sections(binary: Path, words: list[str], connection_options: str) -> Iterator[str]:
    """The help of a command, and then that of each of its subcommands."""
    text = output(binary, *words, "--help")
    about, usage, rest = text.partition("Usage: ")
    yield f"{'##' if len(words) == 1 else '###'} mainstem {' '.join(words)}"
    yield markdown.escape(about.strip())

    options = CONNECTION_OPTIONS.search(rest)
    if options and options[0].split() == connection_options.split():
        yield help_block(usage + rest.replace(options[0], ""))
        yield "It also takes the [connection options](#connection-options)."
    else:
        yield help_block(usage + rest)

    for name in command_names(text.partition("\nCommands:\n")[2].partition("\n\n")[0]):
        yield from command_sections(binary, [*words, name], connection_options)


def commands_page(binary: Path) -> str:
    overview = output(binary, "--help")
    connection_options = CONNECTION_OPTIONS.search(output(binary, "topic", "list", "--help"))
    if not connection_options:
        raise SiteError("the help of `mainstem topic list` has no connection options")

    sections = [
        "# All commands",
        "This page has the `--help` of every command. [Command line](cli.md) explains profiles, output and places.",
        help_block(overview),
        "## Connection options",
        help_block(connection_options[0]),
    ]
    for name in command_names(overview):
        sections += command_sections(binary, [name], connection_options[0])

    return "\n\n".join(sections) + "\n"


def key_sections(reference: str, defaults: dict[str, str]) -> Iterator[str]:
    """The binary prints no descriptions, so they come from the reference file, which its table of keys generates."""
    described = set()
    for paragraph in re.split(r"\n\n+", reference.strip())[1:]:
        text = " ".join(line.lstrip("# ") for line in paragraph.splitlines())
        if text.startswith("===="):
            # With a bare "TLS" as its heading, this section would outrank the manual's in a search.
            yield f"## Configuration keys: {text.strip('= ')}"
            continue

        key = KEY.fullmatch(text)
        if not key or key["name"] not in defaults:
            raise SiteError(f"{REFERENCE} describes no key of the binary here: {text}")

        name = key["name"]
        described.add(name)
        yield f"### `{name}`"
        yield markdown.escape(key["doc"])
        yield (
            f"- Default: {f'`{defaults[name]}`' if defaults[name] else 'empty'}\n"
            f"- Allowed: {markdown.escape(key['allowed'])}\n"
            f"- Environment: `{key['variable']}`"
        )

    if missing := sorted(defaults.keys() - described):
        raise SiteError(f"{REFERENCE} lacks these keys of the binary: {', '.join(missing)}")


def keys_page(root: Path, binary: Path) -> str:
    shown = json.loads(output(binary, "config", "show", "--json"))
    defaults = {name: key["value"] for name, key in shown.items()}
    introduction = (
        "This page has every key of a node, with the value that `mainstem config show` prints if you set nothing. "
        "[Configuration](configuration.md) explains how to set them, "
        "and lists the [topic configs](configuration.md#topic-configs)."
    )
    sections = key_sections((root / REFERENCE).read_text(), defaults)
    return "\n\n".join(["# All configuration keys", introduction, *sections]) + "\n"


def pages(root: Path, binary: Path) -> list[Generated]:
    return [
        Generated("docs/reference/all-commands.md", commands_page(binary), follows="docs/reference/cli.md"),
        Generated("docs/reference/all-keys.md", keys_page(root, binary), follows="docs/reference/configuration.md"),
    ]
