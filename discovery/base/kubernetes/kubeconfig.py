"""Find the Kubernetes API server and its credentials: from a URL, a pod's service account or kubeconfig files.

Files are merged as by kubectl ("Organizing Cluster Access Using kubeconfig Files"). No error quotes a file's text,
which contains secrets.
"""

import base64
import os
import re
import ssl
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Final
from urllib.parse import quote

import httpx2
import msgspec
import yaml

from discovery.base.kubernetes.credentials import (
    PLUGIN_VERSIONS,
    CredentialError,
    CredentialSource,
    ExecPlugin,
    StoredCredentials,
)
from discovery.base.kubernetes.transport import ApiConfig, tls_context
from discovery.base.syntax import inputs
from discovery.base.system import user_files

SERVICE_ACCOUNT_DIR: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
"""The directory with a pod's token and the cluster's CA (Kubernetes: "Accessing the API from a Pod")."""
EXEC_EXTENSION: Final = "client.authentication.k8s.io/exec"
"""The extension of a cluster that holds settings for credential plugins."""

_HOST: Final = re.compile(rb"[\w.-]+|[0-9a-fA-F]*:[0-9a-fA-F:.]+(%\w+)?")  # httpx2 accepts almost any text
_PLAIN_SCALARS: Final = {
    "null": "~|null|Null|NULL|",
    "bool": "(?i:true|false|yes|no|on|off)",
    "int": "-?(0|[1-9][0-9]*)",
    "float": r"-?(0|[1-9][0-9]*)\.[0-9]+",
    "merge": "<<",
}


class KubeconfigError(ValueError):
    """No API server is configured, or its configuration is invalid. The message includes the remedy."""


class _Context(msgspec.Struct):
    cluster: str
    user: str | None = None


class _Cluster(msgspec.Struct, rename="kebab"):
    server: str = ""
    certificate_authority: str | None = None
    certificate_authority_data: str | None = None
    insecure_skip_tls_verify: bool = False
    tls_server_name: str = ""
    proxy_url: str = ""
    extensions: tuple[dict[str, Any], ...] = ()


class _Variable(msgspec.Struct):
    name: str
    value: str = ""


class _Exec(msgspec.Struct, rename="camel"):
    api_version: str
    command: str
    env: list[_Variable] | None = None
    args: list[str | None] | None = None
    install_hint: str | None = None
    interactive_mode: str = ""
    provide_cluster_info: bool = False


class _User(msgspec.Struct, rename="kebab"):
    exec: _Exec | None = None
    username: str | None = None
    password: str | None = None
    token: str | None = None
    token_file: str | None = msgspec.field(name="tokenFile", default=None)
    auth_provider: dict[Any, Any] | None = None
    client_certificate: str | None = None
    client_certificate_data: str | None = None
    client_key: str | None = None
    client_key_data: str | None = None
    as_user: str = msgspec.field(name="as", default="")
    as_uid: str = ""
    as_groups: tuple[str, ...] = ()
    as_user_extra: dict[str, tuple[str, ...]] = {}


class _Entry(msgspec.Struct):
    """An item of ``clusters``, ``contexts`` or ``users``. Only the selected ones are validated further."""

    name: str = ""
    cluster: dict[str, Any] | None = None
    context: dict[str, Any] | None = None
    user: dict[str, Any] | None = None


class _File(msgspec.Struct, rename="kebab"):
    current_context: str | None = None
    clusters: tuple[_Entry | None, ...] = ()
    contexts: tuple[_Entry | None, ...] = ()
    users: tuple[_Entry | None, ...] = ()


class _Loader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):  # type: ignore[misc]  # libyaml, like Go, accepts tabs
    """YAML with only the types of JSON, as kubectl reads it. A date, ``12:30`` or ``0123`` stays text."""

    yaml_implicit_resolvers: ClassVar[dict[str, Any]] = {}

    def construct_mapping(self, node: Any, deep: bool = False) -> dict[str, Any]:
        """Leave out the fields that are null, which kubectl writes for those that are not set."""
        fields = super().construct_mapping(node, deep)
        return {str(name): value for name, value in fields.items() if value is not None}


