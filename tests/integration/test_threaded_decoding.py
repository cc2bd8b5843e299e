"""msgspec inspects a type when it first decodes it, and crashes if another thread uses the type during that time."""

import json
import subprocess
import sys
from pathlib import Path


def test_types_that_threads_decode_are_prepared_on_import() -> None:
    probe = Path(__file__).parent / "probes" / "first_decode.py"
    result = subprocess.run([sys.executable, str(probe)], capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == ["Control"]
