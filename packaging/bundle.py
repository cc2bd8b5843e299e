"""Build the Debian package and the archive, which carry their own Python (docs/decisions/046-bundle.md).

    bundle.py build DIRECTORY    build both from the server's wheel in DIRECTORY, and describe all its artifacts
    bundle.py lock 3.15 arm64    print a lock file for the newest release of a Python

It needs micromamba, gcc, binutils and dpkg-deb. A build for another architecture needs that
architecture's compiler and binutils. It runs none of the programs that it packs, so it needs no emulator.
"""

import argparse
import email.utils
import gzip
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

lazy from discovery.base import feature_levels  # here, because `lock` runs without the project's environment
lazy from discovery.base.config.validation import OVERLAY_ALONE

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
GLIBC = "2.34"  # that of the launcher and of the wheel of cryptography
HOST_LIBRARIES = re.compile(r"(lib(c|m|dl|rt|util|pthread|gcc_s|stdc\+\+)|ld-linux-(x86-64|aarch64))\.so\.\d+")
# OpenSSL loads its configuration and its modules from the prefix that is compiled in. Only root can create this one.
COMPILED_PREFIX = "/opt/discovery/versions/none"
MICROMAMBA = ("micromamba", "create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge")
COMPILER_OPTIONS = ("-O2", "-Wall", "-D_FORTIFY_SOURCE=2", "-fstack-protector-strong", "-Wl,-z,relro,-z,now")
UNUSED = shutil.ignore_patterns(
    *("__pycache__", "site-packages", "config-3*", "test", "idlelib", "ensurepip", "venv", "pydoc_data", "_pyrepl"),
    *("tkinter", "turtle*", "curses", "sqlite3", "dbm", "profiling", "cProfile.py", "*.orig"),
    *(f"{name}*.so" for name in ("_tkinter", "_curses", "readline", "_sqlite3", "_dbm", "_uuid")),
    *(f"{name}*.so" for name in ("_lsprof", "_remote_debugging", "_test", "_ctypes_test", "xx", "_xx")),
)
SOURCES = shutil.ignore_patterns("bin", "share", "*.c", "*.h", "*.pyx", "*.pxd", "*.pxi", "*.pyi", "direct_url.json")
COMPLETIONS = {
    "bash": "bash-completion/completions/discovery",
    "zsh": "zsh/vendor-completions/_discovery",
    "fish": "fish/vendor_completions.d/discovery.fish",
}
UNKNOWN_NAME = "Unknown builder"
UNKNOWN_ADDRESS = "unknown@builder.invalid"  # RFC 2606 reserves this domain, so it can be nobody's


@dataclass(frozen=True)
class Architecture:
    """A processor architecture, as Debian, the kernel and conda name it."""

    debian: str
    machine: str
    conda: str

    @property
    def is_native(self) -> bool:
        """Whether the build runs on this architecture."""
        return self.machine == platform.machine()

    @property
    def python_lock(self) -> Path:
        """The lock file of the conda packages."""
        return ROOT / f"requirements/conda-python-{self.debian}.txt"

    def tool(self, name: str) -> str:
        """Return the command of the gcc or strip that handles this architecture."""
        return name if self.is_native else f"{self.machine}-linux-gnu-{name}"

    def wheel_platforms(self) -> list[str]:
        """Return the tags of the wheels that run with GLIBC, best first (PEP 600)."""
        newest_minor = int(GLIBC.split(".")[1])
        minors = range(newest_minor, 16, -1)  # down to glibc 2.17, whose older tag is manylinux2014
        return [*(f"manylinux_2_{minor}_{self.machine}" for minor in minors), f"manylinux2014_{self.machine}"]


ARCHITECTURES = {
    "amd64": Architecture("amd64", "x86_64", "linux-64"),
    "arm64": Architecture("arm64", "aarch64", "linux-aarch64"),
}


