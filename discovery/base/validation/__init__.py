"""Validation rules shared by the API, the store and the command line. No I/O.

Each validator returns a list of errors, which is empty for a valid value. The API calls them to report invalid fields.
``apply`` calls them again, because log entries are not trusted. The result must depend only on the value and never on
the Python version, or two nodes could disagree. The rule texts are part of ``apply``'s results and must not change (see
:mod:`discovery.cluster.store.failure_text`).
"""
