"""``discovery completion`` and ``discovery manual``: what a shell and a reader want to know of the commands."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

import click
from click.shell_completion import get_completion_class

COMPLETION_EPILOG: Final = """\b
bash, in ~/.bashrc:     eval "$(discovery completion bash)"
zsh, in ~/.zshrc:       eval "$(discovery completion zsh)"
fish, once:             discovery completion fish > ~/.config/fish/completions/discovery.fish"""
MANUAL_EPILOG: Final = """\b
Installed with the package; without an installed one:
  discovery manual > discovery.1 && man ./discovery.1"""
SHELLS: Final = ("bash", "zsh", "fish")


@click.command(epilog=COMPLETION_EPILOG)
@click.argument("shell", type=click.Choice(SHELLS))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print what makes a shell complete commands and options."""
    found = get_completion_class(shell)
    assert found is not None
    click.echo(found(context.find_root().command, {}, "discovery", "_DISCOVERY_COMPLETE").source())


@click.command(epilog=MANUAL_EPILOG)
@click.pass_context
def manual(context: click.Context) -> None:
    """Print the manual page of all commands, in man's own form."""
    root = context.find_root().command
    assert isinstance(root, click.Group)
    click.echo("\n".join(_man_page(root)))


def _man_page(root: click.Group) -> Iterator[str]:
    """man(7), from the definitions that ``--help`` is made of."""
    context = click.Context(root, info_name="discovery")
    # No date: it would be another page each day.
    yield '.TH DISCOVERY 1 "" discovery "User Commands"'
    yield from (".SH NAME", r"discovery \- find services by name", ".SH SYNOPSIS", ".B discovery", r".I COMMAND \fR...")
    yield from (".SH DESCRIPTION", *_man_paragraphs(root.help), *_man_paragraphs(root.epilog), ".SH COMMANDS")
    yield from _man_commands(root, context)


def _man_commands(group: click.Group, parent: click.Context) -> Iterator[str]:
    """Each command, and below it those that it has."""
    for name in group.list_commands(parent):
        command = group.commands[name]
        if command.hidden:
            continue
        context = click.Context(command, info_name=name, parent=parent)
        usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
        yield from (f'.SS "{_man_escape(usage)}"', *_man_paragraphs(command.help))
        for parameter in command.get_params(context):
            record = parameter.get_help_record(context)
            if record and record[1] and "--help" not in record[0]:
                yield from (".TP", f"\\fB{_man_escape(record[0])}\\fR", *_man_lines(record[1]))
        if command.epilog:
            yield from (".PP", *_man_paragraphs(command.epilog))
        if isinstance(command, click.Group):
            yield from _man_commands(command, context)


def _man_paragraphs(text: str | None) -> Iterator[str]:
    """Paragraphs as click writes them: one that begins with a backspace keeps its lines."""
    for number, paragraph in enumerate(re.split(r"\n\s*\n", (text or "").strip("\n"))):
        yield from [".PP"] * (number > 0)
        first, _, rest = paragraph.strip("\n").partition("\n")
        if first.strip() == "\b":
            yield from (".nf", *_man_lines(rest), ".fi")
        else:
            yield from _man_lines(" ".join(paragraph.split()))


def _man_lines(text: str) -> Sequence[str]:
    """Lines that man takes for text: none begins like a request."""
    return [re.sub(r"^(?=[.'])", r"\\&", _man_escape(line)) for line in text.split("\n") if line.strip()]


def _man_escape(text: str) -> str:
    return text.replace("\\", r"\e").replace("-", r"\-").replace('"', r"\(dq")
