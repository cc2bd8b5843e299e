"""Service files in TOML, and the line numbers in the errors of all formats."""

import json

import pytest

from discovery.host.agent.files import loader

TOML = """
[[services]]
name = "web"
ports = { http = 8080, Admin = 9090 }
tags = "v2"
weight = 5

[[services.checks]]
type = "HTTP"
path = "/health"
interval = "1m30s"
headers = { X-Key = "1" }

[[services.checks]]
type = "tcp"
port = "admin"
timeout = 2

[[services]]
name = "db"
address = "fd00::7"
port = 5432
checks = [{ type = "grpc", service = "db" }]

[[checks]]
name = "disk"
args = ["true"]
"""


def load(folder, text, name="a.toml"):
    (folder / name).write_bytes(text.encode())
    return loader.load(folder, "dc1")


def test_services_and_checks_become_consul_definitions(tmp_path):
    directory = load(tmp_path, TOML)
    assert directory.errors == ()
    web, db, disk = (definition.body for definition in directory.definitions)
    assert (web["tags"], web["weights"]) == (["v2"], {"passing": 5, "warning": 5})
    assert [(port["name"], port["port"], port["default"]) for port in web["ports"]] == [
        ("http", 8080, True),
        ("admin", 9090, False),
    ]
    assert web["checks"] == [
        {"http": "http://localhost:8080/health", "interval": "90000ms", "header": {"X-Key": "1"}},
        {"tcp": "localhost:9090", "interval": "10s", "timeout": "2000ms"},
    ]
    assert (db["port"], db["checks"][0]["grpc"]) == (5432, "[fd00::7]:5432/db")
    assert (disk["name"], list(directory.scripts)) == ("disk", ["disk"])


def test_crlf_byte_order_mark_and_stray_whitespace_change_nothing(tmp_path):
    untidy = "\ufeff" + "".join(f" \t{line}  \r\n" for line in TOML.splitlines())
    assert load(tmp_path, untidy) == load(tmp_path, TOML)


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("weight", "wieght", 'line 6: service \'web\': unknown field "wieght": did you mean "weight"?'),
        ('"1m30s"', '"soon"', "line 11: service 'web': check 1: \"interval\""),
        ('"admin"', '"none"', "line 3: service 'web': check 2: \"port\" must be a number, or the name of a port"),
        ("5432", "99999", "line 20: service 'db': Invalid Port"),
        ("weight = 5", 'namespace = "shop"', "line 6: service 'web': \"namespace\" must be default"),
        ("weight = 5", "weight =", "line 6: is not valid TOML"),
        ("[[checks]]", "[[cheks]]", 'unknown field "cheks": did you mean "checks"?'),
        ('args = ["true"]', 'type = "ttl"', "check 'disk': \"ttl\" is required"),
    ],
)
def test_error_names_the_file_and_the_line_and_defines_nothing(tmp_path, old, new, error):
    directory = load(tmp_path, TOML.replace(old, new))
    [text] = directory.errors
    assert text.startswith(f"{tmp_path}/a.toml: ")
    assert error in text
    assert directory.definitions == ()


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.json", json.dumps({"service": {"name": "web", "prot": 80}}, indent=1)),
        ("a.hcl", '\nservice {\n name = "web"\n prot = 80\n}'),
    ],
)
def test_field_errors_of_consul_files_name_the_line(tmp_path, name, text):
    assert load(tmp_path, text, name).errors[0].startswith(f"{tmp_path}/{name}: line 4: service 'web': unknown field")


def test_locality_becomes_that_of_consul(tmp_path):
    [web] = load(tmp_path, '[[services]]\nname = "web"\nlocality = "EU/a"').definitions
    assert web.body["locality"] == {"region": "eu", "zone": "a"}
    [error] = load(tmp_path, '[[services]]\nname = "web"\nlocality = "eu/a/1"').errors
    assert '"locality" must be REGION or REGION/ZONE' in str(error)


def test_port_named_http_is_the_default_wherever_it_is_listed(tmp_path):
    for ports, default in (("admin = 9000, HTTP = 8080", 8080), ("grpc = 9001, admin = 9000", 9001)):
        [web] = load(tmp_path, f'[[services]]\nname = "web"\nports = {{ {ports} }}').definitions
        assert [port["port"] for port in web.body["ports"] if port["default"]] == [default]
