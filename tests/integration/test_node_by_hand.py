"""The three nodes that docs/deploy/systemd.md sets up by hand require tokens."""

import contextlib
import re
from pathlib import Path

from harness.cluster.nodes import free_port, request
from harness.dev.tree import ROOT
from harness.guides import Terminal
from harness.waiting import eventually


def test_documented_configuration_requires_the_documented_token(tmp_path: Path) -> None:
    """Each host is a directory and a loopback address. The variables stand in for the unit and the default port."""
    page = (ROOT / "docs/deploy/systemd.md").read_text()
    section = page.partition("## Set up a node by hand")[2].partition("\n## ")[0]
    (config,) = re.findall(r"^```toml\n(.*?)^```$", section, re.M | re.S)
    *_, commands = re.findall(r"^```sh\n(.*?)^```$", section, re.M | re.S)
    ports = {port: str(free_port()) for port in ("8300", "8500", "53")}
    url = f"http://127.77.0.1:{ports['8500']}"
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("the secret of the three nodes by hand")

    with contextlib.closing(Terminal(tmp_path, {"10.0.0.": "127.77.0.", **ports})) as shell:
        for number in (1, 2, 3):
            own = re.sub(r'(?<!n1 = )"10\.0\.0\.1:', f'"10.0.0.{number}:', config)
            own = own.replace('"n1"', f'"n{number}"').replace('"127.0.0.1:', f'"127.77.1.{number}:')
            own = shell.localize(own).replace("/var/lib/discovery", str(tmp_path / f"n{number}"))
            (tmp_path / f"n{number}.toml").write_text(own.replace("/etc/discovery/secret", str(secret)))
            shell.run(f"discovery serve --config n{number}.toml --dns-workers 1 &")
        eventually(lambda: request(url, "GET", "/readyz").status == 200, 60)
        assert request(url, "PUT", "/api/v1/kv/a", b"1").status == 401

        shell.run(f"export STATE_DIRECTORY=n1 DISCOVERY_SERVER=http://127.77.1.1:{ports['8500']}")
        *steps, status = commands.splitlines()
        for step in steps:
            shell.step(step, [])
        eventually(lambda: shell.run(status)[0] == 0, 60, status)
        shell.run("kill $(jobs -p); wait")
