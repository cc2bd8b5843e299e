"""The published packages: the wheel built from the sdist is complete, and works outside the checkout."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from pathlib import Path

import pytest

from discovery import __version__
from harness.cluster.nodes import Node
from harness.cluster.requirements import CLIENTS, require

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 100


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the sdist and then the wheel from it, as for a release."""
    folder = tmp_path_factory.mktemp("dist")
    line = [sys.executable, "-P", "-m", "build", "--no-isolation", "--outdir", str(folder), str(ROOT)]
    subprocess.run(line, check=True, capture_output=True, timeout=TIMEOUT_S)
    return next(folder.glob("*.whl"))


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install only the wheel in a new environment. A path file provides the dependencies, including dnspython."""
    folder = tmp_path_factory.mktemp("env")
    venv.create(folder, with_pip=False)
    pip = [sys.executable, "-m", "pip", "--python", str(folder / "bin/python"), "--disable-pip-version-check"]
    subprocess.run([*pip, "install", "--quiet", "--no-index", "--no-deps", str(wheel)], check=True, timeout=TIMEOUT_S)
    packages = next(folder.glob("lib/python*/site-packages"))
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return folder


def test_sdist_has_everything_the_image_needs(wheel: Path) -> None:
    (sdist,) = wheel.parent.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    copied = re.findall(r"^COPY (?!--from)(.+) \S+$", (ROOT / "Dockerfile").read_text(), re.M)
    sources = {source for line in copied for source in line.split()} - {"."}
    required = {"Dockerfile", ".dockerignore", "compose.yaml", "pyproject.toml", "README.md", "LICENSE", "SECURITY.md"}
    assert {"requirements/run.txt", "requirements/image.txt"} <= sources
    assert (required | sources) - names == set()
    assert {str(path.relative_to(ROOT)) for path in (ROOT / "deploy").rglob("*") if path.is_file()} <= names


def run(program: Path, *arguments: str, folder: Path) -> str:
    env = {"PATH": os.environ["PATH"]}
    done = subprocess.run([program, *arguments], cwd=folder, env=env, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout


def source_files() -> set[str]:
    places = {"discovery": "discovery", "dns": "discovery/dns", "api": "discovery/api"}
    suffixes = (".py", ".typed", ".html", ".css", ".js", ".svg", ".service", ".binpb")
    files = set()
    for top, package in places.items():
        for parent, folders, names in os.walk(ROOT / top):
            folders[:] = [name for name in folders if name != "__pycache__"]
            inside = Path(parent).relative_to(ROOT / top)
            files |= {str(package / inside / name) for name in names if name.endswith(suffixes)}
    return files


def test_wheel_has_exactly_the_product_files(wheel: Path) -> None:
    names = zipfile.ZipFile(wheel).namelist()
    assert len(names) == len(set(names))
    assert {name for name in names if not re.match(r"[^/]+\.(dist-info|data)/", name)} == source_files()
    assert not [name for name in names if "harness" in name or "testing" in name]
    assert [name for name in names if name.endswith("licenses/LICENSE")]


def test_installed_command_runs_outside_checkout(installed: Path, tmp_path: Path) -> None:
    assert run(installed / "bin/discovery", "--version", folder=tmp_path) == f"discovery {__version__}\n"
    assert "--dns-workers" in run(installed / "bin/discovery", "serve", "--help", folder=tmp_path)
    assert (installed / "share/man/man1/discovery.1").read_text() == (ROOT / "docs/discovery.1").read_text()


def test_wheel_does_not_shadow_dnspython(installed: Path, tmp_path: Path) -> None:
    code = (
        "import dns.resolver, discovery.dns, discovery.api.app, discovery.dns.worker, discovery.node.main\n"
        "print(dns.__file__, discovery.dns.__file__, discovery.api.__file__, sep='\\n')"
    )
    theirs, ours, api = run(installed / "bin/python", "-c", code, folder=tmp_path).splitlines()
    assert theirs.startswith(sysconfig.get_path("purelib"))
    assert ours.endswith("site-packages/discovery/dns/__init__.py")
    assert api.endswith("site-packages/discovery/api/__init__.py")
    assert ours.startswith(str(installed))


def assert_serves_and_resolves(installed: Path, folder: Path, *variables: str) -> None:
    class InstalledNode(Node):
        def command(self) -> list[str]:
            return ["env", "-C", str(folder), *variables, str(installed / "bin/discovery"), *super().command()[1:]]

    node = InstalledNode("n1", folder)
    try:
        node.start().wait_ready()
        assert node.register("web", "web-0", "10.0.0.7", ttl=600).status == 201
        assert node.request("PUT", "namespaces/default/services/web/instances/web-0/heartbeat").status == 200
        assert node.query("web.default").addresses == ["10.0.0.7"]
        for path in ("/ui", "/openapi.json", "/v1/catalog/services"):
            assert node.request("GET", path).status == 200, path
        assert node.terminate() == 0
        assert "Traceback" not in node.log()
    finally:
        node.close()


def test_installed_wheel_serves_and_resolves(installed: Path, tmp_path: Path) -> None:
    assert_serves_and_resolves(installed, tmp_path)


@pytest.mark.long
@pytest.mark.system
def test_installed_wheel_serves_and_resolves_with_oldest_aiohttp(installed: Path, tmp_path: Path) -> None:
    require((CLIENTS / "oldest/aiohttp").is_dir(), "the oldest aiohttp: make clients")
    variable = f"PYTHONPATH={CLIENTS / 'oldest'}"
    code = "import aiohttp; print(aiohttp.__version__)"
    version = run(Path("env"), variable, str(installed / "bin/python"), "-c", code, folder=tmp_path).strip()
    assert f"aiohttp=={version} " in (ROOT / "requirements/oldest.txt").read_text()
    assert_serves_and_resolves(installed, tmp_path, variable)


@pytest.mark.system
@pytest.mark.timeout(600)
def test_installed_wheel_serves_and_resolves_on_newest_python(wheel: Path, tmp_path: Path) -> None:
    """This Python is from conda-forge, whose builds lack some system calls."""
    python, folder = CLIENTS / "newest/bin/python", tmp_path / "env"
    require(python.exists(), "the newest Python: make programs")
    subprocess.run([python, "-m", "venv", "--without-pip", folder], check=True)
    pip = [python, "-m", "pip", "--python", folder / "bin/python", "install", "--quiet", "--no-index", "--no-deps"]
    subprocess.run([*pip, wheel], check=True, timeout=TIMEOUT_S)
    (packages,) = folder.glob("lib/python3.??/site-packages")
    (packages / "dependencies.pth").write_text(f"{CLIENTS / 'newest' / packages.relative_to(folder)}\n")
    assert_serves_and_resolves(folder, tmp_path)