for _type, _pattern in _PLAIN_SCALARS.items():
    _Loader.add_implicit_resolver(f"tag:yaml.org,2002:{_type}", re.compile(rf"(?:{_pattern})\Z"), None)


def find(
    api: str | None,
    kubeconfig: Path | None,
    token_file: Path | None,
    ca_file: Path | None,
    env: Mapping[str, str] = os.environ,
    account: Path = SERVICE_ACCOUNT_DIR,
    *,
    context: str | None = None,
) -> ApiConfig:
    """Return the first of: ``api``, ``kubeconfig``, the pod's service account, ``$KUBECONFIG``, ``~/.kube/config``.

    ``token_file`` and ``ca_file`` replace the credentials and the CA of any of them. ``context`` selects a context of a
    kubeconfig, also in a pod.

    Raises:
        KubeconfigError: there is no configuration, or it is invalid.
    """
    host = env.get("KUBERNETES_SERVICE_HOST")
    if api is not None:
        if context:
            raise KubeconfigError("--context selects a context of a kubeconfig and cannot be combined with --api")
        url = _validate_url(api, "--api")
    elif kubeconfig is None and not context and host and os.path.exists(account / "token"):
        address = f"[{host}]" if ":" in host else host
        url = _validate_url(f"https://{address}:{env.get('KUBERNETES_SERVICE_PORT', '443')}", "KUBERNETES_SERVICE_HOST")
        token_file, ca_file = token_file or account / "token", ca_file or account / "ca.crt"
    else:
        return _from_files([kubeconfig] if kubeconfig else _default_files(env), context, token_file, ca_file)
    return ApiConfig(url, StoredCredentials(token_file or ""), _load_ca(url, ca_file or ""), ca_file=ca_file)


def _default_files(env: Mapping[str, str]) -> list[Path]:
    """Return the files of ``$KUBECONFIG`` that exist, or the default file if that variable is empty."""
    names = [name for name in env.get("KUBECONFIG", "").split(os.pathsep) if name]
    default = os.path.join(env.get("HOME") or "~", ".kube", "config")
    if files := [Path(name) for name in map(os.path.expanduser, names or [default]) if os.path.exists(name)]:
        return files
    missing = f"no file in $KUBECONFIG exists: {', '.join(names)}" if names else f"{default} does not exist"
    raise KubeconfigError(
        f"no API server configured: run in a pod with a service account, or pass --kubeconfig or --api ({missing})"
    )


def _from_files(
    paths: Sequence[Path], context_name: str | None, token_file: Path | None, ca_file: Path | None
) -> ApiConfig:
    files = {path: _read(path) for path in dict.fromkeys(paths)}
    try:
        name = context_name or next((file.current_context for file in files.values() if file.current_context), None)
        if not name:
            raise KubeconfigError(f"current-context is not set: pass --context ({_choices(files, 'context')})")
        context, _ = _select(files, "context", name, _Context)
        cluster, cluster_dir = _select(files, "cluster", context.cluster, _Cluster)
        user, user_dir = _select(files, "user", context.user, _User) if context.user else (_User(), cluster_dir)
        url = _validate_url(cluster.server, "clusters[].cluster.server")
        if cluster.insecure_skip_tls_verify and not ca_file:
            raise KubeconfigError(
                "clusters[].cluster.insecure-skip-tls-verify is not supported: configure the CA certificate instead"
            )
        ca_source = ca_file or _pem(
            cluster.certificate_authority_data, cluster.certificate_authority, cluster_dir, "certificate-authority"
        )
        ca = _load_ca(url, ca_source)
        credentials = StoredCredentials(token_file) if token_file else _credentials(user, user_dir, cluster, ca)
        headers, file = _impersonation_headers(user), ca_source if isinstance(ca_source, Path) else None
        return ApiConfig(url, credentials, ca, cluster.tls_server_name, _proxy_url(cluster), headers, file)
    except (KubeconfigError, CredentialError) as error:
        raise KubeconfigError(f"cannot use kubeconfig {', '.join(map(str, files))}: {error}") from None


