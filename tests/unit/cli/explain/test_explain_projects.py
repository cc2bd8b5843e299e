"""What the commands say about private projects and environments."""

import shlex

import pytest
from msgspec.structs import replace

from discovery.base.model import Instance, Port
from discovery.base.naming.environments import namespace_in
from discovery.base.traffic import reach
from discovery.base.traffic.projects import INTERNAL, CallerGroup, ContainerService, PrivateContainer
from harness.fakes.container_hosts import DOCKER, container, host


def adopted(number, *services, **network):
    """Describe a host with the container network."""
    defaults = {"has_overlay": True, "has_private_projects": True, "has_service_addresses": True}
    return host(number, DOCKER, container_services=services, **defaults | network)


def service(name, project="shop", networks=("net",), **fields):
    return ContainerService(project, name, is_in_project=True, networks=networks, **fields)


async def test_opening_is_listed_under_the_names_that_the_cluster_uses(site):
    await site.add([adopted(1, service("my-web"), service("caddy", "proxy"), environment="staging")])
    await site.client.request("PUT", "/api/v1/agents/h1/overlay", {"range": "10.210.0.0/16"})

    assert (await site.text("overlay", "open", "My.Web.shop", "--to", "proxy")).stderr == ""

    rows = [line.split() for line in (await site.text("overlay", "list")).stdout.splitlines()]
    assert rows[1][-2:] == ["private", "staging"]
    assert rows[-1] == ["my-web.shop", "proxy"]


async def test_opening_of_an_unknown_project_gets_a_warning(site):
    await site.add([adopted(1, service("db"))])

    assert "did you mean shop?" in (await site.text("overlay", "open", "shpo", "--to", "*")).stderr


async def test_close_names_a_wider_opening_that_remains(site):
    await site.run("overlay", "open", "shop", "--to", "*")
    await site.run("overlay", "open", "db.shop", "--to", "proxy")

    result = await site.text("overlay", "close", "db.shop", "--to", "proxy")

    assert "discovery overlay close shop --to '*'" in result.stderr
    missing = await site.text("overlay", "close", "db.shop", "--to", "proxy", code=1)
    assert "discovery overlay close shop --to '*'" in missing.stderr


@pytest.mark.parametrize(
    ("target", "caller", "code"),
    [("*", "*", 1), ("shop/db", "a", 2), ("*.shop", "a", 2), ("a", "b.c", 2), ("", "a", 2)],
)
async def test_invalid_opening_is_refused(site, target, caller, code):
    assert "must be" in (await site.text("overlay", "open", target, "--to", caller, code=code)).stderr


async def test_second_caller_of_an_opening_is_not_dropped_silently(site):
    assert "one project" in (await site.text("overlay", "open", "shop", "--to", "a", "--to", "b", code=2)).stderr


def member(name, on, project="shop", *, networks=("net",), environment="", cluster_ports=(), **access):
    """Describe the instance of a private container on the host with the number ``on``."""
    private = PrivateContainer(name, CallerGroup(project, networks), **access)
    meta = private.to_meta() | {reach.CONTAINER_ID: "c", reach.CLUSTER_ADDRESS: f"10.210.{on}.2"}
    meta |= {reach.CLUSTER_PORTS: ",".join(cluster_ports), reach.ENVIRONMENT: environment}
    pairs = tuple(sorted((key, value) for key, value in meta.items() if value))
    namespace = namespace_in(environment, project)
    return Instance(namespace, name, f"{name}-{on}", ("172.17.0.2",), meta=pairs, host=f"h{on}")


def internal(name, on):
    meta = ((reach.CONTAINER_ID, "c"), (INTERNAL, "true"))
    return Instance("shop", name, name, ("172.30.0.2",), (Port("sql", 5432),), meta=meta, host=f"h{on}")


def codes(explanation):
    return [finding["code"] for finding in explanation["findings"]]


DB = member("db", 1, cluster_ports=("5432/tcp",))
WEB = member("web", 1, cluster_ports=("80/tcp", "9090/tcp"), open_ports=("80/tcp",), open_to=("proxy",))
HOSTS = [adopted(1, service("db", aliases=("postgres",)), service("web")), adopted(2)]
STAGING = [adopted(1, service("db"), environment="production"), adopted(2, service("db"), environment="staging")]
STAGED_DBS = [member("db", 1, environment="production"), member("db", 2, environment="staging")]
CALLERS = [
    member("api", 2),
    member("front", 2, networks=("other",)),
    member("app", 2, "blog"),
    member("caddy", 2, "proxy"),
    replace(
        member("pod", 2), meta=tuple(sorted((*member("pod", 2).meta, ("container.engine", "/run/podman/podman.sock"))))
    ),
]


@pytest.mark.parametrize(
    ("name", "caller", "reason"),
    [
        ("db.shop:1", "api.shop", "share a network"),
        ("db", "api.shop", "share a network"),
        ("postgres", "api.shop", "share a network"),
        ("web.shop", "app.blog", "only 80/tcp"),
        ("http://web.shop:9090/metrics", "caddy.proxy", "discovery.open_to"),
        ("web.shop:80", "h2", "only 80/tcp"),
        ("db.shop:1", "h1", "every port"),
    ],
)
async def test_allowed_call_is_explained(site, name, caller, reason):
    await site.add(HOSTS, DB, WEB, *CALLERS)

    assert reason in (await site.explain(name, "--from", caller))["verdict"]


