"""Reading Consul's JSON and HCL files."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from discovery.definitions import hcl, loader
from discovery.definitions.model import Name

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
  check {
    id = "script"
    args = ["sh", "-c", "test \"${MODE:-a}\" = a \\\n # %{x}"]
    interval = "10s"
  }
  checks = [
    {
      http = "http://localhost/#x" // comment
      header = { X_Key = ["1"] }
      body = <<-EOF
        a
         b
        EOF
      interval = "5s"
    },
  ]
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
def load(tmp_path, monkeypatch):
    """Load files, with the HCL parser in this process."""
    monkeypatch.setattr(loader, "_convert_hcl", lambda texts: list(map(hcl.convert, texts)))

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
        ("b.json", "", "line 1, column 1: invalid JSON"),
        ("b.json", b'{\n"a": "\xe9"}', "line 2: invalid encoding"),
        ("b.json", "[]", "must be an object"),
        ("b.json", "[" * 100_000, "nested too deeply"),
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
        ("b.hcl", 'service { name = "a" connect { sidecar_service {} } }', "Connect is not supported"),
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
    link, pipe = loader.load(tmp_path, "dc1").errors
    assert "cannot read the file" in link
    assert "not a regular file" in pipe


def test_json_works_without_the_hcl_parser(tmp_path, monkeypatch):
    monkeypatch.setattr(loader, "HCL_COMMAND", (sys.executable, "-S", hcl.__file__))
    (tmp_path / "a.json").write_text(JSON)
    (tmp_path / "b.hcl").write_text('service { name = "b" }')
    directory = loader.load(tmp_path, "dc1")
    assert len(directory.definitions) == 3
    assert "install python-hcl2" in directory.errors[0]


def test_daemon_does_not_import_the_hcl_parser():
    program = "import sys, discovery.node.main, discovery.edge.main; print({'hcl2', 'lark'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "set()\n"
