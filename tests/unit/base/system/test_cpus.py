"""The number of available CPUs, read from files in the layout of procfs and of both cgroup versions."""

import os

import pytest

from discovery.base.system import cpus

V1 = "30 23 0:26 {root} {mount} rw,nosuid shared:9 - cgroup cgroup rw,cpu,cpuacct\n"
V2 = "31 23 0:27 {root} {mount} rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n"
CPUSET = "32 23 0:28 / {mount} rw - cgroup cgroup rw,cpuset\n"


def v1_quota(directory, quota_us):
    return {f"{directory}/cpu.cfs_quota_us": f"{quota_us}\n", f"{directory}/cpu.cfs_period_us": "100000\n"}


@pytest.fixture(autouse=True)
def eight_cpus(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)))


@pytest.mark.parametrize(
    ("cgroup", "mount", "root", "files", "expected"),
    [
        pytest.param("0::/a/b", V2, "/", {"a/b/cpu.max": "max 100000\n"}, 8, id="v2 without a quota"),
        pytest.param("0::/a/b", V2, "/", {"a/b/cpu.max": "150000 50000\n"}, 3, id="v2"),
        pytest.param("0::/a/b", V2, "/", {"a/b/cpu.max": "4 1", "a/cpu.max": "2 1"}, 2, id="v2 parent"),
        pytest.param("0::/a/b", V2, "/", {"a/c/cpu.max": "1 1"}, 8, id="v2 sibling"),
        pytest.param("0::/", V2, "/", {"cpu.max": "190000 100000"}, 1, id="v2 namespace, rounded down"),
        pytest.param("0::/", V2, "/", {"cpu.max": "25000 100000"}, 1, id="less than one CPU"),
        pytest.param("0::/", V2, "/", {"cpu.max": "16 1"}, 8, id="more than the affinity mask"),
        pytest.param("0::/../a", V2, "/", {"cpu.max": "1 1"}, 8, id="outside the namespace"),
        pytest.param("0::/", V2, "/", {"cpu.max": "1 0"}, 8, id="invalid quota"),
        pytest.param("2:cpu,cpuacct:/a", V1, "/", v1_quota("a", -1), 8, id="v1 without a quota"),
        pytest.param("2:cpu,cpuacct:/a:b\n0::/", V1, "/", v1_quota("a:b", 300_000), 3, id="v1"),
        pytest.param("2:cpu:/a/b", V1, "/", v1_quota("a/b", -1) | v1_quota("a", 200_000), 2, id="v1 parent"),
        pytest.param("2:cpu:/docker/c", V1, "/docker/c", v1_quota(".", 100_000), 1, id="v1 container"),
        pytest.param("2:cpu:/a", V1, "/docker/c", v1_quota(".", 100_000), 8, id="v1 mount of another group"),
        pytest.param("3:cpuset:/\n2:cpu:/", CPUSET, "/", v1_quota(".", 100_000), 8, id="v1 other controller"),
        pytest.param("nonsense", "nonsense - cgroup2\n", "/", {}, 8, id="invalid files"),
    ],
)
def test_available_cpus_are_limited_by_the_smallest_quota(tmp_path, cgroup, mount, root, files, expected):
    mount_point = tmp_path / "control groups"
    for name, text in files.items():
        (mount_point / name).parent.mkdir(parents=True, exist_ok=True)
        (mount_point / name).write_text(text)
    (tmp_path / "cgroup").write_text(f"{cgroup}\n")
    (tmp_path / "mountinfo").write_text(mount.format(root=root, mount=str(mount_point).replace(" ", r"\040")))
    assert cpus.available(tmp_path) == expected


def test_available_cpus_are_the_affinity_mask_without_procfs(tmp_path):
    assert cpus.available(tmp_path) == 8
