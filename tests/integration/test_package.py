"""The Python packages: the wheels of the server and of the client are complete, and work outside the checkout."""

import contextlib
import email
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import sysconfig
import tarfile
import textwrap
import zipfile
from collections.abc import Iterator
from pathlib import Path

import grimp
import pytest
from markdown_it import MarkdownIt

from discovery import __version__
from discovery.client import Client
from harness.cluster.cli import run_cli
from harness.cluster.installations import Host
from harness.cluster.link import Link
from harness.cluster.nodes import Node
from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.requirements import require
from harness.cluster.secured import SecuredCluster
from harness.guides import Page
from harness.jwts import AUDIENCE, ISSUER, Signer
from harness.waiting import eventually

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 100
CLIENT = "discovery-registry-client"
PROVIDER, CALLER = Page("guides/python.md").blocks("Register and call a service", "python")
REFERENCE = Page("reference/python.md")
REQUESTS = "requests certifi charset_normalizer idna urllib3"
HTTPX = "httpx anyio certifi h11 httpcore idna typing_extensions.py"
AIOHTTP = "aiohttp aiohappyeyeballs aiosignal attr frozenlist idna multidict propcache typing_extensions.py yarl"


def build(source: Path, folder: Path) -> Path:
    """Build the sdist and both wheels, as ``make dist-python`` does."""
    subprocess.run([source / "packaging/build-python", sys.executable, folder], check=True, timeout=TIMEOUT_S)
    return folder


def new_environment(folder: Path) -> Path:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True, timeout=TIMEOUT_S)
    return folder


def pip(environment: Path, *arguments: str | Path) -> None:
    """Run pip on an environment, without a package index."""
    line = [sys.executable, "-m", "pip", "--python", environment / "bin/python", "--disable-pip-version-check"]
    subprocess.run([*line, "--quiet", *arguments], env={"PIP_NO_INDEX": "1"}, check=True, timeout=TIMEOUT_S)


def site_packages(environment: Path) -> Path:
    return next(environment.glob("lib/python3.??/site-packages"))


def install_client(environment: Path, client_wheel: Path) -> None:
    """Install the client's wheel, and lend it its one dependency."""
    pip(environment, "install", "--no-deps", client_wheel)
    (site_packages(environment) / "dependencies.pth").write_text(lend(environment / "lent", "webencodings") + "\n")


def lend(folder: Path, *libraries: str) -> str:
    """Return a PYTHONPATH with only these libraries of the tests' environment. They run on any version of Python."""
    folder.mkdir()
    for name in set(" ".join(libraries).split()):
        (folder / name).symlink_to(Path(sysconfig.get_path("purelib"), name))
    return str(folder)


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(ROOT, tmp_path_factory.mktemp("dist"))


@pytest.fixture(scope="module")
def wheel(dist: Path) -> Path:
    return next(dist.glob("discovery-*.whl"))


