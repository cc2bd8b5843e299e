"""The daemon on a host where little but its data directory is writable."""

import pytest

from harness.cluster.installations import Host
from harness.cluster.requirements import require_root

pytestmark = pytest.mark.system

_MAKE_READ_ONLY = """
mount --bind "$1" "$1"
for path in $2; do mount --rbind "$path" "$path"; mount -o remount,bind,ro "$path"; done
mount -o remount,bind,ro /
cd /
shift 2
exec env --unset=TMPDIR --unset=TEMP --unset=TMP --unset=RUNTIME_DIRECTORY "$@"
"""


def restart_read_only(host: Host, monkeypatch: pytest.MonkeyPatch, paths: str) -> None:
    """Restart a daemon in a mount namespace of its own, in which the root and ``paths`` are read-only."""
    require_root()
    host.terminate()
    with monkeypatch.context() as patch:
        script = ("unshare", "--mount", "sh", "-ec", _MAKE_READ_ONLY, "sh", str(host.data), paths)
        patch.setattr(host, "prefix", (*script, *host.prefix))
        host.start()


def test_daemon_starts_with_a_read_only_root(agent: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    restart_read_only(agent, monkeypatch, "/tmp /var/tmp")
    agent.wait_ready()
    assert agent.register(f"web-{agent.id}", "a", "10.0.0.5", ttl=None).status == 201
    assert agent.query(f"web-{agent.id}.default").addresses == ["10.0.0.5"]


def test_daemon_without_any_temporary_directory_names_tmpdir(node: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    restart_read_only(node, monkeypatch, "/tmp /var/tmp /dev/shm")
    assert node.wait_exit() == 2
    assert "set TMPDIR" in node.log().splitlines()[-1]
    assert "Traceback" not in node.log()
