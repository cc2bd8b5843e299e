"""The commands that remove the overlay."""

from __future__ import annotations

from discovery.overlay import host, kernel


def test_removal_resets_only_the_device_group_of_the_overlay(monkeypatch):
    groups = {"veth1": "4790", "veth2": "7", "veth3": "default"}
    links = [{"ifname": name, "mtu": 1500, "master": "docker0", "group": group} for name, group in groups.items()]
    inputs = {}

    def run(command, stdin=""):
        inputs[command] = stdin
        return ""

    monkeypatch.setattr(kernel, "observe", lambda: host.parse(links, []))
    monkeypatch.setattr(kernel, "_run", run)

    kernel.remove()

    assert inputs["ip -force -batch -"] == "link set dev veth1 group 0\n"
