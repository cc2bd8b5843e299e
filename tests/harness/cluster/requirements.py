"""What a test needs of its machine: root, a Debian tool, a client of ``make clients``; without it the test is skipped.

In CI nothing may be missing: ``tests/conftest.py`` makes every skip a failure there.
"""

from __future__ import annotations

import importlib
import os
import shutil
import sys
import unittest
from pathlib import Path
from types import ModuleType
from typing import Final

CLIENTS: Final = Path(__file__).parents[3] / ".clients"


def require_root() -> None:
    """Skip the test unless it runs as root (network namespaces, mounts, ports under 1024)."""
    if os.geteuid() != 0:
        raise unittest.SkipTest("needs root")


def require_tool(name: str, package: str) -> str:
    """The path of the program ``name``; skip the test when it is not there, naming its Debian ``package``."""
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")
    if path is None:
        raise unittest.SkipTest(f"needs {name}: apt-get install {package}")
    return path


def require_node_client(package: str) -> tuple[str, Path]:
    """The path of Node and the folder from which it finds ``package``, which ``make clients`` installs.

    Raises:
        unittest.SkipTest: one of them is not there.
    """
    folder = CLIENTS / "npm"
    if not (folder / "node_modules" / package).is_dir():
        raise unittest.SkipTest(f"needs {package} of make clients, with npm")
    return require_tool("node", "nodejs"), folder


def require_client(name: str = "python") -> str:
    """The path of a program of ``make clients`` (caddy, envoy), or of the Python that has its packages (grpc, consul).

    Raises:
        unittest.SkipTest: it is not installed.
    """
    path = CLIENTS / "bin" / name
    if not os.access(path, os.X_OK):
        raise unittest.SkipTest(f"needs {name} of make clients")
    return str(path)


def require_package(name: str) -> ModuleType:
    """A Python package of ``make clients``, imported into this process; what is installed here goes before it.

    Raises:
        unittest.SkipTest: it is not installed.
    """
    folder = CLIENTS / f"lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
    if str(folder) not in sys.path:
        sys.path.append(str(folder))
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        raise unittest.SkipTest(f"needs {name} of make clients") from None


def require_npm(file: str) -> Path:
    """A file of a package from npm, installed by ``make clients``: ``axe-core/axe.min.js``.

    Raises:
        unittest.SkipTest: it is not installed.
    """
    path = CLIENTS / "npm/node_modules" / file
    if not path.exists():
        raise unittest.SkipTest(f"needs {file} of make clients, which needs npm")
    return path
