"""Diagnosis: why a name does or does not resolve (``discovery explain``), and what ails a cluster (``status``).

:mod:`.collect` gathers the :mod:`.facts` about a name from a server and from this host, and :mod:`.diagnosis` turns
them into a verdict with remedies. :mod:`.cluster` does the same for the reports of the nodes.
"""
