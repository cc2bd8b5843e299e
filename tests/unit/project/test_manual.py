"""The manual matches the code: limits, metrics, log messages, routes, packages and links."""

import ast
import re
from functools import cache

import pytest

from discovery.api.routes import ROUTES
from discovery.base import limits
from discovery.containers.tracker.telemetry import Telemetry
from harness.dev.tree import ROOT, harness_files, pages, product_files, relative, suite_files, syntax_of, text_of

pytestmark = pytest.mark.quick

DOCS = ROOT / "docs"
MAKE_COMMAND = r"(?:`|^(?=make \S+ +#))make ([a-z-]+)"  # inline code, or a commented line of a shell block
CITED_PATH = (
    r"\b(docs/[\w/-]+\.md"  # a page, also at the end of a longer path or a URL
    r"|(?<![/.-])(?:(?:docs|deploy|packaging)/[\w@./-]*|[A-Z]+\.md))"
    r"#?([\w-]*)"
)


def first_cells(text):
    """Return the first cell of each table row, if that cell is code."""
    return {cell.replace("\\|", "|") for cell in re.findall(r"^\| `([^`]+)` \|", text, re.M)}


def string_value(node):
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def format_limit(name, value):
    """Format a limit as the manual does: sizes in KiB and MiB, times in seconds, and commas in large numbers."""
    if "_BYTES" in name:
        for unit, size in (("MiB", 2**20), ("KiB", 2**10)):
            if value >= size and value % size == 0:
                return f"{value // size:,} {unit}"
        return f"{value:,} bytes"
    if re.search(r"_MS(_|$)", name):
        return f"{value / 1000:,g} s" if value < 3_600_000 else f"{value / 3_600_000:g} h"
    return f"{value:,g} s" if re.search(r"_S(_|$)", name) and value < 2**31 - 1 else f"{value:,}"


def listed_limits():
    return re.findall(r"^\| `([A-Z][^`]+)` \| ([^|]+) \|", text_of(DOCS / "reference/limits.md"), re.M)


def test_limits_page_has_the_current_values():
    rows = listed_limits()
    assert rows == [(name, format_limit(name, getattr(limits, name))) for name, _ in rows]


def test_every_limit_is_on_the_page_or_has_a_comment():
    commented = re.findall(r"^([A-Z_0-9]+): .+  # ", text_of(ROOT / "discovery/base/limits.py"), re.M)
    assert {name for name in vars(limits) if name.isupper()} - {*commented, *dict(listed_limits())} == set()


def nodes_around(parent, lines):
    """Yield the syntax nodes below ``parent``, without the statements that span none of the lines."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.stmt):
            first = min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))
            if not any(first <= line <= node.end_lineno for line in lines):
                continue
        yield node
        yield from nodes_around(node, lines)


def product_nodes(pattern, folder=ROOT):
    """Yield each syntax node, with its file, of the product's statements in which ``pattern`` occurs."""
    for path in (path for path in product_files() if path.is_relative_to(folder)):
        text = text_of(path)
        if lines := [text.count("\n", 0, match.start()) + 1 for match in re.finditer(pattern, text)]:
            yield from ((path, node) for node in nodes_around(syntax_of(path), lines))


def metric_names():
    """Return the metrics of the node, of DNS workers (functions named ``samples``) and of the container tracker."""
    names = set(re.findall(r"^# TYPE (\w+) ", Telemetry().exposition().decode(), re.M))
    names = {name for name in names if not name.endswith("_created")}
    for _, node in product_nodes(r"discovery_|def _*samples"):
        if isinstance(node, ast.Call) and node.args and re.match(r"discovery_\w", name := string_value(node.args[0])):
            counter = "counter" in ast.unparse(node.func).lower() and not name.endswith("_total")
            names.add(f"{name}_total" if counter else name)
        elif isinstance(node, ast.FunctionDef) and node.name.strip("_") in ("samples", "condition_samples"):
            words = {string_value(part) for part in ast.walk(node)}
            names |= {f"discovery_{word}" for word in words if re.fullmatch(r"[a-z]+(_[a-z]+)+", word)}
    return names


def test_metrics_page_lists_every_metric():
    """``tests/integration/test_operations.py`` checks the same against a running node."""
    assert first_cells(text_of(DOCS / "reference/metrics.md")) == metric_names()


def branches(node):
    return [node.body, node.orelse] if isinstance(node, ast.IfExp) else [node]


@cache
def warning_messages():
    """Return the location of each log message at WARNING or above. In the message, … replaces each argument."""
    messages = {}
    for path, node in product_nodes(r"\.(?:warning|error|exception|critical|log)\("):
        if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
            continue
        method = node.func.attr
        if method not in ("warning", "error", "exception", "critical", "log"):
            continue
        levels = [part for arg in node.args[:1] for part in branches(arg)]
        below_warning = method == "log" and {*map(ast.unparse, levels)} <= {"logging.INFO", "logging.DEBUG"}
        if ast.unparse(node.func.value) == "logger" and not below_warning:
            text = string_value(node.args[method == "log"])
            messages[re.sub(r"%(\.\d+)?[a-z]", "…", text)] = f"{relative(path)}:{node.lineno}"
    return messages


