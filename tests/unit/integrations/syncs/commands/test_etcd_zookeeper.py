"""The options of ``discovery sync etcd`` and ``discovery sync zookeeper``. No sync is run."""

import os
import sys

import pytest
from click.testing import CliRunner

from discovery.integrations.syncs.commands import common, etcd, zookeeper
from discovery.integrations.syncs.etcd.convert import Layout
from harness.cluster.certificates import Authority


@pytest.fixture
def invoke(monkeypatch, tmp_path):
    """Return a function that runs a command, and returns its result and the arguments of its adapter."""
    calls = []
    monkeypatch.chdir(tmp_path)
    (tmp_path / "password").write_text("secret\n")
    (tmp_path / "two-lines").write_text("user\nsecret\n")
    for name in [name for name in os.environ if name.startswith("ETCDCTL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(common.log, "setup", lambda *arguments, **options: None)
    monkeypatch.setattr("discovery.integrations.syncs.commands.etcd.EtcdAdapter", lambda *arguments: arguments)
    monkeypatch.setattr(
        "discovery.integrations.syncs.commands.zookeeper.ZooKeeperAdapter", lambda *arguments: arguments
    )
    monkeypatch.setattr(common, "run", lambda kind, name, adapter, common: calls.append(adapter))

    def run(line, **env):
        kind, *arguments = line.split()
        result = CliRunner().invoke({"etcd": etcd.etcd, "zookeeper": zookeeper.zookeeper}[kind], arguments, env=env)
        return result, calls.pop() if calls else None

    return run


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("etcd --source ftp://a", "http:// or https://"),
        ("etcd --source http://user:secret@a:2379", "must not contain a login"),
        ("etcd --source-user user:secret", "must be only a name"),
        ("etcd --source-user user", "requires --source-password-file"),
        ("etcd --source-password-file password", "requires --source-user"),
        ("etcd --source-user user --source-password-file absent", "cannot be read"),
        ("etcd --source-user user --source-password-file two-lines", "one password and nothing else"),
        ("etcd --domain /skydns/local", "must be a DNS name"),
        ("etcd -n shop --namespace-from-key", "give either"),
        ("etcd -n shop@east", "--namespace must be"),
        ("zookeeper --source a --source-user user --source-password-file password", "--no-source-tls"),
        ("zookeeper --source http://a", "HOST[:PORT]"),
        ("zookeeper --source zk://user:secret@a/x", "must not contain a login"),
        ("zookeeper --source a/x,b/y", "the same chroot"),
        ("zookeeper --path /a --path /a/b", "/a/b is below /a"),
        ("zookeeper --path /a/../b", "must be a ZooKeeper path"),
        ("zookeeper --exclude web", "is not below a --path"),
        ("zookeeper -n shop@east", "--namespace must be"),
    ],
)
def test_invalid_options_exit_with_status_2(invoke, line, text):
    result, _ = invoke(line)
    assert (result.exit_code, text in " ".join(result.output.split())) == (2, True), result.output
    assert "secret" not in result.output


@pytest.fixture
def pem(tmp_path):
    return Authority(tmp_path / "certificates").files("client", "127.0.0.1")


def test_etcd_takes_its_certificates_from_the_variables_of_etcdctl(invoke, pem):
    variables = {"ETCDCTL_CACERT": pem.ca, "ETCDCTL_CERT": pem.cert, "ETCDCTL_KEY": pem.key}
    _, (urls, _, context, _) = invoke("etcd --source a", **variables)
    assert urls == ["https://a:2379"]
    assert context().current().cert_store_stats()["x509_ca"] == 1


def test_flag_for_tls_precedes_its_variable(invoke, pem):
    result, _ = invoke(f"etcd --source-ca {pem.ca}", ETCDCTL_CACERT="absent")
    assert result.exit_code == 0, result.output


def test_variable_for_tls_is_not_meant_for_a_source_with_http(invoke):
    _, (urls, *_) = invoke("etcd --source http://a:2379", ETCDCTL_CACERT="absent")
    assert urls == ["http://a:2379"]


@pytest.mark.parametrize("variable", ["ETCDCTL_CACERT", "ETCDCTL_CERT"])
def test_error_names_the_variable_of_a_missing_file(invoke, variable):
    result, _ = invoke("etcd", **{variable: "absent"})
    assert result.exit_code == 2
    assert f"{variable} absent" in " ".join(result.output.split())


def test_etcd_reads_the_variables_of_etcdctl(invoke):
    _, (urls, layout, _, login) = invoke("etcd", ETCDCTL_ENDPOINTS="a, https://b:1/", ETCDCTL_USER="user:se:cret")
    assert (urls, login()) == (["https://a:2379", "https://b:1"], ("user", "se:cret"))
    assert layout == Layout("/skydns/local/skydns/", "default")


@pytest.mark.parametrize(
    ("source", "url"), [("a", "https://a:2379"), ("http://a:1", "http://a:1"), ("localhost", "http://localhost:2379")]
)
def test_etcd_password_leaves_the_host_in_plain_text_only_on_request(invoke, source, url):
    _, (urls, *_) = invoke(f"etcd --source {source} --source-user user --source-password-file password")
    assert urls == [url]


@pytest.mark.parametrize(
    ("options", "has_tls"), [("a --source-tls", True), ("a --no-source-tls", False), ("::1", False)]
)
def test_zookeeper_password_leaves_the_host_in_plain_text_only_on_request(invoke, options, has_tls):
    _, (ensemble, *_) = invoke(f"zookeeper --source {options} --source-user user --source-password-file password")
    assert (ensemble.tls is not None) == has_tls


def test_password_file_is_read_at_each_login(invoke, tmp_path):
    _, (*_, login) = invoke("etcd --source-user user --source-password-file password", ETCDCTL_PASSWORD="other")
    assert login() == ("user", "secret")
    (tmp_path / "password").write_text("new")
    assert login() == ("user", "new")


def test_zookeeper_takes_a_connection_string(invoke):
    _, (ensemble, *selection, _) = invoke("zookeeper --source a,[::1]:2182/prod/ --path s/ --path /t --exclude /s/x")
    assert (ensemble.hosts, ensemble.tls) == (["a:2181", "[::1]:2182"], None)
    assert selection == ["default", ["/prod/s", "/prod/t"], ["/prod/s/x"]]


def test_zookeeper_says_how_to_install_kazoo(invoke, monkeypatch):
    monkeypatch.setitem(sys.modules, "kazoo", None)
    result, _ = invoke("zookeeper")
    assert (result.exit_code, "-m pip install 'kazoo" in result.output) == (1, True)
