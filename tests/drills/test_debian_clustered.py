"""etcd, Redis Sentinel and Patroni form their clusters on three Docker hosts, with the settings of the Compose guide.

Each host runs one member of each. The guide's settings are added to those that the programs also need on one host.
"""

import json
import re

import pytest
import yaml

from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import DOCKER_28, code_blocks
from harness.containers.platform import packaged_hosts, run_setup, set_up_container_network
from harness.containers.projects import cluster_addresses, project
from harness.containers.workloads import APP, ETCD, PATRONI, REDIS, import_images
from harness.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

GUIDE = "guides/compose.md"
NUMBERS = (1, 2, 3)
PASSWORD = "secret"
MAKE_CERTIFICATES = """
mkdir /share/certificates
cd /share/certificates
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc'
$new -subj /CN=ca -keyout ca.key -out ca.crt
for name in etcd1 etcd2 etcd3; do
    $new -subj /CN=$name -keyout $name.key -out $name.crt -CA ca.crt -CAkey ca.key \\
        -addext subjectAltName=DNS:$name -addext basicConstraints=CA:FALSE
done
"""


def from_guide(title, language, number):
    """Return a code block of the guide, with the names of another member in place of the first one's."""
    [block] = code_blocks(GUIDE, title, language)
    return re.sub(r"\b(etcd|redis|sentinel|pg)1\b", rf"\g<1>{number}", block)


def service_from_guide(title, number):
    [service] = yaml.safe_load(from_guide(title, "yaml", number)).values()
    return service


def etcd(number):
    service = service_from_guide("etcd", number)
    service["environment"] |= {
        "ETCD_NAME": f"etcd{number}",
        "ETCD_DATA_DIR": "/data",
        "ETCD_INITIAL_CLUSTER": ",".join(f"etcd{peer}=https://etcd{peer}:2380" for peer in NUMBERS),
        "ETCD_LISTEN_CLIENT_URLS": "http://0.0.0.0:2379",
        "ETCD_LISTEN_PEER_URLS": "https://0.0.0.0:2380",
        "ETCD_PEER_CLIENT_CERT_AUTH": "true",
        "ETCD_PEER_TRUSTED_CA_FILE": "/certificates/ca.crt",
        "ETCD_PEER_CERT_FILE": f"/certificates/etcd{number}.crt",
        "ETCD_PEER_KEY_FILE": f"/certificates/etcd{number}.key",
    }
    return {**service, "image": ETCD, "volumes": ["etcd:/data", "/share/certificates:/certificates:ro"]}


def redis(number):
    command = service_from_guide("Redis Sentinel", number)["command"]
    command += " --protected-mode no"  # as in Docker's own image
    if number > 1:
        command += " --replicaof redis1 6379"
    return {"image": REDIS, "command": command}


def sentinel(number):
    settings = from_guide("Redis Sentinel", "text", number) + "sentinel monitor main redis1 6379 2\n"
    start = 'echo "$$SETTINGS" >/tmp/sentinel.conf; exec redis-server /tmp/sentinel.conf --sentinel'
    return {"image": REDIS, "environment": {"SETTINGS": settings}, "command": ["sh", "-c", start]}


def patroni(number):
    service = service_from_guide("Patroni", number)
    service["environment"] |= {"PATRONI_NAME": f"pg{number}"}
    return {**service, "image": PATRONI, "configs": [{"source": "patroni", "target": "/etc/patroni.yml"}]}


