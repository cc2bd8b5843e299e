"""``discovery issuers``: manage the issuers whose JWTs workloads can exchange for tokens."""

import functools
from typing import Any

import click

from discovery.base import limits
from discovery.base.system import user_files
from discovery.cli.admin.tokens import note_lasting_identities
from discovery.cli.common import decoding, options, output
from discovery.cli.common.command import Group, as_usage_error
from discovery.client import http
from discovery.integrations.login.responses import Issuers, IssuerView, RemovedIssuer

_public_file = functools.partial(click.option, type=options.UserPath(allow_dash=True), metavar="FILE")


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  kubectl get --raw /openid/v1/jwks > jwks.json
  discovery issuers add k8s --keys jwks.json --audience discovery \\
    --issuer https://kubernetes.default.svc.cluster.local \\
    --allow 'register:{kubernetes.io/namespace}/{kubernetes.io/serviceaccount/name}'
  discovery issuers list
  discovery issuers remove k8s""",
)
def issuers() -> None:
    """Let workloads log in with their platform's JWT."""


@issuers.command()
@click.argument("name")
@click.option("--issuer", required=True, metavar="ISS", help="Value of the claim iss")
@click.option("--audience", required=True, metavar="AUD", help="Value that the claim aud must have")
@_public_file("--keys", help="JWKS, or public keys or certificates in PEM")
@click.option("--keys-url", metavar="URL", help="HTTPS URL from which the nodes fetch the JWKS")
@_public_file("--keys-ca", help="CA of that URL  [default: the system's CAs]")
@click.option(
    "--allow",
    multiple=True,
    required=True,
    metavar="RULE",
    help="Permission to grant (repeatable), as for a token. {CLAIM} stands for the value of a claim, and {A/B} for a "
    "nested one. Append 'as consul' to map the service's name as the Consul API does, and "
    "'if CLAIM=VALUE and CLAIM is \"SOME VALUE\"' to limit the rule to some JWTs. A rule must test or use a "
    "claim; 'if sub=*' admits everyone",
)
@options.duration("--ttl", default="1h", help="Token lifetime")
@options.client
def add(name: str, keys: str | None, keys_ca: str | None, as_json: bool, client: http.Client, **settings: Any) -> None:
    """Trust an issuer, or replace its settings.

    Consul clients such as Nomad use NAME as the auth method.
    """
    if (keys is None) == (settings["keys_url"] is None):
        raise click.UsageError("pass either --keys or --keys-url")
    body = {field: value for field, value in settings.items() if value is not None}
    if keys is not None:
        body["keys"] = _read_public(keys, "--keys")
    if keys_ca is not None:
        body["keys_ca"] = _read_public(keys_ca, "--keys-ca")

    response = decoding.write(client, "PUT", http.path("issuers", name), body)
    view = decoding.decode(response, IssuerView)
    output.show(decoding.document(response), f"trusted the issuer {view.name}", as_json)
    for reason in view.ignored_keys or ():
        output.warn(f"ignoring a key: {reason}")
    if view.revoked:
        output.warn(f"tokens revoked by this change: {view.revoked}; restart the Nomad jobs that held them")


def _read_public(file: str, option: str) -> str:
    """Return the text of a file with public keys or certificates. Comments in PEM may be in any encoding."""
    with as_usage_error(user_files.InvalidFile, option=option):
        text = user_files.read_text(file, stdin=True, max_bytes=limits.ISSUER_KEYS_BYTES_MAX, errors="replace")
    if not text.strip():
        raise click.BadParameter(f"{file} is empty", param_hint=option)
    if "PRIVATE KEY" in text:
        raise click.UsageError(f"{file} contains a private key; pass only the public part")
    return text


@issuers.command("list")
@options.client
def show(as_json: bool, client: http.Client) -> None:
    """List the trusted issuers."""
    response = decoding.get(client, http.path("issuers"))
    rows = (
        (
            each.name,
            each.issuer,
            each.audience,
            each.keys_url or len(each.key_ids),
            f"{each.ttl:g}s",
            ", ".join(each.allow),
        )
        for each in decoding.decode(response, Issuers).issuers
    )
    headings = ("NAME", "ISSUER", "AUDIENCE", "KEYS", "TTL", "ALLOW")
    output.show(decoding.document(response), output.table(headings, rows), as_json)


@issuers.command()
@click.argument("name")
@options.client
def remove(name: str, as_json: bool, client: http.Client) -> None:
    """Stop trusting an issuer, and revoke its tokens."""
    response = decoding.write(client, "DELETE", http.path("issuers", name))
    revoked = decoding.decode(response, RemovedIssuer).revoked
    output.show(decoding.document(response), f"removed the issuer {name}; tokens revoked: {revoked}", as_json)
    if revoked:
        note_lasting_identities()