@pytest.fixture(scope="module")
def client_wheel(dist: Path) -> Path:
    return next(dist.glob("discovery_registry_client-*.whl"))


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install only the wheel in a new environment. A path file provides the dependencies, including dnspython."""
    folder = new_environment(tmp_path_factory.mktemp("env"))
    pip(folder, "install", "--no-deps", wheel)
    (site_packages(folder) / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return folder


@pytest.fixture(scope="module")
def installed_client(client_wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = new_environment(tmp_path_factory.mktemp("client"))
    install_client(folder, client_wheel)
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


@pytest.mark.long
def test_unpacked_sdist_builds_the_same_packages(dist: Path, tmp_path: Path) -> None:
    subprocess.run(["tar", "-xf", next(dist.glob("*.tar.gz")), "-C", tmp_path], check=True)
    (output := tmp_path / "dist").mkdir()
    for name in ("discovery-0.8.0.tar.gz", "discovery-0.8.0-py3-none-any.whl", "other.tar.gz"):
        (output / name).touch()
    build(tmp_path / f"discovery-{__version__}", output)
    assert set(os.listdir(output)) == {*os.listdir(dist), "other.tar.gz"}
    assert [file.name for file in dist.iterdir() if file.read_bytes() != (output / file.name).read_bytes()] == []


def attempt(program: Path, *arguments: str, folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": os.environ["PATH"], **variables}
    return subprocess.run([program, *arguments], cwd=folder, env=env, capture_output=True, text=True, timeout=TIMEOUT_S)


def run(program: Path, *arguments: str, folder: Path, **variables: str) -> str:
    done = attempt(program, *arguments, folder=folder, **variables)
    assert done.returncode == 0, done.stderr
    assert "are both installed" not in done.stderr
    return done.stdout


def packaged_files(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return {name for name in archive.namelist() if not re.match(r"[^/]+\.(dist-info|data)/", name)}


def source_files() -> set[str]:
    places = {"discovery": "discovery", "dns": "discovery/dns", "api": "discovery/api"}
    suffixes = (".py", ".typed", ".html", ".css", ".js", ".svg", ".service", ".conf", ".binpb")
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
    assert packaged_files(wheel) == source_files()
    assert not [name for name in names if "harness" in name or "testing" in name]


@pytest.mark.parametrize(
    ("package", "extras"), [("wheel", ["zookeeper"]), ("client_wheel", ["asyncio", "httpx", "requests"])]
)
def test_metadata_is_complete(package: str, extras: list[str], request: pytest.FixtureRequest) -> None:
    [folder] = [
        path for path in zipfile.Path(request.getfixturevalue(package)).iterdir() if path.suffix == ".dist-info"
    ]
    metadata = email.message_from_string((folder / "METADATA").read_text())
    assert metadata["Version"] == __version__
    assert metadata["License-Expression"] == "Apache-2.0"
    assert (folder / "licenses" / metadata["License-File"]).read_text() == (ROOT / "LICENSE").read_text()
    assert metadata["Requires-Python"] == ">=3.15"
    assert "service-discovery" in metadata["Keywords"].split(",")
    assert "Typing :: Typed" in metadata.get_all("Classifier")
    assert metadata.get_all("Provides-Extra") == extras
    assert metadata["Description-Content-Type"] == "text/markdown"
    description = metadata.get_payload()
    page = MarkdownIt().enable("table").render(description)
    assert page.startswith(f"<h1>{metadata['Name']}</h1>")
    assert re.findall(r'(?:href|src)="(?!https://)[^"]*', page) == [], "an index cannot resolve a relative link"
    assert [name for name in re.findall(r"`(docs/.*?)`", description) if not (ROOT / name).exists()] == []
    assert [extra for extra in extras if f"`{extra}`" not in description] == []


def test_installed_command_runs_outside_checkout(installed: Path, tmp_path: Path) -> None:
    assert run(installed / "bin/discovery", "--version", folder=tmp_path) == f"discovery {__version__}\n"
    assert "--dns-workers" in run(installed / "bin/discovery", "serve", "--help", folder=tmp_path)
    assert (installed / "share/man/man1/discovery.1").read_text() == (ROOT / "docs/discovery.1").read_text()


def test_wheel_does_not_shadow_dnspython(installed: Path, tmp_path: Path) -> None:
    code = (
        "import dns.resolver, discovery.dns, discovery.api.app, discovery.dns.worker, discovery.daemon.node.main\n"
        "print(dns.__file__, discovery.dns.__file__, discovery.api.__file__, sep='\\n')"
    )
    theirs, ours, api = run(installed / "bin/python", "-c", code, folder=tmp_path).splitlines()
    assert theirs.startswith(sysconfig.get_path("purelib"))
    assert ours.endswith("site-packages/discovery/dns/__init__.py")
    assert api.endswith("site-packages/discovery/api/__init__.py")
    assert ours.startswith(str(installed))


def pipelined_statuses(node: Node) -> list[bytes]:
    """Send two reads and a last, failing one in one packet. From Python 3.12, aiohttp starts their handlers eagerly."""
    read = b"GET /api/v1/namespaces HTTP/1.1\r\nHost: localhost\r\n\r\n"
    last = b"GET /missing HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    with socket.create_connection((node.host, node.http_port), TIMEOUT_S) as connection:
        connection.sendall(read + read + last)
        return re.findall(rb"HTTP/1\.1 (\d+)", b"".join(iter(lambda: connection.recv(65_536), b"")))


def assert_serves_and_resolves(installed: Path, folder: Path) -> None:
    class InstalledNode(Node):
        def command(self) -> list[str]:
            return ["env", "-C", str(folder), str(installed / "bin/discovery"), *super().command()[1:]]

    node = InstalledNode("n1", folder)
    try:
        node.start().wait_ready()
        assert node.register("web", "web-0", "10.0.0.7", ttl=600).status == 201
        assert node.request("PUT", "namespaces/default/services/web/instances/web-0/heartbeat").status == 200
        assert node.query("web.default").addresses == ["10.0.0.7"]
        for path in ("/ui", "/openapi.json", "/v1/catalog/services"):
            assert node.request("GET", path).status == 200, path
        assert pipelined_statuses(node) == [b"200", b"200", b"404"]
        assert node.terminate() == 0
        assert "Traceback" not in node.log()
    finally:
        node.close()


def test_installed_wheel_serves_and_resolves(installed: Path, tmp_path: Path) -> None:
    assert_serves_and_resolves(installed, tmp_path)


# The client's wheel


@pytest.fixture(scope="module")
def graph() -> grimp.ImportGraph:
    return grimp.build_graph("discovery", include_external_packages=True, cache_dir=None)


def client_modules(graph: grimp.ImportGraph) -> set[str]:
    """Return the client's modules and those of ours that they import, even inside a function or for an annotation."""
    modules = {"discovery.client", *graph.find_descendants("discovery.client")}
    while True:
        needed = {name for module in modules for name in graph.find_modules_directly_imported_by(module)}
        needed |= {module.rpartition(".")[0] for module in modules}
        if not (new := {name for name in needed - modules if name.startswith("discovery")}):
            return modules
        modules |= new


