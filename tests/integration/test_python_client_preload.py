"""A server that forks just after its application has started the Python client, as ``gunicorn --preload`` does."""

import os
import subprocess
from pathlib import Path

import pytest

from harness.cluster.requirements import require_client

pytestmark = [pytest.mark.system, pytest.mark.long]

PATCHES = {"threads": "", "gevent": "from gevent import monkey; monkey.patch_all()\n"}
# Forks while a background thread holds the lock of a module, or else after the registration.
FORK_DURING_IMPORT = """
import os, sys, time
from discovery.client import Client

imported = []

class PausingFinder:
    def find_spec(self, name, path, target=None):
        if get_ident() == main:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None:
            spec.loader.exec_module = pause
        return spec

def pause(module):
    imported.append(module.__name__)
    sleep(600)

sys.meta_path.insert(0, PausingFinder())
client = Client(timeout=30)
registration = client.register("preloaded", port=80, drain=0, wait=False)
while registration.state != "registered" and not imported:
    time.sleep(0.01)
print("background imports:", imported, flush=True)
if os.fork() == 0:
    signal.alarm(10 if imported else 60)
    print("port in the child:", client.watch("preloaded").pick().port, flush=True)
else:
    os.wait()
os._exit(0)
"""
UNPATCHED = """
import signal
from _thread import get_ident
from importlib.machinery import PathFinder
from time import sleep

main = get_ident()
"""


@pytest.mark.parametrize("patch", PATCHES)
def test_child_that_is_forked_during_the_first_registration_loads_its_cache(node, patch):
    argv = [require_client(), "-c", UNPATCHED + PATCHES[patch] + FORK_DURING_IMPORT]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}

    result = subprocess.run(argv, env=environment, stdout=subprocess.PIPE, text=True, timeout=120, check=True)

    assert "port in the child: 80" in result.stdout
    assert "background imports: []" in result.stdout
