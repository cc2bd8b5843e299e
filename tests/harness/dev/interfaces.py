"""List the public interfaces of a version, and freeze those of a release in ``tests/data/interfaces/``.

``python -m harness.dev.interfaces VERSION`` writes the file of a release. Each line is ``KIND NAME: PARTS``.

The functions describe whichever ``discovery`` package is importable.
"""

import ast
import importlib
import inspect
import pkgutil
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click

import discovery
from discovery.api import openapi
from harness.cluster.debian_hosts import copy_source
from harness.dev.tree import ROOT

FOLDER: Final = ROOT / "tests/data/interfaces"

Entry = tuple[str, Iterable[str]]
Bindings = dict[str, ast.expr]


# HTTP


def routes() -> Iterator[Entry]:
    """Yield each method of each route of all APIs, with the query parameters of the native ones."""
    for route in pkgutil.resolve_name("discovery.api.routes:ALL_ROUTES"):
        for method, endpoint in route.methods.items():
            yield f"route {method} {_anonymous(route.pattern)}", sorted(endpoint.query)


def bodies() -> Iterator[Entry]:
    """Yield the JSON fields of each request and each successful response in the OpenAPI document."""
    document = openapi.document(pkgutil.resolve_name("discovery.api.routes:ROUTES"))
    for path, item in document["paths"].items():
        for method, operation in item.items():
            if method == "parameters":
                continue
            responses = [body for status, body in operation["responses"].items() if status.startswith("2")]
            for kind, schema in (("request", operation.get("requestBody")), ("response", responses)):
                if fields := set(_fields(schema, document["components"]["schemas"])):
                    yield f"{kind} {method.upper()} {_anonymous(path)}", sorted(fields)


def _anonymous(pattern: str) -> str:
    return re.sub(r"\{.*?\}", "{}", pattern)


