"""A cluster is rebuilt from the copy that ``backup.copy_command`` made: with the manual, rclone and the real unit."""

import contextlib
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.cluster.systemd import TIMEOUT_S, Systemd, running_systemd
from harness.guides import Page
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

PAGE = Page("recovery.md")
PASSWORD = "password-of-the-remote"
OFFSITE = "127.0.0.1:8080"
INIT_OPTIONS = "--address 127.0.0.1 --systemd"
ENVIRONMENT = (
    *("HOME=/opt/home", "PATH=/opt/discovery/bin:/usr/sbin:/usr/bin"),
    *("LD_LIBRARY_PATH=/opt/python/lib", "PYTHONPATH=/opt/tree:/opt/packages"),
)


class Host:
    """An empty host with systemd, and a remote called ``offsite`` in root's configuration of rclone."""

    def __init__(self, systemd: Systemd, offsite: Path) -> None:
        self._systemd, self._offsite = systemd, offsite
        systemd.run("sh", "-ec", "mkdir /opt/home; userdel discovery; rm -r /etc/discovery")
        self.run("rm /etc/systemd/system/discovery.service")
        self.run(f"rclone config create offsite webdav url http://{OFFSITE} user backup pass {PASSWORD} --obscure")

    def run(self, script: str) -> str:
        return self._systemd.run("env", "-i", "--chdir=/opt/home", *ENVIRONMENT, "sh", "-ec", script)

    def follow(self, title: str) -> None:
        for block in PAGE.blocks(title):
            self.run(f"printf %s {shlex.quote(block.text)} >>{block.file}" if block.file else block.text)

    def serve_offsite(self) -> None:
        """Start the remote's server. Its files outlast the host."""
        self.run(f"rclone serve webdav {self._offsite} --addr {OFFSITE} --user backup --pass {PASSWORD} >log 2>&1 &")
        eventually(lambda: self.run("rclone lsf --low-level-retries 1 offsite:; echo up"), TIMEOUT_S, "the remote")

    def wait_for_status(self, text: str) -> str:
        def status() -> str:
            found = self.run("discovery status || true")
            if text not in found:
                raise OSError(found)
            return found

        return eventually(status, 3 * TIMEOUT_S, text)


@contextlib.contextmanager
def new_host(folder: Path, offsite: Path) -> Iterator[Host]:
    folder.mkdir()
    with running_systemd(folder, {}) as systemd:
        yield Host(systemd, offsite)


def test_cluster_is_rebuilt_from_the_copy_by_the_manual(tmp_path: Path, require_tool) -> None:
    require_tool("rclone", "rclone")
    offsite = tmp_path / "offsite"
    offsite.mkdir()

    with new_host(tmp_path / "lost", offsite) as host:
        host.run(f"discovery init {INIT_OPTIONS}")
        host.run("discovery register db --address 10.0.0.5 --ttl none; discovery kv put setting precious")
        host.run("discovery tokens create app --allow read:key:setting >app.token")
        host.follow("Have a backup")
        host.run(f"cp cluster-ca.pem app.token {tmp_path}")

        host.serve_offsite()
        (offsite / "discovery").touch()  # the remote cannot create the directory
        host.follow("Copy backups off the host")
        status = host.wait_for_status("backup.copy_command exited with code")
        assert "offsite:" not in status
        assert "discovery" in host.run("cat /var/lib/discovery/backup-copy-output")

        (offsite / "discovery").unlink()
        host.wait_for_status("healthy")

    with new_host(tmp_path / "new", offsite) as host:
        host.run(f"cp {tmp_path}/cluster-ca.pem {tmp_path}/app.token .")
        host.serve_offsite()
        host.follow("Rebuild from a copy")
        [init] = PAGE.steps("All are lost")
        host.run(f"{init.command} {INIT_OPTIONS}")
        assert host.run("discovery kv get setting --token-file app.token").strip() == "precious"
        assert "10.0.0.5" in host.run("discovery instances db")