def test_client_imports_only_the_libraries_that_it_declares(graph: grimp.ImportGraph) -> None:
    imports = {
        f"{module.removeprefix('discovery.client.')} -> {name}"
        for module in client_modules(graph)
        for name in graph.find_modules_directly_imported_by(module)
        if name.partition(".")[0] not in {"discovery", *sys.stdlib_module_names}
    }
    assert imports == {
        "adapters.for_aiohttp -> aiohttp",
        "adapters.for_requests -> requests",
        "adapters.for_requests -> urllib3",  # comes with requests
        "async_http -> aiohttp",
        "async_http -> yarl",  # comes with aiohttp
        "discovery.base.system.user_files -> webencodings",
    }


def test_client_wheel_has_exactly_what_the_client_imports(client_wheel: Path, graph: grimp.ImportGraph) -> None:
    modules = client_modules(graph)
    files = {
        module.replace(".", "/") + ("/__init__.py" if graph.find_children(module) else ".py") for module in modules
    }
    assert packaged_files(client_wheel) == {*files, "discovery/py.typed"}, "see packaging/client/pyproject.toml"


def test_client_wheel_installs_one_package_and_no_command(installed_client: Path) -> None:
    names = set(os.listdir(site_packages(installed_client)))
    assert names == {"dependencies.pth", "discovery", f"discovery_registry_client-{__version__}.dist-info"}
    assert not (installed_client / "bin/discovery").exists()


def test_asyncio_client_without_its_extra_names_the_extra(installed_client: Path, tmp_path: Path) -> None:
    done = attempt(installed_client / "bin/python", "-c", "from discovery.client import AsyncClient", folder=tmp_path)
    assert done.stderr.splitlines()[-1].startswith("ModuleNotFoundError: AsyncClient needs aiohttp")
    assert f"{CLIENT}[asyncio]" in done.stderr


def test_client_without_extras_can_be_imported_whole_and_documented(installed_client: Path, tmp_path: Path) -> None:
    code = "import discovery.client; from discovery.client import *; help(discovery.client)"
    assert "class Client(" in run(installed_client / "bin/python", "-c", code, folder=tmp_path)