def _read(path: Path) -> _File:
    try:
        document = next(yaml.load_all(user_files.read_text(path), _Loader), None)  # kubectl ignores later documents
        return msgspec.convert({} if document is None else document, _File)
    except user_files.InvalidFile as error:
        reason = error.reason
    except msgspec.ValidationError as error:  # names types and fields, but no values
        reason = f"is not a kubeconfig: {error}"
    except (
        yaml.YAMLError,
        ValueError,
        LookupError,
        AttributeError,
        RecursionError,
    ) as error:
        # The text of these errors can quote a secret.
        reason = "is not valid YAML or JSON"
        if mark := getattr(error, "problem_mark", None):
            reason += f" (line {mark.line + 1}, column {mark.column + 1})"
    raise KubeconfigError(f"cannot load kubeconfig: {path} {reason}")


def _entries(file: _File, kind: str) -> list[_Entry]:
    return list(filter(None, getattr(file, f"{kind}s")))


def _choices(files: Mapping[Path, _File], kind: str) -> str:
    names = sorted({entry.name for file in files.values() for entry in _entries(file, kind)})
    return f"available: {', '.join(map(repr, names))}" if names else f"there are no {kind}s"


def _select[T](files: Mapping[Path, _File], kind: str, name: str, model: type[T]) -> tuple[T, Path]:
    """Return the first entry with this name, and the directory at which its relative paths start."""
    for path, file in files.items():
        for entry in _entries(file, kind):
            if entry.name == name:
                try:
                    return msgspec.convert(getattr(entry, kind) or {}, model), user_files.expand(path).parent
                except msgspec.ValidationError as error:
                    raise KubeconfigError(f"{kind} {name!r} is invalid: {error}") from None
    raise KubeconfigError(f"no {kind} is named {name!r} ({_choices(files, kind)})")


def _parse_url(text: str) -> httpx2.URL | None:
    """Return an HTTP or HTTPS URL, or ``None`` if the text is not one."""
    try:
        url = httpx2.URL(text)
        is_valid = url.scheme in ("http", "https") and url.host and (url.port or 0) in range(65536)
    except httpx2.InvalidURL, ValueError:
        return None
    return url if is_valid and _HOST.fullmatch(url.raw_host) else None


def _validate_url(text: str, source: str) -> str:
    url = _parse_url(text)
    if url is None or "@" in text or url.query:
        raise KubeconfigError(f"{source} is not a valid API server URL: use https://HOST:PORT, without a user or query")
    return str(url)


def _proxy_url(cluster: _Cluster) -> str:
    if cluster.proxy_url and _parse_url(cluster.proxy_url) is None:
        raise KubeconfigError(
            "clusters[].cluster.proxy-url must be an http:// or https:// URL: "
            "for a SOCKS proxy, run `kubectl proxy` and pass --api URL"
        )
    return cluster.proxy_url


def _resolve(path: str, directory: Path) -> Path:
    if "\0" in path:
        raise KubeconfigError("a path contains a null byte")
    return directory / os.path.expanduser(path)


def _pem(data: str | None, path: str | None, directory: Path, name: str) -> str | Path:
    """Return the decoded field ``NAME-data``, or else the path in the field ``NAME``, or else ``""``."""
    if not data:
        return _resolve(path, directory) if path else ""
    try:
        content = base64.b64decode("".join(data.split()), validate=True)
    except ValueError:
        raise KubeconfigError(f"{name}-data is not base64") from None
    return content.decode(errors="replace").replace(inputs.BOM, "").encode("ascii", "replace").decode()


