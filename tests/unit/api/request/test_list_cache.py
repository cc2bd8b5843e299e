"""A cached list renders as the list itself would be encoded."""

from discovery.api.request.list_cache import build_list
from discovery.api.schema import views
from discovery.api.schema.codec import encode
from discovery.base.model import Instance, InstanceRecord, Lease


def test_template_is_filled_with_leases_and_revision() -> None:
    """This holds for hostile metadata, and for any mix of instances with and without a lease."""
    specs = [
        Instance("default", "web", id, ("10.0.0.1",), (), meta=(("lease", '"lease":null %b %s {0}'),))
        for id in ("a", "b", "c")
    ]
    records = [InstanceRecord(spec, lease, 1, 1, 1) for spec, lease in zip(specs, (7, 0, 9), strict=True)]
    cached = build_list(("history", 3), records, "cluster.local")
    expected = [
        views.instance(records[0], Lease(7, 10_000), 9_500, "cluster.local"),
        views.instance(records[1], None, None, "cluster.local"),
        views.instance(records[2], Lease(9, 1_500), None, "cluster.local"),
    ]
    text = cached.render([10_000, 1_500], {7: 9_500, 9: None}, 12)
    assert text == encode({"instances": expected, "revision": 12})


def test_empty_service_is_rendered() -> None:
    assert build_list(("history", 3), [], "cluster.local").render([], {}, 12) == b'{"instances":[],"revision":12}'
