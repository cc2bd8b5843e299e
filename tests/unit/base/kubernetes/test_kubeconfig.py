"""Finding the API server and its credentials from a service account, a kubeconfig or options."""

import base64
import json
import time
from pathlib import Path
from typing import Any

import pytest
import yaml

from discovery.base.kubernetes import kubeconfig
from discovery.base.kubernetes.kubeconfig import KubeconfigError
from discovery.base.kubernetes.transport import ApiConfig, tls_context
from discovery.security import ca

SECRET = "s3cr3t"
PLUGIN = {"apiVersion": "client.authentication.k8s.io/v1", "command": "plugin"}
AUTHORITY = ca.new_authority("cluster", 10, time.time())
CLIENT = ca.issue(AUTHORITY, ca.Subject("n1"), 5, time.time())


def data(content: bytes) -> str:
    return base64.b64encode(content).decode()


def write_kubeconfig(file: Path, cluster: dict[str, Any], user: dict[str, Any]) -> Path:
    text = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "blue", "user": "me"}}],
        "clusters": [{"name": "blue", "cluster": {"server": "https://x.invalid", **cluster}}],
        "users": [{"name": "me", "user": user}],
    }
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps(text, indent="\t"))
    return file


def load(file: Path, context: str | None = None) -> ApiConfig:
    return kubeconfig.find(None, file, None, None, {}, context=context)


@pytest.fixture
def pod_env(tmp_path: Path) -> dict[str, str]:
    """Make ``tmp_path`` a service account's directory and the home directory. Return the pod's environment."""
    (tmp_path / "token").write_text("one\n")
    (tmp_path / "ca.crt").write_bytes(AUTHORITY.cert)
    return {"KUBERNETES_SERVICE_HOST": "fd00::1", "KUBERNETES_SERVICE_PORT": "6443", "HOME": str(tmp_path)}


def test_service_account_token_is_read_for_each_request(tmp_path: Path, pod_env: dict[str, str]) -> None:
    config = kubeconfig.find(None, None, None, None, pod_env, tmp_path)
    assert (config.url, config.ca) == ("https://[fd00::1]:6443", AUTHORITY.cert.decode())
    assert config.credentials.get().token == "one"
    (tmp_path / "token").write_text("two\n")
    assert config.credentials.get().token == "two"


def test_order_of_sources(tmp_path: Path, pod_env: dict[str, str]) -> None:
    option, variable, _ = (
        write_kubeconfig(tmp_path / path, {"server": f"https://{host}"}, {})
        for path, host in (("a", "option"), ("b", "variable"), (".kube/config", "home"))
    )
    outside = {"HOME": str(tmp_path), "KUBECONFIG": str(variable)}

    def url(env: dict[str, str], api: str | None = None, file: Path | None = None, context: str | None = None) -> str:
        return kubeconfig.find(api, file, None, None, env, tmp_path, context=context).url

    assert url(pod_env | outside, "https://api", option) == "https://api"
    assert url(pod_env | outside, None, option) == "https://option"
    assert url(pod_env | outside) == "https://[fd00::1]:6443"
    assert url(pod_env | outside, context="c") == url(outside) == "https://variable"
    assert url(outside | {"KUBECONFIG": ""}) == "https://home"
    with pytest.raises(KubeconfigError, match=r"no file in \$KUBECONFIG exists: /nowhere"):
        url(outside | {"KUBECONFIG": "/nowhere"})
    with pytest.raises(KubeconfigError, match="cannot be combined with --api"):
        url(outside, "https://api", context="c")


def test_missing_configuration_error_gives_remedy(tmp_path: Path) -> None:
    with pytest.raises(KubeconfigError, match=r"pass --kubeconfig or --api \(.*/.kube/config does not exist"):
        kubeconfig.find(None, None, None, None, {"HOME": str(tmp_path)}, tmp_path)


