"""Completion in real shells, and the manual page that is shipped."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from discovery.cli import main
from discovery.cli.root import group

PAGE = Path(__file__).parents[4] / "docs/discovery.1"
PROGRAMS = Path(sys.executable).parent

# The lines of `discovery completion --help`, then a Tab after "discovery sta" and after "discovery kv ".
BASH = """eval "$(discovery completion bash)"
for words in "discovery sta" "discovery kv "; do
    IFS=" " read -ra COMP_WORDS <<<"$words"; [ "${words% }" = "$words" ] || COMP_WORDS+=("")
    COMP_CWORD=$((${#COMP_WORDS[@]} - 1)); _discovery_completion discovery; echo "${COMPREPLY[@]}"
done"""
ZSH = """compdef() { :; }
eval "$(discovery completion zsh)"
_describe() { print -l -- ${(P)3}; }  # both instead of zsh's own, which want a terminal
for line in "discovery sta" "discovery kv "; do
    words=("${(@s: :)line}"); CURRENT=${#words}; _discovery_completion
done"""
FISH = """discovery completion fish | source
complete -C "discovery sta"; complete -C "discovery kv " """


@pytest.mark.parametrize(("shell", "script"), [("bash", BASH), ("zsh", ZSH), ("fish", FISH)])
def test_a_shell_completes_commands(
    shell: str, script: str, require_tool: Callable[[str, str], str], tmp_path: Path
) -> None:
    plain = {"bash": ["--norc"], "zsh": ["-f"], "fish": ["--no-config"]}[shell]
    env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    line = [require_tool(shell, shell), *plain, "-c", script]
    done = subprocess.run(line, env=env, capture_output=True, text=True, timeout=60, check=False)
    found = set(re.findall(r"[a-z-]+", done.stdout))
    assert {"status", "get", "put", "list", "delete"} <= found, done.stdout + done.stderr
    assert "register" not in found


def test_the_manual_page_is_that_of_the_commands() -> None:
    assert CliRunner().invoke(group, ["manual"]).stdout == PAGE.read_text(), "run: make man"


def test_man_reads_the_manual_page_without_a_warning(require_tool: Callable[[str, str], str]) -> None:
    line = [require_tool("mandoc", "mandoc"), "-T", "lint", "-W", "warning", str(PAGE)]
    said = subprocess.run(line, capture_output=True, text=True, timeout=30, check=False).stdout.splitlines()
    assert [word for word in said if "missing date" not in word] == []  # a date would be another one each day


def test_an_output_without_room_is_told_in_a_line() -> None:
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [sys.executable, "-m", "discovery", "completion", "bash"], stdout=full, stderr=subprocess.PIPE, text=True
        )
    assert (done.returncode, done.stderr) == (1, "error: the output cannot be written: No space left on device\n")


def test_an_older_python_is_told_before_anything_is_loaded(monkeypatch, capsys) -> None:
    monkeypatch.setattr(sys, "version_info", (3, 10, 13))
    with pytest.raises(SystemExit) as ended:
        main()
    assert (ended.value.code, capsys.readouterr().err) == (
        2, "error: discovery needs Python 3.11 or newer; this is 3.10\n"
    )  # fmt: skip
