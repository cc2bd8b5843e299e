"""Call services by name with other HTTP libraries.

An adapter acts below the application's own settings and layers, where the library would resolve the host name.
:mod:`.router` is common to all, and each ``for_*`` module translates between it and one library.
"""