def test_kubeconfig_provides_server_ca_and_credentials(tmp_path: Path) -> None:
    user = {"client-certificate-data": data(CLIENT.cert), "client-key-data": data(CLIENT.key), "token": SECRET}
    cluster = {"certificate-authority-data": data(AUTHORITY.cert), "proxy-url": f"http://me:{SECRET}@proxy"}
    config = load(write_kubeconfig(tmp_path / "config", cluster, user))
    credential = config.credentials.get()
    assert len(tls_context(config.ca).get_ca_certs()) == 1
    assert (credential.token, credential.key) == (SECRET, CLIENT.key.decode())
    assert not any(secret in repr((config, credential)) for secret in (SECRET, "PRIVATE"))


def test_options_replace_credentials_and_ca_of_kubeconfig(tmp_path: Path, pod_env: dict[str, str]) -> None:
    file = write_kubeconfig(tmp_path / "config", {"insecure-skip-tls-verify": True}, {"exec": PLUGIN})
    config = kubeconfig.find(None, file, tmp_path / "token", tmp_path / "ca.crt", {})
    assert (config.credentials.get().token, config.ca) == ("one", AUTHORITY.cert.decode())


@pytest.mark.parametrize(
    ("cluster", "user", "text"),
    [
        ({"insecure-skip-tls-verify": True}, {}, "insecure-skip-tls-verify is not supported"),
        *(
            ({"server": url}, {}, "server is not a valid API server URL: use https://HOST:PORT")
            for url in (
                None,
                "x",
                "https://x:99999",
                "https://[",
                "https://a b",
                f"https://me:{SECRET}@x",
                "http://x\n",
            )
        ),
        ({"server": 5}, {}, "cluster 'blue' is invalid: .*server"),
        ({"certificate-authority-data": "%"}, {}, "certificate-authority-data is not base64"),
        ({"certificate-authority-data": data(CLIENT.key)}, {}, "no valid certificate"),
        ({"certificate-authority": "/nowhere"}, {}, "CA certificate from /nowhere"),
        ({"certificate-authority": "/dev/null"}, {}, "is empty"),
        ({"certificate-authority": "a\0"}, {}, "null byte"),
        ({"proxy-url": f"socks5://me:{SECRET}@x"}, {}, "proxy-url must be an http:// or https:// URL"),
        ({}, {"auth-provider": {"config": {"id-token": SECRET}}}, "auth-provider is not supported"),
        ({}, {"username": "me", "password": SECRET}, "username is not supported"),
        ({}, {"token": f"{SECRET}\nX: y"}, "does not contain a valid token"),
        ({}, {"token": [SECRET]}, "user 'me' is invalid: .*token"),
        ({}, {"client-key-data": data(CLIENT.key)}, "both client-certificate and client-key"),
        ({}, {"client-certificate-data": data(CLIENT.cert), "client-key-data": data(AUTHORITY.key)}, "pair"),
        ({}, {"client-certificate": "no.crt", "client-key": "no.key"}, "no.crt: cannot be read"),
        ({}, {"client-certificate": "a\0", "client-key": "a"}, "null byte"),
        ({}, {"exec": {}}, "missing required field `apiVersion`"),
        ({}, {"exec": PLUGIN | {"apiVersion": "client.authentication.k8s.io/v1alpha1"}}, "apiVersion must be"),
        ({}, {"exec": PLUGIN | {"interactiveMode": "Always"}}, "interactiveMode Always is not supported"),
        ({}, {"as-groups": ["admins"]}, r"require users\[\].user.as"),
        ({}, {"as": "me\r\nX: y"}, "control characters"),
    ],
)
def test_invalid_entry_error_names_the_problem_and_no_secret(
    tmp_path: Path, cluster: dict[str, Any], user: dict[str, Any], text: str
) -> None:
    file = write_kubeconfig(tmp_path / "config", cluster, user)
    with pytest.raises(KubeconfigError, match=text) as caught:
        load(file)
    assert str(file) in str(caught.value)
    assert SECRET not in str(caught.value)


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (f"users:\n- token: {SECRET}: x", r"is not valid YAML or JSON \(line 2, column 16\)"),
        *(
            (f"token: {value}", "is not valid YAML or JSON")
            for value in (f"*{SECRET}", f"!!int {SECRET}", f"!!bool {SECRET}", f"!!timestamp {SECRET}", "\x1b")
        ),
        ("a: !!python/object/apply:sys.exit []", r"is not valid YAML or JSON \(line 1, column 4\)"),
        (f"a: &{SECRET} 1\nb: &{SECRET} 2", r"is not valid YAML or JSON \(line 2, column 4\)"),
        pytest.param("[" * 2000, "is not valid YAML or JSON", id="nested"),
        (SECRET, "is not a kubeconfig: Expected `object`"),
        (f"users: {SECRET}", "is not a kubeconfig: .*users"),
        ("", r"current-context is not set: pass --context \(there are no contexts\)"),
        ("current-context: c\ncontexts: [{name: d}]", r"no context is named 'c' \(available: 'd'\)"),
        ("current-context: c\ncontexts: [{name: c, context: {cluster: x}}]", "no cluster is named 'x'"),
    ],
)
def test_invalid_file_error_quotes_no_text(tmp_path: Path, content: str, text: str) -> None:
    (tmp_path / "config").write_text(content)
    with pytest.raises(KubeconfigError, match=text) as caught:
        load(tmp_path / "config")
    assert SECRET not in str(caught.value)


