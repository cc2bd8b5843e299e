"""A real Nomad, as server and client in one process, that runs small web servers.

Nomad probes cloud metadata addresses, container engines and its update service by default. It therefore runs only on a
:class:`Machine`, whose network has no way out, and with all of these switched off. For Consul it has its defaults.
"""

import json
import sys
from typing import Any, Final

from harness.cluster.requirements import require_client
from harness.cluster.setup_hosts import TIMEOUT_S, Machine
from harness.waiting import eventually

_CONFIG: Final = """
data_dir             = "/var/lib/nomad"
disable_update_check = true

server {
  enabled          = true
  bootstrap_expect = 1
}

client {
  enabled           = true
  cpu_total_compute = 4000
  options = {
    "fingerprint.denylist" = "env_aws,env_azure,env_digitalocean,env_gce"
    "driver.allowlist"     = "raw_exec"
  }
}

plugin "raw_exec" {
  config { enabled = true }
}
"""
_JOB: Final = """
job "NAME" {
  group "NAME" {
    constraint { # replaces the implied constraint, which the pinned Consul is too old for
      attribute = "${attr.consul.version}"
      operator  = "is_set"
    }
    network {
      port "http" {}
    }
    service {
      name = "NAME"
      port = "http"
      tags = ["v1"]
      check {
        type     = "http"
        path     = "/NAME"
        interval = "2s"
        timeout  = "30s"
      }
    }
    task "server" {
      driver = "raw_exec"
      config {
        command = "PYTHON"
        args    = ["-m", "http.server", "--directory", "/var/lib/healthy", "${NOMAD_PORT_http}"]
      }
      resources { memory = 64 }
    }
  }
}
"""


class Nomad:
    """A Nomad agent that runs until its machine is powered off.

    Args:
        consul_token: the token for the agent on port 8500.
        config: more configuration.
    """

    def __init__(self, machine: Machine, consul_token: str, config: str = "") -> None:
        self._machine = machine
        self._program = require_client("nomad")
        (machine.folder / "lib/healthy").mkdir()
        (machine.folder / "home/nomad.hcl").write_text(_CONFIG)
        (machine.folder / "home/more.hcl").write_text(config)
        files = "-config nomad.hcl -config more.hcl" if config else "-config nomad.hcl"
        machine.start(f"CONSUL_HTTP_TOKEN={consul_token} exec {self._program} agent {files}", "nomad.log")
        eventually(lambda: self.node()["Status"] == "ready", TIMEOUT_S, "the start of Nomad")

    def command(self, arguments: str) -> str:
        """Run a ``nomad`` command, and return its output. Raises :class:`OSError` if it fails."""
        return self._machine.output(f"CHECKPOINT_DISABLE=1 {self._program} {arguments}")

    def node(self) -> Any:
        """Return the client's node, with its attributes."""
        return json.loads(self.command("node status -self -json"))

    def log(self) -> str:
        """Return the agent's log."""
        return (self._machine.folder / "nomad.log").read_text()

    def run(self, name: str) -> None:
        """Start a healthy job. Its service has the same name and an HTTP check."""
        self.set_health(name, is_healthy=True)
        (self._machine.folder / "home/job.hcl").write_text(_JOB.replace("NAME", name).replace("PYTHON", sys.executable))
        self.command("job run -detach job.hcl")

    def set_health(self, name: str, *, is_healthy: bool) -> None:
        """Make the check of a job pass or fail. The task keeps running, so only the check can take it out of DNS."""
        page = self._machine.folder / "lib/healthy" / name
        if is_healthy:
            page.touch()
        else:
            page.unlink()
