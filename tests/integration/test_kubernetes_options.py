"""Usage errors of ``discovery sync kubernetes``."""

import subprocess
from pathlib import Path

import pytest

from harness.cluster.requirements import PROGRAM
from harness.kubernetes.sync import isolated_environment


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ([], "no API server configured"),
        (["--api", "ftp://x"], "use https://HOST:PORT"),
        (["--api", "http://127.0.0.1:1", "--cluster", "No_Label"], "RFC 1123 label"),
        (["--api", "http://127.0.0.1:1", "--ttl", "1ms"], "must be 1 s to 24 h"),
    ],
)
def test_invalid_options_exit_with_status_2(options: list[str], text: str, tmp_path: Path) -> None:
    command, env = [str(PROGRAM), "sync", "kubernetes", *options], isolated_environment(tmp_path)
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, env=env, check=False)
    assert (result.returncode, text in " ".join(result.stderr.split())) == (2, True), result.stderr
