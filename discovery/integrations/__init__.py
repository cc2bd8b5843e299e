"""The connections to other systems, one in each folder. Only :mod:`discovery.mounts` names them."""