def _load_ca(url: str, source: str | Path) -> str | None:
    """Return the CA certificates in PEM format, or ``None`` if those of the system apply or TLS is not used."""
    if not source or not url.startswith("https"):
        return None
    try:
        ca = user_files.read_pem(source) if isinstance(source, Path) else source
        if ca:  # an empty text would select the system's certificates
            tls_context(ca)
            return ca
        reason = "is empty"
    except user_files.InvalidFile as error:
        reason = error.reason
    except ssl.SSLError, ValueError:
        reason = "contains no valid certificate in PEM format"
    origin = source if isinstance(source, Path) else "certificate-authority-data"
    raise KubeconfigError(f"cannot load the API server's CA certificate from {origin}: it {reason}")


def _credentials(user: _User, directory: Path, cluster: _Cluster, ca: str | None) -> CredentialSource:
    for name, value in (
        ("auth-provider", user.auth_provider),
        ("username", user.username),
        ("password", user.password),
    ):
        if value:
            raise KubeconfigError(f"users[].user.{name} is not supported: use exec, a token or a client certificate")
    token = _resolve(user.token_file, directory) if user.token_file else user.token or ""
    certificate = _pem(user.client_certificate_data, user.client_certificate, directory, "client-certificate")
    key = _pem(user.client_key_data, user.client_key, directory, "client-key")
    if bool(certificate) != bool(key):
        raise KubeconfigError("users[].user must have both client-certificate and client-key, or neither")
    if user.exec and not token and not certificate:  # the precedence of kubectl
        return _plugin(user.exec, directory, cluster, ca)
    # A token file may appear later. Everything else is checked at once.
    initial = StoredCredentials(token if isinstance(token, str) else "", certificate, key).get()
    tls_context(ca, initial.certificate, initial.key)
    return StoredCredentials(token, certificate, key)


def _plugin(config: _Exec, directory: Path, cluster: _Cluster, ca: str | None) -> ExecPlugin:
    if config.api_version not in PLUGIN_VERSIONS:
        raise KubeconfigError(f"users[].user.exec.apiVersion must be {' or '.join(PLUGIN_VERSIONS)}")
    if config.interactive_mode == "Always":
        raise KubeconfigError(
            "users[].user.exec.interactiveMode Always is not supported: use a plugin that needs no terminal"
        )
    program = str(_resolve(config.command, directory)) if os.sep in config.command else config.command
    extensions = (item.get("extension") for item in cluster.extensions if item.get("name") == EXEC_EXTENSION)
    description = {
        "server": cluster.server,
        "tls-server-name": cluster.tls_server_name,
        "certificate-authority-data": base64.b64encode((ca or "").encode()).decode(),
        "proxy-url": cluster.proxy_url,
        "config": next(extensions, None),
    }
    return ExecPlugin(
        [program, *(argument or "" for argument in config.args or ())],
        config.api_version,
        env={variable.name: variable.value for variable in config.env or ()},
        cluster={name: value for name, value in description.items() if value} if config.provide_cluster_info else None,
        install_hint=" ".join((config.install_hint or "").split()),
    )


def _impersonation_headers(user: _User) -> tuple[tuple[str, str], ...]:
    """Return the headers for ``as`` and its companions ("User impersonation" in the Kubernetes reference)."""
    headers = [("Impersonate-Uid", user.as_uid)] if user.as_uid else []
    headers += [("Impersonate-Group", group) for group in user.as_groups]
    for name, values in user.as_user_extra.items():
        headers += [(f"Impersonate-Extra-{quote(name, safe='')}", value) for value in values]
    if user.as_user:
        headers.append(("Impersonate-User", user.as_user))
    elif headers:
        raise KubeconfigError("users[].user.as-uid, as-groups and as-user-extra require users[].user.as")
    if not all(value.isprintable() and value == value.strip() for _, value in headers):
        raise KubeconfigError("users[].user.as and its companions must not have control characters or outer spaces")
    return tuple(headers)
