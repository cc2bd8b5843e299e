"""The services of containers without a service label: Compose, Swarm, Registrator, and the reasons for skipping."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.model import Check, is_name
from discovery.base.reserved_keys import catalog_names
from discovery.containers.model import address, compose
from discovery.containers.model.container import parse_inspection
from discovery.containers.model.desired import DesiredState, Options, desired_state
from discovery.containers.model.selection import Sources, is_candidate, select_services
from harness.containers.samples import ID, inspection

OFF, COMPOSE, REGISTRATOR = Sources(), Sources(compose=True), Sources(registrator=True)
INTERNAL = Sources(registrator=True, registrator_internal=True)
STRICT = Sources(registrator=True, registrator_strict=True)
STRICT_INTERNAL = Sources(registrator=True, registrator_internal=True, registrator_strict=True)
BUILT = {"com.docker.compose.project": "shop", "com.docker.compose.service": "web"}
MEMBER = {**BUILT, "com.docker.compose.container-number": "1", "com.docker.compose.oneoff": "False"}
TASK = {"com.docker.stack.namespace": "shop", "com.docker.swarm.service.name": "shop_web"}
WEB = {"discovery.service": "web"}
HOST, OWN = "10.9.9.9", "172.17.0.2"


def state(
    sources: Sources,
    labels: dict[str, str] | None = None,
    ports: str = "",
    env: str = "",
    networks: dict[str, str] | None = None,
    mode: str = "default",
    health: str = "",
    host: str = HOST,
    **config: Any,
) -> DesiredState:
    """Return the desired state of a container. ``ports`` has words of the form ``[[IP:]HOST_PORT:]PORT/PROTOCOL``."""
    bindings: dict[str, list[dict[str, str]]] = {}
    for word in ports.split():
        ip, host_port, port = ["", "", *word.rsplit(":", 2)][-3:]
        bindings.setdefault(port, []).extend([{"HostIp": ip, "HostPort": host_port}] if host_port else [])
    attached = {name: {"IPAddress": ip} for name, ip in (networks or {"bridge": OWN}).items()}
    config = {"Labels": labels, "Env": env.split(), "Image": "hub:5000/progrium/redis:7", **config}
    payload = inspection(
        Config={**config, "ExposedPorts": {port: {} for port in bindings}},
        HostConfig={"NetworkMode": mode},
        NetworkSettings={"Networks": attached, "Ports": bindings},
    )
    payload["State"] = {**payload["State"], "Health": {"Status": health}}
    container = parse_inspection("/run/d.sock", payload, variables=sources.registrator)
    return desired_state(container, Options("h1", address.Options(host), sources=sources))


def services(desired: DesiredState) -> list[str]:
    """Return each claim as ``SERVICE.NAMESPACE ADDRESS PORT…``."""
    assert desired.errors == ()
    lines = []
    for claim in desired.claims:
        body: Any = claim.body
        ports = [f"{port['port']}/{port['protocol']}" for port in body["ports"]]
        lines.append(" ".join([f"{claim.key[1]}.{claim.key[0]}", *body["addresses"], *ports]))
    return lines


def meta(desired: DesiredState, index: int = 0) -> dict[str, str]:
    body: Any = desired.claims[index].body
    return {key: value for key, value in body["meta"].items() if not key.startswith("container.")}


@pytest.mark.parametrize(
    ("sources", "labels", "reason"),
    [
        (OFF, {**MEMBER, **WEB, "com.docker.compose.oneoff": "True"}, "one-off"),
        (COMPOSE, {**MEMBER, "com.docker.compose.oneoff": "True", "discovery.enable": "true"}, "one-off"),
        (INTERNAL, {**MEMBER, "com.docker.compose.oneoff": "True"}, "one-off"),
        (COMPOSE, {**MEMBER, "discovery.enable": "false"}, "discovery.enable"),
        (OFF, {**WEB, "discovery.enable": "No"}, "discovery.enable"),
        (OFF, MEMBER, "the compose option is off"),
        (OFF, TASK, "only container labels count"),
        (COMPOSE, BUILT, "no discovery.service label"),
        (OFF, {"SERVICE_NAME": "db"}, "no discovery.service label"),
        (REGISTRATOR, {"SERVICE_NAME": "db"}, "no published ports"),
        (INTERNAL, {"SERVICE_IGNORE": "yes"}, "SERVICE_IGNORE is set"),
    ],
)
def test_skipped_container_has_a_reason(sources: Sources, labels: dict[str, str], reason: str) -> None:
    desired = state(sources, labels, "80/tcp")
    assert services(desired) == []
    assert reason in desired.skipped


def test_unlabeled_container_without_network_is_skipped_and_not_refused() -> None:
    assert state(COMPOSE, MEMBER, networks={"none": ""}, mode="none") == DesiredState(skipped="it has no network")


def test_only_enabled_sources_make_a_container_a_candidate() -> None:
    assert [is_candidate(MEMBER, sources) for sources in (OFF, COMPOSE, REGISTRATOR)] == [False, True, True]
    assert [is_candidate({}, sources) for sources in (OFF, COMPOSE, REGISTRATOR)] == [False, False, True]


@pytest.mark.parametrize(
    ("labels", "expected"),
    [
        (MEMBER, f"web.shop {OWN} 53/udp 80/tcp"),
        (TASK, f"web.shop {OWN} 53/udp 80/tcp"),
        ({**MEMBER, "discovery.namespace": "prod", "discovery.port.http": "81"}, f"web.prod {OWN} 81/tcp"),
        ({**MEMBER, "discovery.address": "published"}, f"web.shop {HOST} 8000/tcp"),
        ({**MEMBER, "discovery.service": "front"}, f"front.default {OWN}"),
        ({**MEMBER, "com.docker.compose.project": "system"}, f"web.system-project {OWN} 53/udp 80/tcp"),
        (
            {**MEMBER, "com.docker.compose.project": "_My.Shop-", "com.docker.compose.service": "api.V1"},
            f"api-v1.my-shop {OWN} 53/udp 80/tcp",
        ),
    ],
)
def test_compose_service_is_registered_and_labels_win(labels: dict[str, str], expected: str) -> None:
    assert services(state(COMPOSE, labels, "8000:80/tcp 53/udp")) == [expected]


@pytest.mark.parametrize("label", ["discovery.enable", "discovery.weight", "discovery.wieght"])
@pytest.mark.parametrize("sources", [COMPOSE, INTERNAL])
def test_invalid_label_prevents_derived_registration(sources: Sources, label: str) -> None:
    desired = state(sources, {**MEMBER, label: "maybe"}, "80/tcp 81/tcp")
    assert (desired.claims, [error.field for error in desired.errors]) == ((), [label])


def test_port_ranges_are_expanded_within_the_limit() -> None:
    assert services(state(COMPOSE, MEMBER, "80-81 x/tcp 0/tcp 5/ip")) == [f"web.shop {OWN} 80/tcp 81/tcp"]
    many = state(COMPOSE, MEMBER, "1-65535/udp")
    assert services(many) == [f"web.shop {OWN}"]
    assert "more than 64 ports" in many.warnings[0]
    assert "more than 64 ports" in state(INTERNAL, {}, "1-65535/udp").errors[0].rule


@given(st.text(max_size=80) | st.text("aZ_-.", min_size=60, max_size=70))
def test_any_text_becomes_a_valid_name(text: str) -> None:
    name = compose.dns_name(text)
    assert is_name(name)
    assert name == text or not is_name(text)


def test_long_names_stay_distinct() -> None:
    assert compose.dns_name("a" * 70 + "1") != compose.dns_name("a" * 70 + "2")


@pytest.mark.parametrize(
    ("config", "skipped"),
    [
        ({"Entrypoint": ["discovery"], "Cmd": ["serve"]}, True),
        ({"Cmd": ["sh", "-c", "exec /opt/discovery/bin/discovery agent --compose"]}, True),
        ({"Cmd": ["sh", "-c", "exec /opt/discovery/bin/discovery track --compose"]}, True),
        ({"Entrypoint": "discovery", "Cmd": ["edge"]}, True),
        ({"Cmd": ["my-discovery", "serve"]}, False),
        ({"Cmd": ["discovery", "run", "--", "app"]}, False),
    ],
)
def test_discovery_container_is_skipped_unless_enabled(config: dict[str, Any], skipped: bool) -> None:
    assert ("runs discovery itself" in state(COMPOSE, MEMBER, **config).skipped) == skipped
    assert state(COMPOSE, {**MEMBER, "discovery.enable": "true"}, **config).claims


@pytest.mark.parametrize(
    ("labels", "ports", "expected"),
    [
        ({}, "80/tcp", f"{OWN} 80/tcp"),
        ({}, "80/tcp 81/tcp", OWN),
        ({"discovery.port": "90"}, "80/tcp", f"{OWN} 90/tcp"),
        ({"discovery.address": "published"}, "8000:80/tcp 81/tcp", f"{HOST} 8000/tcp"),
        ({"discovery.address": "published"}, "8000:80/tcp 8001:81/tcp", HOST),
        ({"discovery.address": "host"}, "80/tcp", HOST),
        ({"discovery.address": "10.0.0.7"}, "80/tcp", "10.0.0.7"),
    ],
)
def test_single_exposed_port_is_the_default(labels: dict[str, str], ports: str, expected: str) -> None:
    assert services(state(OFF, {**WEB, **labels}, ports)) == [f"web.default {expected}"]


def test_several_exposed_ports_cause_a_warning() -> None:
    assert "discovery.port" in state(OFF, WEB, "80/tcp 81/tcp").warnings[0]


def test_port_published_on_loopback_is_avoided_or_causes_a_warning() -> None:
    labels = {**WEB, "discovery.address": "published", "discovery.port": "80"}
    both = state(OFF, labels, "127.0.0.1:8000:80/tcp 10.0.0.9:8001:80/tcp")
    assert (services(both), both.warnings) == (["web.default 10.0.0.9 8001/tcp"], ())
    assert "published on 127.0.0.1" in state(OFF, labels, "127.0.0.1:8000:80/tcp").warnings[0]


def test_swarm_ingress_network_is_used_only_if_named() -> None:
    networks = {"ingress": "10.0.0.5", "shop_net": "10.0.1.5"}
    assert services(state(OFF, {**TASK, **WEB}, networks=networks)) == ["web.default 10.0.1.5"]
    for name, expected in (("ingress", "10.0.0.5"), ("net", "10.0.1.5")):
        labels = {**TASK, **WEB, "discovery.network": name}
        assert services(state(OFF, labels, networks=networks)) == [f"web.default {expected}"]
    assert "only on Swarm's ingress" in state(OFF, {**TASK, **WEB}, networks={"ingress": "10.0.0.5"}).errors[0].rule
    assert services(state(OFF, WEB, networks=networks)) == ["web.default 10.0.0.5"], "an ordinary network of that name"


@pytest.mark.parametrize(
    ("ports", "env", "expected"),
    [
        ("10000:6379/tcp 1/tcp", "", ["redis.default 10000"]),
        ("10000:6379/tcp", "SERVICE_NAME=DB", ["db.default 10000"]),
        ("4443:443/tcp 8000:80/tcp", "", ["redis-80.default 8000", "redis-443.default 4443"]),
        ("4443:443/tcp 8000:80/tcp", "SERVICE_80_NAME=a SERVICE_NAME=b", ["a.default 8000", "b-443.default 4443"]),
        ("4443:443/tcp 8000:80/tcp", "SERVICE_443_IGNORE=true", ["redis-80.default 8000"]),
        ("4443:443/tcp 8000:80/tcp", "SERVICE_IGNORE=1 SERVICE_80_IGNORE=", ["redis-80.default 8000"]),
        ("4443:443/tcp 8000:80/tcp", "SERVICE_80_NAME=a SERVICE_443_NAME=a", ["a.default 8000", "a.default 4443"]),
    ],
)  # fmt: skip
def test_registrator_registers_each_published_port(ports: str, env: str, expected: list[str]) -> None:
    assert services(state(REGISTRATOR, {}, ports, env)) == [
        f"{line.replace(' ', f' {HOST} ')}/tcp" for line in expected
    ]


def test_registrator_uses_exposed_ports_if_internal_or_on_the_host_network() -> None:
    assert services(state(INTERNAL, {}, "8000:80/tcp")) == [f"redis.default {OWN} 80/tcp"]
    assert services(state(REGISTRATOR, {}, "80/tcp", mode="host")) == [f"redis.default {HOST} 80/tcp"]


def test_registrator_ids_tags_and_metadata() -> None:
    env = r"SERVICE_443_ID=https.12345 SERVICE_443_SNI=enabled SERVICE_TAGS=www,,a\,b SERVICE_REGION=us1"
    desired = state(INTERNAL, {"SERVICE_REGION": "us2"}, "53/tcp 53/udp 443/tcp", env)
    assert [claim.key[2] for claim in desired.claims] == [f"{ID[:12]}:53", f"{ID[:12]}:53:udp", "https.12345"]
    assert [claim.body["tags"] for claim in desired.claims[:2]] == [["www", "a,b"], ["www", "a,b", "udp"]]
    assert (meta(desired, 0), meta(desired, 2)) == ({"region": "us2"}, {"region": "us2", "sni": "enabled"})


def test_ports_with_the_same_name_and_id_become_one_instance() -> None:
    desired = state(INTERNAL, {}, "53/tcp 53/udp", "SERVICE_53_NAME=dns SERVICE_ID=one")
    assert services(desired) == [f"dns.default {OWN} 53/tcp 53/udp"]


def test_labels_override_registrator_variables() -> None:
    labels = {"discovery.namespace": "prod", "discovery.meta.a": "label", "discovery.port.http": "80"}
    desired = state(INTERNAL, labels, "80/tcp", "SERVICE_A=variable")
    assert (services(desired), meta(desired)) == ([f"redis.prod {OWN} 80/tcp"], {"a": "label"})
    assert desired.claims[0].body["ports"] == [{"name": "http", "port": 80, "protocol": "tcp"}]
    assert services(state(INTERNAL, WEB, "80/tcp", "SERVICE_NAME=db")) == [f"web.default {OWN} 80/tcp"]


def test_compose_and_registrator_are_independent() -> None:
    both = Sources(compose=True, registrator=True)
    assert services(state(both, MEMBER, "8000:80/tcp")) == [f"web.shop {OWN} 80/tcp", f"redis.default {HOST} 8000/tcp"]
    ignored = state(both, MEMBER, "8000:80/tcp", "SERVICE_IGNORE=1")
    assert (services(ignored), ignored.skipped) == ([f"web.shop {OWN} 80/tcp"], "")


@pytest.mark.parametrize(
    "variable",
    [
        "SERVICE_ROLE_KEY=hunter2",
        "SERVICE_80_PASSWORD=hunter2",
        "SERVICE_URL=postgres://user:hunter2@db/shop",
        "SERVICE_URL=redis://:hunter2@db",
        "SERVICE_URL=https://db/?api_key=hunter2",
        'SERVICE_CONFIG={"password":"hunter2"}',
        "SERVICE_CHECK_SCRIPT=/hunter2",
        "SERVICE_CHECK_HTPP=/hunter2",
        "SERVICE_CONTAINER.ID=hunter2",
        f"SERVICE_BLOB={'hunter2' * 200}",
    ],
    ids=lambda variable: variable[:40],
)
def test_unusable_variable_is_ignored_with_a_warning_that_omits_its_value(variable: str) -> None:
    desired = state(INTERNAL, {}, "80/tcp", f"{variable} OTHER=hunter2")
    [warning] = desired.warnings
    assert (len(desired.claims), meta(desired)) == (1, {})
    assert warning.startswith(f"ignoring {variable.partition('=')[0]}: ")
    assert "hunter2" not in repr(desired)


@pytest.mark.parametrize(
    "variable", ["SERVICE_NAME", "SERVICE_80_NAME", "SERVICE_CHECK_INTERVAL", "SERVICE_CHECK_HTTP_METHOD"]
)
def test_invalid_variable_is_named_without_its_value(variable: str) -> None:
    desired = state(INTERNAL, {}, "80/tcp", f"SERVICE_CHECK_HTTP=/ {variable}={'hunter2/' * 200}")
    assert (desired.claims, [error.field for error in desired.errors]) == ((), [variable])
    assert "hunter2" not in repr(desired)


def test_registrator_accepts_the_names_ids_and_tags_that_consul_accepts() -> None:
    rule = "traefik.http.routers.shop.rule=" + "||".join(f"Host(`shop{n}.example.com`)" for n in range(12))
    desired = state(INTERNAL, {}, "80/tcp", f"SERVICE_NAME=Shop.API SERVICE_ID=shop/one SERVICE_TAGS={rule}{',t' * 99}")
    [claim] = desired.claims
    assert claim.key[1:] == (catalog_names.label("shop.api"), catalog_names.plain_id("shop/one"))
    assert claim.body["tags"] == [rule, *"t" * 99]
    assert claim.body["meta"]["container.service"] == "Shop.API"


@pytest.mark.parametrize("image", [f"sha256:{'ab' * 32}", "ab" * 32, "3f2a1b9c8d7e", ""])
def test_container_that_was_started_by_image_id_is_named_after_itself(image: str) -> None:
    assert services(state(INTERNAL, {}, "80/tcp", Image=image)) == [f"web-1.default {OWN} 80/tcp"]
    assert services(state(INTERNAL, MEMBER, "80/tcp", Image=image)) == [f"web.default {OWN} 80/tcp"]


@pytest.mark.parametrize(
    ("env", "fields"),
    [
        ("HTTP=/health?full=1", {"type": "http", "path": "/health?full=1"}),
        ("HTTP=état HTTP_METHOD=head", {"type": "http", "path": "/%C3%A9tat", "method": "HEAD"}),
        ("HTTPS=/ TLS_SKIP_VERIFY=true", {"type": "https", "path": "/", "tls_skip_verify": True}),
        ("TCP=true INTERVAL=15s TIMEOUT=3s", {"type": "tcp", "interval_ms": 15_000, "timeout_ms": 3_000}),
        ("TCP=1 INTERVAL=1ms INITIAL_STATUS=passing DEREGISTER_AFTER=1m", {"type": "tcp", "interval_ms": 1_000}),
        ("GRPC=true GRPC_USE_TLS=true", {"type": "grpc", "tls": True}),
    ],
)
def test_registrator_check_probes_the_published_port(env: str, fields: dict[str, Any]) -> None:
    desired = state(REGISTRATOR, {}, "8000:80/tcp 81:81/tcp", " ".join(f"SERVICE_80_CHECK_{v}" for v in env.split()))
    statuses = (429,) if "HTTP" in env else ()
    check = Check(
        failures=1, **{"port": 8000, "target": HOST, "timeout_ms": 10_000, "warning_statuses": statuses, **fields}
    )
    assert ([claim.checks for claim in desired.claims], desired.warnings, meta(desired)) == ([(check,), ()], (), {})


def targets(desired: DesiredState) -> list[str]:
    return [f"{check.target}:{check.port}" for claim in desired.claims for check in claim.checks]


@pytest.mark.parametrize(
    ("label", "ports", "options", "target"),
    [
        ("host", "80:80/tcp", {}, f"{HOST}:80"),
        ("host", "80/tcp", {"mode": "host"}, f"{HOST}:80"),
        ("host", "8500/tcp", {}, f"{OWN}:8500"),  # that port of the host belongs to another program
        (HOST, "8000:8500/tcp", {}, f"{HOST}:8000"),
        ("10.0.0.7", "80/tcp", {}, f"{OWN}:80"),
        ("10.0.0.7", "8000:80/tcp", {"host": ""}, f"{OWN}:80"),
        ("127.0.0.1", "10.1.1.1:8000:80/tcp", {}, "10.1.1.1:8000"),
        ("10.0.0.7,10.2.0.2", "8000:80/tcp", {"networks": {"bridge": OWN, "lan": "10.2.0.2"}}, "10.2.0.2:80"),
    ],
)
def test_labels_cannot_direct_a_check_away_from_the_container(
    label: str, ports: str, options: dict[str, Any], target: str
) -> None:
    desired = state(STRICT_INTERNAL, {"discovery.address": label}, ports, "SERVICE_CHECK_TCP=true", **options)
    assert (targets(desired), desired.warnings) == ([target], ())
    assert desired.claims[0].body["addresses"] == label.replace("host", HOST).split(",")


def test_service_is_refused_if_its_check_has_no_way_to_the_container() -> None:
    labels = {"discovery.address": "10.0.0.7"}
    desired = state(STRICT, labels, "80/tcp", "SERVICE_CHECK_TCP=true", mode="host", host="")
    assert desired.claims == ()
    assert "--host-address" in desired.errors[0].rule


@pytest.mark.parametrize("other", ["", "SERVICE_CHECK_TCP=true"])  # Registrator prefers the former to TCP
@pytest.mark.parametrize("variable", ["SERVICE_CHECK_SCRIPT", "SERVICE_80_CHECK_CMD", "SERVICE_CHECK_TTL"])
def test_service_is_refused_if_its_check_cannot_be_run(variable: str, other: str) -> None:
    desired = state(STRICT, {}, "8000:80/tcp", f"{variable}=hunter2 {other}")
    assert (desired.claims, [error.field for error in desired.errors]) == ((), [variable])
    assert "HEALTHCHECK" in desired.errors[0].rule
    assert "hunter2" not in repr(desired)


@pytest.mark.parametrize(
    ("labels", "env", "health", "statuses"),
    [
        ({}, "SCRIPT=x", "healthy", ["ready"]),
        ({}, "SCRIPT=x", "starting", ["not_ready"]),
        ({}, "SCRIPT=x", "none", []),
        ({"discovery.health": "ignore"}, "SCRIPT=x", "healthy", []),
        ({"SERVICE_CHECK_SCRIPT": ""}, "SCRIPT=x", "", ["ready"]),
        ({}, "SCRIPT=", "", ["ready"]),
        ({}, "SCRIPT=x HTTP=/", "", ["ready"]),
        ({}, "HTPP=/", "", []),
        ({}, "NOTES=x TCP=true", "", ["ready"]),
        ({}, "INTERVAL=5s", "", ["ready"]),
    ],
)
def test_remedies_for_a_check_that_cannot_be_run(
    labels: dict[str, str], env: str, health: str, statuses: list[str]
) -> None:
    desired = state(STRICT, labels, "8000:80/tcp", " ".join(f"SERVICE_CHECK_{v}" for v in env.split()), health=health)
    assert ([claim.status for claim in desired.claims], bool(desired.errors)) == (statuses, not statuses)


def test_service_whose_check_cannot_be_run_stays_until_the_operator_opts_in() -> None:
    desired = state(REGISTRATOR, {}, "80:80/tcp", "SERVICE_CHECK_TTL=30s")
    assert [(claim.status, claim.checks) for claim in desired.claims] == [("ready", ())]
    [warning] = desired.warnings
    assert "SERVICE_CHECK_TTL" in warning
    assert "--registrator-strict" in warning


@pytest.mark.parametrize("address", ["host", "10.0.0.7"])
def test_check_runs_by_default_with_an_address_label(address: str) -> None:
    container = ({"discovery.address": address}, "80:80/tcp", "SERVICE_CHECK_TCP=true")
    desired = state(REGISTRATOR, *container)
    assert [len(claim.checks) for claim in desired.claims] == [1]
    assert desired == state(STRICT, *container)


def test_check_for_the_host_port_is_not_silently_dropped() -> None:
    env = "SERVICE_8000_CHECK_HTTP=/health SERVICE_8000_CHECK_INTERVAL=1s"
    strict = state(STRICT, {}, "8000:80/tcp", env)
    assert (strict.claims, [error.field for error in strict.errors]) == ((), ["SERVICE_8000_CHECK_HTTP"])
    assert "SERVICE_80_CHECK_HTTP" in strict.errors[0].rule
    lenient = state(REGISTRATOR, {}, "8000:80/tcp", env)
    assert services(lenient) == [f"redis.default {HOST} 8000/tcp"]
    assert "SERVICE_80_CHECK_HTTP" in " ".join(lenient.warnings)


@pytest.mark.parametrize(
    ("ports", "env", "warned"),
    [
        ("8000:80/tcp", "SERVICE_8000_NAME=web", True),
        ("8000:80/tcp", "SERVICE_8000_IGNORE=1", True),
        ("8000:80/tcp", "SERVICE_8000_CHECK_HTTP=/ SERVICE_CHECK_TCP=1", True),
        ("8000:80/tcp", "SERVICE_8000_CHECK_HTTP=", False),
        ("8000:80/tcp", "SERVICE_443_CHECK_TCP=1", False),  # an image may describe ports that are not in use
        ("8000:80/tcp 8000/tcp", "SERVICE_8000_CHECK_TCP=1", False),
    ],
)
def test_setting_for_the_host_port_gets_a_warning(ports: str, env: str, warned: bool) -> None:
    desired = state(STRICT, {}, ports, env)
    assert services(desired) == [f"redis.default {HOST} 8000/tcp"]
    assert ["SERVICE_80_" in warning for warning in desired.warnings] == [True] * warned


@pytest.mark.parametrize(
    ("sources", "label", "ports", "warned"),
    [
        (STRICT, "host", "8000:80/tcp", True),
        (REGISTRATOR, "10.0.0.7", "8000:80/tcp", True),
        (STRICT, "host", "80:80/tcp", False),
        (STRICT, OWN, "8000:80/tcp", False),
        (STRICT_INTERNAL, "host", "8000:80/tcp", False),
    ],
)
def test_address_label_that_hides_the_published_port_gets_a_warning(
    sources: Sources, label: str, ports: str, warned: bool
) -> None:
    desired = state(sources, {"discovery.address": label}, ports)
    assert services(desired) == [f"redis.default {label.replace('host', HOST)} 80/tcp"]
    assert ["published port 8000" in warning for warning in desired.warnings] == [True] * warned


def test_ports_that_share_an_instance_keep_all_their_checks() -> None:
    env = "SERVICE_ID=a SERVICE_81_CHECK_TCP=1 SERVICE_82_CHECK_HTTP=/ " + " ".join(
        f"SERVICE_{port}_NAME=web" for port in (80, 81, 82)
    )
    desired = state(REGISTRATOR, {}, "8000:80/tcp 8001:81/tcp 8002:82/tcp", env)
    assert (len(desired.claims), targets(desired)) == (1, [f"{HOST}:8001", f"{HOST}:8002"])


@pytest.mark.parametrize("label", ["eth1", "eth1:1", "interface:eth1", "10.0.0.0/8"])
def test_address_label_that_names_an_interface_or_network_gives_the_remedy(label: str) -> None:
    [error] = state(OFF, {**WEB, "discovery.address": label}).errors
    assert (error.field, error.value) == ("discovery.address", label)
    assert "--host-address" in error.rule


def test_port_is_registered_only_for_an_address_family_that_it_is_published_on() -> None:
    assert services(state(REGISTRATOR, {}, ":::8001:80/tcp 0.0.0.0:8000:80/tcp")) == [f"redis.default {HOST} 8000/tcp"]
    desired = state(REGISTRATOR, {}, ":::8001:80/tcp")
    assert desired.claims == ()
    assert "only on IPv6" in desired.errors[0].rule


def test_environment_is_discarded_unless_requested() -> None:
    assert "hunter2" not in repr(parse_inspection("e", inspection(Config={"Env": ["SERVICE_NAME=hunter2"]})))


NAMES = st.sampled_from(
    [f"SERVICE_{port}{key}" for port in ("", "80_", "0_") for key in ("NAME", "ID", "TAGS", "IGNORE", "X")]
    + [f"discovery.{key}" for key in ("id", "port", "port.a", "address", "enable", "service", "2.tags", "namespace")]
)


@given(st.dictionaries(NAMES, st.text("ab,_-.80 \\K\u212a", max_size=4), max_size=4), st.text(max_size=8))
def test_any_settings_yield_distinct_valid_claims_or_a_reason(labels: dict[str, str], image: str) -> None:
    desired = state(Sources(True, True, True), {**MEMBER, **labels}, "80/tcp 80/udp", Image=image)
    keys = [claim.key for claim in desired.claims]
    assert len(set(keys)) == len(keys)
    assert all(is_name(namespace) and is_name(service) for namespace, service, _ in keys)
    assert keys or desired.errors or desired.skipped


@pytest.mark.parametrize(("sources", "labels"), [(OFF, WEB), (COMPOSE, MEMBER), (INTERNAL, {})])
@pytest.mark.parametrize("port_labels", [{}, {"discovery.port": "80"}, {"discovery.port.http": "80"}])
def test_only_port_labels_count_as_labeled_ports(sources, labels, port_labels):
    payload = inspection(Config={"Labels": labels | port_labels, "ExposedPorts": {"80/tcp": {}}}, NetworkSettings={})
    [spec] = select_services(parse_inspection("/run/d.sock", payload), sources, "default").specs
    assert [port.port for port in spec.ports] == [80]
    assert spec.has_labeled_ports == bool(port_labels)
