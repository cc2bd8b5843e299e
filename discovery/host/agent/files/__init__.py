"""Service files: read a directory of TOML, HCL and JSON files, and work out what they require of the registry.

:mod:`.source` remembers earlier readings. :mod:`.loader` reads the files, with one module per format, into the
types of :mod:`.model`. :mod:`.assembly` decides which definitions apply, and :mod:`.plan` compares them with the store.
"""
