"""Reading Consul's JSON and HCL files."""

import json
import os
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.config.schema import Agent, Checks, Config, Dns
from discovery.host.agent.files import agent_settings, hcl, loader
from discovery.host.agent.files.model import Name

ARGS = ["sh", "-c", 'test "${MODE:-a}" = a \\\n # %{x}']
SERVICE = {
    "name": "web",
    "port": 80,
    "tags": ["é", "b"],
    "meta": {"Team_Name": "x", "check": "y"},
    "tagged_addresses": {"lan": {"address": "10.0.0.1", "port": 81}},
    "weights": {"passing": 5, "warning": 1},
    "token": "ci.secret",
    "checks": [
        {"id": "script", "args": ARGS, "interval": "10s"},
        {"http": "http://localhost/#x", "header": {"X_Key": ["1"]}, "body": "a\n b\n", "interval": "5s"},
    ],
}
JSON = json.dumps(
    {"server": True, "services": [SERVICE, {"name": "db"}], "check": {"name": "disk", "ttl": "9s"}},
    indent=2,
    ensure_ascii=False,
)
HCL = r"""
server = true # "
check = { name = "disk", ttl = "9s" }
service {
  name = "web", "port" = 80
  tags = ["é",
    "b",]  /* a
  comment */
  meta { Team_Name = "x"
         "check" = "y" }
  tagged_addresses "lan" { address = "10.0.0.1" port = 81 }
  weights = { passing = 5, warning = 1 }
  token = "ci.secret"
  check
    {
      http = "http://localhost/#x" // comment
      header = { X_Key = ["1"] }
      body = <<-EOF
        a
         b
        EOF
      interval = "5s"
    }
  checks = [{
    id = "script"
    args = ["sh", "-c", "test \"${MODE:-a}\" = a \\\n # %{x}"]
    interval = "10s"
  },]
}
service = { name = "db" }
"""
SAVED_AS = {
    "plain": str.encode,
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "padded": lambda text: text.replace('"web"', '" web "').replace('"9s"', '"9s "').encode(),
    "bom": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "whitespace": lambda text: ("\n \t" + text.replace("{\n", "{ \t\n\n").rstrip() + " ").encode(),
}


