"""``discovery status`` against a real node whose certificate is about to expire."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from discovery.security import ca
from harness.cluster.nodes import Cluster
from harness.waiting import eventually

PROGRAM = str(Path(sys.executable).with_name("discovery"))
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

    def status(text: str) -> subprocess.CompletedProcess[str] | None:
        line = [PROGRAM, "status", "--server", node.url.replace("http:", "https:"), "--ca-file", str(ca_file)]
        result = subprocess.run(line, capture_output=True, text=True, check=False)
        return result if text in result.stdout + result.stderr else None

    install(7)
    options = [
        f"--tls-cert={cert}",
        f"--tls-key={key}",
        f"--tls-ca={ca_file}",
        f"--http-cert={cert}",
        f"--http-key={key}",
    ]
    with closing(Cluster(tmp_path, 1, options=options)) as cluster:
        node = cluster["n1"].start()
        result = eventually(lambda: status("a certificate"), 60, "a report of the certificate")
        assert (result.returncode, result.stdout.count("a certificate")) == (1, 1), result.stdout
        assert "n1 has a certificate that expires in 6 days (HTTPS and Raft)" in result.stdout
        install(-1)
        node.kill()
        node.start()
        result = eventually(lambda: status("certificate has expired"), 60, "a failed handshake")
        assert result.returncode == 1
        assert "discovery certs renew" in result.stderr
