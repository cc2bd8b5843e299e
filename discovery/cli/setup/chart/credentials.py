"""Write a new volume's certificates, and keep the chart's CA objects, tokens and issuer current."""

import contextlib
import json
import os
from pathlib import Path
from typing import Any, Final

from discovery.api.schema.responses.tokens import NewToken, Tokens
from discovery.api.schema.responses.whoami import Whoami
from discovery.base.access import stored_rules
from discovery.base.config.loader import load
from discovery.base.syntax.inputs import duration_s
from discovery.cli.setup import saved_ca, steps
from discovery.cli.setup.chart import restore
from discovery.cli.setup.chart.apis import Field, decode, kubernetes, read, registry, updating
from discovery.cli.setup.configuration import HostIdentity
from discovery.cli.setup.layout import PRIVATE, SYSTEM_DATA_DIR, Layout, NewFiles, write
from discovery.client.http import Client, path
from discovery.daemon.node import bootstrap

LAYOUT: Final = Layout(Path(), SYSTEM_DATA_DIR)
_BOOTSTRAPPED_FIELD: Final = "bootstrapped"  # in the CA's Secret, which `helm uninstall` keeps
_LEVEL_FIELD: Final = "level"  # there too; the hooks of all earlier revisions read it, so never rename it


def prepare_volume(settings: dict[str, Any], host: HostIdentity) -> None:
    """Issue this pod's certificates with the CA in a Secret. The first pod puts the CA there.

    If the release has had a cluster, the node may join it or restore it, but not start an empty one.
    """
    is_restore = settings.get("restore", False)
    secret = Field(settings["ca"], restore.CA_FIELD)
    if not secret.text:  # of pods that race here, one succeeds and the others try again
        secret.write(restore.first_ca(LAYOUT, host.id, is_restore))
    (LAYOUT.data_dir / restore.CA_FILE).unlink(missing_ok=True)
    if is_restore or _has_bootstrapped(settings):
        write(LAYOUT.data_dir / bootstrap.AWAITED_FILE, "", PRIVATE)
    steps.write_certificates(NewFiles(LAYOUT), LAYOUT, host, saved_ca.decode(secret.text))


def operator_token(settings: dict[str, Any]) -> str:
    """Return the token in the operator's Secret, which is empty until a cluster has formed."""
    return Field(settings["tokens"]["chart-operator"]["secret"], "token").text


def _has_bootstrapped(settings: dict[str, Any]) -> bool:
    """Return whether the release has had a cluster. If no field says so, the operator's token shows that."""
    return bool(Field(settings["ca"], _BOOTSTRAPPED_FIELD).text or operator_token(settings))


def record_bootstrap(settings: dict[str, Any]) -> None:
    """Record outside the volumes that the release has a cluster."""
    Field(settings["ca"], _BOOTSTRAPPED_FIELD).write("true")


def record_level(settings: dict[str, Any], level: int) -> None:
    """Record the feature level for the hook in level-check.yaml, which must also work while the nodes are down."""
    Field(settings["ca"], _LEVEL_FIELD).write(str(level))


def _update_token(node: Client, name: str, secret: Field, allow: list[str]) -> None:
    """Make a Secret hold a token that works and has exactly these rules."""
    with Client(node.servers, secret.text) as holder:
        is_rejected = holder.get(path("whoami")).status == 401
        identity = None if is_rejected else read(holder, path("whoami"), Whoami)
    if identity is not None and identity.allow == allow:
        return
    if identity is not None and identity.name == name:  # a new secret would reach the pods only after a delay
        registry(node, "POST", path("tokens", name, "rules"), {"allow": allow})
        return
    node.write("DELETE", path("tokens", name))
    created = registry(node, "POST", path("tokens"), {"name": name, "allow": allow})
    secret.write(decode(created, NewToken).token)


def _update_issuer(node: Client, name: str, login: dict[str, Any]) -> None:
    """Trust the keys that sign service account tokens, or stop that if the chart's login is off."""
    # The type of this response belongs to the integration, which the core must not import.
    issuers = {each["name"]: each for each in registry(node, "GET", path("issuers")).json()["issuers"]}
    stored = issuers.get(name, {})
    if not login["enabled"]:
        if stored:
            registry(node, "DELETE", path("issuers", name))
        return

    issuer = kubernetes("GET", "/.well-known/openid-configuration")["issuer"]
    keys = kubernetes("GET", "/openid/v1/jwks")
    wanted = {"issuer": issuer, "audience": login["audience"], "allow": login["allow"], "ttl": duration_s(login["ttl"])}
    if stored.get("should_narrow") and stored["allow"] == list(stored_rules.to_show(login["allow"])):
        stored["allow"] = login["allow"]  # the values have not changed, so the pods keep the keys that they had
    has_settings = wanted.items() <= stored.items()
    is_current = has_settings and set(stored["key_ids"]) == {key["kid"] for key in keys["keys"]}
    if not is_current:
        registry(node, "PUT", path("issuers", name), wanted | {"keys": json.dumps(keys)})


def _revoke(node: Client, names: list[str]) -> None:
    for token in read(node, path("tokens") + "?after=chart&limit=100", Tokens).tokens:
        if token.name in names:
            node.write("DELETE", path("tokens", token.name))


def publish(node: Client, settings: dict[str, Any], errors: list[str]) -> None:
    """Update the CA's Secret and bundles, the issuer and the tokens. Add their failures to ``errors``."""
    # A rotation is routine, and `discovery status` reports one that is unfinished.
    with updating(settings["ca"], errors), contextlib.suppress(saved_ca.RotationInProgress):
        secret = Field(settings["ca"], restore.CA_FIELD)
        config = load(None, os.environ, {})
        secret.write(saved_ca.encode(saved_ca.of_node(LAYOUT, config)))
    for target in settings["bundles"]:
        with updating(target, errors):
            Field(target, LAYOUT.ca.name).write(LAYOUT.ca.read_text())
    with updating("the issuer kubernetes", errors):
        _update_issuer(node, "kubernetes", settings["login"])
    for name, token in settings["tokens"].items():
        with updating(token["secret"], errors):
            _update_token(node, name, Field(token["secret"], "token"), token["allow"])
    _revoke(node, settings["revoked"])