@pytest.fixture
def load(tmp_path):
    def load_files(files):
        for name, content in files.items():
            (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return loader.load(tmp_path, "dc1")

    return load_files


@pytest.mark.parametrize("save", SAVED_AS.values(), ids=SAVED_AS)
@pytest.mark.parametrize(("name", "text"), [("a.json", JSON), ("a.hcl", HCL), ("a.hcl", JSON)], ids=range(3))
def test_both_formats_give_the_same_definitions_however_they_are_saved(load, name, text, save):
    directory = load({name: save(text), "a.json.bak": "{", ".#a.json": "{"})
    assert (directory.errors, directory.ignored) == ((), ("server",))
    web, db, disk = directory.definitions
    assert [web.name, db.name, disk.name] == [Name("service", "web"), Name("service", "db"), Name("check", "disk")]
    expected = {key.replace("_", ""): value for key, value in SERVICE.items() if key != "token"}
    expected["checks"] = [{**SERVICE["checks"][0], "args": ["<hidden>"]}, SERVICE["checks"][1]]
    assert (web.body, web.token, web.check_ids) == (expected, "ci.secret", ("script", "service:web:2"))
    [(id, script)] = directory.scripts.items()
    assert (id, list(script.args), script.check.timeout_ms) == ("script", ARGS, 30_000)


@pytest.mark.parametrize(
    ("name", "content", "error"),
    [
        ("b.json", '{\n"service": {"name": "a",}\n}', "line 2, column"),
        ("b.json", b'{\n"a": "\xe9"}', "line 2: must be UTF-8"),
        ("b.json", "[]", "must be an object"),
        ("b.json", "[" * 100_000, "deeper than 100 levels"),
        ("b.json", '{"a":' * 101 + "1" + "}" * 101, "deeper than 100 levels"),
        ("b.hcl", "a {" * 100 + "}" * 100, "line 1: must not nest deeper than 100 levels"),
        ("b.json", '{"service": {"name": "a", "check": {"ttl": 30}}}', '"ttl" must be a string with a unit'),
        ("b.json", '{"service": {"name": "a", "check": {"ttl": "30"}}}', "Invalid TTL"),
        ("b.hcl", 'check { name = "a" args = ["x"]\n interval = 10 }', "line 2: check 'a': \"interval\" must be"),
        ("b.hcl", 'check { name = "a" tcp = "a:1" interval = "1s" Timeout = 0.5 }', "with a unit"),
        ("b.hcl", 'check { name = "a" ttl = "1s" deregister_critical_service_after = 90 }', "with a unit"),
        ("b.hcl", 'check { name = "a" ttl = 30s }', "put a duration or an address in double quotes"),
        ("b.json", '{"service": {"name": "a"}, "chekcs": []}', 'unknown key "chekcs": did you mean "checks"?'),
        ("b.json", '{"servcie": {"name": "a"}}', 'did you mean "service"?'),
        ("b.json", '{"service": {"name": "a"},\n"port": 80}', 'line 2: "port" is a field of a definition'),
        ("b.hcl", 'service { name = "a" } health { ttl = "1s" }', 'unknown key "health": put a definition under'),
        ("b.hcl", 'service.name = "a"', 'did you mean "service"?'),
        ("b.hcl", 'service { name = "a" port = 1 Port = 2 }', "'Port' is set twice"),
        ("b.hcl", 'service { name = "a" port = 1 port = true }', "'port' is set twice with different values"),
        ("b.hcl", 'service { name = "a" tags = ["a"] tags = ["b"] }', "'tags' is set twice with different values"),
        ("b.hcl", 'service { name = "a" ports = [80] }', "Ports must contain objects"),
        ("b.hcl", 'check { name = "a" ttl = "1s" service_name = "b" }', 'use "service_id"'),
        ("b.json", '{"service": {"name": "\\ud800"}}', "surrogate"),
        ("b.json", '{"Name": "a", "Port": 1}', 'put it inside "service"'),
        ("b.json", '{"services": [{"name": "a"}, 7]}', "service 2: must be an object"),
        ("b.json", '{"service": {"name": "a", "checks": [7]}}', "service 'a': Checks must contain objects"),
        ("b.json", '{"service": {"name": "a", "chek": {}}}', "service 'a': unknown field \"chek\""),
        ("b.json", '{"service": {"name": "a", "port": 70000}}', "service 'a': Invalid Port"),
        ("b.json", '{"service": {"name": "good"}}', "service 'good' is already defined in"),
        ("b.hcl", 'service {\n name = "a"\n', "line 1: invalid HCL: { is never closed"),
        ("b.hcl", 'service {\n name = "a\n}', "line 2: invalid HCL: a string is never closed"),
        ("b.hcl", "service {\n\n name = a\n}", "line 3: invalid HCL: put the value in double quotes"),
        ("b.hcl", 'service {\n name = = "a"\n}', "line 2: invalid HCL"),
        ("b.hcl", 'service {\n name = "a"\n name = "b"\n}', "'name' is set twice"),
        ("b.hcl", 'service { name = "a" connect { check { ttl = "1s" } } }', 'unknown field "check" in Connect'),
        ("b.hcl", 'check { name = "a" args = ["x"] }', "Interval must be > 0"),
        ("b.hcl", 'check { name = "a" args = "x y" interval = "1s" }', "Invalid args"),
        ("b.hcl", 'check { name = "a" args = ["x"] ttl = "1s" }', "cannot be combined"),
        ("b.hcl", 'check { name = "a" script = "x" interval = "1s" }', "use args"),
        ("b.hcl", 'check { name = "serfHealth" ttl = "1s" }', "reserved"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_invalid_file_is_named_and_contributes_nothing(load, tmp_path, name, content, error):
    directory = load({"a.json": '{"service": {"name": "good"}}', name: content})
    [text] = directory.errors
    assert text.startswith(f"{tmp_path / name}: ")
    assert error in text
    assert [definition.name.id for definition in directory.definitions] == ["good"]


def test_missing_directory_dangling_link_and_pipe_are_errors(tmp_path):
    assert "cannot read the directory" in loader.load(tmp_path / "missing", "dc1").errors[0]
    (tmp_path / "a.json").symlink_to("missing")
    os.mkfifo(tmp_path / "b.json")
    (tmp_path / "c.json").mkdir()
    (tmp_path / "d.json").symlink_to("c.json")
    link, pipe = loader.load(tmp_path, "dc1").errors
    assert "cannot be read" in link
    assert "not a regular file" in pipe


@pytest.mark.parametrize("name", ["b.json", "b.hcl", "b.toml"])
def test_empty_file_is_skipped(load, name):
    directory = load({"a.json": '{"service": {"name": "good"}}', name: ""})
    assert (len(directory.definitions), directory.errors, directory.warnings) == (1, (), ())


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("\n=\n0x50", 80),
        ("= 0120", 80),
        ("= 8e1", 80),
        ("= -1.5", -1.5),
        (r'= "\x41\101\u00e9\xc3\xa9\U0001F600\a"', "AAéé😀\a"),
        (r'= "${f("\n")}\n"', '${f("\\n")}\n'),
        ("= <<-E\n   a\n  b\n E", "  a\n b\n"),
        ("= <<-E\n a\n  E", " a\n"),
        ('"b"\nc {}', {"b": {"c": {}}}),
    ],
)
def test_hcl_values_are_those_of_hcl_1(text, value):
    assert json.loads(hcl.to_json(f"a {text}")) == {"a": value}


@pytest.mark.parametrize("text", ["a = 1 /*", "a = 1\n/* b = 2\n"])
def test_unclosed_hcl_comment_is_an_error(text):
    with pytest.raises(ValueError, match="line "):
        hcl.to_json(text)


@settings(max_examples=60, derandomize=True, deadline=None)
@given(st.lists(st.sampled_from([*'a"=,{}[]\\\n#1é', " ", "${", "/*", "<<E\n", "\nE\n", "a = ", "true"]), max_size=12))
def test_any_hcl_text_gives_json_or_an_error_with_a_line(parts):
    try:
        result = hcl.to_json("".join(parts))
    except ValueError as error:
        result = str(error)
    assert result.startswith("line ") or isinstance(json.loads(result), dict)


@pytest.mark.parametrize(
    ("stanza", "dropped"),
    [
        ("connect { sidecar_service {} }", "connect"),
        ("connect { sidecar_service { proxy { upstreams { a = 1 } upstreams { a = 2 } } } }", "connect"),
        ("connect { native = true }", "connect"),
        ('kind = "connect-proxy" proxy { destination_service_name = "b" }', "kind and proxy"),
        ('kind = "" connect { native = false }', ""),
    ],
)
def test_service_is_registered_without_its_mesh_stanza(load, stanza, dropped):
    directory = load({"a.hcl": f'service {{ name = "a" port = 80 {stanza} }}'})
    assert [item.body for item in directory.definitions] == [{"name": "a", "port": 80}]
    assert [f"is registered without {dropped}," in text for text in directory.warnings] == [True] * bool(dropped)


@pytest.mark.parametrize(("weights", "warning"), [("passing = 5", 1), ("passing = 5 Warning = 0", 0)])
def test_warning_weight_is_1_by_default(load, weights, warning):
    [service] = load({"a.hcl": f'service {{ name = "a" weights {{ {weights} }} }}'}).definitions
    assert service.body["weights"] == {"passing": 5, "warning": warning}


def test_script_with_a_relative_path_gets_a_warning(load):
    [warning] = load({"a.hcl": 'check { name = "c" args = ["./probe.sh"] interval = "1s" }'}).warnings
    assert "scripts run in /" in warning


def test_agent_settings_get_a_warning_until_the_option_is_set(load, tmp_path):
    text = """
    server = true, data_dir = "/opt/consul", bind_addr = "0.0.0.0", check_update_interval = "1m"
    connect { enabled = true }
    datacenter = "East", domain = "corp.", alt_domain = "consul", enable_local_script_checks = true
    node_meta { Rack = "a" }
    ports { dns = 53, http = 8500 }
    dns_config { service_ttl { "*" = "1s" } } dns_config { only_passing = true }
    acl { tokens { default = "secret" } }
    watches = [{ type = "service", service = "web", args = ["true"] }]
    """
    assert load({"consul.hcl": text}).errors == ()

    def remedies(config):
        found = agent_settings.warnings(loader.read(tmp_path, "dc1"), config)
        assert "secret" not in str(found)
        return dict(text.removeprefix(f"{tmp_path}/consul.hcl: ").split(" is ignored: ") for text in found)

    found = remedies(Config())
    options = {
        "datacenter": "--datacenter", "domain": "--dns-consul-zone", "node_meta": "--agent-meta",
        "dns_config.only_passing": "--dns-only-passing", "ports.dns": "--dns-listen", "watches": "consul watch",
        "enable_local_script_checks": "--checks-scripts", "acl.tokens.default": "--http-anonymous",
    }  # fmt: skip
    assert {key: options[key] in remedy for key, remedy in found.items()} == dict.fromkeys(options, True)
    dns = Dns(consul_zone="consul,corp", only_passing=True, listen=("127.0.0.1:53",))
    config = Config(datacenter="east", agent=Agent(meta={"Rack": "a"}), checks=Checks(scripts=True), dns=dns)
    assert remedies(config).keys() == {"watches", "acl.tokens.default"}


def test_reading_files_does_not_import_the_http_server():
    """That import would triple the time that ``check-config`` takes."""
    code = "import sys, discovery.host.agent.files.loader; sys.exit('aiohttp' in sys.modules)"
    assert subprocess.call([sys.executable, "-c", code]) == 0


@pytest.mark.parametrize(
    ("name", "text"),
    [
        (
            "a.hcl",
            'service { name = "a" tags = ["tcp"] meta { x = "1" y = "2" } Tags = ["tcp"] meta = { y = "2" x = "1" } }',
        ),
        (
            "a.json",
            '{"service": {"name": "a", "tags": ["tcp"], "tags": ["tcp"], "meta": {"x": "1", "y": "2", "x": "1"}}}',
        ),
    ],
    ids=["hcl", "json"],
)
def test_key_may_be_repeated_with_an_equal_value(load, name, text):
    directory = load({name: text})
    assert directory.errors == ()
    assert directory.definitions[0].body == {"name": "a", "tags": ["tcp"], "meta": {"x": "1", "y": "2"}}


@pytest.mark.parametrize(
    "ports",
    [
        'ports { name = "http" port = 80 default = true } ports { name = "admin" port = 81 }',
        'ports = [{ name = "http" port = 80 default = true }] Ports { name = "admin" port = 81 }',
        'ports = [{ name = "http" port = 80 default = true }, { name = "admin" port = 81 }]' * 2,
    ],
    ids=["blocks", "list and block", "list twice"],
)
def test_repeated_ports_form_one_list(load, ports):
    directory = load({"a.hcl": f'service {{ name = "a" {ports} }}'})
    assert directory.errors == ()
    assert directory.definitions[0].body["ports"] == [
        {"name": "http", "port": 80, "default": True},
        {"name": "admin", "port": 81},
    ]
