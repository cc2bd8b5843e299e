"""The manual's remedies for containers that need port 53 or their own name, and `explain --from`, on real Docker."""

import json

import pytest

from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import DOCKER_28, NETWORK_TOOLS, code_blocks
from harness.cluster.hosts import NETWORK
from harness.containers.platform import packaged_hosts, set_up
from harness.containers.projects import REFUSED
from harness.containers.workloads import MUSL, REDIS, call, import_images, start
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

PAGE = "troubleshooting.md"
SECOND_ADDRESS = f"{NETWORK}.53"  # what the manual has as 10.0.0.53


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    layers = dict.fromkeys(("n1", "n2"), (DOCKER_28, NETWORK_TOOLS))
    with packaged_hosts(tmp_path_factory.mktemp("own-names"), layers) as hosts:
        set_up("discovery init --systemd --container-network", hosts[:1], hosts[1:])
        import_images(hosts[0], [REDIS])
        start(hosts[0], "caller")
        yield hosts


def compose_up(host, project, services, networks=None):
    host.write(f"/root/{project}.json", json.dumps({"services": services, "networks": networks or {}}))
    host.output(f"docker compose -p {project} -f /root/{project}.json up --detach")


def explain(host, arguments):
    return json.loads(host.shell(f"discovery explain {arguments} --skip-resolver --json").stdout)


def wait_for_finding(host, arguments, code):
    def find():
        return next((each for each in explain(host, arguments)["findings"] if each["code"] == code), None)

    return eventually(find, TIMEOUT_S, f"the finding {code} for {arguments}")


def test_port_53_is_published_on_a_second_address(hosts):
    node, _ = hosts
    assert "address already in use" in node.shell(f"docker run --detach --name hole -p 53:53/udp {MUSL}").stderr
    assert "where its name server listens: hole" in node.output("discovery status")
    node.output("docker rm hole")

    [commands] = code_blocks(PAGE, "A container cannot publish port 53")
    node.output(commands.replace("pihole/pihole", f"--env PORTS=53 --env IDENTITY=dns {MUSL}"))

    eventually(lambda: call(node, "caller", SECOND_ADDRESS, port=53, protocol="udp") == {"dns": 1}, TIMEOUT_S)
    assert call(node, "caller", "discovery.system", protocol="lookup") == {node.address: 1}
    assert "port 53" not in node.output("discovery status")


def test_server_binds_to_its_host_name_or_bare_name_but_not_to_a_name_of_the_cluster(hosts):
    node, _ = hosts
    bind = "redis-server --protected-mode no --bind"
    after_registration = f"while identity lookup late 0 1 0 | grep error; do sleep 1; done; {bind}"

    node.output(f"docker run -d --name r1 -l discovery.service=late {REDIS} sh -c '{after_registration} late'")
    node.output(f"docker run -d --name r2 -l discovery.service=named --hostname named {REDIS} {bind} named")
    compose_up(node, "binding", {"cache": {"image": REDIS, "command": f"{bind} cache"}})

    wait_for_finding(node, "late", "bind_address")
    assert "Cannot assign requested address" in node.output("docker logs r1")
    for name in ("named.default", "cache.binding"):
        ping = f"docker exec binding-cache-1 redis-cli -h {name} ping"
        assert eventually(lambda ping=ping: node.output(ping), TIMEOUT_S, name).strip() == "PONG"


def is_healthy(host, container):
    return host.output(f"docker inspect -f '{{{{.State.Health.Status}}}}' {container}").strip() == "healthy"


def test_health_check_of_its_own_name_passes_in_a_project(hosts):
    node, _ = hosts

    def checking(name):
        return {"image": MUSL, "healthcheck": {"test": f"wget -qO- http://{name}/", "interval": "1s"}}

    compose_up(node, "checks", {"bare": checking("bare"), "web": checking("web.checks")})

    eventually(lambda: is_healthy(node, "checks-bare-1") and is_healthy(node, "checks-web-1"), TIMEOUT_S)


def test_health_check_of_its_own_name_passes_outside_a_project_after_the_command_that_explain_prints(hosts):
    node, _ = hosts
    check = "--health-cmd 'wget -qO- http://vain.default/' --health-interval 1s"
    node.output(f"docker run -d --name v1 -l discovery.service=vain -l discovery.port=80 {check} {MUSL}")
    remedy = wait_for_finding(node, "vain", "not_ready")["remedy"]

    node.output(remedy.rpartition("run: ")[2])

    eventually(lambda: is_healthy(node, "v1"), TIMEOUT_S)


def test_explain_agrees_with_the_calls_before_and_after_an_opening(hosts):
    node, worker = hosts
    services = {
        "db": {"image": MUSL, "environment": {"IDENTITY": "db"}},
        "vault": {"image": MUSL, "networks": ["back"]},
    }
    compose_up(node, "shop", services, {"back": {"internal": True}})
    compose_up(worker, "blog", {"web": {"image": MUSL}})

    def is_answered():
        return call(worker, "blog-web-1", "db.shop") == {"db": 1}

    wait_for_finding(node, "vault.shop --from web.blog", "internal_network")
    remedy = wait_for_finding(node, "db.shop --from web.blog", "private")["remedy"]
    assert not is_answered()
    example, _ = code_blocks("guides/explain.md", "Calls to a private project", "console")
    command, verdict = example.strip().removeprefix("$ ").splitlines()
    assert node.shell(command).stdout.splitlines()[0] == verdict
    assert explain(node, "db.shop:80 --from n2")["call"]["may_call"] is False
    assert call(worker, None, "db.shop") == {REFUSED: 1}

    node.output(remedy.rpartition("run: ")[2])
    assert explain(node, "db.shop --from web.blog")["call"]["may_call"]
    eventually(is_answered, TIMEOUT_S, "the opening")

    node.output("discovery overlay close db.shop --to blog")
    eventually(lambda: not is_answered(), TIMEOUT_S, "the end of the opening")
