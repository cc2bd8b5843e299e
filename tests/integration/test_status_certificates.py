"""``discovery status`` against a real node whose certificate is about to expire."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from discovery.security import ca as authority
from harness.cluster.nodes import Cluster, eventually

PROGRAM = str(Path(sys.executable).with_name("discovery"))
DAY_S = 86_400


def test_status_fails_before_and_after_a_certificate_expires(tmp_path: Path) -> None:
    issued = time.time() - 10 * DAY_S
    root = authority.new_authority("test", 365, issued)
    cert, key, ca = (tmp_path / name for name in ("cert.pem", "key.pem", "ca.pem"))
    ca.write_bytes(root.cert)

    def install(days_left: int) -> None:
        pair = authority.issue(root, authority.Subject("n1", addresses=("127.0.0.1",)), 10 + days_left, issued)
        cert.write_bytes(pair.cert)
        key.write_bytes(pair.key)

    def status(text: str) -> subprocess.CompletedProcess[str] | None:
        line = [PROGRAM, "status", "--server", node.url.replace("http:", "https:"), "--ca-file", str(ca)]
        done = subprocess.run(line, capture_output=True, text=True, check=False)
        return done if text in done.stdout + done.stderr else None

    install(7)
    options = [f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={ca}", f"--http-cert={cert}", f"--http-key={key}"]
    with closing(Cluster(tmp_path, 1, options=options)) as cluster:
        node = cluster["n1"].start()
        done = eventually(lambda: status("a certificate"), 60, "a report of the certificate")
        assert (done.returncode, done.stdout.count("a certificate")) == (1, 1), done.stdout
        assert "n1 has a certificate that expires in 6 days (HTTPS and Raft)" in done.stdout
        install(-1)
        node.kill()
        node.start()
        done = eventually(lambda: status("certificate has expired"), 60, "a failed handshake")
        assert done.returncode == 1
        assert "discovery certs renew" in done.stderr
