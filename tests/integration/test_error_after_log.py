"""A command's last error comes after the lines that it has logged, although a thread writes those."""

import subprocess
import sys

import pytest

PREAMBLE = """
import logging, time
from discovery.base.errors import ConfigError
from discovery.base.system import log
from discovery.cli.common import output
from discovery.cli.daemon import serve

def refuse(*arguments):
    log.setup(process="test")
    send = log.queue._send
    log.queue._send = lambda data: time.sleep(0.05) or send(data)
    logging.warning("earlier")
    raise ConfigError("final")

serve.load_at_start = refuse
"""
ENDINGS = {
    "serve": "serve.run_daemon('serve', None, {})",
    "fail": "with output.failing_on(ConfigError): refuse()",
    "json": "try: refuse()\nexcept ConfigError: output.fail_as_json({'error': 'final'}, 1)",
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_error_is_the_last_line(ending):
    result = subprocess.run(
        [sys.executable, "-c", PREAMBLE + ENDINGS[ending]], capture_output=True, text=True, check=False
    )
    first, last = result.stderr.splitlines()
    assert "earlier" in first
    assert "final" in last
