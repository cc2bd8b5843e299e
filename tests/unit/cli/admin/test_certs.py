"""``discovery certs``: valid files, file modes, no overwriting, and error messages."""

import json
import stat
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from discovery.base.credentials import server_tls
from discovery.cli.root import group
from harness.cluster.certificates import Authority


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "certs"


def run(directory: Path, *words: str, code: int = 0) -> str:
    result = CliRunner().invoke(group, ["certs", *words, *(() if words[0] == "show" else ("--dir", str(directory)))])
    assert result.exit_code == code, result.output
    return result.output


def files_of(directory: Path, node: str) -> server_tls.TlsFiles:
    return server_tls.TlsFiles(
        str(directory / f"{node}.pem"), str(directory / f"{node}-key.pem"), str(directory / "ca.pem")
    )


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.fixture
def issued(directory: Path) -> Path:
    run(directory, "init", "--name", "ours")
    run(directory, "issue", "n1", "--address", "10.0.0.1", "--address", "fd00::1", "--dns-name", "Host1.example.net")
    return directory


def test_issued_certificate_is_valid_only_for_its_node(issued: Path) -> None:
    loaded = server_tls.load(files_of(issued, "n1"), "n1")
    assert 364 < (loaded.expires - time.time()) / 86400 <= 365
    assert "is valid for node n1 for 36" in run(issued, "verify", "n1")
    with pytest.raises(server_tls.InvalidCertificate, match="must list node id n2"):
        server_tls.load(files_of(issued, "n1"), "n2")


def test_keys_are_readable_only_by_their_owner(issued: Path) -> None:
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in issued.iterdir()}
    assert modes == {"ca.pem": 0o644, "ca-key.pem": 0o600, "n1.pem": 0o644, "n1-key.pem": 0o600}
    assert stat.S_IMODE(issued.stat().st_mode) == 0o700


def test_show_prints_subject_issuer_and_validity(issued: Path) -> None:
    text = run(issued, "show", str(issued / "n1.pem"), str(issued / "ca.pem"))
    for line in ("kind       node", "issuer     CN=ours", "names      n1, host1.example.net", "kind       authority"):
        assert line in text
    assert "addresses  10.0.0.1, fd00::1" in text
    assert "(in 364 days)" in text
    description = json.loads(run(issued, "show", str(issued / "n1.pem"), "--json"))[0]
    assert (description["names"], description["authority"]) == (["n1", "host1.example.net"], False)


@pytest.mark.parametrize("words", [("init",), ("issue", "n1")], ids=["init", "issue"])
def test_existing_files_are_not_overwritten(issued: Path, words: tuple[str, ...]) -> None:
    before = contents(issued)
    assert "-key.pem already exists and was not overwritten" in run(issued, *words, code=1)
    assert contents(issued) == before


def test_failed_issue_leaves_no_key_behind(issued: Path) -> None:
    (issued / "n2.pem").write_text("an unrelated file")
    before = contents(issued)
    assert "n2.pem already exists" in run(issued, "issue", "n2", code=1)
    assert contents(issued) == before


def test_renew_keeps_names_changes_the_key_and_saves_the_old_pair(issued: Path) -> None:
    before = contents(issued)
    assert "the previous pair was saved as" in run(issued, "renew", "n1", "--days", "20")
    server_tls.load(files_of(issued, "n1"), "n1")
    assert "names      n1, host1.example.net" in run(issued, "show", str(issued / "n1.pem"))
    after = contents(issued)
    assert after["n1-key.pem"] != before["n1-key.pem"]
    backups = set(after) - set(before)
    assert sorted(after[name] for name in backups) == sorted(before[name] for name in ("n1.pem", "n1-key.pem"))
    assert all(name.startswith("n1-") for name in backups)
    assert stat.S_IMODE((issued / "n1-key.pem").stat().st_mode) == 0o600
    run(issued, "renew", "n1")
    assert len(contents(issued)) == len(after) + 2


