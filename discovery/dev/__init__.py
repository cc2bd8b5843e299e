"""The local cluster of ``discovery dev``: its processes, their runner, and the commands to try."""
