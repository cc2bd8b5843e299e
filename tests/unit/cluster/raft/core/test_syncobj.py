"""PySyncObj is contained: one module uses its private names, its source is pinned, and it cannot unpickle."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pysyncobj
import pytest

from discovery.base.errors import ConfigError
from discovery.cluster.raft.core import syncobj_patch
from discovery.cluster.raft.protocol.messages import RequestVote
from harness.dev.tree import product_files, relative, syntax_of, text_of
from harness.fakes.raft_network import FakeNetwork

ADAPTER = "discovery/cluster/raft/core/syncobj.py"


def product_modules() -> dict[str, ast.Module]:
    """Return the syntax trees of the modules that can reach a PySyncObj object, and of any that mentions one."""
    return {
        relative(path): syntax_of(path)
        for path in product_files()
        if relative(path).startswith("discovery/cluster/raft/") or "syncobj" in text_of(path).lower()
    }


def library_private_names() -> set[str]:
    """Return every attribute, function, class and constant of PySyncObj that starts with one underscore."""
    sources = "\n".join(path.read_text() for path in Path(pysyncobj.__file__).parent.glob("*.py"))
    return set(re.findall(r"(?:\bself\.|\bdef |\bclass |^)(_[A-Za-z]\w*)", sources, re.M))


def private_uses(tree: ast.Module, private: set[str]) -> set[str]:
    """Return the private PySyncObj names that a module reads, assigns, imports or overrides."""
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    imported = {alias.name for node in imports if (node.module or "").startswith("pysyncobj") for alias in node.names}
    names = set(imported)
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") != "self":
            names.add(node.attr)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):  # for getattr
            names.add(node.value)
        elif isinstance(node, ast.ClassDef) and {ast.unparse(base) for base in node.bases} & {"Core", *imported}:
            names |= {child.attr for child in ast.walk(node) if isinstance(child, ast.Attribute)}
            names |= {child.name for child in node.body if isinstance(child, ast.FunctionDef)}
    return {name for name in names if name in private or re.fullmatch(r"_[A-Z][A-Za-z]*__\w+", name)}


def test_only_the_adapter_uses_private_names():
    private = library_private_names()
    uses = {name: private_uses(tree, private) for name, tree in product_modules().items()}
    assert {"_onTick", "_poller", "_SyncObj__raftLog"} <= uses.pop(ADAPTER)
    assert {name: names for name, names in uses.items() if names} == {}


@pytest.mark.parametrize(
    "code",
    [
        "core._onTick(0)",
        "self._core._SyncObj__selfNode.id",
        "getattr(core, '_SyncObj__raftLog')",
        "from pysyncobj.syncobj import _RAFT_STATE",
        "from pysyncobj.transport import Transport\nclass Box(Transport):\n  def send(self): self._onMessageReceived()",
    ],
)
def test_private_name_check_detects(code):
    assert private_uses(ast.parse(code), library_private_names())


def test_source_hash_is_verified():
    syncobj_patch.verify_source()
    with pytest.raises(ConfigError, match=r"pysyncobj==0\.3\.17"):
        syncobj_patch.verify_source("0" * 64)


def test_engine_starts_after_an_upgrade_replaced_the_library_on_disk(monkeypatch, tmp_path):
    """A node that waits for its peers creates its engine late, and still runs the code that it imported."""
    (newer := tmp_path / "syncobj.py").write_text("# the next release")
    monkeypatch.setattr(syncobj_patch.base, "__file__", str(newer))
    net = FakeNetwork(3)
    net.elect("a")
    assert net["a"].status.role == "leader"


def test_leadership_transfer_of_the_library_is_not_sent_as_a_vote():
    net = FakeNetwork(3)
    net.elect("a")
    core = net["a"].core
    with pytest.raises(RuntimeError, match="timeout_now"):
        core.transferLeadership(core.nodes["b"])
    assert core.outbox.take() == ([], [])


def test_library_starts_with_the_stored_term_and_vote():
    net = FakeNetwork(3)
    net.inject("b", "a", RequestVote(7, 1, 0))
    net["a"].restart(power=True)
    core = net["a"].core
    assert (core._SyncObj__raftCurrentTerm, core._SyncObj__votedForNodeId) == (7, "b")
    assert not core.wal.hard_state_changed


def test_pickle_is_disabled():
    with pytest.raises(RuntimeError, match="is disabled"):
        syncobj_patch.base.pickle.loads(b"")


def test_import_does_not_replace_inet_ntop():
    """Importing PySyncObj normally installs a Windows version of socket.inet_ntop, which raises on every call."""
    code = "import discovery.cluster.raft.core.syncobj, socket\n"
    code += "print(socket.inet_ntop(socket.AF_INET, bytes((10, 0, 0, 7))))"
    result = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=False)
    assert result.stdout == "10.0.0.7\n", result.stderr
