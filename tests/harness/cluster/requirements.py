"""Requirements of system tests: root, a Debian package, or a program that ``make clients`` installs.

Each function raises ``unittest.SkipTest`` if its requirement is missing. In CI, ``tests/conftest.py`` turns such a skip
into a failure.
"""

import importlib
import os
import shutil
import sys
import unittest
from pathlib import Path
from types import ModuleType
from typing import Final

CLIENTS: Final = Path(__file__).parents[3] / ".clients"
PIP_PROGRAM: Final = Path(sys.executable).with_name("discovery")
PROGRAM: Final = Path(os.environ.get("TESTS_PROGRAM") or PIP_PROGRAM)
"""The ``discovery`` command that the harness starts. The variable selects another build, such as the packaged one."""
PROGRAM_PYTHON: Final = next(PROGRAM.parents[1].glob("versions/*/bin/python"), PROGRAM.with_name("python"))
"""The Python of that command, in an unpacked archive or a virtual environment."""

allowed = True
"""False during ``make test-all``, which must not depend on the machine. ``tests/conftest.py`` sets it."""


def require(available: bool, what: str) -> None:
    """Skip the test unless ``what`` is available.

    Raises:
        AssertionError: the test runs in ``make test-all``.
    """
    assert allowed, f"this test needs {what}; mark it with @pytest.mark.system"
    if not available:
        raise unittest.SkipTest(f"needs {what}")


def require_root() -> None:
    """Require root, for network namespaces, mounts or privileged ports."""
    require(os.geteuid() == 0, "root")


def require_tool(name: str, package: str) -> str:
    """Return the path of the program ``name``, which the Debian ``package`` provides."""
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin") or ""
    require(bool(path), f"{name}: apt-get install {package}")
    return path


def require_toolchain(name: str) -> str:
    """Return the path of a compiler or a runtime, of which Debian's is too old."""
    path = shutil.which(name) or ""
    require(bool(path), f"{name}: docs/internals/testing.md has its version")
    return path


def require_client(name: str = "python") -> str:
    """Return the path of a third-party program (caddy, envoy), or of the Python that has the third-party packages."""
    path = CLIENTS / "bin" / name
    require(os.access(path, os.X_OK), f"{name}: make clients")
    return str(path)


def require_package(name: str) -> ModuleType:
    """Import a third-party Python package into this process. Packages of the development environment come first."""
    folder = CLIENTS / f"lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
    require((folder / name.partition(".")[0]).exists(), f"{name}: make clients")
    if str(folder) not in sys.path:
        sys.path.append(str(folder))
    return importlib.import_module(name)


def require_npm(file: str) -> Path:
    """Return the path of a file in an npm package, such as ``axe-core/axe.min.js``."""
    path = CLIENTS / "npm/node_modules" / file
    require(path.exists(), f"{file}: install npm, then make clients")
    return path


def require_node_client(package: str) -> tuple[str, Path]:
    """Return the path of Node.js, and the directory from which it can import the npm ``package``."""
    require_npm(package)
    return require_toolchain("node"), CLIENTS / "npm"
