"""The command line on other operating systems, which are imitated by removing the names that only Linux has."""

import subprocess
import sys

import pytest

MACOS = """
import asyncio, ctypes, os, select, socket, subprocess, sys, urllib.request, uuid
for module, names in {
    os: "memfd_create pidfd_open sched_getaffinity fdatasync pipe2 posix_fallocate O_PATH O_DIRECT",
    select: "epoll EPOLLIN EPOLLOUT EPOLLERR EPOLLHUP",
    socket: "AF_NETLINK NETLINK_ROUTE SO_PEERCRED SOCK_CLOEXEC TCP_USER_TIMEOUT",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.platform = "darwin"
"""
WINDOWS = """
import os, sys
os.name, sys.platform, sys.modules["fcntl"] = "nt", "win32", None
"""


def run(system, folder, *arguments):
    command = [sys.executable, "-P", "-c", system + "from discovery.cli import main\nmain()", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize("command", ["serve", "edge", "dev"])
def test_server_on_macos_exits_with_one_sentence(tmp_path, command):
    result = run(MACOS, tmp_path, command)
    remedy = "run it in a Linux container or virtual machine"
    assert result.stderr == f"error: `discovery {command}` runs only on Linux, not on darwin; {remedy}\n"
    assert (result.returncode, list(tmp_path.iterdir())) == (2, [])


def test_command_on_windows_exits_with_one_sentence(tmp_path):
    result = run(WINDOWS, tmp_path, "serve")
    assert result.stderr == "error: the discovery command does not run on Windows; use WSL 2 or a Linux container\n"
    assert result.returncode == 2


def test_client_commands_work_on_macos(node, tmp_path):
    server = ["--server", f"127.0.0.1:{node.http_port}"]
    assert run(MACOS, tmp_path, "register", "web", "--id", "web-0", "--ttl", "600", *server).returncode == 0
    assert "web-0" in run(MACOS, tmp_path, "instances", "web", *server).stdout
