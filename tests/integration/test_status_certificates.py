"""``discovery status`` against a real node whose certificate is about to expire."""

import time
from pathlib import Path

from click.testing import Result

from discovery.security import ca
from harness.cluster.cli import run_cli
from harness.cluster.nodes import running_node
from harness.waiting import eventually

DAY_S = 86_400


def test_status_fails_before_and_after_a_certificate_expires(tmp_path: Path) -> None:
    issued = time.time() - 10 * DAY_S
    root = ca.new_authority("test", 365, issued)
    cert, key, ca_file = (tmp_path / name for name in ("cert.pem", "key.pem", "ca.pem"))
    ca_file.write_bytes(root.cert)

    def install(days_left: int) -> None:
        pair = ca.issue(root, ca.Subject("n1", addresses=("127.0.0.1",)), 10 + days_left, issued)
        cert.write_bytes(pair.cert)
        key.write_bytes(pair.key)

    def status(text: str) -> Result | None:
        url = node.url.replace("http:", "https:")
        result = run_cli("status", "--server", url, "--ca-file", str(ca_file), code=None)
        return result if text in result.output else None

    install(7)
    options = [
        f"--tls-cert={cert}",
        f"--tls-key={key}",
        f"--tls-ca={ca_file}",
        f"--http-cert={cert}",
        f"--http-key={key}",
    ]
    with running_node(tmp_path, options=options) as node:
        result = eventually(lambda: status("a certificate"), 60, "a report of the certificate")
        assert (result.exit_code, result.stdout.count("a certificate")) == (1, 1), result.stdout
        assert "n1 has a certificate that expires in 6 days (HTTPS and Raft)" in result.stdout
        install(-1)
        node.kill()
        node.start()
        result = eventually(lambda: status("certificate has expired"), 60, "a failed handshake")
        assert result.exit_code == 1
        assert "discovery certs renew" in result.stderr
