"""Response body types. Handlers encode them, commands decode them, and ``/openapi.json`` is generated from them.

The class names are public OpenAPI schema names, and the docstrings are their descriptions. The JSON has the fields in
their order here, and omits one that is ``UNSET``. A command must also decode the responses of the previous release, so
a new field needs a default.

Commands import these modules at their start. Keep them to types, and import only msgspec and light modules of the base.
"""
