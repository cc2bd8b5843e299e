"""Each command refuses a file that is too large or too deep, quickly, in little memory, and names the limit.

The bound on CPU time is generous, because the machine may be loaded. ``pytest -rP`` prints the time of each case.
"""

import os
import resource
import shlex
import subprocess
import sys
from collections.abc import Callable
from typing import NamedTuple

import pytest

from discovery.base import limits

pytestmark = pytest.mark.long

MEMORY_BYTES_MAX = 512 * 1024 * 1024
CPU_S_MAX = 10
HUGE = 3 * 1024**3
NOWHERE = "127.0.0.1:1"


class Case(NamedTuple):
    """A command and the file that it must refuse.

    ``{file}`` and ``{dir}`` in the command stand for the file and its directory. The file is also on stdin.
    """

    command: str
    content: int | Callable[[], str]  # a number is the size of a sparse file
    message: str
    name: str = "input"
    env: tuple[tuple[str, str], ...] = ()


def larger_than(size: int) -> str:
    return f"larger than {size} bytes"


KUBERNETES = "sync kubernetes --kubeconfig {file}"
SOURCE = f"--source https://{NOWHERE} --dry-run"
SERVE = "check-config --data-dir {dir}/data"
TOO_DEEP = f"deeper than {limits.FILE_DEPTH_MAX} levels"
LARGE_FILE = larger_than(limits.FILE_BYTES_MAX)
LARGE_TOKEN = larger_than(limits.TOKEN_FILE_BYTES_MAX)
LARGE_PEM = larger_than(limits.PEM_FILE_BYTES_MAX)
LARGE_TOML = larger_than(limits.TOML_FILE_BYTES_MAX)
PROFILE = ("discovery/client.toml", (("DISCOVERY_SERVER", ""),))
CONFIG = f"{SERVE} --config {{file}}"
SERVICES = f"{SERVE} --services-dir {{dir}}"
LARGE_SERVICES = larger_than(512 * 1024)
MANY = "more than 1000 definitions"
HOSTS = f"{SERVE} --dns-hosts-file {{file}}"
ZONE = f"{SERVE} --dns-zone-file cluster.local={{file}}"
MANY_RECORDS = f"may have {limits.DNS_STATIC_RECORDS_MAX} records"
LONG_RECORD = f"may have {limits.DNS_ZONE_ENTRY_BYTES_MAX} bytes of text"