def test_renew_with_a_new_address(issued: Path) -> None:
    assert "run `discovery certs renew n1` to replace it" in run(issued, "issue", "n1", "--address", "10.0.0.5", code=1)
    run(issued, "renew", "n1", "--address", "10.0.0.5")
    (description,) = json.loads(run(issued, "show", str(issued / "n1.pem"), "--json"))
    assert (description["names"], description["addresses"]) == (["n1", "host1.example.net"], ["10.0.0.5"])


def test_verify_rejects_expiring_expired_and_untrusted_certificates(issued: Path, tmp_path: Path) -> None:
    run(issued, "issue", "n2", "--days", "20")
    assert "for node n2 for 19 days" in run(issued, "verify", "n2", "--within", "19")
    assert "expires in 19 days" in run(issued, "verify", "n2", "--within", "20", code=1)
    old = Authority(tmp_path / "old").files("n1", days=1, age_days=3)
    text = run(issued, "verify", "n1", "--cert", old.cert, "--key", old.key, "--ca", old.ca, code=1)
    assert "expired on" in text
    assert "is not signed by a CA in" in run(issued, "verify", "n1", "--ca", old.ca, code=1)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("issue", "N_1"), "a node id must be a DNS label"),
        (
            ("issue", "n2", "--dns-name", "n1"),
            "a host name must contain a dot; otherwise n2 could use the certificate to impersonate node 'n1'",
        ),
        (("issue", "n2", "--dns-name", "*.example.net"), "a host name must be DNS labels joined by dots"),
        (("issue", "n2", "--address", "10.0.0"), "an address must be IPv4 or IPv6 (got '10.0.0')"),
        (("issue", "n2", "--days", "0"), "days must be 1..36500 (got 0)"),
        (("init", "--name", "x" * 65), "the CA name must have 1..64"),
    ],
)
def test_invalid_input_exits_2_and_writes_nothing(issued: Path, words: tuple[str, ...], message: str) -> None:
    before = contents(issued)
    assert message in run(issued, *words, code=2)
    assert contents(issued) == before


def test_issue_without_a_ca_suggests_init(directory: Path) -> None:
    assert f"create one with `discovery certs init --dir {directory}`" in run(directory, "issue", "n1", code=2)


def test_invalid_files_are_named(issued: Path, tmp_path: Path) -> None:
    assert "n1-key.pem contains no PEM certificate" in run(issued, "show", str(issued / "n1-key.pem"), code=2)
    assert "n7.pem: No such file or directory" in run(issued, "renew", "n7", code=1)
    (issued / "n8.pem").write_bytes((issued / "n1.pem").read_bytes())
    assert "is not for node n8, but for n1" in run(issued, "renew", "n8", code=2)
    (issued / "ca-key.pem").write_bytes(Authority(tmp_path / "other").pair.key)
    assert "the CA key does not match the CA certificate" in run(issued, "issue", "n2", code=2)


def test_other_commands_do_not_import_cryptography() -> None:
    code = (
        "import sys, discovery.cli.root, discovery.daemon.node.main; list(discovery.cli.root.group.commands.values())\n"
    )
    code += "sys.exit('cryptography' in sys.modules)"
    assert subprocess.run([sys.executable, "-P", "-c", code], timeout=60).returncode == 0


def help_of(*words: str) -> Any:
    return CliRunner().invoke(group, ["certs", *words, "--help"])


@pytest.mark.parametrize("command", ["init", "issue", "renew", "show", "verify"])
def test_every_certs_command_has_help(command: str) -> None:
    assert command in help_of().output
    assert help_of(command).exit_code == 0


def test_files_with_a_byte_order_mark_crlf_and_indentation_work(issued: Path) -> None:
    shown = run(issued, "show", str(issued / "n1.pem"))
    for file in issued.iterdir():
        file.write_bytes(b"\xef\xbb\xbf" + b"".join(b"  %s \r\n" % line for line in file.read_bytes().splitlines()))
    assert run(issued, "show", str(issued / "n1.pem")) == shown
    run(issued, "renew", "n1")
    assert "is valid for node n1" in run(issued, "verify", "n1")
