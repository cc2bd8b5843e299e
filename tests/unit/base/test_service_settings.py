"""The table of service settings agrees with the stored records, the API's types and the command."""

import json

import pytest

from discovery.api.schema import requests, views
from discovery.api.schema.responses.services import SettingsView
from discovery.base import service_settings
from discovery.base.command import SetService
from discovery.base.errors import InvalidInput
from discovery.base.feature_levels import BASE, POLICIES
from discovery.base.model import Policy, Service
from discovery.base.service_settings import SETTINGS
from discovery.base.validation import service_rules
from discovery.cli.services.service import set_

WEB = Service("default", "web", policy=Policy(prefer=("zone",)))
each_integer = pytest.mark.parametrize(
    "setting", [setting for setting in SETTINGS if setting.kind == "integer"], ids=lambda setting: setting.name
)


def parse(**fields):
    return requests.service("default", "web", json.dumps({"prefer": "zone", **fields}).encode())


def test_every_stored_field_is_a_setting():
    stored = {*Service.__struct_fields__, *Policy.__struct_fields__} - {"namespace", "name", "policy"}
    assert {setting.field for setting in SETTINGS} == stored


def test_every_setting_has_a_type_in_the_view():
    assert SettingsView.__struct_fields__ == tuple(service_settings.BY_NAME)


def test_every_setting_has_an_option_or_a_command():
    assert service_settings.BY_NAME.keys() - {option.name for option in set_.params} == {"split", "active_host"}


def test_every_clearing_flag_belongs_to_a_setting():
    flags = {field for field in SetService.__struct_fields__ if field.startswith("clears_")}
    assert {setting.cleared_by for setting in service_settings.KEPT_IF_OMITTED} == flags


@pytest.mark.parametrize("record", [Service, Policy])
def test_fields_of_later_levels_come_last(record):
    by_field = {"namespace": BASE, "name": BASE, "policy": POLICIES} | {each.field: each.level for each in SETTINGS}
    levels = [by_field[field] for field in record.__struct_fields__]
    assert levels == sorted(levels)


@each_integer
def test_highest_integer_is_stored_and_shown_and_needs_its_level(setting):
    highest = setting.bounds[1]
    spec = parse(**{setting.name: highest}).service
    assert getattr(views.settings(spec), setting.name) == highest
    assert setting.level in service_settings.levels(spec)


@each_integer
def test_integer_out_of_bounds_is_refused_by_the_api_and_by_the_store(setting):
    for value in (setting.bounds[0] - 1, setting.bounds[1] + 1):
        with pytest.raises(InvalidInput, match=setting.name):
            parse(**{setting.name: value})
        errors = service_rules.service(service_settings.changed(WEB, **{setting.name: value}))
        assert [error.field for error in errors] == [setting.name]