CASES = {
    # Keys
    "import-depth": Case("kv import {file}", lambda: "[" * 60_000_000, "nested too deeply"),
    "value-size": Case("kv put a --file {file}", HUGE, LARGE_FILE),
    # Kubeconfigs
    "kubeconfig-size": Case(KUBERNETES, HUGE, LARGE_FILE),
    "kubeconfig-endless": Case("sync kubernetes --kubeconfig /dev/zero", 0, LARGE_FILE),
    "kubeconfig-depth": Case(KUBERNETES, lambda: "[" * 2_000, "is not valid YAML or JSON"),
    # Tokens and secrets
    "token-size": Case("status --token-file {file}", HUGE, LARGE_TOKEN),
    "token-endless": Case("status --token-file /dev/zero", 0, LARGE_TOKEN),
    "imported-token-size": Case("tokens create a --allow read --secret-file {file}", HUGE, LARGE_TOKEN),
    "source-token-size": Case(f"sync cluster {SOURCE} --source-token-file {{file}}", HUGE, LARGE_TOKEN),
    "consul-token-size": Case(f"sync consul {SOURCE} --source-token-file {{file}}", HUGE, LARGE_TOKEN),
    "password-size": Case(f"sync etcd {SOURCE} --source-user a --source-password-file {{file}}", HUGE, LARGE_TOKEN),
    "cluster-secret-size": Case(f"{SERVE} --raft-secret-file {{file}}", HUGE, LARGE_FILE),
    "tsig-size": Case(f"{SERVE} --dns-tsig-key a={{file}}", HUGE, larger_than(limits.TSIG_FILE_BYTES_MAX)),
    # Certificates
    "client-ca-size": Case(f"status --server https://{NOWHERE} --ca-file {{file}}", HUGE, LARGE_PEM),
    "source-ca-size": Case(f"sync etcd {SOURCE} --source-ca {{file}}", HUGE, LARGE_PEM),
    "kubernetes-ca-size": Case(f"sync kubernetes --api https://{NOWHERE} --api-ca {{file}}", HUGE, LARGE_PEM),
    "server-certificate-size": Case(f"{SERVE} --http-cert {{file}} --http-key {{file}}", HUGE, LARGE_PEM),
    "inspected-certificate-size": Case("certs show {file}", HUGE, LARGE_PEM),
    # Hosts files, zone files and resolv.conf
    "hosts-size": Case(HOSTS, HUGE, larger_than(limits.DNS_STATIC_FILE_BYTES_MAX)),
    "hosts-lines": Case(HOSTS, lambda: "".join(f"fd00::{n:x} h{n}\n" for n in range(60_000)), MANY_RECORDS),
    "hosts-names": Case(HOSTS, lambda: "10.0.0.1" + " a" * 2_000_000, MANY_RECORDS),
    "hosts-invalid-lines": Case(HOSTS, lambda: "\n" * 2_000_000 + "-\n" * 1_000_000, MANY_RECORDS),
    "zone-size": Case(ZONE, HUGE, larger_than(limits.DNS_STATIC_FILE_BYTES_MAX)),
    "zone-records": Case(ZONE, lambda: ";\n" * 1_000_000 + 'a TXT "b" ; c\n' * 100_000, MANY_RECORDS),
    "zone-long-line": Case(ZONE, lambda: "a TXT" + ' ""' * 1_000_000, LONG_RECORD),
    "zone-parentheses": Case(ZONE, lambda: "a TXT " + "(\n" * 2_000_000, LONG_RECORD),
    "zone-include-loop": Case(ZONE, lambda: "$INCLUDE input", "includes itself"),
    "zone-include-endless": Case(ZONE, lambda: "$INCLUDE /dev/zero", "must be a regular file"),
    "zone-generate-range": Case(ZONE, lambda: "$GENERATE 0-4294967295 a$ A 10.0.0.1", MANY_RECORDS),
    "zone-generate-text": Case(
        ZONE, lambda: f'$GENERATE 1-49000 a$ TXT "{"${0,99} " * 150}"', f"{limits.DNS_STATIC_FILE_BYTES_MAX} bytes with"
    ),
    "resolv-conf-size": Case(f"{SERVE} --dns-forward {{file}}", HUGE, larger_than(limits.RESOLV_CONF_BYTES_MAX)),
    # Other files
    "procfile-size": Case("dev --procfile {file}", HUGE, larger_than(limits.PROCFILE_BYTES_MAX)),
    "profile-size": Case("status", HUGE, LARGE_TOML, *PROFILE),
    "profile-depth": Case("status", lambda: "a = " + "[" * 500_000, TOO_DEEP, *PROFILE),
    "drill-plan-size": Case("drill all --config {file}", HUGE, LARGE_TOML),
    # The configuration
    "config-size": Case(CONFIG, HUGE, LARGE_TOML),
    "config-depth": Case(CONFIG, lambda: "a = " + "[{b = " * 80_000, TOO_DEEP),
    "config-late-depth": Case(CONFIG, lambda: "a = [" + "[]," * 170_000 + "[" * 200 + "]" * 201, TOO_DEEP),
    # Service files
    "json-size": Case(SERVICES, HUGE, LARGE_SERVICES, "a.json"),
    "json-depth": Case(SERVICES, lambda: "[" * 500_000, TOO_DEEP, "a.json"),
    "json-late-depth": Case(SERVICES, lambda: "[" + "{}," * 170_000 + "[" * 200 + "]" * 201, TOO_DEEP, "a.json"),
    "json-services": Case(SERVICES, lambda: '{"services": [' + '{"name":"a"},' * 40_000 + "{}]}", MANY, "a.json"),
    "hcl-size": Case(SERVICES, HUGE, LARGE_SERVICES, "a.hcl"),
    "hcl-depth": Case(SERVICES, lambda: "a {" * 170_000, TOO_DEEP, "a.hcl"),
    "hcl-labels": Case(SERVICES, lambda: "a " * 250_000 + "{}", TOO_DEEP, "a.hcl"),
    "hcl-late-depth": Case(SERVICES, lambda: "a = [" + "[]," * 170_000 + "[" * 200, TOO_DEEP, "a.hcl"),
    "hcl-keys": Case(SERVICES, lambda: "".join(f"k{n} = 1\n" for n in range(40_000)), "than 1000 keys", "a.hcl"),
    "hcl-services": Case(SERVICES, lambda: 'service{name="a"}' * 30_000, MANY, "a.hcl"),
    "toml-size": Case(SERVICES, HUGE, LARGE_SERVICES, "a.toml"),
    "toml-depth": Case(SERVICES, lambda: "a = " + "[" * 500_000, TOO_DEEP, "a.toml"),
    "toml-services": Case(SERVICES, lambda: '[[services]]\nname="a"\n' * 23_000, MANY, "a.toml"),
}


def limit_resources() -> None:
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX))


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@pytest.mark.parametrize("name", CASES)
def test_file_past_a_limit_is_refused(name, tmp_path):
    case = CASES[name]
    file = tmp_path / case.name
    file.parent.mkdir(exist_ok=True)
    file.touch(0o600)
    if isinstance(case.content, int):
        os.truncate(file, case.content)
    else:
        file.write_text(case.content())
    arguments = [word.format(file=file, dir=file.parent) for word in shlex.split(case.command)]
    env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path)}
    env |= {"DISCOVERY_SERVER": NOWHERE, **dict(case.env)}
    before_s = children_cpu_s()
    with file.open("rb") as stdin:
        result = subprocess.run(
            [sys.executable, "-P", "-m", "discovery", *arguments], stdin=stdin, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, env=env, cwd=tmp_path, preexec_fn=limit_resources, timeout=300,
            check=False,
        )  # fmt: skip
    file.unlink()
    print(f"{name}: {children_cpu_s() - before_s:.2f} s of CPU")
    assert result.returncode in (1, 2), result.stdout
    assert case.message in result.stdout
    assert "Traceback" not in result.stdout
