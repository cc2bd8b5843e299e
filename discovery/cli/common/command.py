"""Base classes for commands: ``--help`` with headings, aliases, no empty arguments, and usage errors as JSON."""

import contextlib
import itertools
import os
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

import click
lazy from click.shell_completion import CompletionItem

from discovery.base.system import journal
from discovery.cli.common import aliases
lazy from discovery.cli.common import output  # a supervisor does not need the client library

Sections = Mapping[str, Sequence[str]]
"""Help headings in display order, each with the flags or command names listed under it."""

CONNECTION_SECTION: Final[Sections] = {
    "Connection options": ("--server", "--ca-file", "--token-file", "--jwt-file", "--timeout")
}
CONTEXT_SETTINGS: Final = {"help_option_names": ["-h", "--help"], "max_content_width": 100}
_LEADING_OPTIONS: Final = {**dict.fromkeys(CONNECTION_SECTION["Connection options"], 2), "--json": 1}
"""The options that may precede a command's name, each with the number of arguments that it occupies."""
_NEVER_SUGGESTED: Final = frozenset({"--overlay-public"})
"""The options that turn off a safeguard, and are spelled like a harmless one."""
_TAKE_ANY_EMPTY: Final = aliases.READS - {"leader", "settings"} | {"serve", "edge"}
"""The commands that only read, and the daemons, whose empty flags clear an option of their configuration file."""
_MAY_BE_EMPTY: Final = {
    "delete": ("key",),  # it has an error of its own
    "register": ("host", "locality", "check_body"),
    "run": ("host", "locality", "command"),
    "kubernetes": ("exclude",),
}
"""For the name of any other command, the parameters that may be empty although their default is not."""


