"""The option ``--overlay``, and the settings of the overlay process."""

import pytest

from discovery.base.access.join_token import JoinToken
from discovery.base.config import loader
from discovery.cli.setup import join_tokens, overlay
from discovery.cli.setup.layout import Layout
from harness.cluster.cli import run_cli


def test_invalid_range_changes_nothing(tmp_path):
    result = run_cli("init", f"--config-dir={tmp_path}/etc", f"--data-dir={tmp_path}/l", "--overlay=8.8.0.0/16", code=2)
    assert "must be a private IPv4 network" in result.output
    assert list(tmp_path.iterdir()) == []


def test_whole_printed_command_is_accepted_as_a_token():
    token = JoinToken("edge", ("https://10.0.0.1:8500",), "ab", "name.secret", containers=True)
    command = join_tokens.command(token, True, ["--overlay=10.210.0.0/16", "--overlay-public"])
    assert join_tokens.parse(command) == token


def test_process_refuses_to_run_once_the_overlay_is_removed_from_the_file(tmp_path):
    layout = Layout(tmp_path, tmp_path)
    layout.config.write_text("[containers]\ncompose = false\n")
    overlay.configure(layout, overlay.OverlayOptions("10.210.0.0/16", allows_public=True))
    assert loader.load_with_errors(layout.config, {}, {})[0].containers.overlay_public

    overlay.configure(layout, overlay.OverlayOptions())

    assert not loader.load_with_errors(layout.config, {}, {})[0].containers.overlay_public
    result = run_cli("overlay", "run", f"--config={layout.config}", code=2)
    assert "does not set containers.overlay" in " ".join(result.output.split())


@pytest.mark.parametrize("line", ['environment = "Not valid"', 'enviroment = "staging"'])
def test_process_does_not_leave_its_environment_because_of_a_typo(tmp_path, line):
    file = tmp_path / "discovery.toml"
    settings = f'overlay = "10.210.0.0/16"\nprivate_projects = true\n{line}'
    file.write_text(f'data_dir = "{tmp_path}/none"\n[containers]\n{settings}\n')
    assert "containers.envi" in run_cli("overlay", "run", f"--config={file}", code=2).output


@pytest.mark.parametrize(
    ("command", "hint"),
    [
        ("overlay add --overlay=10.88.0.0/16", "overlay add [OPTIONS] [CIDR]"),
        ("init --overlai", "'--overlay'"),
        ("join --overlay-range=10.88.0.0/16", "'--overlay'"),
    ],
)
def test_mistyped_option_does_not_suggest_a_public_tunnel(command, hint):
    result = run_cli(*command.split(), code=2)
    assert "--overlay-public" not in result.output
    assert hint in result.output
