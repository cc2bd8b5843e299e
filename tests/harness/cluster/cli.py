"""Run ``discovery`` commands in the test's process, which saves the start of an interpreter for each."""

import os
from collections.abc import Mapping

from click.testing import CliRunner, Result

from discovery.base.credentials import client_tls
from discovery.cli.root import group


def run_cli(
    *arguments: str, code: int | None = 0, input: str | bytes | None = None, env: Mapping[str, str | None] | None = None
) -> Result:
    """Run a command that returns by itself, and assert its exit code unless ``code`` is ``None``.

    A command that handles signals or configures logging, such as ``run`` or ``sync``, needs a process of its own.
    """
    restored = {client_tls.CA_VARIABLE: os.environ.get(client_tls.CA_VARIABLE)}  # commands set it for their process
    result = CliRunner().invoke(
        group, arguments, input, {**restored, **(env or {})}, catch_exceptions=False, prog_name="discovery"
    )
    assert code is None or result.exit_code == code, result.output
    return result
