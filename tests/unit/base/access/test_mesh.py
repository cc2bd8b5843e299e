"""The callers that a service of the mesh admits."""

import pytest

from discovery.base.access import mesh


@pytest.mark.parametrize(
    ("text", "entry"),
    [
        (" Web ", "own/web"),
        ("shop/*", "shop/*"),
        ("web.shop", "shop/web"),
        ("web.shop.svc.cluster.local", "shop/web"),
        (mesh.identity("shop", "web"), "shop/web"),
    ],
)
def test_every_spelling_of_a_caller_gives_a_valid_entry(text, entry):
    assert mesh.qualify(text, "own") == entry
    assert mesh.caller_rule(entry) is None


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("system/web", "system"),
        ("a,b", "list"),
        ("*", "all namespaces"),
        ("*/web", "all namespaces"),
        ("web*", "whole"),
        ("shop@east/web", "site"),
        ("www.example.com", "SERVICE"),
        ("\N{KELVIN SIGN}", "SERVICE"),  # its lower case is the ASCII k
    ],
)
def test_invalid_caller_gets_its_own_hint(text, hint):
    assert hint in mesh.caller_rule(mesh.qualify(text, "own"))


@pytest.mark.parametrize(("caller", "entry"), [("a/web", "a/web"), ("a/db", "a/*"), ("b/web", None), ("ab/db", None)])
def test_most_specific_entry_admits_a_caller(caller, entry):
    assert mesh.admitting_entry(["a/*", "a/web", "b/db"], caller) == entry