@dataclass(frozen=True)
class Python:
    """An installed conda environment, with the records of its packages."""

    architecture: Architecture
    prefix: Path
    records: list[dict]

    @property
    def program(self) -> Path:
        """The interpreter. Its name has the minor version, as does the directory of its library."""
        return (self.prefix / "bin/python3").resolve()

    def pip_install(self, *arguments: str | Path) -> None:
        """Install Python packages without their dependencies."""
        options = ("--quiet", "--no-deps", "--no-compile", "--root-user-action=ignore")
        run(self.program, "-I", "-m", "pip", "install", *options, *arguments)


@dataclass(frozen=True)
class Release:
    """What the artifacts of all architectures have in common."""

    wheel: Path
    revision: str
    maintainer: str

    @property
    def version(self) -> str:
        """The version of the program."""
        return self.wheel.name.split("-")[1]

    @property
    def debian_version(self) -> str:
        """The version of the package."""
        return f"{self.version}-{self.revision}"


@dataclass(frozen=True)
class Component:
    """A package whose files an artifact contains, with the text of its licenses."""

    name: str
    version: str
    license: str
    origin: str
    text: str


def run(*command: str | Path) -> str:
    """Run a command and return its output. Exit if it fails."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    environment |= {"LC_ALL": "C.UTF-8", "CONDA_OVERRIDE_GLIBC": GLIBC}
    result = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True)  # noqa: S603
    if result.returncode:
        sys.exit(f"{result.stdout}error: {command[0]} failed with exit code {result.returncode}")
    return result.stdout


def put(path: Path, content: bytes, mode: int = 0o644) -> None:
    """Write a file and create its directories."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    path.chmod(mode)


def fill(template: str, **values: str) -> bytes:
    """Return a file of this directory, with each @NAME@ replaced."""
    return re.sub(r"@([A-Z_]+)@", lambda found: values[found[1]], (HERE / template).read_text()).encode()


def files(directory: Path) -> list[Path]:
    """Return the files below a directory, in order."""
    return sorted(path for path in directory.rglob("*") if path.is_file())


def checksums(algorithm: str, directory: Path, paths: list[Path]) -> bytes:
    """Return what md5sum or sha256sum prints for files, when it runs in ``directory``."""
    digests = {path.relative_to(directory): hashlib.new(algorithm, path.read_bytes()) for path in paths}
    return "".join(f"{digest.hexdigest()}  {name}\n" for name, digest in digests.items()).encode()


def lock_lines(records: list[dict]) -> list[str]:
    """Return the lines of a lock file for conda packages."""
    return sorted(f"{each['name']}={each['version']}={each['build']} sha256:{each['sha256']}" for each in records)


def create_python(prefix: Path, architecture: Architecture) -> Python:
    """Install the locked conda packages. Nothing of them runs before its hash is checked."""
    lock = architecture.python_lock
    locked = lock.read_text().splitlines()
    options = ("--no-deps", "--no-pyc", "--always-copy", "--relocate-prefix", COMPILED_PREFIX, "--prefix", prefix)
    run(*MICROMAMBA, *options, "--platform", architecture.conda, *(line.split()[0] for line in locked))
    records = [json.loads(path.read_text()) for path in sorted(prefix.glob("conda-meta/*.json"))]
    if different := set(lock_lines(records)) ^ set(locked):
        sys.exit(f"error: the packages from conda-forge differ from {lock}: {', '.join(sorted(different))}")
    return Python(architecture, prefix, records)


def copy_python(python: Python, builder: Python, wheel: Path, target: Path) -> Path:
    """Copy the interpreter, the used part of its library and the locked packages. Return the packages' directory."""
    prefix = python.prefix
    library = f"lib/{python.program.name}"
    options = [f"--target={prefix}/packages", "--no-build-isolation"]
    options += [f"--platform={tag}" for tag in python.architecture.wheel_platforms()]
    # pip would compile a source distribution for this machine. That of PySyncObj has only Python files.
    options += ["--only-binary=:all:", "--no-binary=pysyncobj"]
    builder.pip_install(*options, "--require-hashes", "-r", ROOT / "requirements/run.txt")
    builder.pip_install(*options, "--upgrade", wheel)

    shutil.copytree(prefix / library, target / library, ignore=UNUSED)
    shutil.copytree(prefix / "packages", target / "packages", ignore=SOURCES)
    for record in target.glob("packages/*.dist-info/RECORD"):  # it has hashes of scripts that name the build directory
        record.unlink()
    run("find", target, "-type", "d", "-empty", "-delete")

    put(target / "bin/python", python.program.read_bytes(), 0o755)
    # With this file, the interpreter ignores PYTHONPATH, PYTHONHOME and the user's packages, also in child processes.
    put(target / "bin/python._pth", f"../{library}\n../{library}/lib-dynload\n../packages\n".encode())
    with (target / library / "ssl.py").open("ab") as module:
        module.write(b"\n\n" + fill("host_ca.py"))
    return target / "packages"


