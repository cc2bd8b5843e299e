"""The local cluster of ``discovery dev``: its processes, their runner, their output, and the commands to try."""
