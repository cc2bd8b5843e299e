"""``discovery drill``: injects failures into a running cluster and reports what its clients observed.

:mod:`.scenarios` and :mod:`.faults` cause the faults, and :mod:`.workload` measures their effects.
:mod:`.report` evaluates and formats the results without I/O.
"""
