"""The overlay on Linux 5.10 with nftables 0.9.8, which refuse rules that later versions accept."""

import os
import shlex
import subprocess
import sys

import pytest

from harness.cluster.old_kernel import run_on_old_kernel
from harness.dev.tree import ROOT

TIMEOUT_S = 3600  # emulation is slow

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_S + 60)]

# These load every rule of the service addresses. All their tests would take another half hour.
SERVICE_TESTS = (
    "test_every_caller_of_a_host_reaches_local_and_remote_instances[1]",
    "test_udp_socket_follows_the_service",
    "test_kernel_stops_balancing_if_nobody_confirms_the_instances",
)
PROJECT_TESTS = (
    "test_kernel_agrees_with_the_rule_and_refuses_at_once[1]",
    "test_call_of_a_new_container_waits_until_its_host_has_identified_it[there]",
    "test_next_owner_of_a_bridge_address_does_not_inherit_access[here]",
    "test_no_caller_appears_in_the_servers_own_subnet[True]",
    "test_callers_host_alone_counts_each_call_and_each_refusal[1]",
    "test_calls_are_counted_through_a_replacement_of_the_rules",
    "test_stand_in_gets_the_queries_with_the_source_of_the_callers_group[1]",
    "test_service_address_answers_ping_while_it_has_slots[1]",
    "test_only_members_call_a_last_resort[1]",
)
FILES = [
    *(f"tests/drills/test_service_address_kernel.py::{name}" for name in SERVICE_TESTS),
    *(f"tests/drills/test_private_projects_kernel.py::{name}" for name in PROJECT_TESTS),
    "tests/drills/test_fence_kernel.py",
    "tests/drills/test_overlay_kernel.py",
    "tests/drills/test_rule_changes_kernel.py",
]
PYTEST = [sys.executable, "-P", "-m", "pytest", *FILES]
GUEST_SCRIPT = f"""
uname --kernel-name --kernel-release
nft --version
export TESTS_FORBID_SKIPS=1
export PYTEST_ADDOPTS='--verbose --tb=short --color=no --timeout=0'
{shlex.join(PYTEST)}
"""


def cache_bytecode():
    """Compile here what the guest imports. It would need minutes for that."""
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    subprocess.run([*PYTEST, "--collect-only"], cwd=ROOT, env=environment, stdout=subprocess.DEVNULL, check=True)


def test_overlay_passes_its_kernel_tests_on_linux_5_10(tmp_path, require_root):
    cache_bytecode()

    guest = run_on_old_kernel(tmp_path, ["sh", "-ec", GUEST_SCRIPT], TIMEOUT_S)

    print(guest.stdout)
    assert "Linux 5.10." in guest.stdout
    assert "nftables v0.9.8" in guest.stdout
    assert guest.returncode == 0