def strip(program: Path, architecture: Architecture) -> None:
    """Remove the debugging data from a program or a library."""
    run(architecture.tool("strip"), "--strip-unneeded", "--remove-section=.comment", program)


def copy_libraries(python: Python, target: Path) -> set[str]:
    """Copy the C libraries that the programs need, remove debugging data, and return the libraries' paths in conda."""
    pending = [target / "bin/python", *target.rglob("*.so")]
    copied = set()
    while pending:
        program = pending.pop()
        strip(program, python.architecture)
        for name in needed_libraries(program):
            path = f"lib/{name}"
            if not HOST_LIBRARIES.fullmatch(name) and path not in copied:
                copied.add(path)
                pending.append(shutil.copy(python.prefix / path, target / path))
    return copied


def needed_libraries(program: Path) -> list[str]:
    """Return the libraries that a program links to. Exit if it needs a newer C library than the manual says."""
    headers = run("readelf", "--dynamic", "--version-info", program)
    if any(int(minor) > int(GLIBC.split(".")[1]) for minor in re.findall(r"GLIBC_2\.(\d+)", headers)):
        sys.exit(f"error: {program.name} needs a newer glibc than {GLIBC}; build on an older system, or raise GLIBC")
    return re.findall(r"\(NEEDED\).*\[(.+)\]", headers)


def license_text(name: str, paths: list[Path]) -> str:
    """Return the contents of a component's license files."""
    if not paths:
        sys.exit(f"error: {name} has no license file, so it cannot be distributed")
    return "\n".join(path.read_text(errors="replace") for path in paths)


def conda_component(record: dict) -> Component:
    """Describe a conda package."""
    text = license_text(record["name"], files(Path(record["link"]["source"], "info/licenses")))
    return Component(record["name"], record["version"], record["license"], "conda-forge", text)


def python_component(directory: Path) -> Component:
    """Describe a Python package, given its directory of metadata."""
    fields = metadata.Distribution.at(directory).metadata
    classifiers = [each.split(" :: ")[-1] for each in fields.get_all("Classifier", ()) if each.startswith("License")]
    license = fields.get("License-Expression") or " AND ".join(classifiers) or fields.get("License", "see its text")
    paths = [
        path
        for path in files(directory)
        if re.search("(?i)licen[cs]e|copying|notice", str(path.relative_to(directory)))
    ]
    if not paths and "Apache-2.0" in license.split(" OR "):  # siphash24 has its notice only in its description
        paths = [directory / "METADATA", ROOT / "LICENSE"]
    origin = "this source" if fields["Name"] == PROJECT["name"] else "PyPI"
    return Component(
        fields["Name"], fields["Version"], license.splitlines()[0], origin, license_text(fields["Name"], paths)
    )


def own_components(version: str) -> list[Component]:
    """Return this project, and the descriptors of Envoy's API that its server contains."""
    text, [protos] = (
        (ROOT / "LICENSE").read_text(),
        re.findall(r"xds-protos==(\S+)", (ROOT / "requirements/dev.txt").read_text()),
    )
    return [
        Component(PROJECT["name"], version, PROJECT["license"], "this source", text),
        Component("xds-protos", protos, "Apache-2.0", "PyPI", text),
    ]


def component_list(components: list[Component]) -> str:
    """Return a table of components."""
    return "".join(f"{each.name:<24}{each.version:<16}{each.origin:<14}{each.license}\n" for each in components)


