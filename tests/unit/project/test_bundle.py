"""The Debian package's maintainer and docstrings. tests/drills/test_packages.py tests the builds."""

import runpy

import click
import pytest

from discovery.api.routes import ROUTES
from discovery.cli.root import group
from harness.dev.tree import ROOT


@pytest.fixture
def maintainer(monkeypatch):
    def given(name, address):
        monkeypatch.setenv("DEBFULLNAME", name)
        monkeypatch.setenv("DEBEMAIL", address)
        return runpy.run_path(str(ROOT / "packaging/bundle.py"))["maintainer"]()

    return given


@pytest.mark.parametrize(("name", "address"), [("Ops", "ops@example.com"), ("", "Ops <ops@example.com>")])
def test_builder_gives_the_maintainer(maintainer, name, address):
    assert maintainer(name, address) == "Ops <ops@example.com>"


def test_default_maintainer_is_nobody_and_gives_a_warning(maintainer, capsys):
    assert maintainer("", "") == "Unknown builder <unknown@builder.invalid>"
    assert "set DEBFULLNAME and DEBEMAIL" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "address", "variable"), [("Ops", "ops", "DEBEMAIL"), ("Ops\nTeam", "ops@example.com", "DEBFULLNAME")]
)
def test_invalid_maintainer_is_refused(maintainer, name, address, variable):
    with pytest.raises(SystemExit, match=variable):
        maintainer(name, address)


def command_functions(command):
    if command.callback:
        yield command.callback
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from command_functions(command.get_command(context, name))


def test_bytecode_keeps_the_docstrings_that_describe_commands_and_routes():
    documented = runpy.run_path(str(ROOT / "packaging/bytecode.py"))["DOCUMENTED"]
    handlers = [endpoint.handler for route in ROUTES for endpoint in route.methods.values()]
    functions = [*command_functions(group), *handlers]

    paths = {f"packages/{function.__module__.replace('.', '/')}" for function in functions}

    assert {path for path in paths if not path.startswith(documented)} == set()