class Command(click.Command):
    """A command that lists its options under headings.

    Args:
        option_sections: flags by heading. The remaining options are listed first, under "Options".
    """

    def __init__(self, *args: Any, option_sections: Sections = CONNECTION_SECTION, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.option_sections = option_sections

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows = {param.opts[0]: row for param in self.get_params(ctx) if (row := param.get_help_record(ctx))}
        rows = {flag: row for flag, row in rows.items() if flag.startswith("-")}
        for heading, flags in _group(rows, self.option_sections, "Options"):
            with formatter.section(heading):
                formatter.write_dl([rows[flag] for flag in flags])

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        # If parsing fails, ``--json`` may not have been processed yet, so look for it in the raw arguments.
        has_flag = any(param.name == "as_json" for param in self.params)
        as_json = has_flag and "--json" in itertools.takewhile(lambda arg: arg != "--", args)
        try:
            rest = super().parse_args(ctx, args.copy())
            if self.name not in _TAKE_ANY_EMPTY and not ctx.resilient_parsing:
                self._refuse_empty(ctx, args)
            return rest
        except click.UsageError as error:
            if isinstance(error, click.NoSuchOption) and error.possibilities:
                error.possibilities[:] = [flag for flag in error.possibilities if flag not in _NEVER_SUGGESTED]
            _report(error, as_json)
            raise

    def _refuse_empty(self, ctx: click.Context, args: list[str]) -> None:
        """Refuse what an unset shell variable leaves. Taken as an omission, it would select more, or something else."""
        given, _, params = self.make_parser(ctx).parse_args(args)
        has_servers = "servers" in ctx.params and "servers" not in given
        if has_servers and os.environ.get("DISCOVERY_SERVER") == "":  # the profile may name another cluster
            raise click.UsageError("DISCOVERY_SERVER is empty; give it a URL, or unset it to use the profile", ctx)
        for param in params:
            if param.default == "" or param.name in _MAY_BE_EMPTY.get(self.name or "", ()):
                continue
            value = given.get(param.name or "")
            texts = value if isinstance(value, list | tuple) else [value]
            if any(isinstance(text, str) and not text.strip() for text in texts):
                raise click.BadParameter("must not be empty; is a shell variable unset?", ctx, param)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except click.UsageError as error:
            _report(error, bool(ctx.params.get("as_json")))
            raise


class Group(Command, click.Group):
    """A group that lists its commands under headings and never truncates their summaries."""

    command_class = Command

    def command_sections(self) -> Sections:
        """Return command names by heading. The remaining commands are listed first."""
        return {}

    def summary(self, name: str) -> str:
        """Return the line that describes a command in the list of commands."""
        return self.commands[name].get_short_help_str(sys.maxsize)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the name of a command or an option. Unlike click's method, this loads no command."""
        names = [name for name in self.list_commands(ctx) if name.startswith(incomplete)]
        commands = [CompletionItem(name, help=self.summary(name)) for name in names]
        return commands + click.Command.shell_complete(self, ctx, incomplete)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Expand an alias, and move the connection options that precede a subcommand behind its name."""
        before, words = _split_options(args)
        if words and not words[0].startswith("-"):
            between, rest = _split_options(words[1:])
            words = [words[0], *rest]
            if ctx.parent is None:
                words = aliases.expand(words, is_terminal=sys.stdout is not None and sys.stdout.isatty())
            args = [words[0], *before, *between, *words[1:]]
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Replace click's suggestions, which would offer a command that writes in place of one that reads."""
        if not (args[0] in self.commands or args[0].startswith("-") or ctx.resilient_parsing):
            suggestion = aliases.suggestion((self.name or "") if ctx.parent else "", args[0], self.commands)
            ctx.fail(f"No such command {args[0]!r}. {suggestion}".rstrip())
        return super().resolve_command(ctx, args)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_options(ctx, formatter)
        self.format_commands(ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write one "Commands:" section, with each group below a label.

        Tools that scan ``--help`` look for that heading, and for names after exactly two spaces. The labels therefore
        stand out by having only one.
        """
        all_names = self.list_commands(ctx)
        width = max(map(len, all_names), default=0)
        with formatter.section("Commands"):
            for label, names in _group(all_names, self.command_sections(), ""):
                if label:
                    formatter.write(f" [{label}]\n")
                formatter.write_dl([(name.ljust(width), self.summary(name)) for name in names])


@contextlib.contextmanager
def as_usage_error(kind: type[Exception], option: str = "", *, prefix: str = "") -> Iterator[None]:
    """Report an exception of the block as a usage error, which names ``option`` if there is one."""
    try:
        yield
    except kind as error:
        if option:
            raise click.BadParameter(f"{prefix}{error}", param_hint=option) from error
        raise click.UsageError(f"{prefix}{error}") from error


def is_given(parameter: str) -> bool:
    """Return whether a parameter of the current command is on the command line, and not a default or a variable."""
    return click.get_current_context().get_parameter_source(parameter) is click.core.ParameterSource.COMMANDLINE


def _split_options(args: list[str]) -> tuple[list[str], list[str]]:
    """Return the leading connection options with their values, and the remaining arguments."""
    end = 0
    while end < len(args) and (width := _LEADING_OPTIONS.get(args[end].partition("=")[0])):
        end += 1 if "=" in args[end] else width
    return args[:end], args[end:]


def _report(error: click.UsageError, as_json: bool) -> None:
    """Print a usage error as JSON or for the journal, and exit. In other cases, leave it to click."""
    if not as_json and not journal.is_journal(sys.stderr):
        return
    if as_json:
        output.fail_as_json({"error": error.format_message()}, error.exit_code)
    output.fail(error.format_message(), code=error.exit_code)


def _group(names: Collection[str], sections: Sections, default_heading: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each heading with those of ``names`` that belong under it. Skip headings that have none."""
    assigned = set(itertools.chain.from_iterable(sections.values()))
    unassigned = [name for name in names if name not in assigned]
    for heading, members in {default_heading: unassigned, **sections}.items():
        if present := [name for name in members if name in names]:
            yield heading, present
