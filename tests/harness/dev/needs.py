"""Print the Makefile's targets that some test files need, beyond those of ``make test-setup``.

The layers and programs take long to build, and most parts of the long tests use few of them. A file needs a target if
it names what the target builds, or if a module of the harness that it imports does. This script runs before the
environment exists, so it uses only the standard library.
"""

import functools
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

TESTS: Final = Path(__file__).parents[2]
HOSTS: Final = TESTS / "harness/cluster/debian_hosts.py"
IMAGES: Final = TESTS / "harness/containers/workloads.py"
_CALLERS: Final = r"workloads(\.| import (\([^)]*|.*))\bCALLERS\b"  # many tests have a constant of that name

# By target: the pattern that shows the need, and the module that the file must also import for the words to mean that.
NEEDS: Final[dict[str, tuple[str, Path | None]]] = {
    "layer-systemd": ("", HOSTS),
    "layer-python": ("", HOSTS),
    "layer-wheels": ("", HOSTS),
    "layer-engines": (r"\bENGINES\b", HOSTS),
    "layer-podman": (r"\bPODMAN\b", HOSTS),
    "layer-docker-28": (r"\bDOCKER_28\b", HOSTS),
    "layer-docker-29": (r"\bDOCKER_29\b", HOSTS),
    "layer-network-tools": (r"\bNETWORK_TOOLS\b", HOSTS),
    "layer-firewalld": (r"\bFIREWALLD\b", HOSTS),
    "layer-network-manager": (r'"network-manager"', HOSTS),
    "layer-plain": (r"\bPLAIN\b", HOSTS),
    "layer-plain-bookworm": (r"\bPLAIN_BOOKWORM\b", HOSTS),
    "layer-podman-bookworm": (r'"podman-bookworm"', HOSTS),
    "layer-readme": (r'"readme"', HOSTS),
    "layer-readme-bookworm": (r'"readme-bookworm"', HOSTS),
    "layer-test-wheels": (r'"test-wheels"', HOSTS),
    "layer-kubernetes": (r"harness\.kubernetes\.kubelets|(?<!def )\bnewer_etcd\b", None),
    "layer-workloads": (r"\bimport_images\b", IMAGES),
    "layer-postgres": (r"\b(POSTGRES|APP)\b", IMAGES),
    "layer-clustered": (r"\b(ETCD|PATRONI)\b", IMAGES),
    "layer-callers": (_CALLERS, IMAGES),
    ".clients/bin/steady": (rf"{_CALLERS}|\bREPLICA\b", IMAGES),
    ".clients/bin/nomad": (r'conda-slow|require_client\("(nomad|kube-proxy|prometheus|terraform|vault)"', None),
    ".clients/bin/envoy-oldest": (r'"envoy-oldest"', None),
    ".clients/bin/consul-template": (r'"consul-template"', None),
    ".clients/bin/orders.jar": (r'require_client\("orders\.jar"', None),
    ".clients/bin/eureka-client.jar": (r'"eureka-client\.jar"', None),
    ".clients/bin/eureka-server.jar": (r'"eureka-server\.jar"', None),
    ".clients/bin/grpc-client.jar": (r'"grpc-client\.jar"', None),
    ".clients/bin/grpc-go-client": (r'"grpc-\{language\}-client"', None),
    ".clients/bin/grpc-node-client": (r'"grpc-\{language\}-client"', None),
    ".clients/kubernetes-crds": (r'"kubernetes-crds"', None),
    ".clients/debian-11/done": (r"\bDEBIAN_11\b", None),
    "wheels": (r"\.wheels\b", None),
    "package": (r'ROOT / "dist"', None),
    "arm64-tools": (r"\bqemu-aarch64\b", None),
    "lintian-tools": (r'"lintian"', None),
    "qemu-tools": (r"\bqemu-system-x86_64\b", None),
    "oldest-packages": (r'"\.venv/oldest"', None),
}


@functools.cache
def imported_files(file: Path) -> set[Path]:
    """Return the modules of the harness that a file imports by itself."""
    names = []
    for module, members in re.findall(r"from (harness[\w.]*) import (\([^)]*\)|.*)", file.read_text()):
        names += [module, *(f"{module}.{member}" for member in re.findall(r"\w+", members))]
    paths = (TESTS / f"{name.replace('.', '/')}.py" for name in names)
    return {path for path in paths if path.exists()}


def with_imports(file: Path) -> set[Path]:
    """Return a file, and the modules of the harness that it imports at any depth."""
    found: set[Path] = set()
    waiting = {file}
    while waiting:
        found |= waiting
        waiting = {imported for path in waiting for imported in imported_files(path)} - found
    return found


@functools.cache
def named_in(file: Path) -> set[str]:
    """Return the targets whose pattern is in a file."""
    text = file.read_text()
    return {target for target, (pattern, _) in NEEDS.items() if re.search(pattern, text)}


def targets_of(file: Path) -> set[str]:
    """Return the targets that one file needs."""
    files = with_imports(file)
    named = {target for path in files - {HOSTS, IMAGES} for target in named_in(path)}  # those two name every layer
    return {target for target in named if NEEDS[target][1] in (None, *files)}


def targets(arguments: Iterable[str]) -> list[str]:
    """Return the targets for the arguments of pytest. The unit tests have no such needs."""
    paths = {Path(argument.partition("::")[0]).absolute() for argument in arguments}
    candidates = [*TESTS.glob("drills/test_*.py"), *TESTS.glob("integration/test_*.py"), *TESTS.glob("bench/*.py")]
    files = [file for file in candidates if paths & {file.absolute(), *file.absolute().parents}]
    return sorted({target for file in files for target in targets_of(file)})


if __name__ == "__main__":
    print(*targets(sys.argv[1:]))
