"""Shell completion in real shells."""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

PROGRAMS = Path(sys.executable).parent

# Each script follows `discovery completion --help`, then presses Tab after "discovery sta" and "discovery kv ".
BASH = """eval "$(discovery completion bash)"
for words in "discovery sta" "discovery kv "; do
    IFS=" " read -ra COMP_WORDS <<<"$words"; [ "${words% }" = "$words" ] || COMP_WORDS+=("")
    COMP_CWORD=$((${#COMP_WORDS[@]} - 1)); _discovery_completion discovery; echo "${COMPREPLY[@]}"
done"""
ZSH = """compdef() { :; }
eval "$(discovery completion zsh)"
_describe() { print -l -- ${(P)3}; }  # stubs: zsh's own functions need a terminal
for line in "discovery sta" "discovery kv "; do
    words=("${(@s: :)line}"); CURRENT=${#words}; _discovery_completion
done"""
FISH = """discovery completion fish | source
complete -C "discovery sta"; complete -C "discovery kv " """


@pytest.mark.parametrize(("shell", "script"), [("bash", BASH), ("zsh", ZSH), ("fish", FISH)])
def test_shell_completes_commands(
    shell: str, script: str, require_tool: Callable[[str, str], str], tmp_path: Path
) -> None:
    plain = {"bash": ["--norc"], "zsh": ["-f"], "fish": ["--no-config"]}[shell]
    env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    line = [require_tool(shell, shell), *plain, "-c", script]
    result = subprocess.run(line, env=env, capture_output=True, text=True, timeout=60, check=False)
    words = set(re.findall(r"[a-z-]+", result.stdout))
    assert {"status", "get", "put", "list", "delete"} <= words, result.stdout + result.stderr
    assert "register" not in words
