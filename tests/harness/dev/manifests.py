"""Generate the plain manifests in ``deploy/kubernetes`` from the Helm chart: ``make manifests``."""

import re
import subprocess
from typing import Final

from harness.cluster.requirements import require_client
from harness.dev.tree import ROOT

CHART: Final = ROOT / "deploy/helm/discovery"
_HEADER: Final = "# Generated from deploy/helm by `make manifests`.\n"
_EXPORT: Final = """\
# The permissions of `discovery sync kubernetes --export`. Apply this file in each exported namespace:
#   kubectl apply --namespace shop --filename deploy/kubernetes/export.yaml
"""


def helm(*arguments: str) -> str:
    """Run Helm and return its output. Raises ValueError with its error."""
    result = subprocess.run([require_client("helm"), *arguments], capture_output=True, text=True, check=False)  # noqa: S603
    if result.returncode:
        raise ValueError(result.stderr)
    return result.stdout


def _render(template: str, *options: str) -> str:
    values = f"--values={CHART.with_name('plain-values.yaml')}"
    only = f"--show-only=templates/{template}"
    text = helm("template", "discovery", str(CHART), "--namespace=discovery", values, only, *options)
    # The namespace comes from kustomization.yaml, or from the command line.
    return re.sub(r"(?m)^(# Source: .*|  namespace: .*|)\n", "", text).removeprefix("---\n")


def generated() -> dict[str, str]:
    """Return the text of each generated file by its name."""
    return {
        "nodes.yaml": _HEADER + _render("nodes.yaml"),
        "sync.yaml": _HEADER + _render("sync.yaml").replace(', namespace: "discovery"', ""),
        "export.yaml": _HEADER + _EXPORT + _render("export.yaml", "--set=sync.export={shop}"),
    }


if __name__ == "__main__":
    for name, text in generated().items():
        (ROOT / "deploy/kubernetes" / name).write_text(text)
