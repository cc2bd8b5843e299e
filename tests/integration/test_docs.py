"""The manual's examples work: the security guide's commands, and every TOML block."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from discovery.client import profile
from discovery.config.loader import load
from discovery.definitions import toml_format
from discovery.drill import plan
from harness.cluster.certificates import Authority
from harness.cluster.nodes import free_port
from harness.waiting import eventually

ROOT = Path(__file__).parents[2]
PAGES = [page for page in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))) if "```toml" in page.read_text()]
END = "end of command output"


def blocks(page: Path, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", page.read_text(), re.M | re.S)


def steps(block: str) -> list[tuple[str, list[str]]]:
    """Return the commands of a console block, each with its expected output."""
    commands: list[tuple[str, list[str]]] = []
    for line in block.replace("\\\n", " ").splitlines():
        if line.startswith("$"):
            commands.append((line[1:].strip(), []))
        else:
            commands[-1][1].append(line)
    return [(command, lines) for command, lines in commands if command]


class Shell:
    """A bash process that runs one command at a time."""

    def __init__(self, env: dict[str, str], folder: Path = ROOT) -> None:
        self.process = subprocess.Popen(
            ["bash"], cwd=folder, env=env, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL, start_new_session=True,
        )  # fmt: skip

    def run(self, command: str) -> list[str]:
        """Run a command and return the non-empty lines of its stdout."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(f"{command}\necho; echo {END}\n")
        self.process.stdin.flush()
        lines = []
        while (line := self.process.stdout.readline().rstrip("\n")) != END:
            assert self.process.poll() is None
            lines.append(line)
        return [line for line in lines if line]

    def close(self) -> None:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.close()
        self.process.stdout.close()
        self.process.wait(20)


def matches(expected: list[str], output: list[str]) -> bool:
    """Return whether the output matches the page. ``…`` matches anything."""
    patterns = [re.escape(line).replace("…", ".*") for line in expected]
    return len(patterns) == len(output) and all(map(re.fullmatch, patterns, output))


@pytest.mark.parametrize("page", PAGES, ids=[str(page.relative_to(ROOT)) for page in PAGES])
def test_toml_examples_are_valid_configurations(page: Path, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("0123456789abcdef0123456789abcdef")
    secret.chmod(0o600)
    Authority(tmp_path).files("n1")
    (tmp_path / "db.lab").write_text("".join(blocks(page, "zone")))
    for included in re.findall(r"^\$INCLUDE (\w+)", (tmp_path / "db.lab").read_text(), re.M):
        (tmp_path / included).write_text("included A 10.0.0.99\n")
    for number, block in enumerate(blocks(page, "toml")):
        if block.startswith("# drill.toml"):
            parsed = plan.parse(block)
            assert parsed.actions("n1") or parsed.edge
            continue
        if "[[services]]" in block:
            assert toml_format.convert(block)["services"]
            continue
        file = tmp_path / f"{number}.toml"
        if re.search(r"^servers = ", block, re.M):
            file.write_text(block)
            assert profile.read(file).servers
            continue
        text = re.sub(r"/etc/discovery/(secret|cluster-secret|\w+\.key)\b", str(secret), block)
        text = text.replace("/etc/consul.d", str(tmp_path))
        file.write_text(re.sub(r"/etc/discovery/(?=[\w-]+\.pem\b|db\.lab\b)", f"{tmp_path}/", text))
        assert load(file, {}, {"id": "n1"}).id == "n1"


def section(page: Path, title: str) -> str:
    """Return the text under a second-level heading."""
    return page.read_text().partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def test_own_certificates_guide_secures_three_hosts(tmp_path: Path, require_tool) -> None:
    """Each host is a directory and a loopback address. ``scp`` copies between the directories."""
    require_tool("dig", "bind9-dnsutils")
    require_tool("curl", "curl")
    text = section(ROOT / "docs/security.md", "Use your own certificates")
    ports = {name: str(free_port()) for name in ("8300", "8500", "8600")}
    text = re.sub(r"\b(8300|8500|8600)\b", lambda match: ports[match[1]], text.replace("10.0.0.", "127.77.0."))
    certificates, serving, first, service = re.findall(r"^```console\n(.*?)^```$", text, re.M | re.S)
    hosts = re.findall(r"ID=(n\d)\s+IP=([\d.]+)", text)
    assert sorted(hosts) == [(f"n{number}", f"127.77.0.{number}") for number in (1, 2, 3)]
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    environment["DISCOVERY_PROFILE"] = ""
    for _, address in hosts:
        (tmp_path / address).mkdir()
    shells = [Shell(environment, tmp_path / address) for _, address in sorted(hosts)]
    workstation = Shell(environment, tmp_path)
    try:
        workstation.run('scp() { local to="${!#}"; cp "${@:1:$#-1}" "${to%:}"; }')
        for command, _ in steps(certificates):
            workstation.run(command)
        for shell, (id, address) in zip(shells, sorted(hosts), strict=True):
            for command, _ in steps(serving):
                host_command = re.sub(r"^ID=n1 IP=\S+", f"ID={id} IP={address}", command)
                shell.run(host_command + (" > serve.log 2>&1 &" if "discovery serve" in command else ""))
        for command, expected in [*steps(first), *steps(service)]:
            if "bootstrap" in command:
                bootstrap = f"{command}; cat operator.token"
                eventually(lambda c=bootstrap: shells[0].run(c), 60, "the first token")  # type: ignore[misc]
            elif expected:
                eventually(lambda c=command, e=expected: matches(e, shells[0].run(c)), 30, f"{expected} from {command}")  # type: ignore[misc]
            else:
                shells[0].run(command)
    finally:
        for shell in shells:
            shell.run("kill $!; wait")
            shell.close()
        workstation.close()
