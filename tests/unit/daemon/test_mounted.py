"""A node and an edge get the tasks of the integrations that are listed, and of no others."""

from types import SimpleNamespace

from discovery import mounts
from discovery.daemon.frontend import mounted
from discovery.daemon.frontend.mounted import Tasks


def mount(monkeypatch, *loads):
    monkeypatch.setattr(mounts, "load", {"tasks": [SimpleNamespace(load=load) for load in loads]}.get)


def test_tasks_are_joined_in_the_order_of_the_list(monkeypatch):
    first = Tasks(loops=("a",), monitors=("m",), updates="updates")
    second = Tasks(loops=("b",), monitors=("n",), xds="xds")
    mount(monkeypatch, lambda role, has_xds: first, lambda role, has_xds: second)
    assert mounted.load("node", has_xds=True) == Tasks(("a", "b"), ("m", "n"), "updates", "xds")


def test_there_are_no_tasks_without_integrations(monkeypatch):
    mount(monkeypatch)
    assert mounted.load("node", has_xds=True) == Tasks()


def test_edge_without_xds_has_no_tasks():
    assert mounted.load("edge", has_xds=False) == Tasks()
