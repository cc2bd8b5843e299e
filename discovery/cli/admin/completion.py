"""``discovery completion``: shell completion scripts."""

from __future__ import annotations

from typing import Final

import click
from click.shell_completion import get_completion_class

EPILOG: Final = """\b
bash, in ~/.bashrc:  eval "$(discovery completion bash)"
zsh, in ~/.zshrc:    eval "$(discovery completion zsh)"
fish, once:          discovery completion fish > ~/.config/fish/completions/discovery.fish"""
SHELLS: Final = ("bash", "zsh", "fish")


@click.command(epilog=EPILOG)
@click.argument("shell", type=click.Choice(SHELLS))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print the completion script for a shell."""
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    click.echo(completion_class(context.find_root().command, {}, "discovery", "_DISCOVERY_COMPLETE").source())
