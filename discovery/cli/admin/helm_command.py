"""The Helm command that runs only the sync. No I/O."""

import re
import shlex
from collections.abc import Iterable, Sequence
from typing import Final

import click

# A failed `helm install` keeps the name of its release, so it cannot be repeated.
_INSTALL: Final = (
    "helm upgrade --install discovery deploy/helm/discovery --namespace discovery --create-namespace --wait"
)
_IMAGE: Final = re.compile(r"(?P<repository>(?:[\w.:-]+/)*[\w.-]+)(?::(?P<tag>[\w.-]+(?:@\w+:\w+)?))?", re.ASCII)


def image_values(image: str) -> dict[str, str]:
    """Return the chart's values for the option ``--image``."""
    match = _IMAGE.fullmatch(image.strip())
    if match is None:
        raise click.BadParameter(f"{image!r} must be REPOSITORY[:TAG[@DIGEST]]", param_hint="--image")
    return {f"image.{field}": value for field, value in match.groupdict().items() if value}


def install(image: dict[str, str], cluster: str, imports: Sequence[str], exports: Sequence[str], token: str) -> str:
    """Return the command as one line."""
    values = {**image, "sync.cluster": cluster}
    if imports:
        values["sync.args"] = _list(f"--namespace={namespace}" for namespace in imports)
    if exports:
        values["sync.export"] = _list(exports)
    values["sync.token"] = token
    # With --set, Helm would take a name or a tag such as 2024 for a number.
    flags = [f"--set-string {shlex.quote(f'{name}={value}')}" for name, value in values.items()]
    return " ".join([_INSTALL, *flags])


def _list(items: Iterable[str]) -> str:
    return "{" + ",".join(items) + "}"