YAML = """\
current-context: c
contexts: [{name: c, context: {cluster: k, user: u}}]
clusters: [{name: k, cluster: {server: https://x.invalid}}]
users:
- name: u
  user:
    token: t
"""


@pytest.mark.parametrize(
    ("content", "token"),
    [
        (YAML + "---\n", "t"),
        (YAML + '---\ncurrent-context: [{: "', "t"),
        (YAML.replace("token: t", "token:\tt\t"), "t"),
        ("a: &a {token: merged}\n" + YAML.replace("token: t", "<<: *a"), "merged"),
        (YAML + "    1: 2000-13-13\n- null\n- name:\n", "t"),
        (YAML + "    exec: {command: x, apiVersion: v, args: [null], env: [{name: A}], interactiveMode: ~}\n", "t"),
        *((YAML.replace(": t", f": {value}"), value) for value in ("2020-01-01", "12:30", "=", "0123", "1e3", "0x")),
        *((YAML.replace(": t", f": {value}"), "1") for value in ("!!str 1", "'1'")),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_yaml_value_keeps_its_text(tmp_path: Path, content: str, token: str, encoding: str) -> None:
    (tmp_path / "config").write_text(content, encoding)
    assert load(tmp_path / "config").credentials.get().token == token


@pytest.mark.parametrize("value", ["no", "123", "1.10"])
def test_boolean_or_number_in_place_of_text_is_refused(tmp_path: Path, value: str) -> None:
    (tmp_path / "config").write_text(YAML.replace(": t", f": {value}"))
    with pytest.raises(KubeconfigError, match=r"user 'u' is invalid: Expected `str.* at `\$\.token`"):
        load(tmp_path / "config")


def test_unused_entries_are_not_validated(tmp_path: Path) -> None:
    file = write_kubeconfig(tmp_path / "config", {}, {"token": "t"})
    document = json.loads(file.read_text())
    document["users"].insert(0, {"name": "other", "user": {"exec": {}, "auth-provider": {"name": "gcp"}}})
    file.write_text(yaml.safe_dump(document))
    assert load(file).credentials.get().token == "t"


@pytest.mark.parametrize("dump", [json.dumps, yaml.safe_dump])
def test_files_may_have_a_byte_order_mark_and_crlf(tmp_path: Path, dump: Any) -> None:
    user = {"tokenFile": "token", "client-certificate": "crt", "client-key": "key"}
    file = write_kubeconfig(tmp_path / "config", {"certificate-authority": "ca"}, user)
    texts = {"ca": AUTHORITY.cert.decode(), "crt": CLIENT.cert.decode(), "key": CLIENT.key.decode(), "token": "t\n"}
    for name, text in (texts | {"config": dump(json.loads(file.read_text()))}).items():
        (tmp_path / name).write_text(text, "utf-8-sig", newline="\r\n")
    config = load(file)
    credential = config.credentials.get()
    assert (config.ca, credential.token, credential.key) == (texts["ca"], "t", texts["key"])