@contextlib.contextmanager
def providing(environment: Path, folder: Path, variables: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run the guide's provider, and wait until it has registered."""
    command = [environment / "bin/python", "-c", PROVIDER.text]
    with Client() as client, client.watch("orders") as orders:
        before = {instance.id for instance in client.instances("orders")}
        with subprocess.Popen(command, cwd=folder, env=variables) as provider:
            try:
                eventually(lambda: {instance.id for instance in orders.instances()} - before, TIMEOUT_S)
                yield provider
            finally:
                provider.kill()


def application(host: Host, folder: Path, *rules: str) -> dict[str, str]:
    """Return the variables of an application with the host's profile and a token of its own."""
    options = [word for rule in rules for word in ("--allow", rule)]
    name = re.sub("[^a-z0-9]+", "-", folder.name)
    (token := folder / "token").write_text(run_cli("tokens", "create", name, *options).stdout)
    return {"DISCOVERY_PROFILE": str(host.profile), "DISCOVERY_TOKEN_FILE": str(token)}


@pytest.mark.parametrize("role", ["node", pytest.param("edge", marks=pytest.mark.long)])
def test_first_example_runs_with_the_client_wheel_and_requests(
    role: str, installed_client: Path, secured: SecuredCluster, tmp_path: Path
) -> None:
    variables = application(getattr(secured, role), tmp_path, "register:default/orders", "read:default/orders")
    caller, libraries = CALLER.text, lend(tmp_path / "libraries", REQUESTS)
    with providing(installed_client, tmp_path, variables):
        output = run(installed_client / "bin/python", "-c", caller, folder=tmp_path, PYTHONPATH=libraries, **variables)
    assert output.startswith("hello from port")


@pytest.mark.long
def test_client_wheel_uses_the_profile_of_a_login(
    installed_client: Path, secured: SecuredCluster, tmp_path: Path
) -> None:
    variables = {"DISCOVERY_PROFILE": str(tmp_path / "client.toml")}
    login = run_cli("tokens", "create", "laptop", "--allow", "operate", "--login").stdout
    run_cli(*login.split()[1:], env=variables)
    code = "from discovery.client import Client; Client().kv.put('laptop', 'written')"
    run(installed_client / "bin/python", "-c", code, folder=tmp_path, **variables)
    assert run_cli("kv", "get", "laptop").stdout.strip() == "written"


BLOCKING = """
import os
from discovery.client import Client
client, addresses, steps = Client(), ["10.9.1.1"], ["one"]
client.register("db", id="a", address="10.9.0.7", ports={{"sql": 5432}}, tags=["primary"])
def run(step, fencing_token): print(step)
def apply_settings(items): pass
{fragments}
if os.fork() == 0:
    client.kv.put("forked", "child")
    os._exit(0)
os.wait()
print(client.kv.get("forked").text)
with Client(jwt_file="jwt") as workload:
    print(workload.register("web", port=80).state)
"""
ADAPTERS = """
import asyncio, aiohttp, httpx
from discovery.client import AsyncClient, Client
async def main():
{fragment}
    async with AsyncClient() as client:
        async with aiohttp.ClientSession(middlewares=[client.aiohttp_middleware(["orders"])]) as session:
            print(await (await session.get("http://orders/")).text())
        async with httpx.AsyncClient(mounts=client.httpx_mounts(["orders"])) as session:
            print((await session.get("http://orders/")).text)
with Client() as client, httpx.Client(mounts=client.httpx_mounts(["orders"])) as session:
    client.register("db", port=5432)
    print(session.get("http://orders/").text)
    asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.parametrize("role", ["node", "edge"])
def test_rest_of_the_guide_runs_with_the_client_wheel(
    role: str, client_wheel: Path, secured: SecuredCluster, tmp_path: Path
) -> None:
    environment = new_environment(tmp_path / "env")
    install_client(environment, client_wheel)
    python, signer = environment / "bin/python", Signer()
    (keys := tmp_path / "keys.json").write_text(signer.jwks)
    (tmp_path / "jwt").write_text(signer.sign(sub="web"))
    issuer = f"--issuer {ISSUER} --audience {AUDIENCE} --keys {keys} --allow register:default/{{sub}}"
    run_cli("issuers", "add", "platform", *issuer.split())
    variables = application(getattr(secured, role), tmp_path, "operate")

    titles = ("Many instances", "Finding instances", "Cache", "Keys", "Locks")
    fragments = "\n".join(block.text for title in titles for block in REFERENCE.blocks(title, "python"))
    output = run(python, "-c", BLOCKING.format(fragments=fragments), folder=tmp_path, **variables)
    assert output.split() == ["one", "child", "registered"]

    program = ADAPTERS.format(fragment=textwrap.indent(REFERENCE.blocks("asyncio", "python")[0].text, "    "))
    libraries = lend(tmp_path / "libraries", AIOHTTP, HTTPX)
    with providing(environment, tmp_path, variables):
        output = run(python, "-c", program, folder=tmp_path, PYTHONPATH=libraries, **variables)
    assert output.count("hello from port") == 3


CUT_OFF = """
import sys, time, requests
from discovery.client import Client
with Client(sys.argv[1]) as client, client.watch("orders") as orders, requests.Session() as session:
    client.mount(session, ["orders"])
    for connected in (True, False, True):
        while orders.connected != connected:
            time.sleep(0.05)
        print(session.get("http://orders/", timeout=30).text, flush=True)
"""


@pytest.mark.long
def test_client_wheel_calls_a_service_while_its_link_is_cut(
    installed_client: Path, secured: SecuredCluster, tmp_path: Path
) -> None:
    variables = application(secured.edge, tmp_path, "register:default/orders", "read:default/orders")
    env = {**variables, "PYTHONPATH": lend(tmp_path / "libraries", REQUESTS)}
    with providing(installed_client, tmp_path, variables), contextlib.closing(Link(secured.edge.http_port)) as link:
        command = [installed_client / "bin/python", "-c", CUT_OFF, link.url]
        with subprocess.Popen(command, cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True) as caller:
            try:
                assert caller.stdout.readline().startswith("hello from port")
                link.cut()
                assert caller.stdout.readline().startswith("hello from port")
                link.heal()
                assert caller.stdout.readline().startswith("hello from port")
            finally:
                caller.kill()


def run_advice(message: str, folder: Path, **variables: str) -> None:
    """Run the pip command that a message gives, without a package index."""
    [command] = re.findall(r"`(.+ -m pip .+)`", message)
    python, *arguments = shlex.split(command)
    run(Path(python), *arguments, folder=folder, PYTHONPATH=lend(folder / "pip", "pip"), PIP_NO_INDEX="1", **variables)


@pytest.mark.long
@pytest.mark.system
def test_advised_command_installs_the_asyncio_extra(client_wheel: Path, tmp_path: Path) -> None:
    require(any(ROOT.glob(".wheels/aiohttp-*")), "the wheels of the dependencies: make wheels")
    environment = new_environment(tmp_path / "env")
    pip(environment, "install", "--find-links", ROOT / ".wheels", client_wheel)
    python, code = environment / "bin/python", "from discovery.client import AsyncClient"
    run_advice(attempt(python, "-c", code, folder=tmp_path).stderr, tmp_path, PIP_FIND_LINKS=str(ROOT / ".wheels"))
    run(python, "-c", code, folder=tmp_path)


# Both packages in one environment


def test_import_warns_if_the_server_is_installed_too(installed_client: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(site_packages(installed_client), tmp_path / "packages")
    (copy / "discovery-0.8.0.dist-info").mkdir()
    done = attempt(installed_client / "bin/python", "-c", "import discovery.client", folder=copy)
    assert done.returncode == 0
    assert f"discovery 0.8.0 and {CLIENT} {__version__} are both installed" in done.stderr


def other_version(wheel: Path, version: str, folder: Path) -> Path:
    """Return a wheel of the same name with the files of the previous release, or this tree's under a later version."""
    name = wheel.name.partition("-")[0]
    files = folder / name
    shutil.unpack_archive(wheel, files, "zip")
    for directory in files.glob(f"*-{__version__}.*"):
        directory.rename(files / directory.name.replace(__version__, version))
    for file in (*files.glob("*.dist-info/METADATA"), files / "discovery/__init__.py"):
        file.write_text(file.read_text().replace(__version__, version))
    if version == PREVIOUS:
        shutil.rmtree(files / "discovery")
        shutil.copytree(source_of(version) / "discovery", files / "discovery", ignore=lambda *_: ["__pycache__"])
    paths = [path.relative_to(files) for path in files.rglob("*") if path.is_file()]
    next(files.glob("*.dist-info/RECORD")).write_text("".join(f"{path},,\n" for path in paths))
    archive = Path(shutil.make_archive(str(files), "zip", files))
    return archive.rename(folder / f"{name}-{version}-py3-none-any.whl")


@pytest.mark.long
@pytest.mark.parametrize(
    ("order", "other", "kept"),
    [
        ("server client", "", "server"),
        ("client server", "", "client"),
        ("server client", "client 99.0.0", "client"),
        ("client server", "client 99.0.0", "server"),
        ("server client", f"server {PREVIOUS}", "client"),
    ],
)
def test_advised_repair_works_after_installing_both(
    order: str, other: str, kept: str, wheel: Path, client_wheel: Path, tmp_path: Path
) -> None:
    wheels = {"server": wheel, "client": client_wheel}
    if other:
        package, version = other.split()
        wheels[package] = other_version(wheels[package], version, tmp_path)
    environment = new_environment(tmp_path / "env")
    python, code = environment / "bin/python", "from discovery.client import Client"
    for package in order.split():
        pip(environment, "install", "--no-deps", "--no-compile", wheels[package])
    message = attempt(python, "-c", code, folder=tmp_path).stderr
    assert message.count("are both installed") == 1
    assert "are both installed" in attempt(environment / "bin/discovery", "--version", folder=tmp_path).stderr

    run_advice(message, tmp_path)
    assert [path for path in site_packages(environment).rglob("*") if path.is_file()] == []
    pip(environment, "install", "--no-deps", "--no-compile", wheels[kept])
    run(python, "-c", code, folder=tmp_path, PYTHONPATH=lend(tmp_path / "libraries", "webencodings"))
    if kept == "server":
        (site_packages(environment) / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
        assert run(environment / "bin/discovery", "--version", folder=tmp_path) == f"discovery {__version__}\n"