def patroni_file():
    on_one_host = [f"host {database} all samenet scram-sha-256" for database in ("all", "replication")]
    settings = {
        "scope": "main",
        "etcd3": {"hosts": [f"etcd{number}:2379" for number in NUMBERS]},
        "restapi": {"listen": "0.0.0.0:8008"},
        "bootstrap": {"dcs": {}},
        "postgresql": {
            "listen": "0.0.0.0:5432",
            "data_dir": "/data",
            "pgpass": "/tmp/pgpass",
            "parameters": {"unix_socket_directories": ""},
            "pg_hba": [*on_one_host, *from_guide("Patroni", "text", 1).splitlines()],
            "authentication": {
                "superuser": {"username": "postgres", "password": PASSWORD},
                "replication": {"username": "replicator", "password": PASSWORD},
            },
        },
    }
    return {"content": json.dumps(settings)}


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Three nodes, by their numbers."""
    layers = {f"n{number}": [DOCKER_28] for number in NUMBERS}
    with packaged_hosts(tmp_path_factory.mktemp("clustered"), layers) as (n1, n2, n3):
        for host in (n1, n2, n3):
            import_images(host, [ETCD, REDIS, PATRONI, APP])
        join_node, _ = set_up_container_network(n1)
        run_setup(n2, join_node)
        run_setup(n3, join_node)
        eventually(lambda: n1.output("discovery status"), TIMEOUT_S, "a healthy cluster")
        yield {1: n1, 2: n2, 3: n3}


@pytest.fixture(scope="module")
def shop(hosts):
    """The project, in which only etcd and a client have been started."""
    services = {"client": {"image": APP, "environment": {"PGPASSWORD": PASSWORD, "PGUSER": "postgres"}}}
    for number in NUMBERS:
        services[f"etcd{number}"] = etcd(number)
        services[f"redis{number}"] = redis(number)
        services[f"sentinel{number}"] = sentinel(number)
        services[f"pg{number}"] = patroni(number)
    hosts[1].output(MAKE_CERTIFICATES)
    with project("shop", services, volumes={"etcd": {}}, configs={"patroni": patroni_file()}) as shop:
        shop.up(hosts[1], "client")
        for number, host in hosts.items():
            hosts[1].output(from_guide("etcd", "sh", number))
            shop.up(host, f"etcd{number}")
        yield shop


def wait_for_etcd(hosts, shop):
    for number, host in hosts.items():
        health = "docker inspect --format '{{.State.Health.Status}}' " + shop.container(host, f"etcd{number}").id
        eventually(lambda: host.output(health) == "healthy\n", TIMEOUT_S, f"a healthy etcd{number}")  # noqa: B023


def test_etcd_with_peer_certificates_becomes_healthy_and_takes_a_recreated_member_back(hosts, shop):
    wait_for_etcd(hosts, shop)
    shop.container(hosts[1], "etcd1").output("etcdctl put greeting hello")

    shop.compose(hosts[3], "up --detach --no-deps --force-recreate etcd3")

    wait_for_etcd(hosts, shop)
    assert shop.container(hosts[3], "etcd3").output("etcdctl get greeting --print-value-only") == "hello"


def test_explain_shows_the_address_that_etcd_checks(hosts, shop):
    [address] = cluster_addresses(hosts[1], "etcd1", "shop")
    command = "discovery explain etcd2.shop:2380 --from etcd1.shop"

    eventually(lambda: re.search(rf"{re.escape(address)}\b", hosts[1].shell(command).stdout), TIMEOUT_S, address)


def test_sentinel_fails_over_with_one_sentinel_down(hosts, shop):
    client = shop.container(hosts[1], "client")

    def usable(number, kind):
        """Return the names of the replicas or sentinels to which a sentinel is connected."""
        members = json.loads(client.output(f"redis-cli -h sentinel{number} -p 26379 --json sentinel {kind} main"))
        return {member["ip"] for member in members if member["flags"] in ("slave", "sentinel")}

    def primary():
        return client.output("redis-cli -h sentinel2 -p 26379 sentinel get-master-addr-by-name main").split()[0]

    def wait_for_greeting(name, greeting):
        command = f"redis-cli -h {name} get greeting"
        eventually(lambda: client.output(command) == greeting, TIMEOUT_S, f"{greeting} on {name}")

    for number, host in hosts.items():
        shop.up(host, f"redis{number}")
    eventually(lambda: client.output("redis-cli -h redis1 set greeting hello"), TIMEOUT_S, "the primary")
    for name in ("redis2", "redis3"):
        wait_for_greeting(name, "hello")
    for number, host in hosts.items():
        shop.up(host, f"sentinel{number}")
    for number in NUMBERS:
        others = {f"sentinel{other}" for other in NUMBERS if other != number}
        eventually(lambda: usable(number, "sentinels") == others, TIMEOUT_S, str(others))  # noqa: B023
        eventually(lambda: usable(number, "replicas") == {"redis2", "redis3"}, TIMEOUT_S, "the replicas")  # noqa: B023
    assert primary() == "redis1"

    # The two sentinels that remain know the primary by different addresses, because one shares its host.
    shop.compose(hosts[3], "kill sentinel3")
    shop.compose(hosts[1], "kill redis1")

    eventually(lambda: primary() != "redis1", TIMEOUT_S, "the failover")
    assert client.output(f"redis-cli -h {primary()} getset greeting welcome") == "hello"
    for name in ("redis2", "redis3"):
        wait_for_greeting(name, "welcome")

    shop.compose(hosts[1], "start redis1")
    wait_for_greeting("redis1", "welcome")


def test_patroni_replicates_through_a_switchover_and_a_failover(hosts, shop):
    client = shop.container(hosts[1], "client")

    def on_primary(command):
        """Run a command on whichever member is the primary, as an application does."""
        connection = "host=pg1,pg2,pg3 target_session_attrs=read-write connect_timeout=5"
        return client.output(f"psql '{connection}' --quiet --no-align --tuples-only --command \"{command}\"")

    def wait_for_replication(table, members):
        """Wait until these members have one primary and get its writes, and return the primary."""
        streaming = "select application_name from pg_stat_replication where state = 'streaming'"
        eventually(lambda: len(on_primary(streaming).split()) == len(members) - 1, TIMEOUT_S, "the replicas")
        on_primary(f"create table {table} ()")
        for member in members:
            eventually(lambda: client.output(f"psql -h {member} -c 'table {table}'"), TIMEOUT_S, member)  # noqa: B023
        return on_primary(r"\echo :HOST")

    wait_for_etcd(hosts, shop)
    shop.up(hosts[1], "pg1")
    assert wait_for_replication("founded", ["pg1"]) == "pg1"
    shop.up(hosts[2], "pg2")
    shop.up(hosts[3], "pg3")
    assert wait_for_replication("joined", ["pg1", "pg2", "pg3"]) == "pg1"

    switchover = "patronictl -c /etc/patroni.yml switchover --candidate pg2 --force"
    assert "Successfully" in shop.container(hosts[3], "pg3").output(switchover)
    assert wait_for_replication("switched", ["pg1", "pg2", "pg3"]) == "pg2"

    shop.compose(hosts[2], "kill pg2")
    assert wait_for_replication("failed_over", ["pg1", "pg3"]) in ("pg1", "pg3")
    on_primary("table switched")