@pytest.mark.parametrize(
    ("name", "caller", "code", "remedy"),
    [
        ("db.shop", "app.blog", "private", "discovery overlay open db.shop --to blog"),
        ("web.shop:9090", "app.blog", "private", "discovery.port"),
        ("db.shop", "front.shop", "other_network", "networks (net)"),
        ("db.shop:5432", "h2", "private", "discovery.port"),
        ("web", "front.shop", "bare_name", "web.shop"),
        ("db", "pod.shop", "bare_name", "db.shop"),
        ("vault.shop", "api.shop", "internal_network", "one host"),
        ("db.shop", "job.shop", "internal_network", "one host"),
        ("db.shop", "typo.shop", "unknown_caller", "Start it"),
    ],
)
async def test_refused_call_is_explained_with_a_remedy(site, name, caller, code, remedy):
    await site.add(HOSTS, DB, WEB, internal("vault", 1), internal("job", 2), *CALLERS)

    finding = (await site.explain(name, "--from", caller, code=1))["findings"][0]

    assert finding["code"] == code
    assert remedy in finding["remedy"]


async def test_printed_command_allows_the_refused_call(site):
    await site.add(HOSTS, DB, *CALLERS)
    refusal = (await site.explain("db.shop", "--from", "app.blog", code=1))["findings"][0]

    await site.run(*shlex.split(refusal["remedy"].partition("run: discovery ")[2]))

    assert (await site.explain("db.shop", "--from", "app.blog"))["call"]["may_call"] is True


async def test_host_without_private_projects_is_named_by_explain(site):
    await site.add([HOSTS[0], adopted(2, has_private_projects=False)], DB)

    finding = (await site.explain("db.shop", "--from", "h2", code=1))["findings"][0]

    assert finding["remedy"] == "On h2, run: discovery overlay add --container-network"


async def test_status_names_the_hosts_that_only_register_their_containers(site):
    await site.add([host(1, DOCKER)])

    [advice] = [each for each in await site.status() if "without the container network on h1" in each["what"]]

    assert advice["kind"] == "advice"
    assert "`discovery overlay add`" in advice["remedy"]


async def test_private_service_gets_one_note_and_no_advice_about_ports(site):
    await site.run("settings", "--service-addresses")
    before = await site.status()
    await site.add(HOSTS, WEB, member("worker", 1))

    [note] = [each for each in (await site.explain("web.shop"))["findings"] if each["code"] == "private_project"]

    assert "other hosts, and containers outside it, reach only 80/tcp." in note["message"]
    assert "It lets proxy in at every port" in note["message"]
    assert "no_cluster_ports" not in codes(await site.explain("worker.shop"))
    assert await site.status() == before


async def test_status_has_no_advice_about_a_worker_without_ports(site):
    before = await site.status()
    worker = replace(container("a", "h1", "172.17.0.2", cluster_address="10.210.1.2"), ports=())

    await site.add([host(1, DOCKER, has_overlay=True), host(2, DOCKER, has_overlay=True)], worker)

    assert await site.status() == before


async def test_status_advises_service_addresses_for_private_projects(site):
    await site.add(HOSTS)

    assert any("--service-addresses" in each["remedy"] for each in await site.status())


@pytest.mark.parametrize(("options", "namespace"), [((), "staging--shop"), (("--from-host", "h1"), "production--shop")])
async def test_name_means_the_service_of_the_callers_environment(site, options, namespace):
    await site.add(STAGING, *STAGED_DBS)

    explanation = await site.explain("db.shop", *options)

    assert explanation["service"]["namespace"] == namespace
    assert codes(explanation) == ["environment_name", "private_project"]


async def test_other_environment_is_refused_but_is_no_fault(site):
    await site.run("settings", "--service-addresses")
    before = await site.status()
    await site.add(STAGING, *(replace(each, ports=(Port("sql", 5432),)) for each in STAGED_DBS))

    assert codes(await site.explain("db.production--shop", code=1))[0] == "environment"
    assert codes(await site.explain("db.production--shop", "--from", "db.shop", code=1)).count("environment") == 1
    assert await site.status() == before


@pytest.mark.parametrize(
    "command", ["services -n shop", "instances -n shop", "instances db.shop", "service show db.shop"]
)
async def test_command_that_finds_nothing_names_the_namespace_of_an_environment(site, command):
    await site.add(STAGING, *STAGED_DBS)

    assert "staging--shop" in (await site.text(*command.split(), code=None)).stderr


@pytest.mark.parametrize(("port", "is_refused"), [("sql", True), ("mesh-sql", False)])
async def test_allow_from_without_a_mesh_is_refused(site, port, is_refused):
    await site.add(HOSTS, replace(DB, ports=(Port(port, 5432),)))

    result = await site.text("service", "set", "db.shop", "--allow-from", "api", code=int(is_refused))

    assert ("would protect nothing" in result.stderr) == is_refused


async def test_unhealthy_container_gets_the_remedy_for_a_check_of_its_own_name(site):
    await site.add(HOSTS, replace(container("a", "h2", "172.17.0.2", engine="docker"), status="not_ready"))

    finding = (await site.explain("web", code=1))["findings"][0]

    assert finding["remedy"].endswith("discovery service set default/web --publish-not-ready")


async def test_bare_name_exists_on_the_networks_of_all_containers_of_the_service_as_in_dns(site):
    stopped_replica = adopted(3, service("web", networks=("other",)))
    await site.add([*HOSTS, stopped_replica], WEB, *CALLERS)

    assert (await site.explain("web:80", "--from", "front.shop"))["call"]["may_call"] is True


async def test_bare_name_stays_with_the_stopped_container_of_the_callers_host(site):
    await site.add([adopted(1, service("db")), adopted(2, service("db"))], DB, *CALLERS)

    assert "bare_name" in codes(await site.explain("db", "--from", "api.shop", code=1))
