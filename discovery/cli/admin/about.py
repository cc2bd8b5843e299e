"""``discovery version`` and ``discovery help``."""

from __future__ import annotations

import click

from discovery import __version__
from discovery.cli.common import output
from discovery.cli.common.command import Command


@click.command(cls=Command)
@click.option("--json", "as_json", is_flag=True, help="Print the result and errors as JSON")
def version(as_json: bool) -> None:
    """Show the version of this program."""
    output.print_json({"version": __version__}) if as_json else click.echo(f"discovery {__version__}")


@click.command("help", cls=Command)
@click.argument("names", metavar="[COMMAND]...", nargs=-1)
@click.pass_context
def help_(context: click.Context, /, names: tuple[str, ...]) -> None:
    """Show the help of a command."""
    context = context.find_root()
    for name in names:
        parent = context.command
        command = parent.get_command(context, name) if isinstance(parent, click.Group) else None
        if command is None:
            raise click.UsageError(f"No such command {name!r}.", context)
        if not command.add_help_option:  # it parses its own arguments
            command.main(["--help"], f"{context.command_path} {name}")
        context = click.Context(command, context, name, **command.context_settings)
    click.echo(context.get_help())