def license_list(components: list[Component]) -> bytes:
    """Return the licenses of components, each under a heading."""
    return "".join(f"{'=' * 80}\n{each.name} {each.version}\n\n{each.text}\n" for each in components).encode()


def add_launchers(tree: Path, build: str, architecture: Architecture) -> None:
    """Add the commands in bin/, which run the version ``build``."""
    (tree / "bin").mkdir()
    for name, entry_point in PROJECT["scripts"].items():
        program = tree / "bin" / name
        macros = (f'-DNAME="{name}"', f'-DVERSION="{build}"')
        run(architecture.tool("gcc"), "-std=gnu2x", *COMPILER_OPTIONS, *macros, "-o", program, HERE / "launcher.c")
        strip(program, architecture)
        needed_libraries(program)
        script = fill("launcher.py", NAME=name, VERSION=build, MODULE=entry_point.removesuffix(":main"))
        with zipfile.ZipFile(program, "a") as archive:
            archive.writestr(zipfile.ZipInfo("__main__.py"), script)
    put(tree / "libexec/prune", fill("prune", VERSION=build), 0o755)


def completion_script(wheel: Path, shell: str) -> bytes:
    """Return the output of ``discovery completion``, from this Python, because the packed one may not run here."""
    script = f"import sys; sys.path.insert(0, {str(wheel)!r}); from discovery.cli import main; sys.exit(main())"
    return run(sys.executable, "-I", "-c", script, "completion", shell).encode()


def build_tree(tree: Path, release: Release, python: Python, builder: Python) -> tuple[str, list[Component]]:
    """Assemble the files of the archive. Return the name of the directory in versions/, and the components.

    The archive gets ``python``. ``builder`` runs on this machine, and selects the wheels and compiles the bytecode.
    """
    if python.program.name != builder.program.name:
        sys.exit(f"error: {builder.program.name} cannot build for {python.program.name}; lock the same minor version")
    runtime = tree / "versions/new"
    packages = copy_python(python, builder, release.wheel, runtime)
    used = {"bin/python3", *copy_libraries(python, runtime)}
    for path in files(runtime):  # many libraries and modules come with the mode of a program
        path.chmod(0o755 if path == runtime / "bin/python" else 0o644)
    components = own_components(release.version)
    components += [conda_component(each) for each in python.records if used & set(each["files"])]
    components += [
        each for each in map(python_component, sorted(packages.glob("*.dist-info"))) if each.origin == "PyPI"
    ]

    digest = hashlib.sha256()
    for path in files(runtime):
        digest.update(bytes(path.relative_to(runtime)) + path.read_bytes())
    build = f"{release.version}-{digest.hexdigest()[:8]}"
    runtime = runtime.rename(runtime.with_name(build))
    run(builder.program, "-I", "-B", HERE / "bytecode.py", runtime)
    add_launchers(tree, build, python.architecture)

    for shell, path in COMPLETIONS.items():
        put(tree / "share" / path, completion_script(release.wheel, shell))
    put(
        tree / "share/man/man1/discovery.1.gz",
        gzip.compress((ROOT / "docs/discovery.1").read_bytes(), compresslevel=9, mtime=0),
    )
    put(
        tree / "share/doc/discovery/changelog.gz",
        gzip.compress((ROOT / "CHANGELOG.md").read_bytes(), compresslevel=9, mtime=0),
    )
    put(tree / "share/doc/discovery/components", component_list(components).encode())
    put(tree / "share/doc/discovery/copyright", license_list(components))
    shutil.copytree(ROOT / "deploy/systemd", tree / "deploy/systemd")
    run("chmod", "-R", "u=rwX,go=rX", tree)
    return build, components