def documented_messages():
    """Return the messages on the page that are logged, and those that the mesh sidecar prints."""
    page = text_of(DOCS / "reference/log-messages.md")
    section = page.partition("\n## Mesh sidecar\n")[2].partition("\n## ")[0]
    return first_cells(page.replace(section, "")), first_cells(section)


def test_log_messages_page_lists_every_warning():
    assert documented_messages()[0] == set(warning_messages())


def test_sidecar_prints_the_messages_on_the_page():
    printed = {
        "".join(string_value(part) or "…" for part in getattr(node.args[0], "values", node.args[:1]))
        for _, node in product_nodes(r"log\(", ROOT / "discovery/integrations/envoy/mesh")
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("log")
    }
    assert set() < documented_messages()[1] <= printed


def test_every_warning_names_its_event():
    """An operator cannot search for a message such as ``engine %s``."""
    messages = warning_messages()
    assert {text: place for text, place in messages.items() if len(re.findall(r"[A-Za-z]{2,}", text)) < 3} == {}


def test_api_reference_lists_every_route():
    sections = {}
    for section in re.split(r"`(?=/)", text_of(DOCS / "reference/api.md"))[1:]:
        path = section.partition("`")[0]
        sections[path] = sections.get(path, "") + section
    routes = [(method, route.pattern) for route in ROUTES for method in route.methods]
    assert [(method, path) for method, path in routes if f"**{method}**" not in sections.get(path, "")] == []


def test_architecture_page_opens_with_every_folder_and_those_in_it():
    tree = text_of(DOCS / "internals/architecture.md").removeprefix("# Architecture\n\n```\n").partition("```")[0]
    entries = re.split(r"\n(?! {4})", tree.replace("discovery/\n", "").strip())
    listed = {(entry.split()[0][:-1], name) for entry in entries for name in re.findall(r"(\w+)/", entry)}
    packages = {relative(path.parent).removeprefix("discovery/") for path in product_files() if path.stem == "__init__"}
    packages.remove("discovery")
    assert listed == {(parts[0], parts[:2][-1]) for parts in (package.split("/") for package in packages)}


def test_make_targets_in_pages_exist():
    rules = re.findall(r"^([a-z -]+)%?:", text_of(ROOT / "Makefile"), re.M)
    targets = {target for rule in rules for target in rule.split()}
    mentioned = {name for page in pages() for name in re.findall(MAKE_COMMAND, text_of(page), re.M)}
    assert {"run", "test"} <= mentioned <= targets


def anchor_of(heading):
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


@cache
def anchors(path):
    prose = re.sub(r"^```.*?^```", "", text_of(path), flags=re.M | re.S)  # a comment in a shell block is no heading
    return set(map(anchor_of, re.findall(r"^#+ (.+)$", prose, re.M)))


def exists(path, anchor):
    return path.exists() and (not anchor or anchor in anchors(path))


def links(page):
    """Return the file and the anchor of each local link on a page."""
    targets = re.findall(r"\]\(([^)#\s]*)#?([^)\s]*)\)", text_of(page))
    return [((page.parent / file).resolve() if file else page, anchor) for file, anchor in targets if "://" not in file]


def test_links_between_pages_resolve():
    assert [(relative(page), link) for page in pages() for link in links(page) if not exists(*link)] == []


@cache
def citing_files():
    """Return the modules, the tests, and every other file that a user or a builder reads, apart from the manual."""
    folders = ("discovery", "api", "dns", "deploy", "packaging", "docs", ".github", ".ci")
    others = [*ROOT.iterdir(), *(path for folder in folders for path in (ROOT / folder).rglob("*"))]
    texts = {path for path in others if path.is_file() and path.suffix not in (".pyc", ".png", ".binpb")}
    with_made_up_pages = [ROOT / "tests/unit/project" / name for name in ("test_manual.py", "test_suites.py")]
    return sorted({*texts, *harness_files(), *suite_files()} - {*pages(), *with_made_up_pages})


def as_shown(text):
    """Return a file's text as its reader sees it: with split strings joined, and with constants for pages filled in."""
    text = re.sub(r"""(["'`])(?: \+)?\n +(?:\+ )?[fr]?\1""", "", text)
    for name, page in re.findall(r'\n(\w+)(?:: Final)? = "(docs/[^"]+)"', text):
        text = text.replace(f"{{{name}}}", page)
    return text.replace("\\-", "-")  # the hyphen of a man page