def _fields(schema: Any, components: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the dotted paths of all properties in a part of an OpenAPI document."""
    if isinstance(schema, list):
        for item in schema:
            yield from _fields(item, components, prefix)
    elif isinstance(schema, dict):
        for key, value in schema.items():
            if key == "$ref":
                yield from _fields(components[value.rpartition("/")[2]], components, prefix)
            elif key == "properties":
                for name, field in value.items():
                    yield prefix + name
                    yield from _fields(field, components, f"{prefix}{name}.")
            else:
                yield from _fields(value, components, prefix)


# Command line, configuration and containers


def commands(command: click.Command | None = None, name: str = "discovery") -> Iterator[Entry]:
    """Yield each command with its flags."""
    command = command or pkgutil.resolve_name("discovery.cli.root:group")
    options = [param for param in command.params if isinstance(param, click.Option)]
    yield f"command {name}", sorted(flag for option in options for flag in (*option.opts, *option.secondary_opts))
    if isinstance(command, click.Group):
        for word, subcommand in command.commands.items():
            yield from commands(subcommand, f"{name} {word}")


def configuration() -> Iterator[Entry]:
    """Yield each key of the configuration file with its type and its environment variables."""
    for option in pkgutil.resolve_name("discovery.base.config.schema:OPTIONS"):
        yield f"option {option.key}", (option.kind, *option.variables)


def labels() -> Iterator[Entry]:
    """Yield the container labels that have a fixed name. Those for ports and metadata are not in the table."""
    for suffix in pkgutil.resolve_name("discovery.containers.model.labels:_PARSERS"):
        yield f"label discovery.{suffix}", ()


# Metrics


def metrics() -> Iterator[Entry]:
    """Yield each metric with its labels. They are read from the source, because no process exports all of them."""
    package = Path(discovery.__file__).parent
    for path in {path.resolve() for top in ("", "api", "dns") for path in (package / top).rglob("*.py")}:
        text = path.read_text("utf-8")
        if "from prometheus_client" in text or "Sample(" in text:
            for call, bindings in _calls(ast.parse(text), {}):
                yield from _metrics_of(call, bindings)


def _metrics_of(call: ast.Call, bindings: Bindings) -> Iterator[Entry]:
    function = ast.unparse(call.func).rpartition(".")[2]
    prefix = {"Sample": "discovery_", "counter": "discovery_containers_", "gauge": "discovery_containers_"}.get(
        function
    )
    if not call.args or not (prefix or isinstance(call.args[0], ast.Constant)):
        return
    others = call.args[1:2] if function == "Sample" else [*call.args[1:], *(item.value for item in call.keywords)]
    for word in _words(call.args[0], bindings):
        if (name := f"{prefix or ''}{word}").startswith("discovery_"):
            suffix = "_total" if "counter" in function.lower() else ""
            yield f"metric {name}{suffix}", sorted({label for other in others for label in _words(other, bindings)})


def _calls(node: ast.AST, bindings: Bindings) -> Iterator[tuple[ast.Call, Bindings]]:
    """Yield each call, with the expressions from which the local variables have their values at that point."""
    if isinstance(node, ast.FunctionDef):
        bindings = {}
    elif isinstance(node, ast.ListComp | ast.GeneratorExp):
        bindings = bindings | {name: loop.iter for loop in node.generators for name in _variables(loop.target)}
    elif isinstance(node, ast.Assign):
        bindings |= dict.fromkeys(_variables(node.targets[0]), node.value)
    elif isinstance(node, ast.Call):
        yield node, bindings
    for child in ast.iter_child_nodes(node):
        yield from _calls(child, bindings)


def _variables(target: ast.expr) -> list[str]:
    return [node.id for node in ast.walk(target) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]


def _words(expression: ast.expr, bindings: Bindings) -> Iterator[str]:
    """Yield the string literals in an expression and its variables that can be the name of a metric or a label."""
    for node in ast.walk(expression):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value.isidentifier():
            yield node.value
        elif isinstance(node, ast.Name) and node.id in bindings:
            yield from _words(bindings[node.id], {name: value for name, value in bindings.items() if name != node.id})


# Python


def python_names() -> Iterator[Entry]:
    """Yield each name that the client exports, and each public member of such a class, with its :func:`parameters`."""
    module = importlib.import_module("discovery.client")
    for name in module.__all__:
        value = getattr(module, name)
        yield f"python {module.__name__}:{name}", parameters(value)
        for member, attribute in members(value).items():
            yield f"python {module.__name__}:{name}.{member}", parameters(attribute)


def members(value: object) -> dict[str, object]:
    """Return the public members of one of our classes, including the attributes that its methods assign."""
    names: set[str] = set()
    for base in filter(_is_ours, value.__mro__ if inspect.isclass(value) else ()):
        names |= {*vars(base), *inspect.get_annotations(base)}
        for method in filter(inspect.isfunction, vars(base).values()):
            with suppress(OSError):  # a generated method has no source
                names |= set(re.findall(r"\bself\.(\w+)(?:: [^=\n]+)? = ", inspect.getsource(method)))
    return {name: getattr(value, name, None) for name in names if not name.startswith("_")}


def parameters(value: Any) -> list[str]:
    """Return the parameters of one of our functions or classes, as in ``( a b= * c= )``. ``=`` marks a default."""
    if not (callable(value) and _is_ours(value)):
        return []
    try:
        signature = inspect.signature(value)
    except ValueError:  # an exception without a constructor of its own
        return []
    words = []
    for parameter in signature.parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in words:
            words.append("*")
        stars = {"VAR_POSITIONAL": "*", "VAR_KEYWORD": "**"}.get(parameter.kind.name)
        words.append(stars or parameter.name + ("" if parameter.default is parameter.empty else "="))
    return ["(", *words, ")"]


def _is_ours(value: object) -> bool:
    return str(getattr(value, "__module__", "")).startswith("discovery")


# The files


def describe() -> str:
    """Return the interfaces of the importable version, as the text of a file."""
    sources = (routes, bodies, commands, configuration, labels, metrics, python_names)
    entries = (entry for source in sources for entry in sorted((name, list(parts)) for name, parts in source()))
    return "".join(f"{name}: {' '.join(parts)}\n" if parts else f"{name}\n" for name, parts in entries)


def record(version: str) -> str:
    """Return what :func:`describe` returns in a release. Only the release's own harness knows its modules."""
    with tempfile.TemporaryDirectory() as folder:
        copy_source(source := Path(folder, "source"), version)
        command = ["env", f"PYTHONPATH={source}:{source}/tests", sys.executable, "-P", "-m", "harness.dev.interfaces"]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout  # noqa: S603


def frozen(version: str) -> dict[str, list[str]]:
    """Return the parts of each interface of a release."""
    lines = (line.partition(": ") for line in (FOLDER / f"{version}.txt").read_text().splitlines())
    return {name: parts.split() for name, _, parts in lines}


if __name__ == "__main__":
    if sys.argv[1:]:
        (FOLDER / f"{sys.argv[1]}.txt").write_text(record(sys.argv[1]))
    else:
        sys.stdout.write(describe())