def maintainer() -> str:
    """Return the package's maintainer, from the variables that dch(1) reads. DEBEMAIL can include the name."""
    given = os.environ.get("DEBEMAIL") or UNKNOWN_ADDRESS
    name, address = email.utils.parseaddr(given)
    if not re.fullmatch(r"[^\s@]+@[^\s@]+", address):
        sys.exit(f"error: DEBEMAIL must be an email address, not {given!r}")
    if address == UNKNOWN_ADDRESS:
        print("warning: the package names no contact; set DEBFULLNAME and DEBEMAIL to publish it", file=sys.stderr)
    name = os.environ.get("DEBFULLNAME") or name or UNKNOWN_NAME
    if not re.fullmatch(r"[^<>\n]+", name):
        sys.exit(f"error: DEBFULLNAME must be a name on one line, without an address, not {name!r}")
    return f"{name} <{address}>"


def preinst() -> bytes:
    """Return the script that stops the installation on a host that the new version cannot take over."""
    refusal = feature_levels.refusal("the running daemon (version $release)")
    return fill(
        "debian/preinst", FLOOR_RELEASE=feature_levels.FLOOR_RELEASE, REFUSAL=refusal, OVERLAY_ALONE=OVERLAY_ALONE
    )


def build_package(tree: Path, build: str, release: Release, architecture: Architecture, target: Path) -> None:
    """Move the files of the archive into a Debian package."""
    root = tree.with_name("package")
    for unit in tree.glob("deploy/systemd/*.service"):
        # Only the package puts the man page where man finds it.
        documented = unit.read_bytes().replace(b"[Unit]\n", b"[Unit]\nDocumentation=man:discovery(1)\n", 1)
        put(root / "usr/lib/systemd/system" / unit.name, documented)
    for_slice = (tree / "deploy/systemd/system-slice.conf").read_bytes()
    put(root / "usr/lib/systemd/system/system.slice.d/10-discovery.conf", for_slice)
    put(root / "usr/lib/systemd/system-preset/90-discovery.preset", fill("debian/discovery.preset"))
    put(root / "usr/lib/sysusers.d/discovery.conf", (tree / "deploy/systemd/discovery.sysusers").read_bytes())
    shutil.rmtree(tree / "deploy")
    (tree / "share").rename(root / "usr/share")
    (root / "opt/discovery").mkdir(parents=True)
    tree.rename(root / "opt/discovery/package")
    (root / "usr/bin").mkdir()
    (root / "usr/bin/discovery").symlink_to("/opt/discovery/bin/discovery")

    fields = {"DEB_VERSION": release.debian_version, "MAINTAINER": release.maintainer}
    changelog = fill("debian/changelog", **fields, DATE=email.utils.formatdate(localtime=True))
    put(root / "usr/share/doc/discovery/changelog.Debian.gz", gzip.compress(changelog, compresslevel=9, mtime=0))
    put(root / "usr/share/lintian/overrides/discovery", fill("debian/lintian-overrides"))

    size_kib = str(sum(path.lstat().st_size for path in root.rglob("*")) // 1024)
    put(root / "DEBIAN/md5sums", checksums("md5", root, [path for path in files(root) if not path.is_symlink()]))
    control = fill("debian/control", **fields, ARCHITECTURE=architecture.debian, SIZE_KIB=size_kib, GLIBC=GLIBC)
    put(root / "DEBIAN/control", control)
    functions = fill("debian/functions").decode().rstrip()
    for script in ("postinst", "prerm", "postrm"):
        put(root / "DEBIAN" / script, fill(f"debian/{script}", VERSION=build, FUNCTIONS=functions), 0o755)
    put(root / "DEBIAN/preinst", preinst(), 0o755)
    run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z6", "--build", root, target)


def build_bundles(release: Release, python: Python, builder: Python) -> dict[Path, list[Component]]:
    """Build the archive and the package of one architecture beside the wheel. Return the components of each."""
    architecture = python.architecture
    archive = release.wheel.with_name(f"discovery-{release.version}-linux-{architecture.machine}.tar.gz")
    package = release.wheel.with_name(f"discovery_{release.debian_version}_{architecture.debian}.deb")
    with tempfile.TemporaryDirectory() as temporary:
        tree = Path(temporary, f"discovery-{release.version}")
        build, components = build_tree(tree, release, python, builder)
        # bin/ comes last, so that unpacking over an installation switches to a version that is complete.
        members = (f"{tree.name}/{name}" for name in ("versions", "share", "deploy", "libexec", "bin"))
        run("tar", "--owner=0", "--group=0", "--sort=name", "-czf", archive, "-C", temporary, *members)
        build_package(tree, build, release, architecture, package)
    return {archive: components, package: components}


def describe_artifacts(release: Release, bundles: dict[Path, list[Component]]) -> None:
    """Write COMPONENTS, LICENSES and SHA256SUMS for the directory of the wheel."""
    directory = release.wheel.parent
    own = own_components(release.version)
    # Each later line overrides the earlier ones for the artifacts that it names.
    contents = dict.fromkeys(directory.glob(f"{PROJECT['name']}*-*"), own[:1])
    contents |= dict.fromkeys((release.wheel, directory / f"{PROJECT['name']}-{release.version}.tar.gz"), own)
    contents |= bundles
    sections = [f"{path.name}\n{component_list(parts)}" for path, parts in sorted(contents.items()) if path.exists()]
    put(directory / "COMPONENTS", "\n".join(sections).encode())
    distinct = dict.fromkeys(component for components in bundles.values() for component in components)
    put(directory / "LICENSES", license_list(list(distinct)))
    summed = [path for path in files(directory) if path.name != "SHA256SUMS" and not path.name.startswith(".")]
    put(directory / "SHA256SUMS", checksums("sha256", directory, summed))


def build_all(directory: Path, architectures: list[Architecture], revision: str) -> None:
    """Build the archive and the package of each architecture, or else of this machine's, and describe them."""
    native = next((each for each in ARCHITECTURES.values() if each.is_native), None)
    if native is None:
        sys.exit(f"error: cannot build the package on {platform.machine()}; build on {' or '.join(ARCHITECTURES)}")
    architectures = architectures or [native]
    tools = ["micromamba", "readelf", "dpkg-deb"]
    tools += [architecture.tool(name) for architecture in architectures for name in ("gcc", "strip")]
    if missing := [tool for tool in tools if not shutil.which(tool)]:
        sys.exit(f"error: cannot build the package without {', '.join(missing)}; see CONTRIBUTING.md")
    os.umask(0o022)
    [wheel] = directory.glob(f"{PROJECT['name']}-*.whl")
    release = Release(wheel, revision, maintainer())

    bundles: dict[Path, list[Component]] = {}
    with tempfile.TemporaryDirectory() as temporary:
        builder = create_python(Path(temporary, native.debian), native)
        builder.pip_install("--require-hashes", "-r", ROOT / "requirements/image.txt")  # PySyncObj has no wheel
        for architecture in architectures:
            python = builder
            if not architecture.is_native:
                python = create_python(Path(temporary, architecture.debian), architecture)
            bundles |= build_bundles(release, python, builder)
    describe_artifacts(release, bundles)


def print_lock(version: str, architecture: Architecture) -> None:
    """Print the lock file for the newest release of a minor version of Python."""
    wanted = f"python={version}.*=*_cp{version.replace('.', '')}"  # not the free-threaded build
    with tempfile.TemporaryDirectory() as temporary:
        options = ("--dry-run", "--json", "--platform", architecture.conda, "--prefix", f"{temporary}/conda")
        plan = json.loads(run(*MICROMAMBA, *options, wanted, "pip"))
    print("\n".join(lock_lines(plan["actions"]["LINK"])))


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    lock = commands.add_parser("lock")
    lock.add_argument("python")
    lock.add_argument("architecture", choices=ARCHITECTURES)
    build = commands.add_parser("build")
    build.add_argument("directory", type=Path)
    build.add_argument("--architectures", nargs="*", choices=ARCHITECTURES, default=[], help="default: this machine's")
    build.add_argument("--revision", default=os.environ.get("DEB_REVISION", "1"), help="of the Debian package")
    options = parser.parse_args()
    if options.command == "lock":
        print_lock(options.python, ARCHITECTURES[options.architecture])
        return
    architectures = [each for name, each in ARCHITECTURES.items() if name in options.architectures]
    build_all(options.directory.resolve(), architectures, options.revision)


if __name__ == "__main__":
    main()