def may_cite(text):
    """Return false for most texts without a citation. This is many times faster than the patterns."""
    return "docs/" in text or ".md" in text or "deploy/" in text or "packaging/" in text or "ecision " in text


def citations(text):
    """Yield each path of the checkout that a text cites, with its anchor or an empty string."""
    if not may_cite(text):
        return
    text = as_shown(text)
    for path, anchor in re.findall(CITED_PATH, "\n".join(filter(may_cite, text.splitlines()))):
        yield path.rstrip("."), anchor
    for heading, page in re.findall(r'"([A-Z][^"]+)"\s+in\s+`*(docs/[\w/-]+\.md)', text):
        yield page, anchor_of(" ".join(heading.split()))
    for number in re.findall(r"[Dd]ecision (\d{3})\b", text):
        yield f"docs/decisions/{number}", ""


def broken_citations(text, folder=ROOT):
    """Return the citations that lead nowhere. A path may also start in ``folder``."""
    decisions = {relative(page.with_name(page.name[:3])) for page in (DOCS / "decisions").glob("[0-9]*.md")}
    return [
        f"{path}#{anchor}".rstrip("#")
        for path, anchor in citations(text)
        if path not in decisions and not exists(ROOT / path, anchor) and not exists(folder / path, anchor)
    ]


def test_pages_cited_by_code_and_alerts_exist():
    broken = []
    for path in citing_files():
        folder = DOCS if path.is_relative_to(ROOT / "tests") else path.parent  # tests name pages without docs/
        broken += [f"{relative(path)}: {cited}" for cited in broken_citations(text_of(path), folder)]
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize(
    "file",
    [
        "api/ui/layout.js",
        "compose.yaml",
        "deploy/helm/discovery/templates/NOTES.txt",
        "deploy/prometheus/alerts.yml",
        "discovery/cli/setup/discovery.service",
        "dns/worker.py",
        "docs/discovery.1",
        "docs/examples/haproxy.cfg",
        "packaging/debian/postinst",
        "packaging/description.md",
    ],
)
def test_citations_are_checked_in_each_kind_of_file(file):
    assert ROOT / file in citing_files()


@pytest.mark.parametrize(
    ("text", "broken"),
    [
        ("see docs/gone.md.", "docs/gone.md"),
        ("page: docs/recovery.md#gone", "docs/recovery.md#gone"),
        ("see /usr/src/docs/gone.md", "docs/gone.md"),
        ('"see docs/"\n    f"gone.md"', "docs/gone.md"),
        ('"see docs/recovery.md" +\n  "#gone"', "docs/recovery.md#gone"),
        ('\n_GUIDE: Final = "docs/recovery.md"\nf"see {_GUIDE}#gone"', "docs/recovery.md#gone"),
        ('See "Long gone" in ``docs/recovery.md``', "docs/recovery.md#long-gone"),
        (r"follow docs/long\-gone.md", "docs/long-gone.md"),
        ("see CONTRIBUTING.md#gone", "CONTRIBUTING.md#gone"),
        ("bind the role in deploy/kubernetes/gone.yaml there", "deploy/kubernetes/gone.yaml"),
        ("start from docs/examples/gone/ instead", "docs/examples/gone/"),
        ("(decision 999)", "docs/decisions/999"),
    ],
)
def test_each_kind_of_broken_citation_is_found(text, broken):
    assert broken_citations(text) == [broken]


def test_every_page_is_in_an_index():
    indexes = [DOCS / "README.md", DOCS / "decisions/README.md"]
    linked = {path for index in indexes for path, _ in links(index)}
    assert set(DOCS.rglob("*.md")) - linked == {DOCS / "README.md"}


def test_files_and_tests_named_in_pages_exist():
    tests = {name for path in suite_files() for name in re.findall(r"def (test_\w+)", text_of(path))}
    tests |= {path.name for path in suite_files()}
    missing = []
    for page in pages():
        text = text_of(page)
        missing += [(page.name, name) for name in re.findall(r"`(test_\w+(?:\.py)?)[`[]", text) if name not in tests]
        paths = re.findall(r"(?<![\w/])((?:tests|discovery|dns|api)/[\w/]+\.py)\b", text)
        missing += [(page.name, path) for path in paths if not (ROOT / path).exists()]
    assert not missing


def test_decisions_have_unique_numbers():
    numbers = [path.name[:4] for path in (DOCS / "decisions").glob("*.md") if path.name != "README.md"]
    assert all(re.fullmatch(r"\d{3}-", number) for number in numbers)
    assert 0 < len(set(numbers)) == len(numbers)


def test_no_page_installs_the_unrelated_pypi_package():
    lines = [line for page in pages() for line in text_of(page).splitlines()]
    assert not [line for line in lines if re.match(r"[$ ]*\S*pip install\b.* discovery(\s|$)", line)]
