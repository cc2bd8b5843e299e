"""Write a new volume's certificates, and keep the chart's CA objects, tokens and issuer current."""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import Any, Final

from discovery.cli.setup import saved_ca, steps
from discovery.cli.setup.chart import restore
from discovery.cli.setup.chart.apis import Field, kubernetes, registry, updating
from discovery.cli.setup.configuration import Host
from discovery.cli.setup.layout import SYSTEM_DATA_DIR, Layout, NewFiles
from discovery.client.http import Client, path
from discovery.config.loader import load
from discovery.syntax.inputs import duration_s

LAYOUT: Final = Layout(Path(), SYSTEM_DATA_DIR)
CA_FIELD: Final = "cluster-ca.pem"


def write_certificates(secret: Field, host: Host, is_restore: bool) -> None:
    if not secret.text:  # of pods that race here, one succeeds and the others try again
        secret.write(restore.first_ca(LAYOUT, host.id, is_restore))
    (LAYOUT.data_dir / restore.CA_FILE).unlink(missing_ok=True)
    steps.write_certificates(NewFiles(LAYOUT), LAYOUT, host, saved_ca.decode(secret.text))


def _update_token(node: Client, name: str, secret: Field, allow: list[str]) -> None:
    with Client(node.servers, secret.text) as holder:
        if holder.get(path("whoami")).status == 401 or registry(holder, "GET", path("whoami"))["allow"] != allow:
            node.write("DELETE", path("tokens", name))
            secret.write(registry(node, "POST", path("tokens"), {"name": name, "allow": allow})["token"])


def _update_issuer(node: Client, name: str, login: dict[str, Any]) -> None:
    stored = {each["name"]: each for each in registry(node, "GET", path("issuers"))["issuers"]}.get(name, {})
    if login["enabled"]:
        issuer = kubernetes("GET", "/.well-known/openid-configuration")["issuer"]
        keys, ttl_s = kubernetes("GET", "/openid/v1/jwks"), duration_s(login["ttl"])
        new = {"issuer": issuer, "audience": login["audience"], "allow": login["allow"], "ttl": ttl_s}
        if stored | new != stored or set(stored["key_ids"]) != {key["kid"] for key in keys["keys"]}:
            registry(node, "PUT", path("issuers", name), new | {"keys": json.dumps(keys)})
    elif stored:
        registry(node, "DELETE", path("issuers", name))


def _revoke(node: Client, names: list[str]) -> None:
    for token in registry(node, "GET", path("tokens") + "?after=chart&limit=100")["tokens"]:
        if token["name"] in names:
            node.write("DELETE", path("tokens", token["name"]))


def publish(node: Client, settings: dict[str, Any], errors: list[str]) -> None:
    # A rotation is routine, and `discovery status` reports one that is unfinished.
    with updating(settings["ca"], errors), contextlib.suppress(saved_ca.RotationInProgress):
        Field(settings["ca"], CA_FIELD).write(saved_ca.encode(saved_ca.of_node(LAYOUT, load(None, os.environ, {}))))
    for target in settings["bundles"]:
        with updating(target, errors):
            Field(target, LAYOUT.ca.name).write(LAYOUT.ca.read_text())
    with updating("the issuer kubernetes", errors):
        _update_issuer(node, "kubernetes", settings["login"])
    for name, token in settings["tokens"].items():
        with updating(token["secret"], errors):
            _update_token(node, name, Field(token["secret"], "token"), token["allow"])
    _revoke(node, settings["revoked"])
