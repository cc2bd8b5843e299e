"""The manual's examples work: the security guide's commands, and every TOML block."""

import contextlib
import re
from pathlib import Path

import pytest

from discovery.base.config.loader import load
from discovery.cli.drill import plan
from discovery.client import profile
from harness.cluster.certificates import Authority
from harness.cluster.nodes import free_port
from harness.guides import Terminal, steps
from harness.waiting import eventually

ROOT = Path(__file__).parents[2]
PAGES = [page for page in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))) if "```toml" in page.read_text()]


def blocks(page: Path, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", page.read_text(), re.M | re.S)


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
            assert parsed.actions("n1") or parsed.edge or parsed.host or parsed.container
            continue
        file = tmp_path / f"{number}.toml"
        if re.search(r"^servers = ", block, re.M):
            file.write_text(block)
            assert profile.read(file).servers
            continue
        text = re.sub(r"/etc/discovery/(secret|cluster-secret|\w+\.key)\b", str(secret), block)
        text = text.replace("/etc/discovery/services", str(tmp_path))
        file.write_text(re.sub(r"/etc/discovery/(?=[\w-]+\.pem\b|db\.lab\b)", f"{tmp_path}/", text))
        assert load(file, {}, {"id": "n1"}).id == "n1"


def test_own_certificates_guide_secures_three_hosts(tmp_path: Path, require_tool) -> None:
    """Each host is a directory and a loopback address. ``scp`` copies between the directories."""
    require_tool("dig", "bind9-dnsutils")
    require_tool("curl", "curl")
    page = (ROOT / "docs/deploy/own-ca.md").read_text()
    replacements = {"10.0.0.": "127.77.0."} | {port: str(free_port()) for port in ("8300", "8500", "8600")}
    guide = steps(page, "Set up a cluster")
    serving = next(number for number, step in enumerate(guide) if step.command.startswith("discovery serve"))
    hosts = sorted(re.findall(r"ID=n\d\s+IP=[\d.]+", page))
    assert hosts == [f"ID=n{number} IP=10.0.0.{number}" for number in (1, 2, 3)]
    with contextlib.ExitStack() as stack:

        def terminal(folder: str) -> Terminal:
            (tmp_path / folder).mkdir(exist_ok=True)
            return stack.enter_context(contextlib.closing(Terminal(tmp_path / folder, replacements)))

        workstation, first, *others = map(terminal, (".", "127.77.0.1", "127.77.0.2", "127.77.0.3"))
        workstation.run('scp() { local to="${!#}"; cp "${@:1:$#-1}" "${to%:}"; }')
        for step in guide[: serving - 1]:
            workstation.step(step.command, [])
        for host, variables in zip((first, *others), hosts, strict=True):
            host.step(f"{variables}; {guide[serving].command} &", [])
            stack.callback(host.run, "kill $!; wait")
        for step in guide[serving + 1 :]:
            if "bootstrap" in step.command or step.output == ["…"]:  # the cluster may still be forming
                eventually(lambda: first.run(first.localize(step.command))[0] == 0, 60, step.command)  # noqa: B023
            else:
                first.step(step.command, step.output)
