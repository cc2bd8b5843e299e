"""``discovery version``, ``help`` and ``completion``: the commands that describe this program."""

from typing import Final

import click
from click.shell_completion import get_completion_class

from discovery import __version__
from discovery.base import feature_levels
from discovery.cli.common import aliases, output
from discovery.cli.common.command import Command

COMPLETION_EPILOG: Final = """\b
bash, in ~/.bashrc:  eval "$(discovery completion bash)"
zsh, in ~/.zshrc:    eval "$(discovery completion zsh)"
fish, once:          discovery completion fish > ~/.config/fish/completions/discovery.fish"""
SHELLS: Final = ("bash", "zsh", "fish")


@click.command(cls=Command)
@click.option("--json", "as_json", is_flag=True, help="Print the result and errors as JSON")
def version(as_json: bool) -> None:
    """Show the version of this program."""
    output.show({"version": __version__, "level": feature_levels.LEVEL}, f"discovery {__version__}", as_json)


@click.command("help", cls=Command)
@click.argument("names", metavar="[COMMAND]...", nargs=-1)
@click.pass_context
def help_(context: click.Context, /, names: tuple[str, ...]) -> None:
    """Show the help of a command."""
    context = context.find_root()
    for name in aliases.expand(names, is_terminal=True):
        parent = context.command
        command = parent.get_command(context, name) if isinstance(parent, click.Group) else None
        if command is None:
            raise click.UsageError(f"No such command {name!r}.", context)
        if not command.add_help_option:  # it parses its own arguments
            command.main(["--help"], f"{context.command_path} {name}")
        context = click.Context(command, context, name, **command.context_settings)
    click.echo(context.get_help())


@click.command(epilog=COMPLETION_EPILOG)
@click.argument("shell", type=click.Choice(SHELLS))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print the completion script for a shell."""
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    click.echo(completion_class(context.find_root().command, {}, "discovery", "_DISCOVERY_COMPLETE").source())
