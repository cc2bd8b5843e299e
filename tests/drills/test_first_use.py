"""A new user runs ``make run``, or installs the package and runs ``discovery dev``, the client and a drill."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

import pytest

from harness.cluster.hosts import hosts
from harness.cluster.requirements import require, require_root, require_tool
from harness.waiting import eventually

ROOT = Path(__file__).parents[2]
WHEELS = ROOT / ".wheels"
NOBODY = 65534
SNIPPET = """
from discovery.client import Client

with Client() as client, client.register("web", port=8080, ttl=10):
    for instance in (*client.instances("web"), *client.instances("hello")):
        print(instance.address, instance.port)
"""


@pytest.fixture
def home():
    """A directory that another user can enter, unlike ``tmp_path``."""
    require_root()
    require(WHEELS.is_dir(), "the runtime packages: make wheels")
    with tempfile.TemporaryDirectory() as folder:
        shutil.chown(folder, NOBODY, NOBODY)
        yield Path(folder)


def install(source, home):
    """Install the package with its dependencies in a new environment, without network access."""
    if source == "wheel":
        build = [sys.executable, "-P", "-m", "build", "--wheel", "--no-isolation", "--outdir", home / "dist", ROOT]
        subprocess.run(build, check=True, capture_output=True)
    requirement = next((home / "dist").glob("*.whl")) if source == "wheel" else f"git+{ROOT.as_uri()}"
    venv.create(home / "env")
    pip = [sys.executable, "-m", "pip", "--python", home / "env/bin/python", "--disable-pip-version-check", "install"]
    pip += ["--quiet", "--no-index", "--find-links", WHEELS, "--no-build-isolation", "--use-pep517"]
    for packages in (["setuptools", "hatchling"], [requirement]):
        subprocess.run(["env", "-u", "PYTHONSAFEPATH", *pip, *packages], check=True, cwd=home)


@pytest.mark.long
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_dev_cluster_serves_the_client_and_passes_a_drill(home, source):
    require_tool("ip", "iproute2")
    install(source, home)
    env = {"PATH": str(home / "env/bin"), "HOME": str(home), "TMPDIR": str(home), "DISCOVERY_PROFILE": ""}
    user = {"user": NOBODY, "group": NOBODY, "extra_groups": [], "cwd": home, "env": env, "stdin": subprocess.DEVNULL}

    def run(*argv):
        result = subprocess.run(argv, capture_output=True, text=True, check=False, **user)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    log = home / "dev.log"
    with hosts(1) as network, network.inside(), log.open("wb") as out:  # the default ports are free there
        dev = subprocess.Popen(["discovery", "dev"], stdout=out, stderr=out, **user)
        try:
            eventually(lambda: "Press Ctrl-C" in log.read_text(), 90, "the greeting")
            assert run("python", "-c", SNIPPET) == "127.0.0.1 8080\n127.0.0.1 8088\n"
            assert json.loads(run("discovery", "instances", "web", "--json"))["instances"] == []
            report = json.loads(run("discovery", "drill", "all", "--short", "--yes", "--json"))
            assert report["verdict"] == "passed"
        finally:
            dev.send_signal(signal.SIGINT)
            code = dev.wait(60)
    assert code == 0
    assert list(home.glob("discovery-*")) == []  # the temporary data directory


@pytest.mark.long
def test_make_run_needs_no_uv_and_installs_no_test_tool(home):
    require_tool("dig", "dnsutils")
    subprocess.run(["git", "-C", ROOT, "checkout-index", "--all", f"--prefix={home}/"], check=True)
    env = {"PATH": "/usr/bin:/bin", "HOME": str(home), "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(WHEELS)}
    command = ["make", "run", f"PYTHON={sys.base_prefix}/bin/python3"]
    lookup = "dig @127.0.0.1 -p 8600 hello.default.svc.cluster.local +short"

    log = home / "make.log"
    with hosts(1) as network, network.inside(), log.open("wb") as out:
        make = subprocess.Popen(command, cwd=home, env=env, stdout=out, stderr=out, start_new_session=True)
        try:
            eventually(lambda: "Press Ctrl-C" in log.read_text() or make.poll() is not None, 500, "the greeting")
            assert make.poll() is None, log.read_text()
            eventually(lambda: subprocess.getoutput(lookup) == "127.0.0.1", 60, "the sample service")
        finally:
            if make.poll() is None:
                os.killpg(make.pid, signal.SIGTERM)
            make.wait(60)

    assert "Installing the run-time packages" in log.read_text()
    assert not (home / ".venv/bin/pytest").exists()
